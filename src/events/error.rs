//! Why the event log could not be used, in one sentence.

use tokio_postgres::error::SqlState;

/// Why the event log could not be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Somebody else appended to the same subject.
    #[error("{0}")]
    Conflict(String),
    /// The server is a standby, or a primary that may not write at the moment.
    #[error("the database accepts no events now: {0}")]
    ReadOnly(String),
    /// The server has no space left.
    #[error("the disk of the database is full, so it accepts no events: {0}")]
    DiskFull(String),
    /// There is no connection, or it has ended.
    #[error("no connection to the database: {0}")]
    Disconnected(String),
    /// The tables or functions are missing.
    #[error(
        "something is missing in the database: {0}. If it is in the schema replica, a superuser \
         has to create or update the event log with `migrate`"
    )]
    Schema(String),
    /// This program is older than the event, or than the tables.
    #[error("{0}")]
    Outdated(String),
    /// Any other error of the database, in its words.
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
        // 57: the server is starting or shutting down. 08: connections. 53300: too many of them.
        let ends_session = ["57", "08"].iter().any(|class| code.code().starts_with(class));
        // A new primary rejects clients through `pg_hba.conf` until it is safe to use. A wrong
        // password has another code.
        let is_rejected = *code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION;
        if ends_session || is_rejected || *code == SqlState::TOO_MANY_CONNECTIONS {
            return Self::Disconnected(text);
        }
        Self::Database(text)
    }
}
