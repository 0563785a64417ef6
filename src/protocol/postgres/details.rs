//! The informational part of an observation, which is displayed to operators.

use serde::{Deserialize, Serialize};

use crate::backup::BackupState;
use crate::diagnostic::{Audience, Diagnostic};

/// Server details for operators. They are included in the member's report and passed unchanged to
/// `status`. Elections never depend on them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// Whether a base backup is being taken from this server. A shutdown would abort the backup.
    pub serves_backup: bool,
    /// Counts how often a client canceled the wait for synchronous replication. Such commits are
    /// acknowledged without confirmation from a standby. The count resets when the node restarts.
    pub canceled_waits: u64,
    /// Total size of the data directories and WAL retained after base backups and rewinds.
    pub retained_bytes: u64,
    /// The estimated time needed for a promotion, excluding WAL replay. The estimate is updated
    /// only while the server is a standby.
    pub promotion_ms: u64,
    /// The primary's archiving backlog; `None` if WAL archiving is disabled.
    pub archive: Option<ArchiveState>,
    /// This member's view of the backups; `None` if backups are disabled.
    pub backup: Option<BackupState>,
    /// The version of the `pg_replica` extension that the running server has loaded.
    pub extension: Option<String>,
    /// Parameters whose new values take effect only after a restart.
    pub pending_restart: Vec<String>,
    /// An error that would make PostgreSQL reject the user's configuration. The message includes
    /// the file name and line number.
    pub broken_file: Option<Diagnostic>,
    /// A binary or library that has been replaced on disk since the server loaded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_binary: Option<Diagnostic>,
    /// Why the periodic maintenance of slots, settings and roles keeps failing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance_error: Option<Diagnostic>,
    /// Reasons why an otherwise healthy server is rejecting connections or writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_limits: Vec<ClientLimit>,
    /// The size of this primary's unlogged tables; `None` if all of them are empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unlogged_bytes: Option<u64>,
}

/// A reason why a healthy server rejects connections or writes. These conditions never trigger a
/// failover, because the next primary would have the same clients, the same data and usually the
/// same settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientLimit {
    /// `default_transaction_read_only` is on for all databases and roles.
    ReadOnly,
    /// PostgreSQL has stopped assigning transaction IDs to prevent wraparound.
    TransactionIds,
    /// All connection slots for ordinary roles are in use.
    Connections,
}

impl Details {
    /// Redacts each message for `audience`, so that the result is safe to serialize.
    #[must_use]
    pub fn for_audience(mut self, audience: Audience) -> Self {
        let mut messages = Vec::new();
        messages.extend(&mut self.broken_file);
        messages.extend(&mut self.replaced_binary);
        messages.extend(&mut self.maintenance_error);
        if let Some(backup) = &mut self.backup {
            messages.extend(&mut backup.problem);
            messages.extend(&mut backup.warnings);
        }
        for message in messages {
            *message = Diagnostic::public(message.text(audience));
        }
        self
    }

    /// Whether a restart is needed to pick up new parameters or binaries.
    #[must_use]
    pub fn needs_restart(&self) -> bool {
        !self.pending_restart.is_empty() || self.replaced_binary.is_some()
    }
}

/// The WAL files that a primary has yet to archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveState {
    /// Number of files waiting to be archived.
    pub waiting_files: u64,
    /// How long the oldest file has been waiting.
    pub waiting_ms: u64,
    /// The file that could not be archived; `None` if archiving is working.
    pub failed_file: Option<String>,
}
