//! SQL sessions, either over the lab network or through a server's private socket.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use harness::lab::host_address;
use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, Timeline};
use pg_replica_protocol::postgres::SyncStandbys;
use rustix::net::sockopt;
use sim::env::endpoint::Endpoint;
use sim::record::facts::{Row, UnacknowledgedRow};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, UnixStream};
use tokio::task::AbortHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::cluster_under_test::{Credentials, POSTGRES};
use crate::topology::address;

/// What a write returns about itself, from inside the transaction.
const RETURNING: &str = "pg_walfile_name(pg_current_wal_insert_lsn()), \
                         pg_current_wal_insert_lsn(), \
                         current_setting('synchronous_standby_names'), \
                         exists (select from pg_stat_get_wal_senders() where sync_priority > 0)";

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
    /// The synchronous standbys according to the session's own settings.
    pub(crate) sync: SyncStandbys,
    /// Whether a walsender regarded its standby as synchronous. Each process reloads its settings
    /// separately, so this can disagree with `sync` for a moment.
    pub(crate) has_sync_walsender: bool,
    /// The previous content of the register, if it was asked for and there was any.
    pub(crate) found: Option<Row>,
}

/// The newest rows that a primary returned to a reader.
#[derive(Clone, Debug)]
pub(crate) struct NewestRows {
    pub(crate) timeline: Timeline,
    pub(crate) sync: SyncStandbys,
    /// The newest rows, and whether the commit of each one waited for a standby.
    pub(crate) rows: Vec<UnacknowledgedRow>,
}

/// Why a commit was not acknowledged.
#[derive(Clone, Debug)]
pub(crate) enum WriteError {
    Refused,
    Unknown,
}

impl PostgresSession {
    /// Connects from a client's address to a server. With `notices_lost_host`, the session ends
    /// when the server's host has been silent for a few seconds.
    pub(crate) async fn over_network(
        from: Endpoint,
        to: NodeId,
        who: &Credentials,
        notices_lost_host: bool,
    ) -> Result<Self, String> {
        let connecting = async {
            let socket = TcpSocket::new_v4()?;
            if notices_lost_host {
                keep_alive(&socket)?;
            }
            socket.set_nodelay(true)?;
            socket.bind(SocketAddr::from((address(from), 0)))?;
            socket.connect(SocketAddr::from((host_address(to), POSTGRES))).await
        };
        Self::open(connecting.await, who, &who.role).await
    }

    /// Connects through the private socket in this directory, which no network fault cuts.
    pub(crate) async fn at(
        directory: &Path,
        who: &Credentials,
        database: &str,
    ) -> Result<Self, String> {
        let stream = UnixStream::connect(directory.join(format!(".s.PGSQL.{POSTGRES}"))).await;
        Self::open(stream, who, database).await
    }

    async fn open(
        stream: std::io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + 'static>,
        who: &Credentials,
        database: &str,
    ) -> Result<Self, String> {
        let mut config = Config::new();
        config.user(&who.role).password(&who.password).dbname(database).application_name("chaos");
        let opened = config.connect_raw(stream.map_err(|error| error.to_string())?, NoTls).await;
        let (client, connection) = opened.map_err(|error| error.to_string())?;
        // The next query notices that the connection has ended.
        Ok(Self { client, connection_task: tokio::spawn(connection).abort_handle() })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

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
        let answer = self.query(&statement).await.map_err(|error| {
            // Only a write that certainly did not happen counts as refused.
            let is_refused = error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION);
            if is_refused { WriteError::Refused } else { WriteError::Unknown }
        })?;
        // The answer is complete, and its last part comes after the commit.
        let read = || {
            let (returned, register) = answer.split_last()?;
            let [wal, lsn, names, sync_walsender] = &returned[..] else { return None };
            let (timeline, lsn, sync) = (timeline_of(wal)?, parse_lsn(lsn)?, parse_names(names));
            let found = register.first().and_then(|row| parse_row(row.first()?, row.get(1)?));
            Some(CommitInfo {
                timeline,
                lsn,
                sync,
                has_sync_walsender: sync_walsender == "t",
                found,
            })
        };
        read().ok_or(WriteError::Unknown)
    }

    pub(crate) async fn sync_standbys(&self) -> Result<SyncStandbys, String> {
        Ok(parse_names(&self.value("show synchronous_standby_names").await?))
    }

    /// The rows of an answer, as texts. NULL is the empty text.
    pub(crate) async fn text_rows(&self, query: &str) -> Result<Vec<Vec<String>>, String> {
        self.query(query).await.map_err(|error| error.to_string())
    }

    /// The first value of an answer.
    pub(crate) async fn value(&self, query: &str) -> Result<String, String> {
        Ok(self.text_rows(query).await?.into_iter().flatten().next().unwrap_or_default())
    }

    async fn query(&self, text: &str) -> Result<Vec<Vec<String>>, tokio_postgres::Error> {
        let texts = |message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            Some((0..row.len()).map(|it| row.get(it).unwrap_or_default().to_owned()).collect())
        };
        Ok(self.client.simple_query(text).await?.into_iter().filter_map(texts).collect())
    }

    /// The newest rows of a primary. `None` on any other server, whose rows are not promised to
    /// anyone.
    pub(crate) async fn read(&self) -> Result<Option<NewestRows>, String> {
        let answer = self.text_rows(READ_QUERY).await?;
        let Some([wal, names, ..]) = answer.first().map(Vec::as_slice) else { return Ok(None) };
        let rows = answer.iter().filter_map(|columns| {
            let [_, _, writer, number, waited_for] = &columns[..] else { return None };
            let confirmations = parse_names(waited_for).confirmations;
            Some(UnacknowledgedRow { row: parse_row(writer, number)?, confirmations })
        });
        let (sync, rows) = (parse_names(names), rows.collect());
        Ok(timeline_of(wal).map(|timeline| NewestRows { timeline, sync, rows }))
    }

    /// All rows, with the timeline on which each was written.
    pub(crate) async fn rows(&self) -> Result<Vec<(Row, Timeline)>, String> {
        let answer = self.text_rows("select writer, number, wal from written").await?;
        let read = |columns: &[String]| {
            let [writer, number, wal] = columns else { return None };
            parse_row(writer, number).zip(timeline_of(wal))
        };
        let foreign = |row| format!("{row:?} is not a row that a client wrote");
        answer.iter().map(|row| read(row).ok_or_else(|| foreign(row))).collect()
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

fn parse_row(writer: &str, number: &str) -> Option<Row> {
    Some(Row { client: writer.parse().ok()?, number: number.parse().ok()? })
}

/// The timeline in the name of a WAL segment.
fn timeline_of(wal: &str) -> Option<Timeline> {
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
