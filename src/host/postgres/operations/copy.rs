//! Creating the data directory, replacing it with a base backup, and rewinding it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::{ClusterId, Epoch, SystemId};
use pg_replica_protocol::postgres::{Observation, PostgresError, Progress, RewindReport, Upstream};

use crate::postgres::configuration::settings;
use crate::postgres::data_directory::attempts::Attempts;
use crate::postgres::data_directory::base_backup::base_backup;
use crate::postgres::data_directory::check_version;
use crate::postgres::data_directory::copy_progress::CopyProgress;
use crate::postgres::data_directory::initdb::initdb;
use crate::postgres::data_directory::retained::{self, Retained};
use crate::postgres::data_directory::rewind::rewind;
use crate::postgres::files::{blocking, transient};

use super::ManagedServer;
use super::operation_lock::OperationLock;
use super::upstream_link::UpstreamLink;

/// Populates the data directory, and tracks any old data that is retained when the directory is
/// replaced or rewound.
pub(super) struct DirectoryBuilder {
    server: Arc<ManagedServer>,
    upstream: Arc<UpstreamLink>,
    progress: CopyProgress,
    attempts: Attempts,
    retained: Retained,
}

impl DirectoryBuilder {
    pub(super) fn new(server: Arc<ManagedServer>, upstream: Arc<UpstreamLink>) -> Self {
        Self {
            server,
            upstream,
            progress: CopyProgress::default(),
            attempts: Attempts::default(),
            retained: Retained::default(),
        }
    }

    pub(super) fn progress(&self) -> Option<Progress> {
        self.progress.get()
    }

    pub(super) fn retained(&self) -> &Retained {
        &self.retained
    }

    pub(super) async fn create_database(
        &self,
        cluster: ClusterId,
        epoch: Epoch,
    ) -> Result<SystemId, PostgresError> {
        initdb(self.server.instance(), cluster, epoch, &self.progress).await
    }

    pub(super) async fn copy_from(
        &self,
        sources: &[Upstream],
        operations: &OperationLock,
    ) -> Result<(), PostgresError> {
        let copy = base_backup(self.server.instance(), sources, &self.progress, &self.attempts);
        let result = operations.run(Box::pin(copy)).await;
        self.attempts.note_base_backup(self.server.instance(), &result);
        result
    }

    pub(super) async fn rewind_to(
        &self,
        source: &Upstream,
        seen: &Observation,
    ) -> Result<RewindReport, PostgresError> {
        check_version(self.server.instance())?;
        if let Some(why) = seen.damage() {
            return Err(PostgresError::Permanent(why.clone()));
        }
        // The rewind may start PostgreSQL, which must not load an extension that was removed.
        self.server.use_good_files().await?;
        settings::write(self.server.instance(), &self.server.settings()).map_err(transient)?;
        let queries = self.upstream.queries();
        rewind(self.server.instance(), source, seen, queries, &self.progress, &self.attempts).await
    }

    /// Deletes all retained data in the background, because there may be terabytes of it.
    pub(super) fn begin_purge(self: &Arc<Self>) {
        self.attempts.note_purge();
        let own = self.clone();
        let purge = move || {
            retained::delete(own.server.instance(), Duration::ZERO)?;
            own.retained.update(own.server.instance())
        };
        drop(tokio::spawn(async move {
            if let Err(why) = blocking(purge).await {
                tracing::warn!("could not delete retained data: {why}");
            }
        }));
    }

    /// Deletes retained data that has expired, and measures the size of what remains. This function
    /// performs blocking I/O.
    pub(super) fn expire_retained(&self) -> io::Result<()> {
        let instance = self.server.instance();
        if let Some(keep_for) = instance.keep_retained {
            retained::delete(instance, keep_for)?;
        }
        self.retained.update(instance)
    }
}
