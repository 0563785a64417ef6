//! How the node logs in, to its own server and to those of the other members.

use std::future::Future;
use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::event_log;
use pg_replica_node::net::host_names;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::Upstream;
use rustix::net::sockopt::{
    set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl,
    set_tcp_user_timeout,
};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Config, NoTls};

use crate::postgres::configuration::conninfo::host_and_port;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::{DATABASES, NODE_ROLE, REPLICATION_ROLE};

use super::limits::{Destination, Limit};
use super::walsender_stream::{Replication, WalsenderTls};
use super::{LOCAL_TIMEOUT, REMOTE_TIMEOUT, Session, SessionError};

/// How long transmitted data may remain unacknowledged before the kernel closes the connection.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// If a local login takes longer than this, the node tries the next database in parallel. The first
/// database may be locked because it is being dropped or renamed.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// Physical replication connections do not name a database.
const NO_DATABASE: &str = "";
/// A placeholder name for any database that is not in [`DATABASES`].
const USER_DATABASE: &str = "of a user";

/// Session options that override anything users have set for the server, a database or a role.
///
/// - Users must not be able to shadow the built-in functions and operators that the node calls.
/// - Server-side timeouts are disabled, because they could cancel work halfway through and the node
///   applies its own. The exception is a short `lock_timeout`, because other sessions can hold a
///   lock indefinitely.
/// - Keepalives free the connection slot if the node or its host disappears, since
///   `wal_sender_timeout` does not apply to these sessions.
/// - Commits do not wait for standbys. A waiting session would occupy its connection slot for as
///   long as the standbys are down, and the standbys may need to run `pg_rewind` before they can
///   rejoin.
const OPTIONS: &str = "-c search_path=pg_catalog -c standard_conforming_strings=on -c role=none \
     -c local_preload_libraries= -c jit=off -c max_parallel_workers_per_gather=0 \
     -c default_transaction_isolation=read\\ committed \
     -c statement_timeout=0 -c idle_in_transaction_session_timeout=0 -c idle_session_timeout=0 \
     -c exit_on_error=off -c lock_timeout=200ms -c client_connection_check_interval=1s \
     -c tcp_keepalives_idle=5 -c tcp_keepalives_interval=2 -c tcp_keepalives_count=3 \
     -c synchronous_commit=local";

/// Additional options that only a superuser may set. Logging is disabled because the node queries
/// its own server every few seconds, which would flood the log.
const SUPERUSER_OPTIONS: &str = "-c session_preload_libraries= -c log_statement=none \
     -c log_duration=off -c log_min_duration_statement=-1 -c log_replication_commands=off";

/// An additional option for sessions that may need to write.
const READ_WRITE: &str = "-c default_transaction_read_only=off";

/// The first statement run in each local session. It switches to the bootstrap superuser, which
/// cannot be dropped. The session therefore keeps its privileges even if its login role is altered
/// or dropped.
const BEGIN: &str = "select pg_backend_pid(), \
     (select set_config('role', rolname, false) from pg_authid where oid = 10 and rolsuper)";

/// Logs in to the local server. Most operations use [`super::SessionCache`] instead.
pub(crate) async fn connect(instance: &PostgresInstance) -> Result<Session, SessionError> {
    let login = |database| connect_for_maintenance(instance, database);
    in_any_database(&DATABASES, LOCAL_TIMEOUT, FALLBACK_DELAY, login).await
}

/// Like [`connect`], but only tries the database that is closed to ordinary roles.
pub(super) async fn connect_to_private_database(
    instance: &PostgresInstance,
) -> Result<Session, SessionError> {
    within(LOCAL_TIMEOUT, connect_for_maintenance(instance, event_log::DATABASE)).await
}

async fn connect_for_maintenance(
    instance: &PostgresInstance,
    database: &str,
) -> Result<Session, SessionError> {
    // The node may have to restore its roles before the server has a lease.
    connect_locally(instance, database, &format!("{READ_WRITE} -c pg_replica.commit_fence=off"))
        .await
}

/// Logs in to the local server for a health check. The session inherits
/// `default_transaction_read_only`, just as a client session would.
pub(crate) async fn connect_for_check(
    instance: &PostgresInstance,
) -> Result<Session, SessionError> {
    let login = |database| connect_locally(instance, database, "-c pg_replica.commit_fence=off");
    in_any_database(&DATABASES, LOCAL_TIMEOUT, FALLBACK_DELAY, login).await
}

/// Logs in to a user database on the local server, for statements that must run in that database.
pub(crate) async fn connect_to_database(
    instance: &PostgresInstance,
    name: &str,
) -> Result<Session, SessionError> {
    within(LOCAL_TIMEOUT, connect_locally(instance, name, READ_WRITE)).await
}

/// Logs in as a superuser to a temporary server that listens only on this private socket.
pub(crate) async fn connect_to_temporary_server(
    instance: &PostgresInstance,
    socket: &Path,
    superuser: &str,
    database: &str,
) -> Result<Session, SessionError> {
    let mut config = superuser_config(instance, superuser, "");
    config.dbname(database);
    open(config, USER_DATABASE, unix_stream(socket).await?, NoTls, None).await
}

/// Logs in to the local event log database. Commits in this session require a lease, just like
/// client commits.
pub(crate) async fn connect_to_event_log(
    instance: &PostgresInstance,
) -> Result<Session, SessionError> {
    // Do not log failed statements, which can contain a thousand events each.
    let options = &format!("{READ_WRITE} -c log_min_error_statement=panic");
    within(LOCAL_TIMEOUT, connect_locally(instance, event_log::DATABASE, options)).await
}

/// Logs in to a database on another member's server.
pub(crate) async fn connect_to_host(
    instance: &PostgresInstance,
    address: (&str, u16),
) -> Result<Session, SessionError> {
    // Members are granted privileges only in the first two databases.
    connect_to_member(instance, address, &DATABASES[..2]).await
}

/// Logs in to another member for a rewind or base backup. Commits may be blocked until that
/// operation finishes. The event log database is preferred, because ordinary roles cannot connect
/// to it and lock its catalogs.
pub(crate) async fn connect_for_copy(
    instance: &PostgresInstance,
    address: &str,
) -> Result<Session, SessionError> {
    /// Checks that `pg_rewind` could use this database. Unlike this session, `pg_rewind` is subject
    /// to the database's connection limit.
    const IS_USABLE: &str = "select \
         has_function_privilege('pg_read_binary_file(text)', 'execute') \
         from pg_database where datname = current_database() and datconnlimit < 0";
    let address = parse_address(address)?;
    let session =
        connect_to_member(instance, address, &[event_log::DATABASE, DATABASES[0]]).await?;
    if session.row(IS_USABLE, REMOTE_TIMEOUT).await.is_ok_and(|row| row.is_true(0)) {
        return Ok(session);
    }
    connect_to_host(instance, address).await
}

async fn connect_to_member(
    instance: &PostgresInstance,
    (host, port): (&str, u16),
    databases: &[&'static str],
) -> Result<Session, SessionError> {
    let login = |database| async move {
        // Wait for any pending replication login first. If that login is hanging, ours would also
        // hang and tie up another connection slot.
        drop(destination(instance, (host, port), NO_DATABASE).wait_for_turn().await);
        connect_within_limit(instance, (host, port), database).await
    };
    in_any_database(databases, REMOTE_TIMEOUT, REMOTE_TIMEOUT / 2, login).await
}

async fn connect_within_limit(
    instance: &PostgresInstance,
    (host, port): (&str, u16),
    database: &'static str,
) -> Result<Session, SessionError> {
    let turn = destination(instance, (host, port), database).wait_for_turn().await;
    let login = dial_member(instance, (host, port), database).await?;
    run_to_completion(turn.run(login)).await
}

fn destination(
    instance: &PostgresInstance,
    (host, port): (&str, u16),
    database: &'static str,
) -> Destination {
    Destination::remote(&instance.home, address_of(host, port), database)
}

async fn holding<T>(_permit: OwnedSemaphorePermit, login: impl Future<Output = T>) -> T {
    login.await
}

/// Runs a login even if its caller gives up, so that a stuck backend keeps counting toward the
/// limits.
async fn run_to_completion(
    login: impl Future<Output = Result<Session, SessionError>> + Send + 'static,
) -> Result<Session, SessionError> {
    let result = tokio::spawn(login).await;
    result.unwrap_or_else(|error| Err(SessionError::Failed(Diagnostic::private(error))))
}

/// Logs in to another member's server as a WAL receiver does. This is the only kind of remote login
/// needed during a failover. The connection does not require a database or any grants, and only
/// accepts replication commands such as `SHOW`. It does not wait for a turn, because that
/// would delay the failover.
pub(crate) async fn connect_for_streaming(
    instance: &PostgresInstance,
    upstream: &Upstream,
) -> Result<Session, SessionError> {
    if upstream.is_forwarded {
        return within(REMOTE_TIMEOUT, connect_through_node(instance, upstream.node)).await;
    }
    let address = parse_address(&upstream.address)?;
    let connect = async {
        let permit = destination(instance, address, NO_DATABASE).acquire(Limit::Logins).await;
        let login = dial_member(instance, address, NO_DATABASE).await?;
        run_to_completion(holding(permit, login)).await
    };
    within(REMOTE_TIMEOUT, connect).await
}

/// Logs in through this node's own forwarder, which expects the member's ID as the user name.
async fn connect_through_node(
    instance: &PostgresInstance,
    upstream: NodeId,
) -> Result<Session, SessionError> {
    let mut config = config(instance, &upstream.to_string(), READ_WRITE);
    config.application_name(format!("pg_replica {}", instance.node));
    open(config, NO_DATABASE, unix_stream(&instance.forwarding_socket()).await?, NoTls, None).await
}

/// Like [`connect_for_streaming`], but waits for earlier logins, so that periodic checks cannot
/// pile up. The caller must apply a timeout.
pub(crate) async fn check_streaming(
    instance: &PostgresInstance,
    address: &str,
) -> Result<Session, SessionError> {
    connect_within_limit(instance, parse_address(address)?, NO_DATABASE).await
}

/// Waits until the postmaster has handled all signals sent before this call. The postmaster handles
/// pending signals before it accepts a connection, so it is enough to wait for a response on a new
/// connection.
pub(crate) async fn wait_for_postmaster(instance: &PostgresInstance) -> Result<(), SessionError> {
    within(LOCAL_TIMEOUT, greet(instance)).await
}

/// Waits for the local server to respond to the first message on a new connection. The server can
/// do this without a role, database, connection slot or lock.
pub(crate) async fn greet(instance: &PostgresInstance) -> Result<(), SessionError> {
    greet_on(local_stream(instance).await?).await
}

/// Like [`greet`], for another member's server.
pub(crate) async fn greet_member(address: &str) -> Result<(), SessionError> {
    let stream = host_names::connect(address).await;
    greet_on(stream.map_err(|error| no_connection(&error, address))?).await
}

async fn greet_on(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<(), SessionError> {
    /// The `SSLRequest` message of the frontend/backend protocol.
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
    let failed = |error| no_connection(&error, "the postmaster");
    stream.write_all(&SSL_REQUEST).await.map_err(failed)?;
    stream.read_u8().await.map(drop).map_err(failed)
}

/// Applies a timeout to a login. The future is boxed, because it would add many kilobytes to each
/// caller's future.
fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, SessionError>>,
) -> impl Future<Output = Result<T, SessionError>> {
    let work = Box::pin(work);
    async move { timeout(limit, work).await.unwrap_or(Err(SessionError::TimedOut(limit))) }
}

/// Tries each database in turn until a login succeeds or `limit` expires. `databases` must have at
/// least two entries. If the first login takes longer than `patience`, the second database is tried
/// in parallel.
///
/// On failure, this returns the first database's error, even if time ran out while trying the
/// others. Reporting a timeout would hide damage to the first database, and the health check would
/// consider the server alive.
async fn in_any_database<F: Future<Output = Result<Session, SessionError>>>(
    databases: &[&'static str],
    limit: Duration,
    patience: Duration,
    login: impl Fn(&'static str) -> F,
) -> Result<Session, SessionError> {
    let end = Instant::now() + limit;
    let mut first = Box::pin(within(limit, login(databases[0])));
    let login = |database| within(end.saturating_duration_since(Instant::now()), login(database));
    let Ok(result) = timeout(patience, &mut first).await else {
        return match select(first, Box::pin(login(databases[1]))).await {
            Either::Left((Ok(session), _)) | Either::Right((Ok(session), _)) => Ok(session),
            Either::Left((Err(why), second)) => second.await.map_err(|_| why),
            Either::Right((Err(_), first)) => first.await,
        };
    };
    if matches!(&result, Err(SessionError::Refused(code, _)) if !concerns_all_databases(code)) {
        for database in &databases[1..] {
            if let Ok(session) = login(database).await {
                return Ok(session);
            }
        }
    }
    result
}

/// Whether every database would refuse the login as well, because the role cannot log in or the
/// server has no free connection slot.
fn concerns_all_databases(code: &SqlState) -> bool {
    code.code().starts_with("28") || *code == SqlState::TOO_MANY_CONNECTIONS
}

async fn connect_locally(
    instance: &PostgresInstance,
    database: &str,
    options: &str,
) -> Result<Session, SessionError> {
    let mut config = superuser_config(instance, NODE_ROLE, options);
    config.application_name("pg_replica node").dbname(database);
    let database = DATABASES.into_iter().find(|own| *own == database).unwrap_or(USER_DATABASE);
    let destination = Destination::local(&instance.home, database);
    let session_permit = destination.acquire(Limit::Sessions).await;
    let login_permit = destination.acquire(Limit::Logins).await;
    let login = open(config, database, local_stream(instance).await?, NoTls, Some(session_permit));
    let mut session = run_to_completion(holding(login_permit, login)).await?;
    let backend = session.row(BEGIN, LOCAL_TIMEOUT).await?.number(0).and_then(Pid::from_raw);
    session.backend = backend.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    Ok(session)
}

async fn local_stream(instance: &PostgresInstance) -> Result<UnixStream, SessionError> {
    unix_stream(&instance.socket_file()).await
}

async fn unix_stream(socket: &Path) -> Result<UnixStream, SessionError> {
    let stream = UnixStream::connect(socket).await;
    stream.map_err(|error| no_connection(&error, &socket.display().to_string()))
}

fn parse_address(address: &str) -> Result<(&str, u16), SessionError> {
    host_and_port(address).ok_or_else(|| {
        SessionError::Failed(diagnostic!("invalid address \"{}\"; expected host:port", address))
    })
}

fn address_of(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Opens a TCP connection to another member's server, and returns a future that logs in. No
/// connection slot is used until that future runs, so the caller can safely cancel this call and
/// retry.
async fn dial_member(
    instance: &PostgresInstance,
    (host, port): (&str, u16),
    database: &'static str,
) -> Result<impl Future<Output = Result<Session, SessionError>> + Send + use<>, SessionError> {
    let mut config = config(instance, REPLICATION_ROLE, READ_WRITE);
    config.application_name(format!("pg_replica {}", instance.node));
    let address = address_of(host, port);
    let failed = |error: io::Error| no_connection(&error, &address);
    let stream = host_names::connect(&address).await.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    keep_alive(&stream).map_err(|error| failed(error.into()))?;
    config.ssl_mode(SslMode::Require);
    let mut tls =
        instance.tls.connector().map_err(|why| SessionError::Failed(Diagnostic::private(why)))?;
    let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, host);
    let tls = tls.map_err(|error| SessionError::Failed(Diagnostic::private(error)))?;
    let replication =
        if database == NO_DATABASE { Replication::Physical } else { Replication::Database };
    Ok(open(config, database, stream, WalsenderTls(tls, replication), None))
}

/// Detects a host that disappears while the node is waiting for a long-running statement.
fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    set_tcp_user_timeout(stream, u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX))?;
    set_socket_keepalive(stream, true)?;
    set_tcp_keepidle(stream, Duration::from_secs(5))?;
    set_tcp_keepintvl(stream, Duration::from_secs(2))?;
    set_tcp_keepcnt(stream, 3)
}

/// The options for every connection made by the node or by the tools that it runs.
pub(crate) fn session_options(instance: &PostgresInstance) -> String {
    // Older versions would reject this parameter as unknown.
    let newer = if instance.installation.major() >= 17 { "-c transaction_timeout=0" } else { "" };
    format!("{OPTIONS} {newer}")
}

fn superuser_config(instance: &PostgresInstance, role: &str, options: &str) -> Config {
    // In PostgreSQL 17 and later, a login event trigger could reject every connection.
    let triggers = if instance.installation.major() >= 17 { "-c event_triggers=off" } else { "" };
    config(instance, role, &format!("{SUPERUSER_OPTIONS} {triggers} {options}"))
}

fn config(instance: &PostgresInstance, role: &str, options: &str) -> Config {
    let mut config = Config::new();
    // This option is not in `session_options`, because those options are also used by
    // `pg_basebackup`, which streams WAL.
    let no_wakeups = "-c pg_replica.never_streams=on";
    config.user(role).options(format!("{} {no_wakeups} {options}", session_options(instance)));
    config
}

/// Logs in, and holds `permit` for as long as the connection is open.
async fn open<S, T>(
    mut config: Config,
    database: &'static str,
    stream: S,
    tls: T,
    permit: Option<OwnedSemaphorePermit>,
) -> Result<Session, SessionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: TlsConnect<S>,
    T::Stream: Send + 'static,
{
    if config.get_dbname().is_none() {
        config.dbname(database);
    }
    let (client, connection) = config.connect_raw(stream, tls).await?;
    let connection = tokio::spawn(async move {
        // If the connection breaks, the next query reports it.
        let _ = connection.await;
        drop(permit);
    });
    Ok(Session::new(client, connection, database))
}

pub(crate) fn no_connection(error: &io::Error, address: &str) -> SessionError {
    if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) {
        SessionError::NotListening(address.to_owned())
    } else {
        SessionError::Unreachable(diagnostic!(
            "could not connect to {}: {}",
            Diagnostic::public(address),
            error
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_is_reported_although_the_other_databases_are_slow() {
        let login = async |database| match database {
            "first" => Err(SessionError::Refused(SqlState::UNDEFINED_DATABASE, "gone".into())),
            _ => std::future::pending().await,
        };
        let limit = Duration::from_millis(50);
        let result = in_any_database(&["first", "second"], limit, limit, login).await;
        assert!(matches!(result, Err(SessionError::Refused(..))));
    }
}
