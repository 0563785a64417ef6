//! The simulator's clients over real connections, and the side writers: one writer at the private
//! socket of every server, which no network fault affects.

use std::sync::Arc;
use std::time::Duration;

use pg_replica_node::event_log::{self, entry_number};
use pg_replica_protocol::ids::{Lsn, NodeId, SystemId, Timeline};
use sim::env::endpoint::Endpoint;
use sim::record::facts::Row;
use sim::workload::{self, Servers, Written};
use tokio::time::{sleep, timeout};

use super::World;
use super::evidence::{Ack, RowsRead};
use super::sql::{CommitInfo, NewestRows, PostgresSession, WriteError, parse_lsn};
use crate::cluster_under_test::ClusterSetup;
use crate::lab::address;

/// Clients with this number or a higher one are side writers; the plan's clients have low numbers.
pub(crate) const SIDE_WRITERS: u32 = 1_000;
/// How often a side writer writes.
const SIDE_WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a side writer waits for a session, or for the answer to a query.
const SIDE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a primary may take to write the latest events to the event log.
const EVENT_LOG_DELAY: Duration = Duration::from_secs(3);

/// The servers, as seen from the clients' namespace.
#[derive(Clone)]
pub(crate) struct Network(pub(super) Arc<World>);

/// A client's session.
pub(crate) struct ClientSession {
    world: Arc<World>,
    server: NodeId,
    writable: bool,
    session: PostgresSession,
}

impl Servers for Network {
    type Session = ClientSession;

    fn now(&self) -> Duration {
        self.0.now()
    }

    async fn sleep(&self, span: Duration) {
        sleep(span).await;
    }

    async fn connect(&self, from: Endpoint, to: NodeId) -> Result<ClientSession, String> {
        let (_, port) = self.0.cluster.socket(to);
        let (client_address, server) = (address(from), address(Endpoint::Host(to)));
        let session = PostgresSession::over_network(
            client_address,
            server,
            port,
            &self.0.cluster.setup().writer,
            false,
        )
        .await?;
        let writable = session.is_writable().await;
        Ok(ClientSession { world: self.0.clone(), server: to, writable, session })
    }
}

impl workload::Session for ClientSession {
    async fn write(&self, row: Row) -> Written {
        let result = if self.world.registers {
            self.session.swap(row).await
        } else {
            self.session.write(row).await
        };
        match result {
            Ok(commit) => {
                let found = commit.found;
                self.world.record_ack(self.server, row, commit);
                Written::Acknowledged { found }
            }
            Err(WriteError::Refused) => Written::Refused,
            Err(WriteError::Unknown) => Written::Broken,
        }
    }

    async fn read(&self) -> bool {
        let Ok(newest) = self.session.read().await else { return false };
        if let Some(newest) = newest {
            self.world.record_rows_read(self.server, newest);
        }
        true
    }

    fn is_writable(&self) -> bool {
        self.writable
    }

    fn is_broken(&self) -> bool {
        self.session.is_closed()
    }
}

impl World {
    pub(crate) fn record_ack(&self, server: NodeId, row: Row, commit: CommitInfo) {
        let CommitInfo { timeline, lsn, sync, found: _ } = commit;
        let ack = Ack { at: self.now(), server, timeline, lsn, row, sync };
        let mut evidence = self.evidence.lock();
        if evidence.counted_at.is_none() {
            evidence.note_ack(ack);
        }
    }

    /// Records the rows that a reader saw on a primary.
    fn record_rows_read(&self, server: NodeId, newest: NewestRows) {
        let NewestRows { timeline, sync, rows } = newest;
        let read = RowsRead { at: self.now(), server, timeline, sync, rows };
        let mut evidence = self.evidence.lock();
        if evidence.counted_at.is_none() {
            evidence.note_rows_read(read);
        }
    }

    /// Writes to one server through its private socket, until the run ends.
    pub(crate) async fn run_side_writer(self: Arc<Self>, server: NodeId) {
        let client = SIDE_WRITERS + u32::try_from(server.0).unwrap_or_default();
        let mut number = 0;
        let mut session: Option<PostgresSession> = None;
        loop {
            sleep(SIDE_WRITE_INTERVAL).await;
            if self.is_monitoring_stopped() {
                session = None;
                continue;
            }
            let socket = self.cluster.socket(server);
            if session.as_ref().is_some_and(PostgresSession::is_closed) {
                // There is no network in between, so the server has ended.
                self.evidence.lock().server_ends.push((server, self.now()));
            }
            if session.as_ref().is_none_or(PostgresSession::is_closed) {
                let writer = &self.cluster.setup().writer;
                let opening = PostgresSession::at(&socket, writer, &writer.role);
                session = timeout(SIDE_TIMEOUT, opening).await.ok().and_then(Result::ok);
            }
            let Some(open) = &session else { continue };
            number += 1;
            let row = Row { client, number };
            // No time limit: a commit that waits for standbys would leave a session behind each
            // time, and its late acknowledgement is evidence.
            match open.write(row).await {
                Ok(commit) => {
                    let timeline = commit.timeline;
                    self.record_ack(server, row, commit);
                    self.note_timeline_start(server, timeline).await;
                }
                Err(WriteError::Refused) => {}
                Err(WriteError::Unknown) => session = None,
            }
        }
    }

    /// Records with which rows a server starts, when it first acknowledges a commit on a timeline.
    async fn note_timeline_start(&self, server: NodeId, timeline: Timeline) {
        if self.evidence.lock().rows_at_start.contains_key(&(server, timeline)) {
            return;
        }
        // If this fails, the next acknowledgement tries again.
        let Ok(rows) = self.rows_of(server).await else { return };
        let old = rows.into_iter().filter(|(_, written)| *written < timeline);
        let old = old.map(|(row, _)| row).collect();
        let origin = timeout(SIDE_TIMEOUT, self.timeline_origin(server, timeline)).await;
        let (system_id, start_lsn) = origin.ok().flatten().unwrap_or_default();
        let mut evidence = self.evidence.lock();
        evidence.rows_at_start.insert((server, timeline), old);
        evidence.system_ids.extend(system_id.map(|system_id| ((server, timeline), system_id)));
        evidence.start_lsns.extend(start_lsn.map(|at| ((server, timeline), at)));
    }

    /// The system identifier of a server's data directory, and the LSN at which this timeline
    /// starts. The first timeline has no history file.
    async fn timeline_origin(
        &self,
        server: NodeId,
        timeline: Timeline,
    ) -> Option<(Option<SystemId>, Option<Lsn>)> {
        let session = self.superuser_session(server).await.ok()?;
        let query_value = async |question: &str| {
            let rows = session.ask(question).await.ok()?;
            rows.into_iter().flatten().flatten().next()
        };
        let system_id = query_value("select system_identifier from pg_control_system()").await;
        let file = format!("pg_wal/{:08X}.history", timeline.0);
        let history_file =
            query_value(&format!("select pg_read_file('{file}')")).await.unwrap_or_default();
        let last = history_file.lines().rfind(|line| !line.trim().is_empty());
        let start_lsn = last.and_then(|line| parse_lsn(line.split_whitespace().nth(1)?));
        Some((system_id.and_then(|system_id| system_id.parse().ok()).map(SystemId), start_lsn))
    }

    /// A session of the superuser in the clients' database, which no run drops.
    pub(crate) async fn superuser_session(
        &self,
        server: NodeId,
    ) -> Result<PostgresSession, String> {
        let ClusterSetup { writer, superuser, .. } = self.cluster.setup();
        PostgresSession::at(&self.cluster.socket(server), superuser, &writer.role).await
    }

    /// All rows of a server, with the timeline on which each was written.
    pub(crate) async fn rows_of(&self, server: NodeId) -> Result<Vec<(Row, Timeline)>, String> {
        let reading = async { self.superuser_session(server).await?.rows().await };
        let timed_out = |_| format!("{server} did not return its rows in time");
        timeout(SIDE_TIMEOUT, reading).await.map_err(timed_out)?
    }

    /// The events of the cluster's history that a server has in its event log. None if it has no
    /// event log.
    pub(crate) async fn events_of(&self, server: NodeId) -> Vec<Row> {
        // The node writes them in the background.
        sleep(EVENT_LOG_DELAY).await;
        let (socket, superuser) = (self.cluster.socket(server), &self.cluster.setup().superuser);
        let reading = async {
            let session = PostgresSession::at(&socket, superuser, event_log::DATABASE).await?;
            session.ask("select id from replica.events order by position").await
        };
        let rows = timeout(SIDE_TIMEOUT, reading).await.ok().and_then(Result::ok);
        let ids = rows.into_iter().flatten().flatten().flatten();
        ids.filter_map(|id| Some(Row::event(entry_number(id.parse().ok()?)))).collect()
    }
}
