//! Timeouts and backoffs for operations on PostgreSQL.

use std::time::Duration;

use crate::control::Timing;
use crate::ids::Moment;
use crate::postgres::{Process, StopMode, UpgradeWork};

use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;

/// How long an observation remains trustworthy once new ones are failing. This is long enough to
/// ride out a load spike.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// How long a single fsync may take on a busy host.
pub(super) const SLOW_FSYNC: Duration = Duration::from_secs(5);
/// Once `pg_basebackup` has failed this many times, each retry is delayed by [`COPY_BACKOFF`].
pub(crate) const QUICK_COPIES_MAX: u32 = 6;
/// The delay between retries of a base backup that keeps failing. The normal backoff would be too
/// short, because each attempt forces a checkpoint on the primary. The delay is canceled after an
/// election or an operator request.
pub(crate) const COPY_BACKOFF: Duration = Duration::from_secs(30);

/// A hung primary keeps its lease this much longer than [`answer_limit`], so that it can be killed
/// and restarted before another member takes over.
const KILL_TIME: Duration = Duration::from_millis(500);

/// How long PostgreSQL may fail to respond before it is killed.
pub(crate) fn answer_limit(cx: &Context) -> Duration {
    if !cx.rules.wait_for_paused_server() {
        return ANSWER_LIMIT;
    }
    cx.timing().failover_timeout().max(ANSWER_LIMIT)
}

/// How long an operation may go without observable progress.
fn progress_limit(operation: &Operation, timing: &Timing) -> Duration {
    match operation {
        Operation::Stop(StopMode::Fast) => Duration::from_millis(timing.stop_ms),
        // A kill completes as soon as the operating system has terminated the processes.
        Operation::Stop(StopMode::Immediate) => Duration::from_secs(10),
        Operation::Initdb(_)
        | Operation::SetSyncStandbys(_)
        | Operation::Follow(_)
        | Operation::Detach
        | Operation::Checkpoint
        | Operation::ReleaseReplay
        | Operation::AcceptClients
        | Operation::SetParameters(_)
        | Operation::Purge => Duration::from_mins(1),
        // These operations may have to replay a full day of WAL on a slow disk. `pg_rewind` starts
        // with crash recovery, and interrupting it would force a base backup.
        Operation::Start(_) | Operation::Promote(_) | Operation::Rewind(_) => {
            Duration::from_hours(12)
        }
        // The source may be writing a checkpoint, or the local disk may be syncing the copy.
        Operation::BaseBackup(_) | Operation::Upgrade(UpgradeWork::Relink(..)) => {
            Duration::from_hours(1)
        }
        // This limit is only a backstop, because the Raft leader enforces the upgrade timeout.
        Operation::Upgrade(_) => Duration::from_hours(24),
    }
}

/// The maximum delay before a failed operation is retried.
pub(crate) fn max_backoff(operation: &Operation) -> Duration {
    match operation {
        // The server may still be accepting writes, so wait just long enough to handle other
        // events.
        Operation::Stop(_) => Duration::from_millis(50),
        Operation::Initdb(_)
        | Operation::Follow(_)
        | Operation::Detach
        | Operation::Checkpoint
        | Operation::ReleaseReplay
        | Operation::AcceptClients
        | Operation::SetParameters(_)
        | Operation::Purge
        | Operation::Start(_)
        | Operation::Promote(_)
        | Operation::Rewind(_)
        | Operation::BaseBackup(_)
        | Operation::Upgrade(UpgradeWork::Relink(..)) => Duration::from_secs(3),
        // Retry these operations quickly, because they may be holding up commits.
        Operation::SetSyncStandbys(_) | Operation::Upgrade(_) => Duration::from_secs(1),
    }
}

impl Agent {
    /// When the running operation started or last made progress.
    pub(crate) fn operation_progressed_at(&self) -> Option<Moment> {
        Some(self.running.as_ref()?.since.max(self.postgres.progressed_at))
    }

    /// An operation gets extra time while the server is waiting for its disk, because killing the
    /// server would only add a crash recovery on the same slow disk.
    pub(super) fn operation_limit(&self, operation: &Operation, cx: &Context) -> Duration {
        let limit = self.extend_for_upgrade(progress_limit(operation, cx.timing()), cx);
        if self.is_waiting_for_disk() { limit.max(SLOW_FSYNC * 2) } else { limit }
    }

    /// How long PostgreSQL may be down on the primary before another member should take over.
    pub(crate) fn restart_limit(&self, cx: &Context) -> Duration {
        let mut limit = self.extend_for_upgrade(cx.control.restart_limit(), cx);
        if self.postgres.is(Process::Hung) {
            limit = limit.max(answer_limit(cx) + KILL_TIME);
        }
        self.extend_for_slow_fsync(limit)
    }

    /// Extends a timeout if the server appears hung but is waiting for its disk. Opening a session
    /// requires disk access. If the node has to reconnect, a single slow fsync can therefore look
    /// like a hang.
    pub(super) fn extend_for_slow_fsync(&self, limit: Duration) -> Duration {
        if self.postgres.is(Process::Hung) && self.is_waiting_for_disk() {
            limit.max(SLOW_FSYNC)
        } else {
            limit
        }
    }

    fn is_waiting_for_disk(&self) -> bool {
        let progress = self.postgres.last().and_then(|seen| seen.progress);
        progress.is_some_and(|progress| progress.waits_for_disk)
    }
}
