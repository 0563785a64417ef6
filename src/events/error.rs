//! Classifies database errors, so that callers can tell which ones are worth retrying.

use tokio_postgres::error::SqlState;

/// An error from reading or writing the event log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another client appended to the same subject concurrently.
    #[error("{0}")]
    Conflict(String),
    /// The server is a standby, or a primary that is not currently accepting writes.
    #[error("could not append events because the database is read-only: {0}")]
    ReadOnly(String),
    /// The server is out of disk space.
    #[error("could not append events because the database's disk is full: {0}")]
    DiskFull(String),
    /// The connection could not be established, or was lost.
    #[error("no connection to the database: {0}")]
    Disconnected(String),
    /// The tables or functions are missing.
    #[error(
        "a database object is missing or out of date: {0}; if the object is in schema \"replica\", \
         run `migrate` as a superuser to create or update the event log"
    )]
    Schema(String),
    /// An event or table was written by a newer version of this application.
    #[error("{0}")]
    Outdated(String),
    /// Any other database error, with the server's message.
    #[error("{0}")]
    Database(String),
}

impl Error {
    /// Whether the same call may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Conflict(_) | Self::ReadOnly(_) | Self::DiskFull(_) | Self::Disconnected(_) => {
                true
            }
            Self::Schema(_) | Self::Outdated(_) | Self::Database(_) => false,
        }
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(db_error) = error.as_db_error() else {
            return Self::Disconnected(error.to_string());
        };
        let code = db_error.code();
        let text = db_error.message().to_owned();
        if [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED].contains(code) {
            return Self::Conflict(text);
        }
        if *code == SqlState::READ_ONLY_SQL_TRANSACTION {
            return Self::ReadOnly(text);
        }
        if *code == SqlState::DISK_FULL {
            return Self::DiskFull(text);
        }
        let missing = [
            SqlState::UNDEFINED_TABLE,
            SqlState::UNDEFINED_FUNCTION,
            SqlState::UNDEFINED_COLUMN,
            SqlState::INVALID_SCHEMA_NAME,
        ];
        if missing.contains(code) {
            return Self::Schema(text);
        }
        // Class 57 covers server startup and shutdown, and class 08 covers connection failures.
        let ends_session = ["57", "08"].iter().any(|class| code.code().starts_with(class));
        // A new primary rejects clients through `pg_hba.conf` until it can safely serve them. A
        // wrong password has a different SQLSTATE, and is not retried.
        let is_rejected = *code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION;
        if ends_session || is_rejected || *code == SqlState::TOO_MANY_CONNECTIONS {
            return Self::Disconnected(text);
        }
        Self::Database(text)
    }
}
