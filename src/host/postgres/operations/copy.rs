//! Replacing the data directory by a base backup, and rewinding it.

use pg_replica_protocol::postgres::{PostgresError, RewindReport, Upstream};

use crate::postgres::configuration::settings;
use crate::postgres::data_directory::base_backup::base_backup;
use crate::postgres::data_directory::check_startable;
use crate::postgres::data_directory::rewind::rewind;
use crate::postgres::files::transient;

use super::{OsPostgres, lock};

impl OsPostgres {
    pub(in crate::postgres) async fn copy_from(
        &self,
        sources: &[Upstream],
    ) -> Result<(), PostgresError> {
        self.run(base_backup(self.instance(), sources, &self.0.copy_progress)).await
    }

    pub(in crate::postgres) async fn rewind_to(
        &self,
        source: &Upstream,
    ) -> Result<RewindReport, PostgresError> {
        let seen = self.observation().await?;
        let (queries, progress) = (&self.0.upstream_queries, &self.0.copy_progress);
        let work = async {
            check_startable(self.instance())?;
            // `pg_rewind` may start PostgreSQL, which must not load an extension that was removed.
            settings::write(self.instance(), &lock(&self.0.settings)).map_err(transient)?;
            rewind(self.instance(), source, &seen, queries, progress).await
        };
        self.run(work).await
    }
}
