//! The errors of operations on PostgreSQL, classified by what the agent should do next.

use crate::diagnostic;
use crate::diagnostic::{Diagnostic, ToDiagnostic};

/// Why an operation failed.
///
/// The `Display` output is unredacted, and is meant for the log and for commands that run locally.
/// Convert the error to a [`Diagnostic`] before sending it anywhere else.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PostgresError {
    /// A retry may succeed, for example once the other server is reachable again.
    #[error("{}", .0.reveal())]
    Transient(Diagnostic),
    /// `pg_basebackup` ran and failed. The error is transient, but each attempt forces a checkpoint
    /// on the primary, so repeated failures get a longer backoff.
    #[error("{}", .0.reveal())]
    CopyFailed(Diagnostic),
    /// A rewind failed although its source was reachable. A retry may succeed, but the cause may
    /// also be in the data directory.
    #[error("{}", .0.reveal())]
    RewindFailed(Diagnostic),
    /// The operation failed on a full or failing disk, so it says nothing about the data directory.
    #[error("{}", .0.reveal())]
    Disk(Diagnostic),
    /// Retrying is pointless: the two histories have no common ancestor, the required WAL has been
    /// removed, or the directory belongs to another cluster.
    #[error("{}", .0.reveal())]
    Permanent(Diagnostic),
    /// The operation may or may not have taken effect, for example because it timed out.
    #[error("outcome unknown: {}", .0.reveal())]
    Unknown(Diagnostic),
}

impl ToDiagnostic for PostgresError {
    fn to_diagnostic(&self) -> Diagnostic {
        match self {
            Self::Transient(why) | Self::CopyFailed(why) | Self::RewindFailed(why) => why.clone(),
            Self::Disk(why) | Self::Permanent(why) => why.clone(),
            Self::Unknown(why) => diagnostic!("outcome unknown: {}", why),
        }
    }
}

impl PostgresError {
    /// Whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        !matches!(self, Self::Permanent(_))
    }

    /// Whether the operation may have taken effect despite the error.
    #[must_use]
    pub fn outcome_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}
