//! Tracks the progress of crash recovery on a member that cannot report a WAL position yet.
//!
//! Crash recovery can take minutes, and an election that needs the member's report waits for it
//! (L6). The wait must time out if recovery is stuck, and a stuck server can still look busy. For
//! example, a server in a crash loop replays the same WAL repeatedly, and a server that is missing
//! WAL keeps rereading the same few pages.

use crate::ha::report::Report;
use crate::ids::{Moment, WalPosition};

/// The amount of I/O that qualifies as progress: one WAL segment.
const STEP_BYTES: u64 = 16 << 20;

/// The high-water marks of a member's recovery.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::ha) struct CrashRecovery {
    /// The replay position, which is available once the server accepts connections.
    replayed: Option<WalPosition>,
    /// The amount of I/O reported by the kernel. This is the only measure of progress until the
    /// server accepts connections.
    bytes: u64,
    /// When `replayed` or `bytes` last advanced.
    pub(in crate::ha) progressed_at: Option<Moment>,
}

impl CrashRecovery {
    /// Returns the state updated with `report`.
    pub(in crate::ha) fn after(self, report: &Report, now: Moment) -> Self {
        // Keep the state until the member is streaming or running as the primary. When it first
        // reports a position, its login checks are still marked as failing. Resetting at that point
        // would make the election stop waiting and exclude the member.
        if report.runs_as_primary() || report.receiver.is_some() {
            return Self::default();
        }
        let progress = report.activity.as_ref().and_then(|activity| activity.progress);
        let bytes = progress.map_or(0, |progress| progress.done_bytes);
        if report.replay_lsn > self.replayed {
            Self { replayed: report.replay_lsn, progressed_at: Some(now), ..self }
        } else if bytes >= self.bytes.saturating_add(STEP_BYTES) {
            Self { bytes, progressed_at: Some(now), ..self }
        } else {
            self
        }
    }
}
