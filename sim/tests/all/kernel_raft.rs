//! Raft works on simulated hosts, survives their faults, and is deterministic.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::Either;
use madsim::runtime::Runtime;
use pg_replica_node::env::Network;
use pg_replica_node::runtime::raft::{Proposal, RaftHandle, RaftNode};
use pg_replica_node::runtime::wire::Request;
use pg_replica_node::runtime::{NoObserver, NodeConfig};
use pg_replica_protocol::control::{ClusterRequest, Command};
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId};
use pg_replica_protocol::rules::Rules;
use sim::env::clock::{sleep, true_now};
use sim::env::endpoint::Endpoint;
use sim::env::fabric::Fabric;
use sim::env::guard::SimGuard;
use sim::env::host::{Host, ProcessKind, SimEnv};
use sim::env::rt;
use sim::env::transport::Exchange;
use sim::postgres::SimPostgres;
use sim::streams::{Concern, Streams};

type Env = SimEnv<SimPostgres>;
type Handles = Arc<Mutex<BTreeMap<NodeId, RaftHandle<Env>>>>;

struct Cluster {
    fabric: Fabric,
    exchange: Exchange,
    hosts: BTreeMap<NodeId, Host>,
    handles: Handles,
}

impl Cluster {
    fn new(streams: &Streams, size: u64) -> Self {
        let fabric = Fabric::new(streams);
        let exchange = Exchange::new(fabric.clone(), Rules::ALL_KEPT);
        let hosts = (1..=size).map(|n| (NodeId(n), Host::new(NodeId(n), streams))).collect();
        let cluster = Self { fabric, exchange, hosts, handles: Handles::default() };
        for node in cluster.hosts.keys() {
            cluster.start(*node);
        }
        cluster
    }

    fn start(&self, node: NodeId) {
        let host = &self.hosts[&node];
        host.start(ProcessKind::Node);
        let stream = host.streams().stream(Concern::Guard(node));
        let guard = SimGuard::new(host.clock().clone(), stream, Rules::ALL_KEPT, || {});
        let env = host.env(&self.exchange, None::<SimPostgres>, guard);
        let handles = self.handles.clone();
        drop(host.spawn_on(ProcessKind::Node, async move {
            let config = Arc::new(NodeConfig::joining(node, "test"));
            let raft = RaftHandle::open(&env, config, Arc::new(NoObserver)).await.unwrap();
            handles.lock().unwrap().insert(node, raft.clone());
            while let Some(incoming) = env.network.accept(raft.store_id()).await {
                let raft = raft.clone();
                let (_, Request::Raft(request)) = incoming.request.split_stamp() else { continue };
                drop(madsim::task::spawn(async move {
                    incoming.reply.send(raft.serve(request).await);
                }));
            }
        }));
    }

    fn end(&self, node: NodeId, power_loss: bool) {
        let host = &self.hosts[&node];
        if power_loss {
            host.power_loss()
        } else {
            host.kill(ProcessKind::Node)
        }
        self.handles.lock().unwrap().remove(&node);
    }

    async fn bootstrap(&self) {
        sleep(Duration::from_millis(500)).await;
        let handles = self.handles.lock().unwrap().clone();
        let member =
            |raft: &RaftHandle<Env>| RaftNode { address: String::new(), store_id: raft.store_id() };
        let members: BTreeMap<NodeId, RaftNode> =
            handles.iter().map(|(node, raft)| (*node, member(raft))).collect();
        assert!(members.values().all(|member| member.store_id != StoreId(0)));
        let first = handles[&NodeId(1)].clone();
        let host = &self.hosts[&NodeId(1)];
        let initializing = async move { first.initialize(members).await };
        host.spawn_on(ProcessKind::Node, initializing).await.unwrap().unwrap();
    }

    fn leader(&self) -> Option<(NodeId, RaftHandle<Env>)> {
        let handles = self.handles.lock().unwrap();
        let leading = handles.iter().filter(|(_, raft)| raft.view().leads);
        leading.max_by_key(|(_, raft)| raft.view().term).map(|(n, raft)| (*n, raft.clone()))
    }

    async fn propose(&self, number: u64) -> bool {
        let Some((node, raft)) = self.leader() else { return false };
        let request =
            if number.is_multiple_of(2) { ClusterRequest::Pause } else { ClusterRequest::Resume };
        let command = Command::Operate { id: CommandId(number), request, by: None };
        let proposing = async move { raft.propose(command).await };
        let proposal = self.hosts[&node].spawn_on(ProcessKind::Node, proposing);
        // The leader may be frozen, and this test continues it only after this call.
        let timeout = std::pin::pin!(sleep(Duration::from_secs(3)));
        match futures_util::future::select(proposal, timeout).await {
            Either::Left((proposal, _)) => matches!(proposal, Ok(Proposal::Applied(_))),
            Either::Right(_) => false,
        }
    }
}

/// Runs a cluster of five with crashes, power losses, freezes and blocked links. Returns the step,
/// the leader, whether a command was applied, and the time.
fn run(seed: u64, seconds: u64) -> Vec<(u64, Option<NodeId>, bool, Duration)> {
    rt::unbind_all();
    let runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
    runtime.block_on(async {
        let streams = Streams::new(seed);
        let nemesis = streams.stream(Concern::Event(0));
        let cluster = Cluster::new(&streams, 5);
        cluster.bootstrap().await;
        let mut steps = Vec::new();
        for step in 0..seconds {
            let victim = NodeId(1 + nemesis.below(5));
            let fault = nemesis.below(8);
            match fault {
                0 | 1 => cluster.end(victim, fault == 0),
                2 => cluster.hosts[&victim].freeze(nemesis.chance(0.5)),
                3 => cluster.hosts.keys().filter(|node| **node != victim).for_each(|node| {
                    cluster.fabric.block(Endpoint::Host(*node), Endpoint::Host(victim), None);
                }),
                4..8 => {}
                _ => unreachable!("`below(8)` is less than 8"),
            }
            sleep(Duration::from_millis(900)).await;
            let applied = cluster.propose(step).await;
            steps.push((step, cluster.leader().map(|(node, _)| node), applied, true_now()));
            match fault {
                0 | 1 => cluster.start(victim),
                2 => cluster.hosts[&victim].thaw(),
                3 => cluster.fabric.heal_all(),
                4.. => {}
            }
        }
        sleep(Duration::from_secs(5)).await;
        assert!(cluster.propose(seconds).await, "a healed cluster applies a command");
        for host in cluster.hosts.values() {
            host.crash();
        }
        cluster.fabric.shut_down();
        steps
    })
}

#[test]
fn raft_survives_crashes_power_losses_freezes_and_blocked_links() {
    for seed in 0..10 {
        let steps = run(seed, 30);
        let applied = steps.iter().filter(|(_, _, applied, _)| *applied).count();
        assert!(applied >= 10, "seed {seed}: {applied} of 30");
    }
}

#[test]
fn a_seed_gives_the_same_run_wherever_it_runs_in_a_process() {
    let first = run(3, 30);
    let _ = run(4, 5);
    assert_eq!(first, run(3, 30));
    assert_ne!(first, run(5, 30));
}
