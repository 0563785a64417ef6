//! Managing the real PostgreSQL server of this host.
//!
//! This file implements the contract [`Postgres`]. The directories, each of which uses only those
//! before it:
//!
//! - `configuration`: the instance's paths and programs, and the configuration files that the node
//!   writes
//! - `wal`: the control file, WAL and timelines of a data directory
//! - `process`: starting and stopping the server, its log, and sessions
//! - `replication`: upstreams, synchronous standbys, replication slots
//! - `data_directory`: `initdb`, base backup, rewind, and taking over an existing database
//! - `observe`: the state of the server
//! - `operations`: everything that changes a running server, and its start
//! - `backup`: backups and restores with pgBackRest
//! - `upgrade`: the change to another major version

mod backup;
mod configuration;
mod data_directory;
mod files;
mod observe;
mod operations;
mod process;
mod programs;
mod replication;
#[cfg(test)]
mod tests;
mod upgrade;
mod wal;

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_node::env::Postgres;
use pg_replica_node::event_log::RecentHistory;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Moment, NodeId, SystemId};
use pg_replica_protocol::postgres::{
    Check, CheckFailure, Observation, PostgresError, RewindReport, StartMode, StopMode,
    SyncStandbys, TimelineOrigin, UpgradeWork, Upstream,
};

pub use backup::catalog::{BackupList, Integrity, ListedBackup};
pub use backup::plan::{RecoveryEnd, RestorePlan, RestoreRequest, RestoreTarget};
pub use backup::repository::{Backup, Repository, pgbackrest_for_operator};
pub use backup::saved_cluster::{AccessSource, SavedCluster};
pub use configuration::installation::{Installation, InstallationError};
pub use configuration::instance::PostgresInstance;
pub use configuration::names::{DRILL_ROLE, NODE_ROLE};
pub use configuration::tls::ServerTls;
pub use data_directory::adopt::{Adopted, adopt};
pub use data_directory::adopted_unlogged::UnloggedOutlook;
pub use data_directory::leave_until_copied;
pub use data_directory::restore::{Purpose, restore};
pub use data_directory::roles::statements_for_roles;
pub use data_directory::wal_directory::{check_no_old_wal, new_wal_option};
pub use files::{remove_file, replace_file, sibling};
pub use operations::OsPostgres;
pub(crate) use process::kill::KillPermit;
pub use process::kill::{KillReason, kill_server_blocking};
pub use wal::records::Timestamp;

use process::postmaster::postmaster;
use process::server;

impl Postgres for OsPostgres {
    async fn observe(&self) -> Result<Observation, PostgresError> {
        self.observation().await
    }

    async fn ended(&self) {
        self.server_ended().await;
    }

    async fn check(&self, check: &Check) -> Result<(), CheckFailure> {
        self.run_check(check).await
    }

    async fn broken_file(&self) -> Option<Diagnostic> {
        self.broken_file_now().await
    }

    async fn initdb(&self, cluster: ClusterId, epoch: Epoch) -> Result<SystemId, PostgresError> {
        self.create_database(cluster, epoch).await
    }

    async fn base_backup(&self, sources: &[Upstream]) -> Result<(), PostgresError> {
        self.copy_from(sources).await
    }

    async fn rewind(&self, source: &Upstream) -> Result<RewindReport, PostgresError> {
        self.rewind_to(source).await
    }

    async fn start(&self, mode: &StartMode) -> Result<(), PostgresError> {
        self.run(self.start_with_any_parameters(mode)).await
    }

    async fn promote(&self, epoch: Epoch) -> Result<TimelineOrigin, PostgresError> {
        self.promote_server(epoch).await
    }

    async fn follow(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        self.run(self.follow_upstream(upstream)).await
    }

    async fn detach(&self) -> Result<(), PostgresError> {
        self.run(self.detach_from_upstream()).await
    }

    async fn release_replay(&self) -> Result<(), PostgresError> {
        self.run(self.remove_replay_hold()).await
    }

    async fn set_sync_standbys(&self, sync: &SyncStandbys) -> Result<(), PostgresError> {
        self.run(self.change_sync_standbys(sync)).await
    }

    async fn set_parameters(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        self.run(self.change_parameters(parameters)).await
    }

    async fn maintain(
        &self,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        self.do_maintenance(members, cascaded).await
    }

    async fn checkpoint(&self) -> Result<(), PostgresError> {
        self.run(self.begin_checkpoint()).await
    }

    async fn purge(&self) -> Result<(), PostgresError> {
        self.begin_purge();
        Ok(())
    }

    async fn upgrade(&self, work: &UpgradeWork, epoch: Epoch) -> Result<(), PostgresError> {
        self.run(Box::pin(self.do_upgrade_work(work, epoch))).await
    }

    async fn accept_clients(&self) -> Result<(), PostgresError> {
        self.run(self.allow_clients()).await
    }

    async fn extend_lease(&self, epoch: Epoch, until: Moment) -> Result<(), PostgresError> {
        self.extend_commit_lease(epoch, until)
    }

    async fn record_history(&self, history: &RecentHistory) -> Result<(), PostgresError> {
        self.write_history(history).await
    }

    async fn stop(&self, mode: StopMode) -> Result<(), PostgresError> {
        match mode {
            StopMode::Fast => {
                self.cancel_operation().await;
                let has_run = postmaster(&self.instance().data).is_some();
                server::stop_fast(&self.instance().data).await;
                // No recovery repeats the last checkpoint. The next start reports errors.
                if has_run {
                    drop(self.count_on_volumes(operations::CountAt::Shutdown).await);
                }
            }
            StopMode::Immediate => self.kill(KillReason::RequestedByAgent).await,
        }
        Ok(())
    }
}

/// Gives the bytes to each parser of a file or of a program's output, for `tests/fuzz`.
#[cfg(fuzzing)]
pub fn parse_in_every_way(bytes: &[u8]) {
    use wal::timeline_history::TimelineHistory;
    use wal::{control_file::ControlFile, timeline_epochs::TimelineEpochs};

    let (text, third) = (String::from_utf8_lossy(bytes), pg_replica_protocol::ids::Timeline(3));
    let known = TimelineHistory::parse(third, "1 0/1000\n2 0/2000\n").expect("a valid history");
    if let Some(history) = TimelineHistory::parse(third, &text) {
        let _ = (history.fork_with(&known), history.is_part_of(&known), history.start_lsn());
    }
    if let Ok(mut epochs) = TimelineEpochs::parse(bytes) {
        epochs.add_by_number(&known);
        epochs.origins(&known);
    }
    drop(ControlFile::parse(&text));
    configuration::names::parse_application_name(&text);
    configuration::names::parse_slot_name(&text);
    process::server_log::message_of("startup", &text);
}
