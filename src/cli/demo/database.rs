//! The role, database and table that the writers of the demo and of `chaos` use, and an event log
//! for the example in `src/events/`.

use std::os::unix::net;
use std::path::Path;
use std::{io, thread};

use pg_replica_events::migrate;
use pg_replica_host::account::Account;
use pg_replica_protocol::postgres::OBSERVE_TIMEOUT;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_postgres::{Client, Config, Error, NoTls};

/// Creates them on a primary, if they do not exist. The connection uses the server's Unix socket in
/// the directory `socket`. `superuser` is a role that needs no password there, and the account that
/// has to connect for it, unless that is this one.
pub async fn create_demo_database(
    socket: &Path,
    port: u16,
    superuser: (&str, Option<&Account>),
    (role, password): (&str, &str),
) -> Result<(), String> {
    let is_plain = |text: &str| text.chars().all(|letter| letter.is_ascii_alphanumeric());
    if !is_plain(role) || !is_plain(password) {
        return Err("the demo's role and password may contain letters and digits only".into());
    }
    let postgres = connect(socket, port, "postgres", superuser).await?;
    let exists = format!("select from pg_roles where rolname = '{role}'");
    if !has_rows(&postgres, &exists).await? {
        execute(&postgres, &format!("create role {role} login password '{password}'")).await?;
    }
    let exists = format!("select from pg_database where datname = '{role}'");
    if !has_rows(&postgres, &exists).await? {
        // Without a time limit: it copies a directory and waits for a checkpoint.
        let create = format!("create database {role} owner {role}");
        postgres.batch_execute(&create).await.map_err(|error| error.to_string())?;
    }
    let mut database = connect(socket, port, role, superuser).await?;
    migrate(&mut database).await.map_err(|why| why.to_string())?;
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
) -> Result<Client, String> {
    // The server sees the account of the thread that connects.
    let open = || {
        account.map(Account::assume).transpose()?;
        let stream = net::UnixStream::connect(socket.join(format!(".s.PGSQL.{port}")))?;
        stream.set_nonblocking(true).map(|()| stream)
    };
    let stream: io::Result<_> =
        thread::scope(|scope| scope.spawn(open).join()).expect("it does not panic");
    let stream = stream.and_then(UnixStream::from_std).map_err(|why| why.to_string())?;
    let mut config = Config::new();
    let (client, connection) =
        ask(config.user(role).dbname(database).connect_raw(stream, NoTls)).await?;
    drop(tokio::spawn(connection));
    Ok(client)
}

async fn has_rows(client: &Client, query: &str) -> Result<bool, String> {
    ask(client.query(query, &[])).await.map(|rows| !rows.is_empty())
}

async fn execute(client: &Client, statement: &str) -> Result<(), String> {
    ask(client.batch_execute(statement)).await
}

async fn ask<T>(query: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
    let answer = timeout(OBSERVE_TIMEOUT, query).await;
    let answer = answer.map_err(|_| "PostgreSQL did not answer in time")?;
    answer.map_err(|why| super::writer::error_text(&why))
}
