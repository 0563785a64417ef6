//! [`OsPostgres`], and the operations that it performs on the server.
//!
//! `OsPostgres` is composed of parts that each own their state and share one [`ManagedServer`].
//! This file assembles the parts, dispatches the [`Postgres`] trait to them, and merges their state
//! into each observation. Operations that involve several parts are implemented in `start`,
//! `follow`, `promote` and `maintenance`.

mod access_rules;
mod adopted_unlogged;
mod archive;
mod check;
mod checkpoint;
mod client_limits;
mod clients;
mod copy;
mod copy_user_slots;
mod disk_space;
mod follow;
mod maintenance;
mod member_hosts;
mod member_slots;
mod operation_lock;
mod promote;
mod promotion_time;
mod record_history;
mod release_replay;
mod restore_access;
mod restore_settings;
mod set_parameters;
mod set_sync_standbys;
mod stale_history;
mod start;
mod unlogged_size;
mod upstream_link;
mod volume_ages;
mod watch_binaries;
mod watch_files;
mod watch_walsenders;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::{fmt, io};

use pg_replica_node::api::{Backend, StatusBoard};
use pg_replica_node::env::Postgres;
use pg_replica_node::event_log::RecentHistory;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Moment, NodeId, SystemId};
use pg_replica_protocol::postgres::{
    Check, CheckFailure, Details, Observation, PostgresError, Process, RewindReport, ServerRole,
    StartMode, StopMode, SyncStandbys, TimelineOrigin, UpgradeWork, Upstream,
};
use serde_json::Value;

use super::backup::tasks::BackupTasks;
use super::configuration::instance::PostgresInstance;
use super::configuration::parameters::{self, ClusterParameters};
use super::data_directory::adopted_unlogged::UnloggedStep;
use super::files::{blocking, briefly_blocking, transient};
use super::managed_server::ManagedServer;
use super::observe::ServerObserver;
use super::process::kill::{KillReason, kill_server};
use super::process::postmaster::postmaster;
use super::process::{progress, server, server_log};
use super::upgrade::Upgrader;

pub use access_rules::ServerAccess;
use adopted_unlogged::run_unlogged_step;
use archive::ArchiveKeeper;
use check::HealthChecker;
use checkpoint::ShutdownCheckpoint;
use copy::DirectoryBuilder;
use copy_user_slots::UserSlotCopier;
use maintenance::MaintenanceFailures;
use member_slots::MemberSlots;
use operation_lock::OperationLock;
use promotion_time::PromotionTime;
use set_parameters::ParameterManager;
use set_sync_standbys::SyncStandbyChanger;
use unlogged_size::UnloggedSize;
use upstream_link::UpstreamLink;
use volume_ages::{CountAt, VolumeCounter};
use watch_binaries::BinaryWatcher;

/// This host's PostgreSQL server. Clones share their state.
#[derive(Clone)]
pub struct OsPostgres(Arc<PostgresParts>);

struct PostgresParts {
    server: Arc<ManagedServer>,
    operations: OperationLock,
    /// Held during an immediate stop.
    killing: tokio::sync::Mutex<()>,
    observer: ServerObserver,
    promotion_time: PromotionTime,
    unlogged_size: UnloggedSize,
    upstream: Arc<UpstreamLink>,
    directory: Arc<DirectoryBuilder>,
    parameters: ParameterManager,
    sync_standbys: SyncStandbyChanger,
    checkpoint: ShutdownCheckpoint,
    checker: HealthChecker,
    maintenance_failures: MaintenanceFailures,
    archive: ArchiveKeeper,
    member_slots: MemberSlots,
    user_slots: UserSlotCopier,
    volumes: Arc<VolumeCounter>,
    binaries: Arc<BinaryWatcher>,
    backups: BackupTasks,
    upgrader: Upgrader,
}

impl fmt::Debug for OsPostgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OsPostgres({})", self.instance().data.display())
    }
}

impl OsPostgres {
    /// Starts managing the instance. The server may already be running.
    pub fn new(instance: PostgresInstance) -> io::Result<Self> {
        // The server log may have filled the disk while the node was not running.
        let _ = server_log::cap(&instance, &instance.server_log());
        instance.prepare()?;
        let values = parameters::load(&instance)?;
        let server = Arc::new(ManagedServer::new(instance));
        let upstream = Arc::new(UpstreamLink::new(server.clone()));
        Ok(Self(Arc::new(PostgresParts {
            operations: OperationLock::default(),
            killing: tokio::sync::Mutex::default(),
            observer: ServerObserver::default(),
            maintenance_failures: MaintenanceFailures::default(),
            promotion_time: PromotionTime::default(),
            unlogged_size: UnloggedSize::default(),
            directory: Arc::new(DirectoryBuilder::new(server.clone(), upstream.clone())),
            parameters: ParameterManager::new(server.clone(), values),
            sync_standbys: SyncStandbyChanger::new(server.clone()),
            checkpoint: ShutdownCheckpoint::new(server.clone()),
            checker: HealthChecker::new(server.clone()),
            archive: ArchiveKeeper::new(server.clone(), upstream.clone()),
            member_slots: MemberSlots::new(server.clone(), upstream.clone()),
            user_slots: UserSlotCopier::new(server.clone(), upstream.clone()),
            volumes: Arc::new(VolumeCounter::new(server.clone())),
            binaries: Arc::new(BinaryWatcher::new(server.clone())),
            backups: BackupTasks::new(server.clone()),
            upgrader: Upgrader::new(server.clone()),
            upstream,
            server,
        })))
    }

    /// Spawns the backup and monitoring tasks, which run until the process exits.
    pub fn spawn_background_tasks(&self, board: &Arc<StatusBoard>, backend: Arc<dyn Backend>) {
        let parts = &self.0;
        drop(tokio::spawn(parts.backups.clone().make_backups(board.clone(), backend)));
        drop(tokio::spawn(parts.backups.clone().save_changes(board.clone())));
        drop(tokio::spawn(watch_files::watch_user_files(parts.server.clone())));
        drop(tokio::spawn(watch_files::watch_server_log(parts.server.clone())));
        drop(tokio::spawn(watch_files::watch_other_logs(parts.server.clone())));
        drop(tokio::spawn(disk_space::watch_disk_space(parts.server.clone())));
        drop(tokio::spawn(member_hosts::publish_member_hosts(parts.server.clone(), board.clone())));
        drop(tokio::spawn(watch_walsenders::watch_walsenders(parts.server.clone())));
        drop(tokio::spawn(parts.binaries.clone().watch()));
        drop(tokio::spawn(parts.volumes.clone().watch()));
    }

    /// Returns a handle for managing the server's authentication rules.
    #[must_use]
    pub fn access(&self) -> ServerAccess {
        ServerAccess { server: self.0.server.clone() }
    }

    /// Checks that PostgreSQL would accept these parameter changes. `None` resets a parameter.
    pub async fn check_parameters(
        &self,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<(), Diagnostic> {
        self.0.parameters.check(changes).await
    }

    /// Reads the last `limit` events from the local event log. Fails if the log lags behind
    /// `recent`.
    pub async fn read_history(
        &self,
        limit: u32,
        recent: &RecentHistory,
    ) -> Result<Value, Diagnostic> {
        record_history::read_history(self.server(), limit, recent).await
    }

    /// Releases WAL held by replication slots, assuming that the disk has only `free` bytes left.
    /// This saves tests from having to fill a disk.
    pub async fn limit_kept_wal(&self, free: u64) -> Result<(), PostgresError> {
        disk_space::limit_kept_wal(self.server(), free).await
    }

    /// Archives the remaining WAL if this member was the last primary. PostgreSQL must be stopped.
    pub async fn archive_before_exit(&self, board: &StatusBoard) {
        self.0.backups.archive_before_exit(board).await;
    }

    /// From now on, rejects every operation except stopping the server. During node shutdown,
    /// operations that were dispatched earlier may still arrive.
    pub fn retire(&self) {
        self.0.operations.refuse_new();
    }

    /// Regenerates the configuration files, which include user-supplied lines, and reloads the
    /// server. Does nothing if the server is down, because every start regenerates the files
    /// anyway.
    pub async fn reload(&self) -> Result<(), PostgresError> {
        let operation = async {
            if let Some(why) = self.server().broken_file_now().await {
                return Err(PostgresError::Transient(why));
            }
            let runs = postmaster(&self.instance().data).is_some();
            if runs { self.server().write_settings_again() } else { Ok(()) }
        };
        self.run(operation).await
    }

    /// The paths, binaries and identity of the managed server.
    #[must_use]
    pub fn instance(&self) -> &PostgresInstance {
        self.0.server.instance()
    }

    fn server(&self) -> &Arc<ManagedServer> {
        &self.0.server
    }

    /// Runs an operation while holding the operation lock. Stopping the server cancels the
    /// operation.
    fn run<T>(
        &self,
        operation: impl Future<Output = Result<T, PostgresError>>,
    ) -> impl Future<Output = Result<T, PostgresError>> {
        // Box the future, because it is large and each caller would otherwise keep copies on the
        // stack.
        self.0.operations.run(Box::pin(operation))
    }

    /// Cancels the running operation, if any, and waits until it has been dropped.
    async fn cancel_operation(&self) {
        self.0.operations.cancel().await;
    }

    /// Cancels the running operation, kills the server, and waits until its processes have exited.
    pub async fn kill(&self, reason: KillReason) {
        self.cancel_operation().await;
        // While a process is stuck on a hung disk, the agent keeps trying to kill the server. Each
        // attempt blocks a thread until the disk responds, so only one may run at a time.
        let _turn = self.0.killing.lock().await;
        kill_server(&self.instance().data, reason).await;
    }

    async fn observation(&self) -> Result<Observation, PostgresError> {
        let upstream = self.0.upstream.followed();
        let observer = self.server().observer();
        let seen = self.0.observer.observe(self.instance(), observer, &upstream).await?;
        let second_directory = self.0.upgrader.second_directory().map_err(transient)?;
        let seen = Observation { second_directory, ..seen };
        let ClusterParameters { values, pending_restart, .. } = self.0.parameters.current();
        let checkpointing = self.0.checkpoint.is_running();
        let is_busy = checkpointing
            || seen.promoting.is_some()
            || matches!(seen.process, Process::Starting | Process::Stopping);
        let copying = self.0.directory.progress();
        let of_server = if is_busy && copying.is_none() {
            // Run at the node's raised priority. Otherwise, hundreds of exiting sessions could
            // starve this thread of CPU time.
            let data = self.instance().data.clone();
            let is_stopping = seen.process == Process::Stopping;
            briefly_blocking(move || Ok(progress::of_server(&data, is_stopping)))
                .await
                .map_err(transient)?
        } else if seen.process == Process::Hung {
            let data = self.instance().data.clone();
            blocking(move || Ok(progress::of_hung_server(&data))).await.map_err(transient)?
        } else {
            None
        };
        if seen.process == Process::Up && seen.role == ServerRole::Primary {
            // The promotion code cannot run this step, because the node may restart before
            // PostgreSQL finishes the promotion.
            run_unlogged_step(self.instance(), UnloggedStep::Finish).await?;
        }
        if seen.process == Process::Stopping {
            // A smart shutdown waits for all sessions.
            self.server().close_session();
        }
        if seen.process != Process::Up {
            self.0.maintenance_failures.clear();
        }
        self.0.unlogged_size.update(&self.instance().data, &seen);
        let details = Details {
            pending_restart: pending_restart.unwrap_or_default(),
            broken_file: self.server().broken_file(),
            canceled_waits: self.0.observer.canceled_waits(),
            retained_bytes: self.0.directory.retained().total_bytes(),
            promotion_ms: self.0.promotion_time.ms(),
            unlogged_bytes: self.0.unlogged_size.bytes(),
            archive: if seen.role == ServerRole::Primary { self.0.archive.state() } else { None },
            backup: self.0.backups.backup_state().clone(),
            replaced_binary: self.0.binaries.replaced().map(Diagnostic::private),
            client_limits: self.0.checker.client_limits(),
            maintenance_error: self.0.maintenance_failures.persistent(),
            ..seen.details
        };
        let progress = copying.or(of_server);
        Ok(Observation { parameters: values, checkpointing, progress, details, ..seen })
    }
}

impl Postgres for OsPostgres {
    async fn observe(&self) -> Result<Observation, PostgresError> {
        self.observation().await
    }

    async fn ended(&self) {
        self.0.observer.server_end.wait().await;
    }

    async fn check(&self, check: &Check) -> Result<(), CheckFailure> {
        self.0.checker.run(check).await
    }

    async fn broken_file(&self) -> Option<Diagnostic> {
        self.server().broken_file_now().await
    }

    async fn initdb(&self, cluster: ClusterId, epoch: Epoch) -> Result<SystemId, PostgresError> {
        self.run(self.0.directory.create_database(cluster, epoch)).await
    }

    async fn base_backup(&self, sources: &[Upstream]) -> Result<(), PostgresError> {
        self.0.directory.copy_from(sources, &self.0.operations).await
    }

    async fn rewind(&self, source: &Upstream) -> Result<RewindReport, PostgresError> {
        let seen = self.observation().await?;
        self.run(self.0.directory.rewind_to(source, &seen)).await
    }

    async fn start(&self, mode: &StartMode) -> Result<(), PostgresError> {
        self.run(self.start_with_fallback(mode)).await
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
        self.run(release_replay::remove_replay_hold(self)).await
    }

    async fn set_sync_standbys(&self, sync: &SyncStandbys) -> Result<(), PostgresError> {
        self.run(self.0.sync_standbys.change(self, sync)).await
    }

    async fn set_parameters(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        self.run(self.0.parameters.change(parameters)).await
    }

    async fn maintain(
        &self,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        let result = self.do_maintenance(members, cascaded).await;
        self.0.maintenance_failures.note(&result);
        self.server().replace_session_if_blocked().await;
        result
    }

    async fn checkpoint(&self) -> Result<(), PostgresError> {
        self.run(self.0.checkpoint.start()).await
    }

    async fn purge(&self) -> Result<(), PostgresError> {
        self.0.directory.begin_purge();
        Ok(())
    }

    async fn upgrade(&self, work: &UpgradeWork, epoch: Epoch) -> Result<(), PostgresError> {
        self.run(Box::pin(self.0.upgrader.run(work, epoch, self.observation()))).await
    }

    async fn accept_clients(&self) -> Result<(), PostgresError> {
        self.run(clients::allow_clients(self.server())).await
    }

    async fn extend_lease(
        &self,
        epoch: Epoch,
        until: Moment,
        logins_wait_until: Moment,
    ) -> Result<(), PostgresError> {
        self.server().lease_file().extend(epoch, until, logins_wait_until).map_err(transient)
    }

    fn stop_commits(&self, epoch: Epoch) {
        if let Err(why) = self.server().lease_file().revoke(epoch) {
            tracing::warn!("could not revoke the lease, so commits stop when it expires: {why}");
        }
    }

    async fn record_history(&self, history: &RecentHistory) -> Result<(), PostgresError> {
        record_history::write_history(self, history).await
    }

    async fn stop(&self, mode: StopMode) -> Result<(), PostgresError> {
        match mode {
            StopMode::Fast => {
                self.cancel_operation().await;
                let has_run = postmaster(&self.instance().data).is_some();
                server::stop_fast(&self.instance().data).await;
                // Recovery never replays WAL from before the shutdown checkpoint. Advance the
                // generation counters, so that we notice if a volume is reverted to an earlier
                // snapshot. Any error will be reported when the server next starts.
                if has_run {
                    drop(self.0.volumes.advance(CountAt::Shutdown).await);
                }
            }
            StopMode::Immediate => self.kill(KillReason::RequestedByAgent).await,
        }
        // The server may never start again, for example on a member that has been removed.
        self.0.upstream.forget().await;
        Ok(())
    }
}
