//! Following an upstream, and detaching from it.

use std::time::Duration;

use pg_replica_protocol::postgres::{PostgresError, ServerRole, Upstream};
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

/// PostgreSQL may be launching a WAL receiver just as `primary_conninfo` is cleared, so we wait
/// this long for a receiver to appear. The wait is unnecessary if the startup process is sleeping
/// between connection attempts, because it reloads its settings before trying again.
const RECEIVER_START_TIME: Duration = Duration::from_millis(50);

impl OsPostgres {
    /// Makes the running standby stream from `upstream`.
    pub(super) async fn follow_upstream(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        let instance = self.instance();
        let info = self.0.upstream.queries().info(instance, upstream).await?;
        if self.server().settings().upstream().is_some() {
            // We are about to replace our record of timeline epochs with the new upstream's record.
            // Detach first, so that no more WAL arrives from the old upstream.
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
        let in_recovery = seen.role == ServerRole::Standby;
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
            // A failed promotion may have closed the standby to clients.
            settings.accepts_clients |= in_recovery;
        })?;
        self.server().reloaded(reload_id).await
    }

    /// Sets the upstream of a standby that is stuck in startup. The standby starts streaming, and
    /// accepts connections once it receives the WAL record that it has been waiting for.
    fn follow_while_stuck(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        // Do this first, because the recorded end of WAL becomes stale as soon as more WAL arrives.
        stuck_startup::remove(self.instance()).map_err(transient)?;
        let change = self.server().change_settings(|settings| {
            settings.set_upstream(self.instance(), Some(upstream));
            settings.accepts_clients = true;
        });
        change.map(drop)
    }

    /// Clears the upstream and waits for the WAL receiver to exit.
    pub(super) async fn detach_from_upstream(&self) -> Result<(), PostgresError> {
        if self.server().is_stuck_in_startup() {
            // A server that is stuck in startup has no upstream to detach from.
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

/// PostgreSQL stops the WAL receiver only once replay has caught up, and the receiver keeps
/// confirming WAL until then. The node therefore terminates the receiver with a signal. The
/// receiver flushes what it has received, and PostgreSQL does not start another one.
async fn end_receiver(server: &ObserverClient) -> Result<(), PostgresError> {
    let mut absent_since = None;
    let ended = server.wait_until(|state| {
        let Some(standby) = state.standby() else { return true };
        if let Some(receiver) = standby.receiver_pid.and_then(Pid::from_raw) {
            absent_since = None;
            // An error means that the process has already exited.
            let _ = kill_process(receiver, Signal::TERM);
            // A stopped process does not act on the signal until it is continued.
            let _ = kill_process(receiver, Signal::CONT);
            return false;
        }
        let absent_since = absent_since.get_or_insert_with(Instant::now);
        standby.waits_to_retry() || absent_since.elapsed() >= RECEIVER_START_TIME
    });
    Ok(ended.await?)
}
