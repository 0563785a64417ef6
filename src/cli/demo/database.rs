//! Sets up the role, database and table used by the demo and `chaos` writers. Also creates an event
//! log for the example in `src/events/`.

use std::os::unix::net;
use std::path::Path;
use std::{io, thread};

use anyhow::{Context, Result, anyhow, bail};
use pg_replica_events::migrate;
use pg_replica_host::account::Account;
use pg_replica_protocol::postgres::OBSERVE_TIMEOUT;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_postgres::{Client, Config, Error, NoTls};

/// Creates the demo's role, database and table on a primary, unless they already exist.
///
/// The connection uses the Unix socket in the directory `socket`. `superuser` consists of a role
/// and an OS account. The role must be able to log in without a password from that account. `None`
/// stands for the current account.
pub async fn create_demo_database(
    socket: &Path,
    port: u16,
    superuser: (&str, Option<&Account>),
    (role, password): (&str, &str),
) -> Result<()> {
    let is_plain = |text: &str| text.chars().all(|letter| letter.is_ascii_alphanumeric());
    if !is_plain(role) || !is_plain(password) {
        bail!("the demo's role name and password may contain only letters and digits");
    }
    let postgres = connect(socket, port, "postgres", superuser).await?;
    let exists = format!("select from pg_roles where rolname = '{role}'");
    if !has_rows(&postgres, &exists).await? {
        execute(&postgres, &format!("create role {role} login password '{password}'")).await?;
    }
    let exists = format!("select from pg_database where datname = '{role}'");
    if !has_rows(&postgres, &exists).await? {
        // No timeout here, because CREATE DATABASE copies a directory and may wait for a
        // checkpoint.
        let create = format!("create database {role} owner {role}");
        postgres.batch_execute(&create).await.context("could not create the demo database")?;
    }
    let mut database = connect(socket, port, role, superuser).await?;
    migrate(&mut database).await.context("could not create the event log")?;
    execute(&database, &format!("select replica.allow_events('{role}')")).await?;
    let table = format!(
        "set role {role}; create table if not exists written \
         (writer int, number bigint, at timestamptz default now(), primary key (writer, number))"
    );
    execute(&database, &table).await
}

async fn connect(
    socket: &Path,
    port: u16,
    database: &str,
    (role, account): (&str, Option<&Account>),
) -> Result<Client> {
    // Peer authentication uses the credentials of the connecting thread, so switch accounts in a
    // temporary thread.
    let open = || {
        account.map(Account::assume).transpose()?;
        let stream = net::UnixStream::connect(socket.join(format!(".s.PGSQL.{port}")))?;
        stream.set_nonblocking(true).map(|()| stream)
    };
    let stream: io::Result<_> =
        thread::scope(|scope| scope.spawn(open).join()).expect("connecting does not panic");
    let stream =
        stream.and_then(UnixStream::from_std).context("could not connect to PostgreSQL")?;
    let mut config = Config::new();
    let (client, connection) =
        with_timeout(config.user(role).dbname(database).connect_raw(stream, NoTls)).await?;
    drop(tokio::spawn(connection));
    Ok(client)
}

async fn has_rows(client: &Client, query: &str) -> Result<bool> {
    with_timeout(client.query(query, &[])).await.map(|rows| !rows.is_empty())
}

async fn execute(client: &Client, statement: &str) -> Result<()> {
    with_timeout(client.batch_execute(statement)).await
}

async fn with_timeout<T>(query: impl Future<Output = Result<T, Error>>) -> Result<T> {
    let Ok(result) = timeout(OBSERVE_TIMEOUT, query).await else {
        bail!("timed out waiting for PostgreSQL");
    };
    result.map_err(|error| anyhow!(super::writer::error_text(&error)))
}
