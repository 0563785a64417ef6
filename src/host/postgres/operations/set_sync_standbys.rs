//! Changes the synchronous standbys, and waits for the change to settle. A change has settled when
//! every server process is using the new value. [`sync_standbys`] explains why a reload is not
//! enough.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::{PostgresError, StartMode, SyncStandbys};
use tokio::time::{Instant, timeout};

use crate::postgres::configuration::settings::ServerSettings;
use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;
use crate::postgres::files::transient;
use crate::postgres::process::kill::{KillReason, kill_server};
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::replication::sync_standbys::{self, SettledSync};

use super::restore_settings::restore_settings;
use super::{ManagedServer, OsPostgres};

/// The timeout for a change to settle, and also the delay before a retry.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for all walsenders to stop treating their standbys as synchronous. Commits are
/// blocked during this time.
const WALSENDER_TIMEOUT: Duration = Duration::from_secs(2);

/// Applies changes to `synchronous_standby_names`.
pub(super) struct SyncStandbyChanger {
    server: Arc<ManagedServer>,
    /// The latest request; `None` if there has been none since the server started.
    requested: Mutex<Option<SyncStandbys>>,
    /// The earliest time to retry a failed change. Retries are delayed because each attempt blocks
    /// commits.
    retry_at: Mutex<Option<Instant>>,
}

impl SyncStandbyChanger {
    pub(super) fn new(server: Arc<ManagedServer>) -> Self {
        Self { server, requested: Mutex::default(), retry_at: Mutex::default() }
    }

    pub(super) fn requested(&self) -> Option<SyncStandbys> {
        self.requested.lock().clone()
    }

    pub(super) fn forget_request(&self) {
        *self.requested.lock() = None;
    }

    pub(super) async fn change(
        &self,
        postgres: &OsPostgres,
        sync: &SyncStandbys,
    ) -> Result<(), PostgresError> {
        *self.requested.lock() = Some(sync.clone());
        if self.server.is_stuck_in_startup() {
            change_sync_while_stuck(postgres, sync).await
        } else {
            self.change_and_settle(sync).await
        }
    }

    async fn change_and_settle(&self, sync: &SyncStandbys) -> Result<(), PostgresError> {
        let instance = self.server.instance();
        let names = SyncStandbyNames::of(sync);
        let observer = self.server.observer();
        let state = observer.state().await?;
        let in_recovery = state.in_recovery();
        let before = self.server.settings().clone();
        let settled = postmaster(&instance.data)
            .and_then(|server| SettledSync::read(instance, &server))
            .map(|settled| settled.names)
            // A user may have changed the setting after it settled.
            .filter(|settled| *settled == state.sync());
        if before.sync == names && settled.as_ref() == Some(&names) {
            return Ok(());
        }
        sync_standbys::forget(instance).map_err(transient)?;
        if !in_recovery && let Ok(session) = self.server.session().await {
            // This fails if clients have locked the catalogs. The next maintenance run will try
            // again.
            let _ = restore_settings(&self.server, &session).await;
        }
        let old = settled.as_ref().and_then(SyncStandbyNames::parse);
        let is_direct = old.is_some_and(|old| sync_standbys::can_change_directly(&old, sync));
        if !in_recovery && !names.is_async() && !is_direct {
            self.block_commits(&before, settled.is_some()).await?;
        }
        let reload_id = self.server.change_settings(|settings| {
            settings.sync = names.clone();
            // On a standby, this setting is only changed immediately before promotion. Clients must
            // not read rows that the new standbys have not confirmed, so we also close the server
            // to clients in the same reload.
            settings.accepts_clients &= !in_recovery || names.is_async();
        })?;
        let settling = async {
            self.server.reloaded(reload_id).await?;
            if in_recovery {
                // Walsenders on a standby are never synchronous, so there is nothing to wait for.
                return Ok(());
            }
            let standbys = SyncStandbyNames::application_names(sync);
            observer.wait_until(|state| sync_standbys::walsenders_use(state, &standbys)).await?;
            if names.is_async() {
                observer.wait_until(|state| !state.commits_wait).await?;
            }
            Ok::<(), PostgresError>(())
        };
        within(SETTLE_TIMEOUT, settling).await?;
        // A promotion does not wait for the checkpointer to apply the setting. The first commits
        // after promotion are therefore only guaranteed to wait for standbys if the previous
        // setting was also synchronous.
        let waited_before = settled.is_some_and(|settled| !settled.is_async());
        if !in_recovery || names.is_async() || waited_before {
            self.note_settled(&names)?;
        }
        if !in_recovery
            && !names.is_async()
            && let Ok(session) = self.server.session().await
        {
            // If this fails, the standbys' next status message releases the waiting commits.
            let _ = sync_standbys::request_confirmations(&session).await;
        }
        Ok(())
    }

    /// Records that every server process is using this setting. From now on, the commit fence
    /// enforces it.
    pub(super) fn note_settled(&self, names: &SyncStandbyNames) -> Result<(), PostgresError> {
        self.server.lease_file().set_needs_standbys(!names.is_async()).map_err(transient)?;
        sync_standbys::store(self.server.instance(), names).map_err(transient)
    }

    /// Blocks commit acknowledgments, and waits for the block to take effect. Clients are stalled
    /// in the meantime. If the wait times out, this restores the previous setting and delays the
    /// next attempt.
    async fn block_commits(
        &self,
        before: &ServerSettings,
        had_settled: bool,
    ) -> Result<(), PostgresError> {
        let observer = self.server.observer();
        let retry_at = *self.retry_at.lock();
        let wait = retry_at.map(|at| at.saturating_duration_since(Instant::now()));
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            return Err(PostgresError::Transient(diagnostic!(
                "the previous change to synchronous_standby_names has not taken effect; retrying \
                 in {} s",
                wait.as_secs() + 1
            )));
        }
        let blocking = async {
            if before.sync.is_async() {
                // The checkpointer may not have applied the previous change yet. In that case,
                // `commits_wait` is still set from an earlier synchronous setting. Wait for the
                // flag to clear, so that we do not rely on a stale value below.
                observer.wait_until(|state| !state.commits_wait).await?;
            }
            let block = SyncStandbyNames::blocking_commits();
            let reload_id = self.server.change_settings(|settings| settings.sync = block)?;
            self.server.reloaded(reload_id).await?;
            let released = observer.wait_until(|state| sync_standbys::walsenders_use(state, &[]));
            within(WALSENDER_TIMEOUT, released).await?;
            observer.wait_until(|state| state.commits_wait).await.map_err(PostgresError::from)
        };
        let Err(why) = within(SETTLE_TIMEOUT, blocking).await else { return Ok(()) };
        *self.retry_at.lock() = Some(Instant::now() + SETTLE_TIMEOUT);
        self.server.change_settings(|settings| settings.sync = before.sync.clone())?;
        if had_settled {
            // Throughout the attempt, every process used either this setting or a stricter one.
            self.note_settled(&before.sync)?;
        }
        Err(why)
    }
}

/// Changes the setting on a server that is not accepting connections. The node cannot check whether
/// a change has settled on such a server. If commits have been blocked since startup, they stay
/// blocked and the change is made after the promotion. Otherwise the server is restarted with the
/// new setting.
async fn change_sync_while_stuck(
    postgres: &OsPostgres,
    sync: &SyncStandbys,
) -> Result<(), PostgresError> {
    let names = SyncStandbyNames::of(sync);
    let since_start = postgres.server().settings().sync.clone();
    if since_start.blocks_commits() {
        return Ok(());
    }
    if since_start.names == names.names {
        return postgres.server().change_settings(|settings| settings.sync = names).map(drop);
    }
    kill_server(&postgres.instance().data, KillReason::SyncChangeDuringStartup).await;
    Ok(postgres.start_server(&StartMode::Standby { upstream: None }, Some(names)).await?)
}

/// Applies a timeout to one step of a change.
async fn within<T, E: Into<PostgresError>>(
    limit: Duration,
    change: impl Future<Output = Result<T, E>>,
) -> Result<T, PostgresError> {
    match timeout(limit, change).await {
        Ok(outcome) => outcome.map_err(Into::into),
        Err(_) => Err(PostgresError::Transient(diagnostic!(
            "the change to synchronous_standby_names did not take effect within {} s; the \
             checkpointer may be waiting for a slow disk, or a walsender may be stuck",
            limit.as_secs()
        ))),
    }
}
