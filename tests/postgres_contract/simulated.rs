//! A cluster of simulated servers.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, NodeId};
use pg_replica_protocol::postgres::SyncStandbys;
use pg_replica_protocol::rules::Rules;
use sim_core::env::endpoint::Endpoint;
use sim_core::env::fabric::{Fabric, LinkFault};
use sim_core::env::host::Host;
use sim_core::postgres::{
    InterruptedPromotion, Registry, Server, ServerConfig, SimPostgres, WriteOutcome,
};
use sim_core::record::facts::{Fact, FactSink, Row};
use sim_core::scenario::PostgresFlaw;
use sim_core::streams::{Concern, Streams};

use super::cluster::{TestCluster, WriteResult};

struct IgnoreFacts;

impl FactSink for IgnoreFacts {
    fn fact(&self, _fact: Fact) {}
}

pub(crate) struct SimulatedCluster {
    fabric: Fabric,
    registry: Registry,
    hosts: Vec<Host>,
    servers: Vec<SimPostgres>,
}

/// Runs a case on so many hosts, whose servers may have the commit fence.
pub(crate) fn run<F>(hosts: u64, commit_fence: bool, case: impl FnOnce(SimulatedCluster) -> F)
where
    F: Future<Output = ()>,
{
    let runtime = madsim::runtime::Runtime::with_seed_and_config(1, madsim::Config::default());
    runtime.block_on(async move {
        let streams = Streams::new(1);
        let fabric = Fabric::new(&streams);
        let registry = Registry::new(fabric.clone());
        let hosts: Vec<Host> = (1..=hosts).map(|node| Host::new(NodeId(node), &streams)).collect();
        let server = |host: &Host| {
            SimPostgres::new(Server::new(ServerConfig {
                host: host.clone(),
                stream: streams.stream(Concern::Postgres(host.node())),
                fact_sink: Arc::new(IgnoreFacts),
                registry: registry.clone(),
                commit_fence,
                size: 1,
                rules: Rules::ALL_KEPT,
            }))
        };
        let servers = hosts.iter().map(server).collect();
        case(SimulatedCluster { fabric, registry: registry.clone(), hosts, servers }).await;
    });
}

impl TestCluster for SimulatedCluster {
    type Server = SimPostgres;

    fn server(&self, node: u64) -> SimPostgres {
        self.servers[usize::try_from(node - 1).unwrap()].clone()
    }

    fn address(&self, node: u64) -> String {
        format!("n{node}-postgres")
    }

    async fn write(&self, node: u64, row: u64, limit: Duration) -> WriteResult {
        let writing = async {
            let Ok(session) = self.registry.connect(Endpoint::Client(0), NodeId(node)).await else {
                return WriteResult::Refused;
            };
            match session.write(Row { client: 0, number: row }).await {
                WriteOutcome::Acknowledged { .. } => WriteResult::Acknowledged,
                WriteOutcome::Refused(_) => WriteResult::Refused,
                WriteOutcome::Broken => WriteResult::Unknown,
            }
        };
        let timeout = std::pin::pin!(sim_core::env::clock::sleep(limit));
        match select(std::pin::pin!(writing), timeout).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => WriteResult::Unknown,
        }
    }

    async fn extend_lease(&self, node: u64, epoch: Epoch, span: Duration) {
        let host = &self.hosts[usize::try_from(node - 1).unwrap()];
        self.server(node).extend_lease(epoch, host.clock().now() + span).await.unwrap();
    }

    async fn rows(&self, node: u64) -> Vec<u64> {
        let rows = self.server(node).server().rows().into_iter().filter(|row| !row.is_event());
        rows.map(|row| row.number).collect()
    }

    async fn events(&self, node: u64) -> Vec<u64> {
        let rows = self.server(node).server().rows().into_iter().filter(|row| row.is_event());
        rows.map(|row| row.number).collect()
    }

    async fn pause_replay(&self, node: u64) {
        self.server(node).server().set_flaw(PostgresFlaw::ReplayStuck, true);
    }

    async fn freeze_startup_process(&self, node: u64, frozen: bool) {
        self.server(node).server().set_flaw(PostgresFlaw::SlowRecovery, frozen);
    }

    async fn interrupt_promotion(&self, node: u64, epoch: Epoch, at: InterruptedPromotion) {
        self.server(node).server().interrupt_promotion(epoch, at);
    }

    async fn receive_history(&self, node: u64, from: u64) {
        self.server(node).server().receive_history_of(self.server(from).server());
    }

    async fn receive_incomplete_first_file(&self, node: u64, from: u64) {
        self.server(node).server().receive_partial_segment_of(self.server(from).server());
    }

    async fn freeze_checkpointer(&self, node: u64, frozen: bool) {
        self.server(node).server().set_flaw(PostgresFlaw::CheckpointerStuck, frozen);
    }

    async fn clear_sync_standbys(&self, node: u64) {
        self.server(node).set_sync_standbys(&SyncStandbys::default()).await.unwrap();
    }

    async fn weaken_commits(&self, node: u64) {
        self.clear_sync_standbys(node).await;
    }

    async fn kill_session(&self, node: u64) {
        assert!(self.server(node).server().kill_process("a session that was killed"));
    }

    async fn freeze_server(&self, node: u64) {
        self.server(node).server().hang();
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
        self.server(node).server().set_flaw(PostgresFlaw::RewindFails, broken);
    }

    async fn recycle_wal(&self, _node: u64) {
        // A simulated server always retains the WAL that members need.
    }

    async fn sleep(&self, span: Duration) {
        sim_core::env::clock::sleep(span).await;
    }
}
