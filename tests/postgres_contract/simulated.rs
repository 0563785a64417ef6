//! A cluster of simulated servers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, NodeId};
use pg_replica_protocol::postgres::SyncStandbys;
use pg_replica_protocol::rules::Rules;
use sim_core::env::endpoint::Endpoint;
use sim_core::env::fabric::{Fabric, LinkFault};
use sim_core::env::host::Host;
use sim_core::postgres::{
    InterruptedPromotion, Registry, Server, ServerConfig, Session, SimPostgres, WriteOutcome,
};
use sim_core::record::facts::{Fact, FactSink, Row};
use sim_core::scenario::PostgresFlaw;
use sim_core::streams::{Concern, Streams};

use super::cluster::{LOGIN_WAIT, TestCluster, WriteResult};

#[derive(Default)]
struct Facts(Mutex<Vec<(Duration, Fact)>>);

impl FactSink for Facts {
    fn fact(&self, fact: Fact) {
        self.0.lock().unwrap().push((sim_core::env::clock::true_now(), fact));
    }
}

pub(crate) struct SimulatedCluster {
    pub(crate) fabric: Fabric,
    pub(crate) hosts: Vec<Host>,
    registry: Registry,
    servers: Vec<SimPostgres>,
    facts: Arc<Facts>,
}

/// Runs a case on so many hosts, whose servers may have the commit fence.
pub(crate) fn run(hosts: u64, commit_fence: bool, case: impl AsyncFnOnce(SimulatedCluster)) {
    run_with(1, Rules::ALL_KEPT, hosts, commit_fence, case);
}

/// The same with another seed, or with a mutant.
pub(crate) fn run_with<T>(
    seed: u64,
    rules: Rules,
    hosts: u64,
    commit_fence: bool,
    case: impl AsyncFnOnce(SimulatedCluster) -> T,
) -> T {
    let runtime = madsim::runtime::Runtime::with_seed_and_config(seed, madsim::Config::default());
    runtime.block_on(async move {
        let streams = Streams::new(seed);
        let fabric = Fabric::new(&streams);
        let (registry, facts) = (Registry::new(fabric.clone()), Arc::new(Facts::default()));
        let hosts: Vec<Host> = (1..=hosts).map(|node| Host::new(NodeId(node), &streams)).collect();
        let server = |host: &Host| {
            SimPostgres::new(Server::new(ServerConfig {
                host: host.clone(),
                stream: streams.stream(Concern::Postgres(host.node())),
                fact_sink: facts.clone(),
                registry: registry.clone(),
                commit_fence,
                size: 1,
                has_outliers: true,
                rules,
            }))
        };
        let servers = hosts.iter().map(server).collect();
        case(SimulatedCluster { fabric, hosts, registry, servers, facts }).await
    })
}

pub(crate) fn row(number: u64) -> Row {
    Row { client: 0, number }
}

impl SimulatedCluster {
    /// The server as the simulator sees it.
    pub(crate) fn model(&self, node: u64) -> &Server {
        self.servers[usize::try_from(node - 1).unwrap()].server()
    }

    /// Connects as a client; `None` if the server refuses.
    pub(crate) async fn session(&self, node: u64) -> Option<Session> {
        self.registry.connect(Endpoint::Client(0), NodeId(node)).await.ok()
    }

    /// What the servers have reported to the invariants, and when.
    pub(crate) fn facts(&self) -> Vec<(Duration, Fact)> {
        self.facts.0.lock().unwrap().clone()
    }

    /// The rows that the servers have reported as acknowledged.
    pub(crate) fn acknowledged(&self) -> Vec<Row> {
        let row = |(_, fact)| if let Fact::Acknowledged(it) = fact { Some(it.row) } else { None };
        self.facts().into_iter().filter_map(row).collect()
    }
}

impl TestCluster for SimulatedCluster {
    type Server = SimPostgres;

    fn server(&self, node: u64) -> SimPostgres {
        self.servers[usize::try_from(node - 1).unwrap()].clone()
    }

    fn address(&self, node: u64) -> String {
        format!("n{node}-postgres")
    }

    /// The invariants ask the model instead of the clients, so each write checks that both agree.
    async fn write(&self, node: u64, number: u64, limit: Duration) -> WriteResult {
        let reports = || self.acknowledged().iter().filter(|it| **it == row(number)).count();
        let (model, reports_before) = (self.model(node), reports());
        let writing = async {
            let session = self.session(node).await;
            assert_eq!(model.admits_writers(), session.as_ref().is_some_and(Session::is_primary));
            let Some(session) = session else { return WriteResult::Refused };
            match session.write(row(number)).await {
                WriteOutcome::Acknowledged { .. } => WriteResult::Acknowledged,
                WriteOutcome::Refused(_) => WriteResult::Refused,
                WriteOutcome::Broken => WriteResult::Unknown,
            }
        };
        let result = self.within(limit, writing).await.unwrap_or(WriteResult::Unknown);
        let is_acknowledged = result == WriteResult::Acknowledged;
        assert_eq!(model.could_acknowledge_now(), is_acknowledged, "row {number}: {result:?}");
        assert_eq!(reports() > reports_before, is_acknowledged, "row {number}: {result:?}");
        result
    }

    async fn extend_lease(&self, node: u64, epoch: Epoch, span: Duration) {
        let host = &self.hosts[usize::try_from(node - 1).unwrap()];
        let until = host.clock().now() + span;
        self.server(node).extend_lease(epoch, until, until + LOGIN_WAIT).await.unwrap();
    }

    async fn rows(&self, node: u64) -> Vec<u64> {
        let rows = self.model(node).rows().into_iter().filter(|row| !row.is_event());
        rows.map(|row| row.number).collect()
    }

    async fn events(&self, node: u64) -> Vec<u64> {
        let rows = self.model(node).rows().into_iter().filter(|row| row.is_event());
        rows.map(|row| row.number).collect()
    }

    async fn pause_replay(&self, node: u64) {
        self.model(node).set_flaw(PostgresFlaw::ReplayStuck, true);
    }

    async fn freeze_startup_process(&self, node: u64, frozen: bool) {
        self.model(node).set_flaw(PostgresFlaw::SlowRecovery, frozen);
    }

    async fn interrupt_promotion(&self, node: u64, epoch: Epoch, at: InterruptedPromotion) {
        self.model(node).interrupt_promotion(epoch, at);
    }

    async fn receive_history(&self, node: u64, from: u64) {
        self.model(node).receive_history_of(self.model(from));
    }

    async fn receive_incomplete_first_file(&self, node: u64, from: u64) {
        self.model(node).receive_partial_segment_of(self.model(from));
    }

    async fn freeze_checkpointer(&self, node: u64, frozen: bool) {
        self.model(node).set_flaw(PostgresFlaw::CheckpointerStuck, frozen);
    }

    async fn clear_sync_standbys(&self, node: u64) {
        self.server(node).set_sync_standbys(&SyncStandbys::default()).await.unwrap();
    }

    async fn kill_session(&self, node: u64) {
        assert!(self.model(node).kill_process("a session that was killed"));
    }

    async fn freeze_server(&self, node: u64) {
        self.model(node).hang();
    }

    async fn make_distant(&mut self, node: u64) {
        let slow = LinkFault { extra: Duration::from_millis(75), ..LinkFault::default() };
        for other in (1..).map(NodeId).take(self.servers.len()) {
            self.fabric.set_link(Endpoint::Host(NodeId(node)), Endpoint::Host(other), slow);
            self.fabric.set_link(Endpoint::Host(other), Endpoint::Host(NodeId(node)), slow);
        }
    }

    fn restart_node(&mut self, _node: u64) {
        // A simulated node process keeps no state about the server.
    }

    fn break_rewinds(&self, node: u64, _source: u64, broken: bool) {
        self.model(node).set_flaw(PostgresFlaw::RewindFails, broken);
    }

    async fn recycle_wal(&self, _node: u64) {
        // A simulated server always retains the WAL that members need.
    }

    async fn sleep(&self, span: Duration) {
        sim_core::env::clock::sleep(span).await;
    }
}
