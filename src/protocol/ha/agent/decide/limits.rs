//! Timeouts and backoffs for operations on PostgreSQL.

use std::time::Duration;

use crate::control::Timing;
use crate::ids::Moment;
use crate::postgres::{Process, StopMode, UpgradeWork};

use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;

/// How long PostgreSQL may fail to respond. This is long enough to ride out a load spike, and short
/// enough to fail over within seconds.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// How long a single fsync may take on a busy host.
pub(super) const SLOW_FSYNC: Duration = Duration::from_secs(5);
/// After this many failures of `pg_basebackup`, further attempts are [`COPY_BACKOFF`] apart.
pub(crate) const QUICK_COPIES_MAX: u32 = 6;
/// Each attempt forces a checkpoint on the primary, so the normal backoff would be too short. Like
/// any backoff, this one is cut short by an election or by an operator's request.
pub(crate) const COPY_BACKOFF: Duration = Duration::from_secs(30);

/// How long an operation may go without observable progress.
fn progress_limit(operation: &Operation, timing: &Timing) -> Duration {
    match operation {
        Operation::Stop(StopMode::Fast) => Duration::from_millis(timing.stop_ms),
        // A kill only has to wait for the operating system.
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
        // These may replay a busy day's WAL on a slow disk. `pg_rewind` starts with crash recovery,
        // and interrupting it would force a base backup.
        Operation::Start(_) | Operation::Promote(_) | Operation::Rewind(_) => {
            Duration::from_hours(12)
        }
        // The source may be writing a checkpoint, or the local disk may be syncing the copy.
        Operation::BaseBackup(_) | Operation::Upgrade(UpgradeWork::Relink(..)) => {
            Duration::from_hours(1)
        }
        // The Raft leader enforces the real time limit of an upgrade.
        Operation::Upgrade(_) => Duration::from_hours(24),
    }
}

/// The cap on the exponential backoff of a failed operation.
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
        // Commits may be waiting for these.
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

    /// How long the primary's PostgreSQL may be down before another member should take over.
    pub(crate) fn restart_limit(&self, cx: &Context) -> Duration {
        self.extend_for_slow_fsync(self.extend_for_upgrade(cx.control.restart_limit(), cx))
    }

    /// Opening a session requires disk access. If the node has just lost its sessions, a single
    /// slow fsync therefore looks like a hang.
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
