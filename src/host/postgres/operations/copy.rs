//! Creating the data directory, replacing it by a base backup, and rewinding it.

use pg_replica_protocol::ids::{ClusterId, Epoch, SystemId};
use pg_replica_protocol::postgres::{PostgresError, RewindReport, Upstream};

use crate::postgres::configuration::settings;
use crate::postgres::data_directory::base_backup::base_backup;
use crate::postgres::data_directory::check_version;
use crate::postgres::data_directory::initdb::initdb;
use crate::postgres::data_directory::rewind::rewind;
use crate::postgres::files::transient;

use super::OsPostgres;

impl OsPostgres {
    pub(in crate::postgres) async fn create_database(
        &self,
        cluster: ClusterId,
        epoch: Epoch,
    ) -> Result<SystemId, PostgresError> {
        self.run(initdb(self.instance(), cluster, epoch, &self.0.copy_progress)).await
    }

    pub(in crate::postgres) async fn copy_from(
        &self,
        sources: &[Upstream],
    ) -> Result<(), PostgresError> {
        let copy = base_backup(self.instance(), sources, &self.0.copy_progress, &self.0.attempts);
        let result = self.run(copy).await;
        self.0.attempts.note_base_backup(self.instance(), &result);
        result
    }

    pub(in crate::postgres) async fn rewind_to(
        &self,
        source: &Upstream,
    ) -> Result<RewindReport, PostgresError> {
        let seen = self.observation().await?;
        let (queries, progress) = (&self.0.upstream_queries, &self.0.copy_progress);
        let work = async {
            check_version(self.instance())?;
            seen.damage().map_or(Ok(()), |why| Err(PostgresError::Permanent(why.clone())))?;
            // The rewind may start PostgreSQL, which must not load an extension that was removed.
            self.use_good_files().await?;
            settings::write(self.instance(), &self.0.settings.lock()).map_err(transient)?;
            rewind(self.instance(), source, &seen, queries, progress, &self.0.attempts).await
        };
        self.run(work).await
    }
}
