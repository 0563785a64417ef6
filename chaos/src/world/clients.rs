//! Runs the simulator's clients over real connections. Each server also gets a *side writer*, which
//! connects through the server's private socket and is therefore immune to network faults.

use std::sync::Arc;
use std::time::Duration;

use harness::lab::LinkKind;
use pg_replica_cli::demo::create_demo_database;
use pg_replica_node::event_log::{self, entry_number};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::{NodeId, SystemId, Timeline};
use sim::env::endpoint::Endpoint;
use sim::record::facts::Row;
use sim::workload::{self, ClientPlan, Servers, Written};
use tokio::time::{sleep, timeout};

use super::World;
use super::evidence::{Ack, FinalRows, RowsRead, TimelineStart};
use super::sql::{CommitInfo, PostgresSession, WriteError, parse_lsn};
use crate::cluster_under_test::{ClusterSetup, POSTGRES};
use crate::slack;
use crate::topology::link_kind;

/// Clients with this number or a higher one are side writers; the plan's clients have low numbers.
pub(crate) const SIDE_WRITERS: u32 = 1_000;
const SIDE_WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a side writer waits for a session, or for the answer to a query.
const SIDE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a primary may take to write the latest events to the event log.
const EVENT_LOG_DELAY: Duration = Duration::from_secs(3);

/// What the clients of a run are for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// They also write to the shared register row, one after the other, so that what they are told
    /// can be checked.
    Check,
    /// They only insert rows, and leave a server that does not answer for the next one.
    Measure,
}

/// The servers, as seen from the clients' namespace.
#[derive(Clone)]
struct Network(Arc<World>, Purpose);

struct ClientSession {
    network: Network,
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
        let writer = &self.0.cluster.setup().writer;
        let session = PostgresSession::over_network(from, to, writer, false).await?;
        // That is what `target_session_attrs=read-write` asks.
        let writable =
            session.value("show transaction_read_only").await.is_ok_and(|it| it == "off");
        Ok(ClientSession { network: self.clone(), server: to, writable, session })
    }
}

impl workload::Session for ClientSession {
    async fn write(&self, row: Row) -> Written {
        let result = match self.network.1 {
            Purpose::Check => self.session.swap(row).await,
            Purpose::Measure => self.session.write(row).await,
        };
        match result {
            Ok(commit) => {
                self.network.0.record_ack(&self.session, self.server, row, &commit).await;
                Written::Acknowledged { found: commit.found }
            }
            Err(WriteError::Refused) => Written::Refused,
            Err(WriteError::Unknown) => Written::Broken,
        }
    }

    async fn read(&self) -> bool {
        let Ok(newest) = self.session.read().await else { return false };
        if let Some(newest) = newest {
            let (world, server) = (&self.network.0, self.server);
            world.evidence.lock().note_rows_read(RowsRead { at: world.now(), server, newest });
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
    /// Creates the role, the database and the tables that clients write to.
    pub(super) async fn create_tables(&self, primary: NodeId) -> Result<(), String> {
        let ClusterSetup { writer, superuser, .. } = self.cluster.setup();
        let (socket, client) = (self.cluster.socket(primary), (&*writer.role, &*writer.password));
        create_demo_database(&socket, POSTGRES, (&superuser.role, None), client)
            .await
            .map_err(|error| format!("{error:#}"))?;
        let tables = "alter table written add column if not exists \
                      wal text not null default pg_walfile_name(pg_current_wal_insert_lsn()), \
                      add column if not exists \
                      waited_for text not null \
                      default current_setting('synchronous_standby_names'); \
                      create table if not exists register (writer bigint, number bigint); \
                      insert into register select null, null \
                      where not exists (select from register); \
                      grant select, update on register to public";
        let session = self.superuser_session(primary).await?;
        session.text_rows(tables).await?;
        // Each write reports the state of the walsenders.
        session.text_rows(&format!("grant pg_read_all_stats to {}", writer.role)).await.map(drop)
    }

    pub(crate) fn start_clients(&self, purpose: Purpose) {
        let (network, hosts) = (Network(self.shared(), purpose), self.plan.servers_of_clients());
        for mut plan in ClientPlan::all(&self.plan.workload) {
            plan.tries_next_member = purpose == Purpose::Measure;
            if link_kind(&self.plan) == LinkKind::Relayed {
                plan.timeout *= slack::WAITS;
                plan.connect_timeout *= slack::WAITS;
            }
            self.lab.client_namespace.spawn(self.workload.client_task(&network, plan, &hosts));
        }
    }

    pub(crate) async fn record_ack(
        &self,
        session: &PostgresSession,
        server: NodeId,
        row: Row,
        commit: &CommitInfo,
    ) {
        let CommitInfo { timeline, lsn, sync, has_sync_walsender, found: _ } = commit.clone();
        let mut ack = Ack { at: self.now(), server, timeline, lsn, row, sync };
        let stays_sync = self.plan.cluster.mode == Mode::QuorumSync && self.plan.events.is_empty();
        if ack.sync.confirmations == 0 && stays_sync {
            if has_sync_walsender {
                // The names have just been cleared, but only this session has reloaded them so far.
                // The rest of the server still makes the commit wait for a standby.
                ack.sync.confirmations = 1;
            } else {
                // The commit fence holds the statement back until the names are restored, and the
                // session does not reload meanwhile. Without that wait, they would still be empty.
                ack.sync = session.sync_standbys().await.unwrap_or(ack.sync);
            }
        }
        self.evidence.lock().note_ack(ack);
    }

    /// Writes to one server through its private socket, until the run ends.
    pub(crate) async fn run_side_writer(self: Arc<Self>, server: NodeId) {
        let client = SIDE_WRITERS + u32::try_from(server.0).unwrap_or_default();
        let mut number = 0;
        let mut session: Option<PostgresSession> = None;
        loop {
            sleep(SIDE_WRITE_INTERVAL).await;
            if self.is_monitoring_stopped() || self.are_side_writers_paused() {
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
            // A crashing host is disconnected some milliseconds before its processes are killed. A
            // commit in between would reach no standby, and cannot happen in a real crash.
            if self.lab.switch.faults.lock().silent.contains(&server) {
                continue;
            }
            number += 1;
            let row = Row { client, number };
            // No time limit: a commit that waits for standbys would leave a session behind each
            // time, and its late acknowledgment is evidence.
            match open.write(row).await {
                Ok(commit) => {
                    self.record_ack(open, server, row, &commit).await;
                    self.note_timeline_start(server, commit.timeline).await;
                }
                Err(WriteError::Refused) => {}
                Err(WriteError::Unknown) => session = None,
            }
        }
    }

    /// Records with which rows a server starts, when it first acknowledges a commit on a timeline.
    async fn note_timeline_start(&self, server: NodeId, timeline: Timeline) {
        if self.evidence.lock().starts.contains_key(&(server, timeline)) {
            return;
        }
        // If this fails, the next acknowledgment tries again.
        let Ok(rows) = self.rows_of(server).await else { return };
        let old = rows.into_iter().filter(|(_, written)| *written < timeline);
        let mut start =
            TimelineStart { rows: old.map(|(row, _)| row).collect(), system_id: None, lsn: None };
        let asking = async {
            let session = self.superuser_session(server).await?;
            let id = session.value("select system_identifier from pg_control_system()").await;
            start.system_id = id.ok().and_then(|id| id.parse().ok()).map(SystemId);
            // The first timeline has no history file.
            let query = format!("select pg_read_file('pg_wal/{:08X}.history')", timeline.0);
            let history = session.value(&query).await?;
            let last = history.lines().rfind(|line| !line.trim().is_empty());
            start.lsn = last.and_then(|line| parse_lsn(line.split_whitespace().nth(1)?));
            Ok::<_, String>(())
        };
        let _ = timeout(SIDE_TIMEOUT, asking).await;
        self.evidence.lock().starts.insert((server, timeline), start);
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

    /// Counts the rows of the final primary, if the cluster has recovered.
    pub(crate) async fn final_rows(&self) -> Option<FinalRows> {
        let node = self.primary().filter(|_| self.evidence.lock().recovered)?;
        let rows = self.check("count the rows", self.rows_of(node).await.map(Some))?;
        Some(FinalRows { node, rows, events: self.events_of(node).await })
    }

    /// The events of the cluster's history that a server has in its event log. None if it has no
    /// event log.
    async fn events_of(&self, server: NodeId) -> Vec<Row> {
        // The node writes them in the background.
        sleep(EVENT_LOG_DELAY).await;
        let (socket, superuser) = (self.cluster.socket(server), &self.cluster.setup().superuser);
        let reading = async {
            let session = PostgresSession::at(&socket, superuser, event_log::DATABASE).await?;
            session.text_rows("select id from replica.events order by position").await
        };
        let rows = timeout(SIDE_TIMEOUT, reading).await.ok().and_then(Result::ok);
        let ids = rows.into_iter().flatten().flatten();
        ids.filter_map(|id| Some(Row::event(entry_number(id.parse().ok()?)))).collect()
    }
}
