//! The node's own connections to PostgreSQL. Every query has a time limit, and no client can use up
//! the slots for these connections (see [`walsender_stream`]).

use std::future::Future;
use std::io;
use std::str::FromStr;
use std::time::Duration;

use pg_replica_node::event_log::DATABASE;
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, PostgresError};
use rustix::net::sockopt::{
    set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl,
    set_tcp_user_timeout,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::configuration::conninfo::host_and_port;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::{NODE_ROLE, REPLICATION_ROLE};

mod walsender_stream;

use walsender_stream::{WalsenderStream, WalsenderTls};

/// The time limit for this host's server.
pub(crate) const LOCAL_TIMEOUT: Duration = OBSERVE_TIMEOUT;

/// The time limit for another member's server. A first packet may be lost twice: TCP sends it again
/// after one second, and after two more.
pub(crate) const REMOTE_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the kernel waits until the other host acknowledges what was sent.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a connection or a query failed.
#[derive(Debug)]
pub(crate) enum SessionError {
    /// No server listens at this address.
    NotListening(String),
    /// The server is starting, or is a standby that is not consistent yet.
    Starting,
    Stopping,
    /// No answer within this time.
    TimedOut(Duration),
    /// Any other error, with the server's message.
    Failed(String),
}

impl From<tokio_postgres::Error> for SessionError {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(of_server) = error.as_db_error() else {
            return Self::Failed(error.to_string());
        };
        if *of_server.code() != SqlState::CANNOT_CONNECT_NOW
            && *of_server.code() != SqlState::ADMIN_SHUTDOWN
        {
            return Self::Failed(of_server.message().to_owned());
        }
        let is_shutdown = of_server.message().contains("shut");
        if is_shutdown { Self::Stopping } else { Self::Starting }
    }
}

impl From<SessionError> for PostgresError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::NotListening(address) => {
                Self::Transient(format!("no PostgreSQL server is listening at {address}"))
            }
            SessionError::Starting => Self::Transient("PostgreSQL is still starting".into()),
            SessionError::Stopping => Self::Transient("PostgreSQL is shutting down".into()),
            SessionError::TimedOut(limit) => {
                Self::Unknown(format!("PostgreSQL did not answer within {limit:?}"))
            }
            SessionError::Failed(why) => Self::Transient(why),
        }
    }
}

/// Waits for the result of a query, but no longer than `limit`.
pub(crate) async fn ask<T>(
    query: impl Future<Output = Result<T, tokio_postgres::Error>>,
    limit: Duration,
) -> Result<T, SessionError> {
    match timeout(limit, query).await {
        Ok(result) => result.map_err(SessionError::from),
        Err(_) => Err(SessionError::TimedOut(limit)),
    }
}

/// A connection of the node's own. The server allows simple queries on it only, which have no
/// parameters and return text.
///
/// Dropping it closes the connection at once, even while a query has not been answered. Otherwise
/// queries that time out would use up the slots.
#[derive(Debug)]
pub(crate) struct Session(
    Client,
    #[expect(dead_code, reason = "it ends when it is dropped")] AbortOnDropHandle<()>,
);

/// A row of a result.
#[derive(Debug)]
pub(crate) struct Row(SimpleQueryRow);

impl Session {
    /// Runs one statement and returns its rows.
    pub(crate) async fn rows(&self, sql: &str, limit: Duration) -> Result<Vec<Row>, SessionError> {
        let result = ask(self.0.simple_query(sql), limit).await?;
        let row = |message| {
            if let SimpleQueryMessage::Row(row) = message { Some(Row(row)) } else { None }
        };
        Ok(result.into_iter().filter_map(row).collect())
    }

    /// Runs one statement and returns its first row.
    pub(crate) async fn row(&self, sql: &str, limit: Duration) -> Result<Row, SessionError> {
        let rows = self.rows(sql, limit).await?;
        let missing = || SessionError::Failed("PostgreSQL returned no row".into());
        rows.into_iter().next().ok_or_else(missing)
    }

    /// Runs one statement.
    pub(crate) async fn execute(&self, sql: &str, limit: Duration) -> Result<(), SessionError> {
        self.rows(sql, limit).await.map(drop)
    }

    /// For calls that need the client itself. They have no time limit of their own.
    pub(crate) fn client(&mut self) -> &mut Client {
        &mut self.0
    }

    /// Whether the connection has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

impl Row {
    /// The value of a column; `None` if it is null.
    pub(crate) fn text(&self, column: usize) -> Option<&str> {
        self.0.get(column)
    }

    /// Whether the value of a column is true.
    pub(crate) fn is_true(&self, column: usize) -> bool {
        self.text(column) == Some("t")
    }

    /// The value of a column; `None` if it is null.
    pub(crate) fn number<T: FromStr>(&self, column: usize) -> Option<T> {
        self.text(column)?.parse().ok()
    }
}

/// A text as SQL.
pub(crate) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Settings of a user that must not apply to the node's sessions. The node has time limits of its
/// own, and the server's could cancel what it has begun, for example a promotion. An idle session
/// of a host that is gone would keep its slot: `wal_sender_timeout` does not end it, but the
/// kernel does.
/// And no user may get between the node and PostgreSQL's own functions and operators.
const OPTIONS: &str = "-c search_path=pg_catalog -c standard_conforming_strings=on \
     -c statement_timeout=0 -c lock_timeout=0 -c idle_in_transaction_session_timeout=0 \
     -c default_transaction_read_only=off -c default_transaction_isolation=read\\ committed \
     -c tcp_keepalives_idle=5 -c tcp_keepalives_interval=2 -c tcp_keepalives_count=3";

/// The node queries its own server ten times a second, which would fill the log. And it makes test
/// commits before the server has a lease. Only a superuser may change these settings.
const LOCAL_OPTIONS: &str = "-c log_statement=none -c log_min_duration_statement=-1 \
     -c log_replication_commands=off -c pg_replica.commit_fence=off";

/// Connects to this host's server.
pub(crate) async fn connect(instance: &PostgresInstance) -> Result<Session, SessionError> {
    connect_locally(instance, "postgres", LOCAL_OPTIONS).await
}

/// Connects to the event log of this host's server. Its commits need a lease, as those of clients.
pub(crate) async fn connect_to_event_log(
    instance: &PostgresInstance,
) -> Result<Session, SessionError> {
    // If it fails, PostgreSQL must not log statements with a thousand events each time.
    connect_locally(instance, DATABASE, "-c log_min_error_statement=panic").await
}

async fn connect_locally(
    instance: &PostgresInstance,
    database: &str,
    local_options: &str,
) -> Result<Session, SessionError> {
    let socket = instance.socket_file();
    let mut config = config(instance, NODE_ROLE);
    config
        .dbname(database)
        .options(format!("{} {local_options}", options(instance)))
        .application_name("pg_replica node");
    let opening = async {
        let stream = UnixStream::connect(&socket).await;
        let stream =
            stream.map_err(|error| no_connection(&error, &socket.display().to_string()))?;
        open(&config, WalsenderStream::new(stream), NoTls).await
    };
    timeout(LOCAL_TIMEOUT, opening).await.unwrap_or(Err(SessionError::TimedOut(LOCAL_TIMEOUT)))
}

/// Connects to another member's server at `address`, a `host:port`.
pub(crate) async fn connect_to(
    instance: &PostgresInstance,
    address: &str,
) -> Result<Session, SessionError> {
    let address = host_and_port(address).ok_or_else(|| {
        SessionError::Failed(format!("`{address}` is not a valid address: expected host:port"))
    })?;
    connect_to_host(instance, address).await
}

/// Connects to another member's server.
pub(crate) async fn connect_to_host(
    instance: &PostgresInstance,
    (host, port): (&str, u16),
) -> Result<Session, SessionError> {
    let mut config = config(instance, REPLICATION_ROLE);
    config.application_name(format!("pg_replica {}", instance.node));
    let failed = |error: io::Error| no_connection(&error, &format!("{host}:{port}"));
    let opening = async {
        let stream = TcpStream::connect((host, port)).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        let limit = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        set_tcp_user_timeout(&stream, limit).map_err(|error| failed(error.into()))?;
        keep_alive(&stream).map_err(|error| failed(error.into()))?;
        let Some(tls) = &instance.tls else {
            return open(&config, WalsenderStream::new(stream), NoTls).await;
        };
        config.ssl_mode(SslMode::Require);
        let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls.connector(), host);
        let tls = tls.map_err(|error| SessionError::Failed(error.to_string()))?;
        open(&config, stream, WalsenderTls(tls)).await
    };
    timeout(REMOTE_TIMEOUT, opening).await.unwrap_or(Err(SessionError::TimedOut(REMOTE_TIMEOUT)))
}

/// The other host may vanish while the node waits for an answer that takes minutes.
fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    set_socket_keepalive(stream, true)?;
    set_tcp_keepidle(stream, Duration::from_secs(5))?;
    set_tcp_keepintvl(stream, Duration::from_secs(2))?;
    set_tcp_keepcnt(stream, 3)
}

fn options(instance: &PostgresInstance) -> String {
    // PostgreSQL refuses a parameter that it does not know.
    let newer = if instance.installation.major() >= 17 { " -c transaction_timeout=0" } else { "" };
    format!("{OPTIONS}{newer}")
}

fn config(instance: &PostgresInstance, role: &str) -> Config {
    let mut config = Config::new();
    config.user(role).password(&instance.secret).dbname("postgres");
    config.options(options(instance));
    config
}

async fn open<S, T>(config: &Config, stream: S, tls: T) -> Result<Session, SessionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: TlsConnect<S>,
    T::Stream: Send + 'static,
{
    let (client, connection) = config.connect_raw(stream, tls).await?;
    let connection = tokio::spawn(async move {
        // If the connection breaks, the next query reports it.
        let _ = connection.await;
    });
    Ok(Session(client, AbortOnDropHandle::new(connection)))
}

fn no_connection(error: &io::Error, address: &str) -> SessionError {
    if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) {
        SessionError::NotListening(address.to_owned())
    } else {
        SessionError::Failed(format!("cannot connect to {address}: {error}"))
    }
}
