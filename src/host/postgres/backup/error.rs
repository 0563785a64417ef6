//! Classifies pgBackRest's errors. Only a file that is missing, or was read completely and has the
//! wrong contents, counts as damage. Any other failure says nothing about the file.
//!
//! The error codes are of no use for this, because pgBackRest uses the same codes for a corrupt
//! file and for a broken HTTP response.

/// Phrases that indicate a missing or corrupt file.
const SIGNS_OF_DAMAGE: [&str; 10] = [
    "unable to open missing file",
    "does not match expected checksum",
    "unexpected eof in compressed data",
    "zlib threw error",
    "zst error",
    "lz4 error",
    "bz2 error",
    "cipher header",
    "unable to flush",
    // A bundle is shorter than its manifest says.
    "failed with 416",
];

/// Phrases that indicate a problem that only the operator can fix.
const SIGNS_OF_REFUSAL: [&str; 9] = [
    "failed with 401",
    "failed with 403",
    "failed with 404",
    "unable to verify certificate",
    "Permission denied",
    "No space left",
    "Read-only file system",
    " option",
    "unable to restore to path",
];

/// An error reported by pgBackRest.
#[derive(Debug, thiserror::Error)]
#[error("pgBackRest: {message}")]
pub(super) struct PgBackRestError {
    pub(super) message: String,
}

impl PgBackRestError {
    /// Whether another pgBackRest command on this host holds the stanza's lock.
    pub(super) fn is_locked(&self) -> bool {
        self.message.starts_with("[050]")
    }

    /// Whether pgBackRest rejected the new backup label because it sorts before an existing label.
    /// The comparison includes the labels of deleted backups.
    pub(super) fn is_label_too_early(&self) -> bool {
        self.message.contains("not later than latest backup")
    }

    /// Whether a backup gave up waiting for its WAL to be archived.
    pub(super) fn is_archive_timeout(&self) -> bool {
        self.message.starts_with("[082]")
    }
}

/// Why an operation on the repository failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A file is missing or corrupt.
    Damage,
    /// Trying again right away would not help, for example because access was denied.
    Lasting,
    /// The connection broke, or the cause is unknown.
    Transient,
}

impl Cause {
    pub(super) fn of(error: &anyhow::Error) -> Self {
        let error = error.downcast_ref::<PgBackRestError>();
        error.map_or(Self::Lasting, |error| Self::in_message(&error.message))
    }

    pub(super) fn in_message(message: &str) -> Self {
        if SIGNS_OF_DAMAGE.iter().any(|sign| message.contains(sign)) {
            Self::Damage
        } else if SIGNS_OF_REFUSAL.iter().any(|sign| message.contains(sign)) {
            Self::Lasting
        } else {
            Self::Transient
        }
    }
}
