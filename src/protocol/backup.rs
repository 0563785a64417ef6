//! What a member reports about the backups. No election depends on it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::diagnostic::Diagnostic;
use crate::ids::UnixTime;

/// What a member knows about the cluster's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// When the newest backup ended; `None` if there is none, or the repository does not respond.
    pub last_at: Option<UnixTime>,
    /// Whether this member is making or verifying a backup.
    pub is_running: bool,
    /// How many requests for a backup the node has accepted since it started.
    pub requests: u64,
    /// Why the present state of the database is not safely backed up. On a standby, why the member
    /// cannot use the repository.
    pub problem: Option<Diagnostic>,
    /// Damage that does not affect the newest data, and pgBackRest's own warnings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Diagnostic>,
    /// The result of the primary's last check of the repository; `None` on a standby, and if
    /// nothing is known to be restorable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_window: Option<RecoveryWindow>,
}

/// The times to which the database can be restored. For each of them, the repository holds a
/// verified backup and all the WAL from that backup to that time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryWindow {
    /// The earliest time.
    pub from: UnixTime,
    /// The latest time.
    pub to: UnixTime,
    /// The periods in between that cannot be restored, oldest first. Their ends can be restored.
    pub gaps: Vec<(UnixTime, UnixTime)>,
    /// Whether pgBackRest reports the stanza as encrypted.
    pub is_encrypted: bool,
    /// When the check of the repository began.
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
