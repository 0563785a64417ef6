//! The part of an observation that is only shown to operators.

use serde::{Deserialize, Serialize};

use crate::backup::BackupState;
use crate::diagnostic::{Audience, Diagnostic};

/// What an operator wants to know about a server. It travels unchanged from the host through the
/// member's report to `status`, and no election depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// Whether a base backup is being taken from this server. A shutdown would end it.
    pub serves_backup: bool,
    /// How many commits were acknowledged without the confirmations of standbys, because their
    /// clients cancelled the wait, since the node started.
    pub cancelled_waits: u64,
    /// The size of the data directories and WAL that base backups and rewinds have retained.
    pub retained_bytes: u64,
    /// How long its promotion would take after the replay, as last measured while it was a standby.
    pub promotion_ms: u64,
    /// What this primary has yet to archive; `None` if it archives no WAL.
    pub archive: Option<ArchiveState>,
    /// What this member knows of the cluster's backups; `None` if they are off.
    pub backup: Option<BackupState>,
    /// The version of the extension `pg_replica` that the running server has loaded.
    pub extension: Option<String>,
    /// The names of the parameters whose new values need a restart.
    pub pending_restart: Vec<String>,
    /// The file and line of the user's configuration that PostgreSQL would refuse, and why; `None`
    /// if all files are valid.
    pub broken_file: Option<Diagnostic>,
    /// A binary or library of the running server that has been replaced on disk since its start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_binary: Option<Diagnostic>,
    /// Why the server refuses clients or their writes, although it is healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_limits: Vec<ClientLimit>,
    /// The size of this primary's unlogged tables; `None` if all of them are empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unlogged_bytes: Option<u64>,
}

/// A reason why a healthy server refuses clients or their writes. None causes a failover, because
/// the next primary would get the same clients, the same data and usually the same settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientLimit {
    /// `default_transaction_read_only` is on for all databases and roles.
    ReadOnly,
    /// PostgreSQL assigns no more transaction IDs, to prevent a wraparound.
    TransactionIds,
    /// All connection slots for ordinary roles are in use.
    Connections,
}

impl Details {
    /// Replaces each message with its version for this audience, so that it can be serialized.
    #[must_use]
    pub fn for_audience(mut self, audience: Audience) -> Self {
        let mut messages = Vec::new();
        messages.extend(&mut self.broken_file);
        messages.extend(&mut self.replaced_binary);
        if let Some(backup) = &mut self.backup {
            messages.extend(&mut backup.problem);
            messages.extend(&mut backup.warnings);
        }
        for message in messages {
            *message = Diagnostic::public(message.text(audience));
        }
        self
    }

    /// Whether new parameters or new binaries take effect only after a restart.
    #[must_use]
    pub fn needs_restart(&self) -> bool {
        !self.pending_restart.is_empty() || self.replaced_binary.is_some()
    }
}

/// The WAL files that a primary has yet to archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveState {
    /// How many files are waiting.
    pub waiting_files: u64,
    /// For how long the oldest one has been waiting, in milliseconds.
    pub waiting_ms: u64,
    /// The file that could not be archived; `None` if archiving works.
    pub failed_file: Option<String>,
}
