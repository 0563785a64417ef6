//! What the node does to its server, one operation per file. This file has what they share: the
//! state, changes of the settings, and waiting until PostgreSQL has read them.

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
mod volume_ages;
mod watch_binaries;
mod watch_files;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::{Mutex, MutexGuard};
use pg_replica_node::env::Entropy;
use pg_replica_protocol::backup::BackupState;
use pg_replica_protocol::control::runs_programs;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::ids::{Epoch, Moment, NodeId};
use pg_replica_protocol::postgres::{
    ArchiveState, ClientLimit, Details, Observation, PostgresError, Process, Side, SyncStandbys,
};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::OsEntropy;

use super::configuration::hba;
use super::configuration::instance::PostgresInstance;
use super::configuration::parameters::{self, ClusterParameters};
use super::configuration::settings::{self, ServerSettings};
use super::configuration::user_files::BrokenFile;
use super::data_directory::adopted_unlogged::UnloggedStep;
use super::data_directory::attempts::Attempts;
use super::data_directory::copy_progress::CopyProgress;
use super::data_directory::retained::Retained;
use super::files::{blocking, briefly_blocking, transient};
use super::observe::ServerObserver;
use super::process::kill::{KillReason, kill_server, kill_server_blocking};
use super::process::lease_file::LeaseFile;
use super::process::observer::ObserverClient;
use super::process::postmaster::postmaster;
use super::process::session::{
    KeptSessions, LentSession, Session, SessionError, wait_for_postmaster,
};
use super::process::{progress, server, server_log, stuck_startup};
use super::replication::upstream::{FollowedUpstream, UpstreamQueries};
use super::replication::user_slots;
use super::upgrade::{self, UpgradeMemory};

use check::DiskCheck;
use copy_user_slots::UserSlotNotes;
use operation_lock::OperationLock;
use promotion_time::PromotionTime;
use unlogged_size::UnloggedSize;
pub(super) use volume_ages::CountAt;

/// How often an operation asks for a reload before it fails. Waiting would get the server killed.
const RELOADS_MAX: u32 = 5;

/// The PostgreSQL server of this host. Clones share their state.
#[derive(Clone)]
pub struct OsPostgres(Arc<Managed>);

struct Managed {
    instance: PostgresInstance,
    observer: ServerObserver,
    server: ObserverClient,
    sessions: KeptSessions,
    operations: OperationLock,
    /// Held during an immediate stop.
    killing: tokio::sync::Mutex<()>,
    /// The settings that were written last.
    settings: Mutex<ServerSettings>,
    /// The ID of the last settings that the server was seen to have loaded.
    loaded_id: Mutex<Option<u64>>,
    parameters: Mutex<ClusterParameters>,
    /// Held while the user's files are checked.
    checking_files: tokio::sync::Mutex<()>,
    broken_files: Mutex<Vec<BrokenFile>>,
    /// The synchronous standbys that were requested last; `None` if none were since the last start.
    requested_sync: Mutex<Option<SyncStandbys>>,
    /// After a change of the synchronous standbys has failed, the next attempt waits until then.
    retry_sync_at: Mutex<Option<Instant>>,
    upstream: Mutex<FollowedUpstream>,
    upstream_queries: UpstreamQueries,
    /// The session of the maintenance with the upstream, and its address.
    upstream_session: Mutex<Option<(String, Arc<Session>)>>,
    /// The last checkpoint that was requested.
    checkpoint: Mutex<Option<AbortOnDropHandle<Result<(), SessionError>>>>,
    copy_progress: CopyProgress,
    disk_check: DiskCheck,
    attempts: Attempts,
    /// Held while the counts on the volumes advance.
    counting: Mutex<()>,
    retained: Retained,
    promotion_time: PromotionTime,
    unlogged_size: UnloggedSize,
    /// What the primary had yet to archive when it was last maintained.
    archive: Mutex<Option<ArchiveState>>,
    backup: Mutex<Option<BackupState>>,
    /// See [`Details::replaced_binary`].
    replaced_binary: Mutex<Option<String>>,
    /// See [`Details::client_limits`].
    client_limits: Mutex<Vec<ClientLimit>>,
    /// The members whose slots subscribers waited for when the server was last maintained.
    active_slots: Mutex<BTreeSet<NodeId>>,
    user_slots: Mutex<UserSlotNotes>,
    lease_file: LeaseFile,
    upgrade: UpgradeMemory,
}

impl fmt::Debug for OsPostgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OsPostgres({})", self.instance().data.display())
    }
}

impl OsPostgres {
    /// Manages this instance, whose server may be running already.
    pub fn new(instance: PostgresInstance) -> io::Result<Self> {
        // The server may have filled the disk while no node ran.
        let _ = server_log::cap(&instance, &instance.server_log());
        instance.prepare()?;
        let values = parameters::load(&instance)?;
        let lease_file = LeaseFile::default();
        open_lease_file(&instance, &lease_file);
        let settings = ServerSettings::read(&instance);
        if lease_file.is_open() {
            // The last node may have died in the middle of a change, and this one believes the
            // files. A full disk must not prevent its start.
            if let Err(why) = write_and_reload(&instance, &settings) {
                tracing::warn!("cannot write the settings of the running PostgreSQL: {why}");
            }
        }
        Ok(Self(Arc::new(Managed {
            lease_file,
            upgrade: UpgradeMemory::default(),
            settings: Mutex::new(settings),
            loaded_id: Mutex::default(),
            parameters: Mutex::new(ClusterParameters { values, ..ClusterParameters::default() }),
            server: ObserverClient::new(instance.observer_socket()),
            instance,
            observer: ServerObserver::default(),
            sessions: KeptSessions::default(),
            operations: OperationLock::default(),
            killing: tokio::sync::Mutex::default(),
            checking_files: tokio::sync::Mutex::default(),
            broken_files: Mutex::default(),
            requested_sync: Mutex::default(),
            retry_sync_at: Mutex::default(),
            upstream: Mutex::default(),
            upstream_session: Mutex::default(),
            upstream_queries: UpstreamQueries::default(),
            checkpoint: Mutex::default(),
            copy_progress: CopyProgress::default(),
            disk_check: DiskCheck::default(),
            attempts: Attempts::default(),
            counting: Mutex::default(),
            retained: Retained::default(),
            promotion_time: PromotionTime::default(),
            unlogged_size: UnloggedSize::default(),
            archive: Mutex::default(),
            backup: Mutex::default(),
            replaced_binary: Mutex::default(),
            client_limits: Mutex::default(),
            active_slots: Mutex::default(),
            user_slots: Mutex::default(),
        })))
    }

    /// Refuses all further operations except a stop. When a node ends, operations that it began may
    /// still be on their way here.
    pub fn retire(&self) {
        self.0.operations.refuse_new();
    }

    /// Writes the configuration files again, which contain lines of the user's, and makes the
    /// server read them. Does nothing while no server runs: its start does the same.
    pub async fn reload(&self) -> Result<(), PostgresError> {
        let operation = async {
            if let Some(why) = self.broken_file_now().await {
                return Err(PostgresError::Transient(why));
            }
            let runs = postmaster(&self.instance().data).is_some();
            if runs { self.write_settings_again() } else { Ok(()) }
        };
        self.run(operation).await
    }

    /// Gives the server the present certificates, and lets only these members log in. It does not
    /// wait for other operations, which may be waiting for such a login.
    pub fn update_logins(&self, members: &BTreeSet<NodeId>) -> Result<(), PostgresError> {
        let (instance, settings) = (self.instance(), self.0.settings.lock());
        let update = || {
            let has_news = instance.write_tls_files()? | hba::set_members(instance, members)?;
            if has_news {
                hba::write(instance, settings.accepts_clients)?;
                server::reload(&instance.data);
            }
            Ok(())
        };
        update().map_err(transient)
    }

    /// Keeps the ID: an operation may be waiting until PostgreSQL has read it.
    pub(super) fn write_settings_again(&self) -> Result<(), PostgresError> {
        write_and_reload(self.instance(), &self.0.settings.lock())
    }

    /// Whether PostgreSQL accepts these changes of its parameters (`None`: back to the default). An
    /// error says why not.
    pub async fn check_parameters(
        &self,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<(), Diagnostic> {
        let is_locked = |name: &&String| self.instance().locks_programs && runs_programs(name);
        if let Some(name) = changes.keys().find(is_locked) {
            return Err(diagnostic!(
                "{} can run programs, and this host has postgres.restrict_commands; set it in the \
                 configuration file of each host",
                Diagnostic::public(name)
            ));
        }
        let new = changes.clone().into_iter();
        let new = new.filter_map(|(name, value)| Some((name, value?))).collect();
        parameters::check_libraries(self.instance(), &new).await?;
        let checked = parameters::acceptable(self.instance(), &new, &BTreeMap::new()).await;
        let (_, rejections) = checked.map_err(|why| why.to_diagnostic())?;
        if !rejections.is_empty() {
            return Err(diagnostic!("PostgreSQL rejects {}", Diagnostic::join(rejections, "; ")));
        }
        // A server that is down cannot tell, and it has to be possible to correct its parameters.
        let Ok(client) = self.session().await else { return Ok(()) };
        let own = user_slots::read(&client).await.unwrap_or_default();
        let needs_level = self.instance().installation.major() < 19;
        if needs_level {
            user_slots::check_parameters(&own, changes).map_err(Diagnostic::public)
        } else {
            Ok(())
        }
    }

    pub(super) fn extend_commit_lease(
        &self,
        epoch: Epoch,
        until: Moment,
    ) -> Result<(), PostgresError> {
        self.lease_file().extend(epoch, until).map_err(transient)
    }

    /// The lease file. An earlier node process may have started the server just before this one
    /// began, and then it has not been opened yet.
    fn lease_file(&self) -> &LeaseFile {
        if !self.0.lease_file.is_open() {
            open_lease_file(self.instance(), &self.0.lease_file);
        }
        &self.0.lease_file
    }

    pub(super) fn upgrade_memory(&self) -> &UpgradeMemory {
        &self.0.upgrade
    }

    pub(super) fn backup_state(&self) -> MutexGuard<'_, Option<BackupState>> {
        self.0.backup.lock()
    }

    /// The instance that it manages.
    #[must_use]
    pub fn instance(&self) -> &PostgresInstance {
        &self.0.instance
    }

    /// A session with this host's server. It needs no login, so it is there whatever has happened
    /// to roles, databases and slots.
    pub(super) async fn session(&self) -> Result<LentSession, SessionError> {
        self.0.sessions.lend(self.instance()).await
    }

    /// Runs an operation when no other one is running. A stop cancels it.
    pub(super) fn run<T>(
        &self,
        operation: impl Future<Output = Result<T, PostgresError>>,
    ) -> impl Future<Output = Result<T, PostgresError>> {
        // An operation is a large future, and each caller would keep copies of it on the stack.
        self.0.operations.run(Box::pin(operation))
    }

    /// Cancels the operation that is running, if any, and waits until nothing of it is left.
    pub(super) async fn cancel_operation(&self) {
        self.0.operations.cancel().await;
    }

    /// Cancels the running operation, kills the server, and waits until its processes have exited.
    pub async fn kill(&self, reason: KillReason) {
        self.cancel_operation().await;
        // The agent keeps repeating a kill while a process is stuck on a hung disk. Each attempt
        // blocks a thread until the disk responds, so only one may run at a time.
        let _turn = self.0.killing.lock().await;
        kill_server(&self.instance().data, reason).await;
    }

    pub(super) async fn server_ended(&self) {
        self.0.observer.server_end.wait().await;
    }

    pub(super) async fn observation(&self) -> Result<Observation, PostgresError> {
        let upstream = self.0.upstream.lock().clone();
        let seen = match upgrade::while_converting(self.instance()) {
            Some(seen) => seen,
            None => self.0.observer.observe(self.instance(), &self.0.server, &upstream).await?,
        };
        let seen =
            Observation { second_directory: self.second_directory().map_err(transient)?, ..seen };
        let ClusterParameters { values, pending_restart, .. } = self.0.parameters.lock().clone();
        let checkpointing = self.is_checkpointing();
        let is_busy = checkpointing
            || seen.promoting.is_some()
            || matches!(seen.process, Process::Starting | Process::Stopping);
        let copying = self.0.copy_progress.get();
        let of_server = if is_busy && copying.is_none() {
            // Keep the node's priority, or hundreds of exiting sessions would starve this read.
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
        if seen.process == Process::Up && seen.side == Side::Primary {
            // Not in the promotion itself, which may outlive the node process that requested it.
            self.run_unlogged_step(UnloggedStep::Finish).await?;
        }
        if seen.server.is_some() {
            self.0.sessions.renew(self.instance());
        }
        self.0.unlogged_size.update(&self.instance().data, &seen);
        let details = Details {
            pending_restart: pending_restart.unwrap_or_default(),
            broken_file: self.0.broken_files.lock().first().map(BrokenFile::sentence),
            cancelled_waits: self.0.observer.cancelled_waits(),
            retained_bytes: self.0.retained.total_bytes(),
            promotion_ms: self.0.promotion_time.ms(),
            unlogged_bytes: self.0.unlogged_size.bytes(),
            archive: self.0.archive.lock().clone().filter(|_| seen.side == Side::Primary),
            backup: self.backup_state().clone(),
            replaced_binary: self.0.replaced_binary.lock().as_ref().map(Diagnostic::private),
            client_limits: self.0.client_limits.lock().clone(),
            ..seen.details
        };
        let progress = copying.or(of_server);
        Ok(Observation { parameters: values, checkpointing, progress, details, ..seen })
    }

    /// Whether the server is a consistent standby that accepts no sessions, so that it cannot be
    /// queried (see [`stuck_startup`]).
    fn is_stuck_in_startup(&self) -> bool {
        let server = postmaster(&self.instance().data);
        server.is_some_and(|server| stuck_startup::flush_lsn(self.instance(), &server).is_some())
    }

    /// Changes the settings, writes the configuration files and makes a running server read them.
    /// Returns the ID to wait for with [`Self::reloaded`].
    fn change_settings(
        &self,
        change: impl FnOnce(&mut ServerSettings),
    ) -> Result<u64, PostgresError> {
        let mut settings = self.0.settings.lock();
        change(&mut settings);
        if settings.sync.is_async() {
            self.lease_file().set_needs_standbys(false).map_err(transient)?;
        }
        settings.reload_id = OsEntropy.next_u64();
        write_and_reload(self.instance(), &settings).map(|()| settings.reload_id)
    }

    /// Waits until the postmaster has read the configuration files with this ID and has told all
    /// its processes to read them.
    async fn reloaded(&self, mut reload_id: u64) -> Result<(), PostgresError> {
        if *self.0.loaded_id.lock() == Some(reload_id) {
            return Ok(());
        }
        for _ in 0..RELOADS_MAX {
            wait_for_postmaster(self.instance()).await?;
            if self.0.server.state().await?.reload_id.parse() == Ok(reload_id) {
                *self.0.loaded_id.lock() = Some(reload_id);
                return Ok(());
            }
            // A file may have been broken since it was last checked.
            self.use_good_files().await?;
            reload_id = self.change_settings(|_| {})?;
        }
        let why = "PostgreSQL does not reload its configuration; the server log says why";
        Err(PostgresError::Transient(why.into()))
    }
}

/// The server reads the files even if only some were written: observations rely on them.
fn write_and_reload(
    instance: &PostgresInstance,
    settings: &ServerSettings,
) -> Result<(), PostgresError> {
    let written = settings::write(instance, settings);
    server::reload(&instance.data);
    written.map_err(transient)
}

/// Opens the lease file of the running server. If it is gone, the server can never commit again. It
/// is killed, and the node starts it with a new file.
fn open_lease_file(instance: &PostgresInstance, lease_file: &LeaseFile) {
    let Some(server) = postmaster(&instance.data) else { return };
    if let Err(why) = lease_file.open_of_running(&server) {
        kill_server_blocking(&instance.data, KillReason::LeaseFileLost(transient(why)));
    }
}
