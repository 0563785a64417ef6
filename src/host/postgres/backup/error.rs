//! The pgBackRest errors that we handle.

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

    /// Whether `stanza-create` found some of a stanza's files, but not all of them.
    pub(super) fn is_incomplete_stanza(&self) -> bool {
        const PATH_NOT_EMPTY: &str = "[040]";
        const FILE_MISSING: &str = "[055]";
        self.message.starts_with(PATH_NOT_EMPTY) || self.message.starts_with(FILE_MISSING)
    }

    /// Whether an encrypted file is damaged or has another passphrase. The error code does not
    /// show this, because a broken connection can produce the same code.
    pub(super) fn is_undecryptable(&self) -> bool {
        ["cipher header", "unable to flush"].iter().any(|sign| self.message.contains(sign))
    }
}

/// Whether the error comes from pgBackRest and passes the test.
pub(super) fn is_pgbackrest_error(
    error: &anyhow::Error,
    test: fn(&PgBackRestError) -> bool,
) -> bool {
    error.downcast_ref().is_some_and(test)
}
