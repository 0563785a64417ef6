//! Backup status, as reported by a member. Elections never depend on this information.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::diagnostic::Diagnostic;
use crate::ids::UnixTime;

/// One member's view of the cluster's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// When the latest backup finished; `None` if there is no backup or the repository is
    /// unreachable.
    pub last_at: Option<UnixTime>,
    /// Whether this member is currently taking or verifying a backup.
    pub is_running: bool,
    /// Number of backup requests that the node has accepted since it started.
    pub requests: u64,
    /// The current backup problem, if any. The primary reports why its latest data is not safely
    /// backed up, while a standby reports why it cannot use the repository.
    pub problem: Option<Diagnostic>,
    /// Warnings from pgBackRest. Repository damage is also reported here if it affects only older
    /// data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Diagnostic>,
    /// The result of the primary's last repository check. This is `None` on a standby, and also
    /// when no backup is known to be restorable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_window: Option<RecoveryWindow>,
}

/// The time range available for point-in-time recovery. A point in time is restorable if the
/// repository holds an earlier verified backup and all the WAL in between.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryWindow {
    /// The earliest restorable time.
    pub from: UnixTime,
    /// The latest restorable time.
    pub to: UnixTime,
    /// Periods within the window that cannot be restored, oldest first. The endpoints of a gap are
    /// themselves restorable.
    pub gaps: Vec<(UnixTime, UnixTime)>,
    /// Whether pgBackRest reports the stanza as encrypted.
    pub is_encrypted: bool,
    /// When the repository check started.
    pub verified_at: UnixTime,
}

impl fmt::Display for RecoveryWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "restorable from {} to {}", self.from, self.to)?;
        match self.gaps.len() {
            0 => {}
            1 => f.write_str(" with 1 gap")?,
            gaps => write!(f, " with {gaps} gaps")?,
        }
        let encryption = if self.is_encrypted { "encrypted" } else { "not encrypted" };
        write!(f, ", {encryption}, verified at {}", self.verified_at)
    }
}
