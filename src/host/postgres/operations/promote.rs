//! Promoting the standby.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{
    Observation, PostgresError, ReplayHold, Side, SyncStandbys, TimelineOrigin,
    timeline_of_promotion,
};
use rustix::process::{Signal, kill_process};
use tokio::time::{sleep, timeout};

use crate::postgres::data_directory::adopted_unlogged::{self, UnloggedStep};
use crate::postgres::files::{blocking, replace_file, transient};
use crate::postgres::process::postmaster::{PostmasterStatus, postmaster};
use crate::postgres::process::session::{LOCAL_TIMEOUT, LentSession, Session, SessionError};
use crate::postgres::process::{POLL_INTERVAL, client_processes, pending_promotion, stuck_startup};
use crate::postgres::wal::timeline_epochs::TimelineEpochs;
use crate::postgres::wal::timeline_history::{timelines_with_history, write_missing_before};

use super::OsPostgres;
use super::clients::end_client_sessions;

/// How often the node checks whether a query delays the promotion.
const CONFLICT_INTERVAL: Duration = Duration::from_millis(100);
/// How often the node asks whether the promotion is done.
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The node requests a checkpoint this long after a promotion. Before that, the clients and the
/// other standbys need the disk more.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(1);
/// After this time the outcome of a promotion is unknown.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

impl OsPostgres {
    /// Promotes the server in `epoch`. If that was done before, returns the same timeline.
    pub(in crate::postgres) async fn promote_server(
        &self,
        epoch: Epoch,
    ) -> Result<TimelineOrigin, PostgresError> {
        let seen = self.observation().await?;
        let newest = newest_timeline_of(&seen, epoch);
        if let Some(origin) = newest.filter(|_| seen.side == Side::Primary) {
            return Ok(origin);
        }
        if seen.receiver.is_some() || self.0.settings.lock().upstream().is_some() {
            let why = "cannot promote a standby that has an upstream: detach it first";
            return Err(PostgresError::Transient(why.into()));
        }
        pending_promotion::refuse(&seen, Some(epoch))?;
        self.run(self.despite_clients(self.promote_detached(epoch, &seen))).await
    }

    async fn promote_detached(
        &self,
        epoch: Epoch,
        seen: &Observation,
    ) -> Result<TimelineOrigin, PostgresError> {
        self.lease_file().set_epoch(epoch).map_err(transient)?;
        self.discard_stale_history_before_promotion(seen).await?;
        self.store_requested_promotion(epoch, seen)?;
        if self.0.settings.lock().sync.blocks_commits() && !self.is_stuck_in_startup() {
            // The synchronous standbys were not set since the start, or that failed.
            let requested = self.0.requested_sync.lock().clone();
            let sync = requested.unwrap_or(SyncStandbys { epoch, ..SyncStandbys::default() });
            self.change_sync_standbys(&sync).await?;
        }
        let is_async = self.0.settings.lock().sync.is_async();
        let stays_open = is_async && !adopted_unlogged::is_pending(&self.instance().data);
        let client = if self.is_stuck_in_startup() {
            // There are no sessions, and it will have read the files before it accepts any.
            if !stays_open {
                self.change_settings(|settings| settings.accepts_clients = false)?;
            }
            None
        } else if stays_open {
            let reload_id = self.0.settings.lock().reload_id;
            Some(self.reloaded(reload_id).await?)
        } else {
            Some(self.reject_clients().await?)
        };
        if seen.promoting.is_none() {
            self.reserve_timeline(epoch, seen).await?;
            self.run_unlogged_step(UnloggedStep::PutBack).await?;
        }
        self.prepare_archive(seen, client.as_deref()).await;
        self.end_recovery(epoch, client).await
    }

    /// The epoch is on disk before the promotion is requested, so that no crash leaves a timeline
    /// without its epoch.
    fn store_requested_promotion(
        &self,
        epoch: Epoch,
        seen: &Observation,
    ) -> Result<(), PostgresError> {
        let data = &self.instance().data;
        let from = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
        let mut epochs = TimelineEpochs::read(data).map_err(transient)?;
        epochs.request_promotion(epoch, from);
        epochs.write(data).map_err(transient)
    }

    /// Makes PostgreSQL choose the timeline of this epoch: it takes the first number after its own
    /// that has no history file.
    async fn reserve_timeline(
        &self,
        epoch: Epoch,
        seen: &Observation,
    ) -> Result<(), PostgresError> {
        let next = timeline_of_promotion(&seen.history, epoch);
        let current = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
        let data = self.instance().data.clone();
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

    /// `client` is `None` if the standby accepts no sessions.
    async fn end_recovery(
        &self,
        epoch: Epoch,
        client: Option<LentSession>,
    ) -> Result<TimelineOrigin, PostgresError> {
        let client = if let Some(client) = client {
            self.promote_by_query(epoch, &client).await?;
            client
        } else {
            self.promote_by_signal(epoch).await?;
            self.session().await?
        };
        if !self.0.settings.lock().accepts_clients {
            // Some clients may have been connecting when they were rejected.
            end_client_sessions(&client).await?;
        }
        // `pg_rewind` on other members compares control files, and this one has the new timeline
        // only after a checkpoint. It is delayed only if those members can request one themselves.
        let is_delayed = self.instance().installation.has_checkpoint_role();
        let postgres = self.clone();
        drop(tokio::spawn(async move {
            postgres.restore_access_at_once(&client).await;
            if is_delayed {
                sleep(CHECKPOINT_DELAY).await;
            }
            let _ = client.execute("checkpoint", Duration::MAX).await;
        }));
        let seen = self.observation().await?;
        newest_timeline_of(&seen, epoch).ok_or_else(|| {
            let why =
                diagnostic!("PostgreSQL has ended recovery, but not on a timeline of {}", epoch);
            PostgresError::Unknown(why)
        })
    }

    async fn promote_by_query(&self, epoch: Epoch, client: &Session) -> Result<(), PostgresError> {
        pending_promotion::store(self.instance(), epoch).map_err(transient)?;
        let promotion = timeout(PROMOTION_TIMEOUT, request_and_wait(client));
        let result = match select(pin!(promotion), pin!(self.end_conflicting_queries())).await {
            Either::Left((result, _)) => result.map_err(|_| timed_out())?,
            Either::Right((never, _)) => match never {},
        };
        // The promotion cannot be cancelled, so it may take place although a query failed.
        result.map_err(|error| {
            let why = PostgresError::from(error);
            PostgresError::Unknown(diagnostic!("requested the promotion, but then: {}", why))
        })
    }

    /// Ends the queries that conflict with the replay, until this is cancelled. The promotion waits
    /// for the replay, which would wait for such a query as long as `max_standby_streaming_delay`.
    async fn end_conflicting_queries(&self) -> Infallible {
        loop {
            // Most promotions end before the first check.
            sleep(CONFLICT_INTERVAL).await;
            let seen = self.observation().await;
            if seen.is_ok_and(|seen| seen.replay_hold == Some(ReplayHold::Query)) {
                let ended = client_processes::end_all(&self.instance().data).await;
                if ended > 0 {
                    tracing::warn!("ended {ended} sessions of clients: one delayed the promotion");
                }
            }
        }
    }

    /// Promotes a server that accepts no sessions. It accepts them once it is a primary.
    async fn promote_by_signal(&self, epoch: Epoch) -> Result<(), PostgresError> {
        let instance = self.instance();
        let Some(server) = postmaster(&instance.data) else {
            return Err(PostgresError::Transient("PostgreSQL is not running".into()));
        };
        pending_promotion::store(instance, epoch).map_err(transient)?;
        replace_file(&instance.data.join("promote"), b"").map_err(transient)?;
        kill_process(server.pid, Signal::USR1).map_err(|error| transient(error.into()))?;
        let ready = async {
            while postmaster(&instance.data)
                .is_some_and(|server| server.status != PostmasterStatus::Ready)
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        match timeout(PROMOTION_TIMEOUT, ready).await {
            Ok(()) => stuck_startup::remove(instance).map_err(transient),
            Err(_) => Err(timed_out()),
        }
    }
}

/// `pg_promote` can wait by itself, but it looks only every 100 ms.
async fn request_and_wait(client: &Session) -> Result<(), SessionError> {
    client.execute("select pg_promote(false)", LOCAL_TIMEOUT).await?;
    while client.row("select pg_is_in_recovery()", LOCAL_TIMEOUT).await?.is_true(0) {
        sleep(PROMOTION_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The newest timeline, if it was created in this epoch.
fn newest_timeline_of(seen: &Observation, epoch: Epoch) -> Option<TimelineOrigin> {
    seen.history.last().copied().filter(|origin| origin.epoch == epoch)
}

fn timed_out() -> PostgresError {
    let limit = PROMOTION_TIMEOUT.as_secs();
    PostgresError::Unknown(diagnostic!("the promotion did not complete within {} s", limit))
}
