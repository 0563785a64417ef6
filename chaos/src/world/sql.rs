//! SQL sessions with a server: over the lab's network, or through its private socket.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, Timeline};
use pg_replica_protocol::postgres::SyncStandbys;
use rustix::net::sockopt;
use sim::record::facts::{Row, UnacknowledgedRow};
use tokio::net::{TcpSocket, UnixStream};
use tokio::task::AbortHandle;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};

use crate::cluster_under_test::Credentials;

/// What a write returns about itself, from inside the transaction.
const RETURNING: &str = "pg_walfile_name(pg_current_wal_insert_lsn()) as wal, \
                         pg_current_wal_insert_lsn()::text as lsn, \
                         current_setting('synchronous_standby_names') as names";

/// The query of a reader. A server in recovery writes no WAL and returns no WAL segment name.
const READ_QUERY: &str = "select case when pg_is_in_recovery() then null \
                       else pg_walfile_name(pg_current_wal_insert_lsn()) end, \
                       current_setting('synchronous_standby_names'), writer, number, waited_for \
                       from (select) as one left join (select writer, number, waited_for \
                       from written order by ctid desc limit 64) as newest on true";

/// An open session. Dropping it closes the connection, whatever is running.
#[derive(Debug)]
pub(crate) struct PostgresSession {
    client: Client,
    connection_task: AbortHandle,
}

impl Drop for PostgresSession {
    fn drop(&mut self) {
        self.connection_task.abort();
    }
}

/// What a server returned for a committed row.
#[derive(Clone, Debug)]
pub(crate) struct CommitInfo {
    pub(crate) timeline: Timeline,
    pub(crate) lsn: Lsn,
    pub(crate) sync: SyncStandbys,
    /// The previous content of the register, if it was asked for and there was any.
    pub(crate) found: Option<Row>,
}

/// The newest rows that a primary returned to a reader.
#[derive(Clone, Debug)]
pub(crate) struct NewestRows {
    pub(crate) timeline: Timeline,
    /// The current synchronous standbys.
    pub(crate) sync: SyncStandbys,
    /// The newest rows, and whether the commit of each one waited for a standby.
    pub(crate) rows: Vec<UnacknowledgedRow>,
}

/// Why a commit was not acknowledged.
#[derive(Clone, Debug)]
pub(crate) enum WriteError {
    /// The server refused the write.
    Refused,
    /// The outcome is unknown.
    Unknown,
}

impl PostgresSession {
    /// Connects from one address of the lab to a server at another one. With `notices_lost_host`,
    /// the session ends when the server's host has been silent for a few seconds.
    pub(crate) async fn over_network(
        from: Ipv4Addr,
        to: Ipv4Addr,
        port: u16,
        who: &Credentials,
        notices_lost_host: bool,
    ) -> Result<Self, String> {
        let to_text = |error: std::io::Error| error.to_string();
        let socket = TcpSocket::new_v4().map_err(to_text)?;
        if notices_lost_host {
            keep_alive(&socket).map_err(|error| error.to_string())?;
        }
        socket.bind(SocketAddr::from((from, 0))).map_err(to_text)?;
        let stream = socket.connect(SocketAddr::from((to, port))).await.map_err(to_text)?;
        let _ = stream.set_nodelay(true);
        Self::open(stream, &config(who, &who.role)).await
    }

    /// Connects through the private socket, which no network fault cuts.
    pub(crate) async fn at(
        socket: &(std::path::PathBuf, u16),
        who: &Credentials,
        database: &str,
    ) -> Result<Self, String> {
        let path = Path::new(&socket.0).join(format!(".s.PGSQL.{}", socket.1));
        let stream = UnixStream::connect(path).await.map_err(|error| error.to_string())?;
        Self::open(stream, &config(who, database)).await
    }

    async fn open<S>(stream: S, config: &Config) -> Result<Self, String>
    where
        S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
    {
        let opened = config.connect_raw(stream, NoTls).await;
        let (client, connection) = opened.map_err(|error| error.to_string())?;
        let connection_task = tokio::spawn(async move {
            // The next query notices that the connection has ended.
            let _ = connection.await;
        });
        Ok(Self { client, connection_task: connection_task.abort_handle() })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Commits a row.
    pub(crate) async fn write(&self, row: Row) -> Result<CommitInfo, WriteError> {
        self.commit("", row).await
    }

    /// Commits a row, and writes it into the register in the same transaction.
    pub(crate) async fn swap(&self, row: Row) -> Result<CommitInfo, WriteError> {
        let Row { client, number } = row;
        let swap = format!(
            "select writer, number from register for update; \
             update register set writer = {client}, number = {number}; "
        );
        self.commit(&swap, row).await
    }

    async fn commit(&self, before: &str, row: Row) -> Result<CommitInfo, WriteError> {
        let statement = format!(
            "{before}insert into written (writer, number) values ({}, {}) returning {RETURNING}",
            row.client, row.number
        );
        let messages = match self.client.simple_query(&statement).await {
            Ok(messages) => messages,
            Err(error) => return Err(write_error(&error)),
        };
        // The answer is complete, and its last part comes after the commit.
        let rows = || messages.iter().filter_map(row_in);
        let found = rows().find_map(|row| {
            let client = column_value(row, "writer")?.parse().ok()?;
            Some(Row { client, number: column_value(row, "number")?.parse().ok()? })
        });
        let commit = rows().find_map(|row| {
            let timeline = timeline_of(column_value(row, "wal")?)?;
            let lsn = parse_lsn(column_value(row, "lsn")?)?;
            Some(CommitInfo {
                timeline,
                lsn,
                sync: parse_names(column_value(row, "names")?),
                found,
            })
        });
        commit.ok_or(WriteError::Unknown)
    }

    /// The rows of an answer, as texts.
    pub(crate) async fn ask(&self, question: &str) -> Result<Vec<Vec<Option<String>>>, String> {
        let messages =
            self.client.simple_query(question).await.map_err(|error| error.to_string())?;
        let texts = |row: &SimpleQueryRow| {
            (0..row.len()).map(|column| row.get(column).map(str::to_owned)).collect()
        };
        Ok(messages.iter().filter_map(row_in).map(texts).collect())
    }

    /// The newest rows of a primary. `None` on any other server, whose rows are not promised to
    /// anyone.
    pub(crate) async fn read(&self) -> Result<Option<NewestRows>, String> {
        let answer = self.ask(READ_QUERY).await?;
        let mut newest = None;
        for row in answer {
            let mut columns = row.into_iter().flatten();
            let (Some(wal), Some(names)) = (columns.next(), columns.next()) else { break };
            let Some(timeline) = timeline_of(&wal) else { break };
            let newest = newest.get_or_insert_with(|| {
                let sync = parse_names(&names);
                NewestRows { timeline, sync, rows: Vec::new() }
            });
            let mut one = || {
                let client = columns.next()?.parse().ok()?;
                let row = Row { client, number: columns.next()?.parse().ok()? };
                Some(UnacknowledgedRow {
                    row,
                    confirmations: parse_names(&columns.next()?).confirmations,
                })
            };
            newest.rows.extend(one());
        }
        Ok(newest)
    }

    /// Whether the server accepts writes, checked as `target_session_attrs=read-write` does.
    pub(crate) async fn is_writable(&self) -> bool {
        let answer = self.ask("show transaction_read_only").await.unwrap_or_default();
        answer.first().and_then(|row| row.first()).is_some_and(|it| it.as_deref() == Some("off"))
    }

    /// All rows, with the timeline on which each was written.
    pub(crate) async fn rows(&self) -> Result<Vec<(Row, Timeline)>, String> {
        let answer = self.ask("select writer, number, wal from written").await?;
        let rows = answer.into_iter().map(|row| {
            let mut columns = row.iter().flatten();
            let mut read = || {
                let client = columns.next()?.parse().ok()?;
                let number = columns.next()?.parse().ok()?;
                Some((Row { client, number }, timeline_of(columns.next()?)?))
            };
            read().ok_or_else(|| format!("{row:?} is not a row that a client wrote"))
        });
        rows.collect()
    }
}

fn keep_alive(socket: &TcpSocket) -> rustix::io::Result<()> {
    const SECOND: Duration = Duration::from_secs(1);
    const SILENT_MS_MAX: u32 = 2_000;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, SECOND)?;
    sockopt::set_tcp_keepintvl(socket, SECOND)?;
    sockopt::set_tcp_user_timeout(socket, SILENT_MS_MAX)
}

fn row_in(message: &SimpleQueryMessage) -> Option<&SimpleQueryRow> {
    if let SimpleQueryMessage::Row(row) = message { Some(row) } else { None }
}

/// The value of this column, if the row has it.
fn column_value<'a>(row: &'a SimpleQueryRow, column: &str) -> Option<&'a str> {
    row.try_get(column).ok().flatten()
}

fn config(who: &Credentials, database: &str) -> Config {
    let mut config = Config::new();
    config.user(&who.role).password(&who.password).dbname(database);
    config.application_name("chaos");
    config
}

/// Only a write that certainly did not happen counts as refused.
fn write_error(error: &tokio_postgres::Error) -> WriteError {
    const READ_ONLY: &str = "25006";
    match error.as_db_error() {
        Some(refusal) if refusal.code().code() == READ_ONLY => WriteError::Refused,
        Some(_) | None => WriteError::Unknown,
    }
}

/// The timeline in the name of a WAL segment.
pub(crate) fn timeline_of(wal: &str) -> Option<Timeline> {
    u32::from_str_radix(wal.get(..8)?, 16).ok().map(Timeline)
}

pub(crate) fn parse_lsn(text: &str) -> Option<Lsn> {
    let (high, low) = text.split_once('/')?;
    let part = |text| u64::from_str_radix(text, 16).ok();
    Some(Lsn((part(high)? << 32) | part(low)?))
}

/// How many confirmations a commit waits for, and from which standbys. The setting looks like
/// `ANY 1 ("pg_replica_n2_e1", …)`. The set is empty if the commit waits for a standby that does
/// not exist.
fn parse_names(text: &str) -> SyncStandbys {
    let parsed = text.strip_prefix("ANY ").and_then(|rest| rest.split_once(' '));
    let confirmations = parsed.and_then(|(count, _)| count.parse().ok()).unwrap_or_default();
    let standbys = text.split('"').skip(1).step_by(2).filter_map(node_in).collect();
    SyncStandbys { epoch: Epoch::default(), confirmations, standbys }
}

/// The member in a standby's application name.
fn node_in(name: &str) -> Option<NodeId> {
    name.split('_').find_map(|part| part.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_answers_about_commits_are_parsed() {
        assert_eq!(timeline_of("0000000A0000000000000003"), Some(Timeline(10)));
        assert_eq!(parse_lsn("1/A0"), Some(Lsn((1 << 32) | 0xa0)));
        let sync = parse_names("ANY 2 (\"pg_replica_n2_e7\", \"pg_replica_n3_e7\")");
        assert_eq!(sync.confirmations, 2);
        assert_eq!(sync.standbys, [2, 3].map(NodeId).into());
        let held = parse_names("ANY 1 (\"pg_replica_nobody\")");
        assert!(held.confirmations == 1 && held.standbys.is_empty());
        assert_eq!(parse_names("").confirmations, 0);
    }
}
