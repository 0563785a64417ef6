//! Promoting the standby.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{
    Observation, PostgresError, ReplayHold, ServerRole, SyncStandbys, TimelineOrigin,
    timeline_of_promotion,
};
use rustix::process::{Signal, kill_process};
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::data_directory::adopted_unlogged::{self, UnloggedStep};
use crate::postgres::files::{blocking, transient, volatile};
use crate::postgres::process::postmaster::{PostmasterStatus, postmaster};
use crate::postgres::process::session::{SessionError, connect};
use crate::postgres::process::{POLL_INTERVAL, pending_promotion, stuck_startup};
use crate::postgres::wal::timeline_epochs::TimelineEpochs;
use crate::postgres::wal::timeline_history::{timelines_with_history, write_missing_before};

use super::adopted_unlogged::run_unlogged_step;
use super::clients::reject_clients;
use super::restore_access::restore_access_now;
use super::{ManagedServer, OsPostgres, stale_history};

/// How often to check whether a query is delaying the promotion.
const CONFLICT_INTERVAL: Duration = Duration::from_millis(100);
/// How long to delay the checkpoint after a promotion, so that it does not compete with clients and
/// standbys for disk I/O.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(1);
/// If a promotion takes longer than this, its outcome is reported as unknown.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

impl OsPostgres {
    /// Promotes the server in `epoch`. This is idempotent: a repeated call returns the same
    /// timeline.
    pub(super) async fn promote_server(
        &self,
        epoch: Epoch,
    ) -> Result<TimelineOrigin, PostgresError> {
        let seen = self.observation().await?;
        let newest = newest_timeline_of(&seen, epoch);
        if let Some(origin) = newest
            && seen.role == ServerRole::Primary
        {
            return Ok(origin);
        }
        if seen.receiver.is_some() || self.server().settings().upstream().is_some() {
            let why = "cannot promote a standby that is still attached to an upstream";
            return Err(PostgresError::Transient(why.into()));
        }
        pending_promotion::refuse(&seen, Some(epoch))?;
        self.run(self.promote_detached(epoch, &seen)).await
    }

    async fn promote_detached(
        &self,
        epoch: Epoch,
        seen: &Observation,
    ) -> Result<TimelineOrigin, PostgresError> {
        self.server().lease_file().set_epoch(epoch).map_err(transient)?;
        stale_history::discard_before_promotion(self, seen).await?;
        store_requested_promotion(self.instance(), epoch, seen)?;
        if self.server().settings().sync.blocks_commits() && !self.server().is_stuck_in_startup() {
            // The synchronous standbys have not been set successfully since the server started.
            let requested = self.0.sync_standbys.requested();
            let sync = requested.unwrap_or(SyncStandbys { epoch, ..SyncStandbys::default() });
            self.0.sync_standbys.change(self, &sync).await?;
        }
        let is_async = self.server().settings().sync.is_async();
        let stays_open = is_async && !adopted_unlogged::is_pending(&self.instance().data);
        if self.server().is_stuck_in_startup() {
            // No clients are connected yet, and the server will reload its configuration before it
            // accepts connections.
            if !stays_open {
                self.server().change_settings(|settings| settings.accepts_clients = false)?;
            }
        } else if stays_open {
            let reload_id = self.server().settings().reload_id;
            self.server().reloaded(reload_id).await?;
        } else {
            reject_clients(self.server()).await?;
        }
        if seen.promoting.is_none() {
            reserve_timeline(self.instance(), epoch, seen).await?;
            run_unlogged_step(self.instance(), UnloggedStep::PutBack).await?;
        }
        self.0.archive.prepare_for_promotion(seen).await;
        self.end_recovery(epoch).await
    }

    async fn end_recovery(&self, epoch: Epoch) -> Result<TimelineOrigin, PostgresError> {
        signal_promotion(self.instance(), epoch)?;
        let promotion = timeout(PROMOTION_TIMEOUT, wait_for_promotion(self.server()));
        let result = match select(pin!(promotion), pin!(self.end_conflicting_queries())).await {
            Either::Left((result, _)) => result.map_err(|_| timed_out())?,
            Either::Right((never, _)) => match never {},
        };
        // A promotion cannot be canceled, so it may complete despite the error.
        result.map_err(|error| {
            let why = PostgresError::from(error);
            PostgresError::Unknown(diagnostic!(
                "could not confirm the requested promotion: {}",
                why
            ))
        })?;
        stuck_startup::remove(self.instance()).map_err(transient)?;
        let server = self.server().clone();
        let keeps_sessions = server.settings().accepts_clients;
        if !keeps_sessions {
            // Terminate any clients that were in the middle of logging in when we started rejecting
            // connections.
            server.observer().terminate_client_backends().await?;
        }
        drop(tokio::spawn(async move {
            if keeps_sessions {
                free_lock_table(&server).await;
            }
            prepare_for_rejoins(&server).await;
        }));
        let seen = self.observation().await?;
        newest_timeline_of(&seen, epoch).ok_or_else(|| {
            let why =
                diagnostic!("PostgreSQL finished recovery, but not on the timeline for {}", epoch);
            PostgresError::Unknown(why)
        })
    }

    /// Terminates queries that conflict with recovery, until this future is dropped. Such queries
    /// could otherwise delay replay, and therefore the promotion, by up to
    /// `max_standby_streaming_delay`.
    async fn end_conflicting_queries(&self) -> Infallible {
        loop {
            // Most promotions finish before the first check.
            sleep(CONFLICT_INTERVAL).await;
            let seen = self.observation().await;
            if seen.is_ok_and(|seen| seen.replay_hold == Some(ReplayHold::Query)) {
                let ended = self.server().observer().terminate_all_sessions().await;
                if let Ok(ended @ 1..) = ended {
                    tracing::warn!(
                        "terminated {ended} client sessions because a query was delaying the \
                         promotion"
                    );
                }
            }
        }
    }
}

/// Persists the epoch before the promotion is requested, so that a crash cannot leave a timeline
/// whose epoch is unknown.
fn store_requested_promotion(
    instance: &PostgresInstance,
    epoch: Epoch,
    seen: &Observation,
) -> Result<(), PostgresError> {
    let data = &instance.data;
    let from = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
    let mut epochs = TimelineEpochs::read(data).map_err(transient)?;
    epochs.request_promotion(epoch, from);
    epochs.write(data).map_err(transient)
}

/// Makes PostgreSQL choose the timeline ID assigned to this epoch. PostgreSQL picks the next ID
/// that has no history file, so the node writes a placeholder file for each ID to be skipped. For
/// example, going from timeline 3 to timeline 6 requires two placeholders.
async fn reserve_timeline(
    instance: &PostgresInstance,
    epoch: Epoch,
    seen: &Observation,
) -> Result<(), PostgresError> {
    let next = timeline_of_promotion(&seen.history, epoch);
    let current = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
    let data = instance.data.clone();
    let reserve = move || {
        let is_free = timelines_with_history(&data)?.last().is_none_or(|last| *last < next);
        if is_free {
            write_missing_before(&data, next, current)?;
        }
        Ok(is_free)
    };
    if blocking(reserve).await.map_err(transient)? {
        return Ok(());
    }
    Err(PostgresError::Permanent(diagnostic!(
        "an interrupted promotion in {} has already created {}",
        epoch,
        next
    )))
}

/// Requests a promotion in the same way as `pg_ctl promote`. Unlike `pg_promote()`, this method
/// works even if the catalogs are locked or the standby is not yet accepting connections.
fn signal_promotion(instance: &PostgresInstance, epoch: Epoch) -> Result<(), PostgresError> {
    let Some(server) = postmaster(&instance.data) else {
        return Err(PostgresError::Transient("PostgreSQL is not running".into()));
    };
    pending_promotion::store(instance, epoch).map_err(transient)?;
    volatile::replace_file(&instance.data.join("promote"), b"").map_err(transient)?;
    kill_process(server.pid, Signal::USR1).map_err(|error| transient(error.into()))
}

async fn wait_for_promotion(server: &ManagedServer) -> Result<(), SessionError> {
    let data = &server.instance().data;
    while postmaster(data).is_some_and(|it| it.status == PostmasterStatus::Starting) {
        sleep(POLL_INTERVAL).await;
    }
    server.observer().wait_until(|state| !state.in_recovery()).await
}

/// Terminates the client sessions if they have filled the lock table. Sessions survive a promotion
/// in async mode, and their locks would otherwise prevent anyone from using the new primary.
async fn free_lock_table(server: &ManagedServer) {
    const ATTEMPTS: usize = 3;
    // A terminated session holds its locks until its process has exited.
    const EXIT_TIME: Duration = Duration::from_millis(500);
    for _ in 0..ATTEMPTS {
        let why = match connect(server.instance()).await {
            Err(SessionError::Refused(code, why)) if code == SqlState::OUT_OF_MEMORY => why,
            Ok(_) | Err(_) => return,
        };
        let Ok(ended) = server.observer().terminate_all_sessions().await else { return };
        tracing::warn!(
            "terminated {ended} client sessions because logins failed after the promotion: {why}"
        );
        sleep(EXIT_TIME).await;
    }
}

/// Restores the roles that other members use to log in, and then requests a checkpoint. The
/// checkpoint records the new timeline in the control file, where `pg_rewind` looks for it.
async fn prepare_for_rejoins(server: &ManagedServer) {
    let Ok(session) = server.session().await else { return };
    restore_access_now(server, &session).await;
    drop(session);
    // Delay the checkpoint only if the `pg_checkpoint` role exists. That role lets a member request
    // the checkpoint itself if it needs to rewind in the meantime.
    if server.instance().installation.has_checkpoint_role() {
        sleep(CHECKPOINT_DELAY).await;
    }
    if let Ok(session) = server.session().await {
        let _ = session.execute("checkpoint", Duration::MAX).await;
    }
}

/// The newest timeline, if it was created in this epoch.
fn newest_timeline_of(seen: &Observation, epoch: Epoch) -> Option<TimelineOrigin> {
    seen.history.last().copied().filter(|origin| origin.epoch == epoch)
}

fn timed_out() -> PostgresError {
    let limit = PROMOTION_TIMEOUT.as_secs();
    PostgresError::Unknown(diagnostic!("the promotion did not complete within {} s", limit))
}
