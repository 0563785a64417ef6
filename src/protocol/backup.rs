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
    /// The current backup problem, if any. The primary reports why its backups fail, while a
    /// standby reports why it cannot use the repository.
    pub problem: Option<Diagnostic>,
    /// The warnings that pgBackRest issued during the last backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Diagnostic>,
    /// Whether pgBackRest reports the stanza as encrypted. Only the primary reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_encrypted: Option<bool>,
    /// The last verification of the stanza. Only the primary reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Verification>,
}

/// What `pgbackrest verify` said.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// When the verification finished.
    pub at: UnixTime,
    /// Whether it found no errors.
    pub is_ok: bool,
    /// The label of the newest full backup when the verification started.
    pub full_backup: String,
}

impl fmt::Display for Verification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let errors = if self.is_ok { "no errors" } else { "ERRORS" };
        let at = UnixTime(self.at.0 - self.at.0 % 1_000);
        write!(f, "pgbackrest verify found {errors} at {at}")
    }
}
