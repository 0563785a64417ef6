//! Whether a member that has no WAL position yet is getting closer to one.
//!
//! A crash recovery can take minutes, and an election that needs the member's report waits for it
//! (L6). The wait has to end if the recovery is stuck, so only new progress counts. A server that
//! keeps crashing replays the same WAL again. A server that lacks WAL rereads the same few pages.

use crate::ha::report::Report;
use crate::ids::{Moment, WalPosition};

/// So many bytes, read or written, count as progress: one WAL file.
const STEP_BYTES: u64 = 16 << 20;

/// The furthest that a member's recovery has got.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::ha) struct CrashRecovery {
    /// Known once the server accepts sessions.
    replayed: Option<WalPosition>,
    /// Before that, only the kernel can tell.
    bytes: u64,
    /// When one of the two last grew.
    pub(in crate::ha) progressed_at: Option<Moment>,
}

impl CrashRecovery {
    /// The state after this report.
    pub(in crate::ha) fn after(self, report: &Report, now: Moment) -> Self {
        // Not as soon as it has a position: the others' logins to it have failed until just now, so
        // the election would leave it out.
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
