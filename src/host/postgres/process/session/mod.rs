//! The node's SQL sessions, used for maintenance and test logins. Observations and failovers use
//! [`super::observer`] instead.
//!
//! - On the local server, the node logs in as a superuser, like any administrator. If that fails,
//!   maintenance is retried, and `status` reports the problem.
//! - On other members, it uses replication connections (`walsender_stream`), because a rewind, a
//!   base backup and the login checks have to work when clients have exhausted `max_connections`.
//! - Every query has a timeout, and an abandoned session is terminated to free its slot.
//! - Queries call functions such as `pg_show_all_settings()`, because clients can lock the
//!   corresponding views.

mod cache;
mod limits;
mod login;
mod walsender_stream;

use std::fmt::Display;
use std::os::fd::OwnedFd;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, PostgresError};
use rustix::process::{Pid, Signal, kill_process, pidfd_send_signal};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::row::RowIndex;
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow};

use crate::postgres::configuration::names::TEMPLATE;

pub(crate) use cache::{CachedSession, SessionCache};
pub(crate) use login::{
    check_streaming, connect, connect_for_check, connect_for_copy, connect_for_streaming,
    connect_to_database, connect_to_event_log, connect_to_host, connect_to_temporary_server, greet,
    greet_member, no_connection, session_options, wait_for_postmaster,
};

/// The timeout for requests to the local server.
pub(crate) const LOCAL_TIMEOUT: Duration = OBSERVE_TIMEOUT;

/// The timeout for requests to another member's server. It allows for the first packet being lost
/// twice, since TCP retransmits after one second and again two seconds later.
pub(crate) const REMOTE_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a session connected to [`TEMPLATE`] may be reused. `CREATE DATABASE` waits only 5 s for
/// such sessions to disconnect.
const TEMPLATE_USE_MAX: Duration = Duration::from_secs(1);

/// Why a connection or a query failed.
#[derive(Debug)]
pub(crate) enum SessionError {
    /// No server is listening at this address.
    NotListening(String),
    /// Any other socket error, such as an unreachable host or a connection reset.
    Unreachable(Diagnostic),
    /// The server is starting, or is a standby that is not consistent yet.
    Starting,
    Stopping,
    /// The server did not respond within this time.
    TimedOut(Duration),
    /// The server returned this error code and message.
    Refused(SqlState, String),
    /// Any other error.
    Failed(Diagnostic),
}

impl SessionError {
    /// Whether the server reported missing or damaged files.
    pub(crate) fn shows_damage(&self) -> bool {
        let Self::Refused(code, why) = self else { return false };
        // Class 58 covers system errors, and class XX covers internal errors such as data
        // corruption.
        let is_damaged = ["58", "XX"].iter().any(|class| code.code().starts_with(class));
        let is_gone = ["is not a valid data directory", "subdirectory"];
        is_damaged || is_gone.iter().any(|text| why.contains(text))
    }
}

impl From<tokio_postgres::Error> for SessionError {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(of_server) = error.as_db_error() else {
            // Include the cause, because the top-level error only names the step that failed, such
            // as "error performing TLS handshake".
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
            return Self::Failed(Diagnostic::private(format!(
                "{error}{}",
                cause.unwrap_or_default()
            )));
        };
        if *of_server.code() != SqlState::CANNOT_CONNECT_NOW
            && *of_server.code() != SqlState::ADMIN_SHUTDOWN
        {
            let detail = of_server.detail().map(|detail| format!(" ({detail})"));
            let why = format!("{}{}", of_server.message(), detail.unwrap_or_default());
            return Self::Refused(of_server.code().clone(), why);
        }
        let is_shutdown = of_server.message().contains("shut");
        if is_shutdown { Self::Stopping } else { Self::Starting }
    }
}

impl From<SessionError> for PostgresError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::NotListening(address) => Self::Transient(diagnostic!(
                "no PostgreSQL server is listening at {}",
                Diagnostic::public(address)
            )),
            SessionError::Starting => Self::Transient("PostgreSQL is still starting".into()),
            SessionError::Stopping => Self::Transient("PostgreSQL is shutting down".into()),
            SessionError::TimedOut(limit) => Self::Unknown(Diagnostic::public(format!(
                "PostgreSQL did not respond within {limit:?}"
            ))),
            SessionError::Refused(_, why) => Self::Transient(Diagnostic::private(why)),
            SessionError::Unreachable(why) | SessionError::Failed(why) => Self::Transient(why),
        }
    }
}

/// One of the node's own connections. On another member, the backend is a walsender, which supports
/// only the simple query protocol. Queries therefore take no parameters and return text.
///
/// Dropping the session closes the connection. A backend that is waiting for synchronous standbys
/// would not notice the disconnect, and would keep its connection slot. If a query is still running
/// on the local server, we therefore also terminate the backend.
#[derive(Debug)]
pub(crate) struct Session {
    client: Client,
    connection: JoinHandle<()>,
    database: &'static str,
    began: Instant,
    /// A pidfd for the backend; `None` if the server is on another host.
    backend: Option<OwnedFd>,
    /// The number of queries still awaiting a response.
    unanswered: AtomicU32,
    /// Whether a query has ever given up waiting for a lock.
    was_blocked: AtomicBool,
}

/// A result row, whose columns can be read by name or by index.
#[derive(Debug)]
pub(crate) struct Row(SimpleQueryRow);

impl Session {
    fn new(client: Client, connection: JoinHandle<()>, database: &'static str) -> Self {
        let began = Instant::now();
        let unanswered = AtomicU32::new(0);
        let was_blocked = AtomicBool::new(false);
        Self { client, connection, database, began, backend: None, unanswered, was_blocked }
    }

    /// Runs statements as one transaction, and returns their rows.
    pub(crate) async fn rows(&self, sql: &str, limit: Duration) -> Result<Vec<Row>, SessionError> {
        self.unanswered.fetch_add(1, Ordering::Relaxed);
        let answer = timeout(limit, self.client.simple_query(sql)).await;
        let answer = answer.map_err(|_| SessionError::TimedOut(limit))?;
        self.unanswered.fetch_sub(1, Ordering::Relaxed);
        if answer.as_ref().is_err_and(|error| error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)) {
            self.was_blocked.store(true, Ordering::Relaxed);
        }
        let result = answer?;
        let row = |message| {
            if let SimpleQueryMessage::Row(row) = message { Some(Row(row)) } else { None }
        };
        Ok(result.into_iter().filter_map(row).collect())
    }

    /// Like [`Self::rows`], but returns only the first row.
    pub(crate) async fn row(&self, sql: &str, limit: Duration) -> Result<Row, SessionError> {
        let rows = self.rows(sql, limit).await?;
        let missing = || SessionError::Failed("PostgreSQL returned no row".into());
        rows.into_iter().next().ok_or_else(missing)
    }

    /// Like [`Self::rows`], but discards the result.
    pub(crate) async fn execute(&self, sql: &str, limit: Duration) -> Result<(), SessionError> {
        self.rows(sql, limit).await.map(drop)
    }

    /// Terminates the local backends selected by the query. Returns the number terminated.
    /// This sends the signals directly, because `pg_terminate_backend` reads `pg_authid`, which any
    /// role can lock.
    pub(crate) async fn end_processes(&self, query: &str) -> Result<usize, SessionError> {
        let rows = self.rows(query, LOCAL_TIMEOUT).await?;
        let processes = rows.iter().filter_map(|row| Pid::from_raw(row.number(0)?));
        Ok(processes.filter(|process| kill_process(*process, Signal::TERM).is_ok()).count())
    }

    /// Exposes the underlying client. Calls made through it have no timeout.
    pub(crate) fn client(&mut self) -> &mut Client {
        &mut self.client
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    pub(crate) fn database(&self) -> &'static str {
        self.database
    }

    /// Whether the session can be kept for later queries.
    pub(crate) fn is_reusable(&self) -> bool {
        let blocks_create_database =
            self.database == TEMPLATE && self.began.elapsed() > TEMPLATE_USE_MAX;
        !self.is_closed() && self.unanswered.load(Ordering::Relaxed) == 0 && !blocks_create_database
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // An idle connection closes gracefully once the client has been dropped.
        if *self.unanswered.get_mut() == 0 {
            return;
        }
        match &self.backend {
            // The connection stays open until the backend has exited, so that it counts toward
            // the limit. An error means that the backend has already exited.
            Some(backend) => drop(pidfd_send_signal(backend, Signal::TERM)),
            None => self.connection.abort(),
        }
    }
}

impl Row {
    /// The value of a column; `None` if it is null, or not valid UTF-8.
    pub(crate) fn text(&self, column: impl RowIndex + Display) -> Option<&str> {
        self.0.try_get(column).ok().flatten()
    }

    pub(crate) fn is_true(&self, column: impl RowIndex + Display) -> bool {
        self.text(column) == Some("t")
    }

    /// The value of a column; `None` if it is null.
    pub(crate) fn number<T: FromStr>(&self, column: impl RowIndex + Display) -> Option<T> {
        self.text(column)?.parse().ok()
    }
}

/// Quotes text as an SQL string literal.
pub(crate) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
