//! Following an upstream, and detaching from it.

use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::postgres::{
    Observation, PostgresError, Side, Upstream, timeline_of_promotion,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;
use crate::postgres::files::transient;
use crate::postgres::process::observer::ObserverClient;
use crate::postgres::process::{pending_promotion, server_messages, stuck_startup};
use crate::postgres::replication::sync_standbys;
use crate::postgres::replication::upstream::UpstreamInfo;
use crate::postgres::replication::upstream_ping::UpstreamPing;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;

use super::{OsPostgres, UnloggedStep};

/// A WAL receiver that was just being started when `primary_conninfo` was cleared appears within
/// this time. None is being started while the startup process waits before its next attempt,
/// because it reads the settings again before that attempt.
const RECEIVER_START_TIME: Duration = Duration::from_millis(50);

impl OsPostgres {
    /// Makes the running standby stream from `upstream`.
    pub(in crate::postgres) async fn follow_upstream(
        &self,
        upstream: &Upstream,
    ) -> Result<(), PostgresError> {
        let instance = self.instance();
        let info = self.0.upstream_queries.info(instance, upstream).await?;
        if self.0.settings.lock().upstream().is_some() {
            // The epochs of timelines are about to be replaced by those of the new upstream, so no
            // more WAL may arrive from the old one.
            self.detach_from_upstream().await?;
        }
        let seen = self.observation().await?;
        let history = info.history.as_ref();
        self.discard_stale_history_before_following(&seen, history, info.wal_end).await?;
        self.prepare_to_follow(upstream, &info, &seen)?;
        self.run_unlogged_step(UnloggedStep::Discard).await?;
        if self.is_stuck_in_startup() {
            return self.follow_while_stuck(upstream);
        }
        let in_recovery = seen.side == Side::Standby;
        let before = self.0.settings.lock().sync.clone();
        let sync =
            if in_recovery { SyncStandbyNames::of_standby(info.is_async) } else { before.clone() };
        if sync != before {
            sync_standbys::forget(instance).map_err(transient)?;
        }
        let reload_id = self.change_settings(|settings| {
            settings.set_upstream(instance, Some(upstream));
            settings.sync = sync;
            settings.skips_wal_zeroing = true;
            // A promotion that failed may have closed the standby to clients.
            settings.accepts_clients |= in_recovery;
        })?;
        self.reloaded(reload_id).await
    }

    /// The standby streams, and accepts sessions once it has received the WAL record that it needs
    /// for that.
    fn follow_while_stuck(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        // This comes first, because the stored end of the WAL is wrong as soon as more arrives.
        stuck_startup::remove(self.instance()).map_err(transient)?;
        let change = self.change_settings(|settings| {
            settings.set_upstream(self.instance(), Some(upstream));
            settings.accepts_clients = true;
        });
        change.map(drop)
    }

    /// Stores what has to be known before the first byte arrives from the upstream: the epochs of
    /// its timelines, and how to tell whether it is alive.
    pub(super) fn prepare_to_follow(
        &self,
        upstream: &Upstream,
        info: &UpstreamInfo,
        seen: &Observation,
    ) -> Result<(), PostgresError> {
        let instance = self.instance();
        pending_promotion::refuse(seen, None)?;
        let mut epochs = TimelineEpochs::read(&instance.data).map_err(transient)?;
        epochs.forget_after(seen.history.last().map(|origin| origin.timeline).unwrap_or_default());
        if let Some(history) = &info.history {
            epochs.learn_from_primary(history, upstream.epoch);
        } else {
            let timeline = timeline_of_promotion(&seen.history, upstream.epoch);
            epochs.expect_promotion(timeline, upstream.epoch);
        }
        epochs.write(&instance.data).map_err(transient)?;
        let log_from = server_messages::length(instance);
        let mut followed = self.0.upstream.lock();
        followed.addresses.retain(|_, address| *address != upstream.address);
        followed.addresses.insert(upstream.node, upstream.address.clone());
        followed.log_from = Some(log_from);
        let ping = UpstreamPing::start(instance, &upstream.address);
        followed.ping = Some(Arc::new(ping));
        Ok(())
    }

    /// The server has no upstream any more.
    pub(super) async fn forget_upstream(&self) {
        self.0.upstream_queries.cancel().await;
        *self.0.upstream_session.lock() = None;
        let mut followed = self.0.upstream.lock();
        followed.log_from = None;
        followed.ping = None;
    }

    /// Clears the upstream and waits until the WAL receiver has ended.
    pub(in crate::postgres) async fn detach_from_upstream(&self) -> Result<(), PostgresError> {
        if self.is_stuck_in_startup() {
            // By definition, such a server has no upstream.
            return Ok(());
        }
        let clear = self.change_settings(|settings| settings.set_upstream(self.instance(), None));
        let reload_id = clear?;
        self.forget_upstream().await;
        self.reloaded(reload_id).await?;
        end_receiver(&self.0.server).await
    }
}

/// PostgreSQL ends the WAL receiver only when it has replayed everything, and until then the
/// receiver goes on confirming WAL. So the node ends it by a signal. The receiver then flushes what
/// it has, and PostgreSQL does not start another one.
async fn end_receiver(server: &ObserverClient) -> Result<(), PostgresError> {
    let mut absent_since = None;
    let ended = server.wait_until(|state| {
        let Some(standby) = state.standby() else { return true };
        if let Some(receiver) = standby.receiver_pid.and_then(Pid::from_raw) {
            absent_since = None;
            // An error means that the process has ended already.
            let _ = kill_process(receiver, Signal::TERM);
            return false;
        }
        let absent_since = absent_since.get_or_insert_with(Instant::now);
        standby.waits_to_retry() || absent_since.elapsed() >= RECEIVER_START_TIME
    });
    Ok(ended.await?)
}
