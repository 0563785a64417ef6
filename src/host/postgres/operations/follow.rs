//! Following an upstream, and detaching from it.

use std::time::Duration;

use pg_replica_protocol::postgres::{PostgresError, Side, Upstream};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;
use crate::postgres::data_directory::adopted_unlogged::UnloggedStep;
use crate::postgres::files::transient;
use crate::postgres::process::observer::ObserverClient;
use crate::postgres::process::stuck_startup;
use crate::postgres::replication::sync_standbys;

use super::adopted_unlogged::run_unlogged_step;
use super::{OsPostgres, stale_history};

/// A WAL receiver that was just being started when `primary_conninfo` was cleared appears within
/// this time. None is being started while the startup process waits before its next attempt,
/// because it reads the settings again before that attempt.
const RECEIVER_START_TIME: Duration = Duration::from_millis(50);

impl OsPostgres {
    /// Makes the running standby stream from `upstream`.
    pub(super) async fn follow_upstream(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        let instance = self.instance();
        let info = self.0.upstream.queries().info(instance, upstream).await?;
        if self.server().settings().upstream().is_some() {
            // The epochs of timelines are about to be replaced by those of the new upstream, so no
            // more WAL may arrive from the old one.
            self.detach_from_upstream().await?;
        }
        let seen = self.observation().await?;
        let history = info.history.as_ref();
        stale_history::discard_before_following(self, &seen, history, info.wal_end).await?;
        self.0.upstream.prepare_to_follow(upstream, &info, &seen)?;
        run_unlogged_step(self.instance(), UnloggedStep::Discard).await?;
        if self.server().is_stuck_in_startup() {
            return self.follow_while_stuck(upstream);
        }
        let in_recovery = seen.side == Side::Standby;
        let before = self.server().settings().sync.clone();
        let sync =
            if in_recovery { SyncStandbyNames::of_standby(info.is_async) } else { before.clone() };
        if sync != before {
            sync_standbys::forget(instance).map_err(transient)?;
        }
        let reload_id = self.server().change_settings(|settings| {
            settings.set_upstream(instance, Some(upstream));
            settings.sync = sync;
            settings.skips_wal_zeroing = true;
            // A promotion that failed may have closed the standby to clients.
            settings.accepts_clients |= in_recovery;
        })?;
        self.server().reloaded(reload_id).await
    }

    /// The standby streams, and accepts sessions once it has received the WAL record that it needs
    /// for that.
    fn follow_while_stuck(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        // This comes first, because the stored end of the WAL is wrong as soon as more arrives.
        stuck_startup::remove(self.instance()).map_err(transient)?;
        let change = self.server().change_settings(|settings| {
            settings.set_upstream(self.instance(), Some(upstream));
            settings.accepts_clients = true;
        });
        change.map(drop)
    }

    /// Clears the upstream and waits until the WAL receiver has ended.
    pub(super) async fn detach_from_upstream(&self) -> Result<(), PostgresError> {
        if self.server().is_stuck_in_startup() {
            // By definition, such a server has no upstream.
            return Ok(());
        }
        let clear =
            self.server().change_settings(|settings| settings.set_upstream(self.instance(), None));
        let reload_id = clear?;
        self.0.upstream.forget().await;
        self.server().reloaded(reload_id).await?;
        end_receiver(self.server().observer()).await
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
