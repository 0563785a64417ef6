//! The node's handle on its PostgreSQL server. The handle owns the connections, the lease file and
//! the configuration files, and is shared by all parts of [`super::OsPostgres`].

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pg_replica_node::env::Entropy;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::PostgresError;
use tokio::task::spawn_blocking;

use crate::OsEntropy;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::{self, ServerSettings};
use crate::postgres::configuration::user_files::{self, BrokenFile, UserFile};
use crate::postgres::files::transient;
use crate::postgres::process::kill::{KillReason, kill_server_blocking};
use crate::postgres::process::lease_file::LeaseFile;
use crate::postgres::process::observer::ObserverClient;
use crate::postgres::process::postmaster::{Postmaster, postmaster};
use crate::postgres::process::session::{
    CachedSession, Session, SessionCache, SessionError, connect_to_host, wait_for_postmaster,
};
use crate::postgres::process::{server, stuck_startup};

/// The maximum number of reload attempts. If an operation waited indefinitely, the server would be
/// considered hung and would be killed.
const RELOADS_MAX: u32 = 5;

pub(crate) struct ManagedServer {
    instance: PostgresInstance,
    observer: ObserverClient,
    session: SessionCache,
    lease_file: LeaseFile,
    /// The most recently written settings.
    settings: Mutex<ServerSettings>,
    /// The latest reload ID that the server is known to have loaded.
    loaded_id: Mutex<Option<u64>>,
    /// Serializes checks of the user's configuration files.
    checking_files: tokio::sync::Mutex<()>,
    broken_files: Mutex<Vec<BrokenFile>>,
}

impl ManagedServer {
    /// Creates the handle. If a previous node process left the server running, the handle takes it
    /// over.
    pub(super) fn new(instance: PostgresInstance) -> Self {
        let lease_file = LeaseFile::default();
        open_lease_file(&instance, &lease_file);
        let settings = ServerSettings::read(&instance);
        if lease_file.is_open() {
            // The previous node process may have died after writing the configuration files but
            // before reloading the server, so repeat both steps. A full disk must not prevent the
            // node from starting.
            if let Err(why) = write_and_reload(&instance, &settings) {
                tracing::warn!("could not write the configuration of the running server: {why}");
            }
        }
        Self {
            observer: ObserverClient::new(instance.observer_socket()),
            instance,
            session: SessionCache::default(),
            lease_file,
            settings: Mutex::new(settings),
            loaded_id: Mutex::default(),
            checking_files: tokio::sync::Mutex::default(),
            broken_files: Mutex::default(),
        }
    }

    pub(crate) fn instance(&self) -> &PostgresInstance {
        &self.instance
    }

    pub(super) fn observer(&self) -> &ObserverClient {
        &self.observer
    }

    pub(super) fn settings(&self) -> MutexGuard<'_, ServerSettings> {
        self.settings.lock()
    }

    /// Describes the first invalid configuration file that the latest check found.
    pub(super) fn broken_file(&self) -> Option<Diagnostic> {
        self.broken_files.lock().first().map(BrokenFile::sentence)
    }

    pub(super) fn create_lease_file(&self, epoch: Option<Epoch>) -> io::Result<PathBuf> {
        self.lease_file.create(epoch)
    }

    /// Returns a session on the local server. It fails whenever a client's login could, so no
    /// step of a failover may depend on it.
    pub(crate) async fn session(&self) -> Result<CachedSession, SessionError> {
        self.session.get(self.instance()).await
    }

    /// Like [`Self::session`], but prefers the database in which clients cannot hold locks. This is
    /// for work that is not retried.
    pub(super) async fn private_session(&self) -> Result<CachedSession, SessionError> {
        self.session.move_to_private_database(self.instance()).await;
        self.session().await
    }

    pub(super) async fn replace_session_if_blocked(&self) {
        self.session.replace_if_blocked(self.instance()).await;
    }

    pub(super) fn close_session(&self) {
        self.session.close();
    }

    /// Returns the lease file, opening it if necessary. The file may not be open yet if a previous
    /// node process launched the server just before this process started.
    pub(super) fn lease_file(&self) -> &LeaseFile {
        if !self.lease_file.is_open() {
            open_lease_file(self.instance(), &self.lease_file);
        }
        &self.lease_file
    }

    /// Whether the server is a consistent standby that is not accepting connections (see
    /// [`stuck_startup`]).
    pub(super) fn is_stuck_in_startup(&self) -> bool {
        let server = postmaster(&self.instance().data);
        server.is_some_and(|server| stuck_startup::flush_lsn(self.instance(), &server).is_some())
    }

    /// Changes the settings, writes the configuration files, and signals a running server to
    /// reload. Returns the reload ID to pass to [`Self::reloaded`].
    pub(super) fn change_settings(
        &self,
        change: impl FnOnce(&mut ServerSettings),
    ) -> Result<u64, PostgresError> {
        let mut settings = self.settings.lock();
        change(&mut settings);
        if settings.sync.is_async() {
            self.lease_file().set_needs_standbys(false).map_err(transient)?;
        }
        settings.reload_id = OsEntropy.next_u64();
        write_and_reload(self.instance(), &settings).map(|()| settings.reload_id)
    }

    /// Rewrites the configuration files and reloads the server. The reload ID stays the same,
    /// because an operation may be waiting for it.
    pub(crate) fn write_settings_again(&self) -> Result<(), PostgresError> {
        write_and_reload(self.instance(), &self.settings.lock())
    }

    /// Waits until the postmaster has loaded the configuration identified by `reload_id`. By then,
    /// the postmaster has also signaled its children to reload.
    pub(super) async fn reloaded(&self, mut reload_id: u64) -> Result<(), PostgresError> {
        if *self.loaded_id.lock() == Some(reload_id) {
            return Ok(());
        }
        for _ in 0..RELOADS_MAX {
            wait_for_postmaster(self.instance()).await?;
            if self.observer.state().await?.reload_id.parse() == Ok(reload_id) {
                *self.loaded_id.lock() = Some(reload_id);
                return Ok(());
            }
            // A user may have broken a configuration file since the last check.
            self.use_good_files().await?;
            reload_id = self.change_settings(|_| {})?;
        }
        let why = "PostgreSQL did not reload its configuration; see its log for the cause";
        Err(PostgresError::Transient(why.into()))
    }

    /// Opens a new session on this standby's upstream, or returns `None` if there is no upstream.
    pub(crate) async fn connect_to_upstream(&self) -> Result<Option<Session>, SessionError> {
        let settings = self.settings.lock().clone();
        let Some(address) = settings.upstream() else { return Ok(None) };
        connect_to_host(self.instance(), address).await.map(Some)
    }

    pub(super) fn resume_wal_zeroing(&self) -> Result<(), PostgresError> {
        let was_skipped = std::mem::take(&mut self.settings.lock().skips_wal_zeroing);
        // While the server is down, a rewind or a base backup may be replacing its files.
        if was_skipped && postmaster(&self.instance().data).is_some() {
            self.write_settings_again()?;
        }
        Ok(())
    }

    /// Rechecks the user's configuration files, and describes the first invalid one. The check is
    /// skipped while the server is down, because a rewind or base backup may be replacing the
    /// files.
    pub(super) async fn broken_file_now(self: &Arc<Self>) -> Option<Diagnostic> {
        let own = self.clone();
        spawn_blocking(move || own.own_server()).await.ok()??;
        self.check_user_files().await.ok()?.first().map(BrokenFile::sentence)
    }

    /// Ensures that an invalid user configuration file cannot break the next start or reload.
    pub(super) async fn use_good_files(&self) -> Result<(), PostgresError> {
        if self.check_user_files().await?.iter().any(|it| it.file == UserFile::AlterSystem) {
            // PostgreSQL always reads this file, so it has to be replaced with the last valid copy.
            let reverted = user_files::revert(self.instance(), UserFile::AlterSystem);
            if let Some(warning) = reverted.map_err(transient)? {
                tracing::warn!("{warning}");
            }
        }
        Ok(())
    }

    pub(super) async fn check_user_files(&self) -> Result<Vec<BrokenFile>, PostgresError> {
        let _checking = self.checking_files.lock().await;
        // Boxed, because nearly every operation contains this future.
        let broken = Box::pin(user_files::check(self.instance())).await.map_err(|why| {
            PostgresError::Transient(diagnostic!(
                "could not check the configuration files: {}",
                why
            ))
        })?;
        let before = std::mem::replace(&mut *self.broken_files.lock(), broken.clone());
        for new in broken.iter().filter(|new| before.iter().all(|it| it.place != new.place)) {
            let name = new.file.name();
            let BrokenFile { place, why, .. } = new;
            tracing::warn!("{place}: {why}; using the last good version of {name} instead");
        }
        if user_files::write_config_file(self.instance(), &broken).map_err(transient)? {
            server::reload(&self.instance().data);
        }
        Ok(broken)
    }

    /// Returns the running server, provided that it was started by a node.
    pub(super) fn own_server(&self) -> Option<Postmaster> {
        let server = postmaster(&self.instance.data)?;
        self.lease_file.is_open().then_some(server)
    }
}

/// Reloads even after a partial write, because observations assume that the server is using the
/// files on disk.
fn write_and_reload(
    instance: &PostgresInstance,
    settings: &ServerSettings,
) -> Result<(), PostgresError> {
    let written = settings::write(instance, settings);
    server::reload(&instance.data);
    written.map_err(transient)
}

/// Opens the running server's lease file, and kills the server if that fails.
fn open_lease_file(instance: &PostgresInstance, lease_file: &LeaseFile) {
    let Some(server) = postmaster(&instance.data) else { return };
    if let Err(why) = lease_file.open_of_running(&server) {
        kill_server_blocking(&instance.data, KillReason::LeaseFileLost(transient(why)));
    }
}
