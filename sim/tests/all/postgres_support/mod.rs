//! Hosts with PostgreSQL but without a node, for the tests of the PostgreSQL model.
#![allow(dead_code, reason = "each test file uses only some of the helpers")]

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId};
use pg_replica_protocol::postgres::{StartMode, SyncStandbys, Upstream};
use pg_replica_protocol::rules::Rules;
use sim::env::clock::{sleep, true_now};
use sim::env::endpoint::Endpoint;
use sim::env::fabric::{Fabric, Port};
use sim::env::host::Host;
use sim::postgres::{Registry, Server, ServerConfig, Session, SimPostgres, WriteOutcome};
use sim::record::facts::{Fact, FactSink, Row};
use sim::streams::{Concern, Streams};

/// Records all facts.
#[derive(Default)]
pub(crate) struct Recorder(Mutex<Vec<(Duration, Fact)>>);

impl FactSink for Recorder {
    fn fact(&self, fact: Fact) {
        self.0.lock().unwrap().push((true_now(), fact));
    }
}

impl Recorder {
    pub(crate) fn facts(&self) -> Vec<Fact> {
        self.0.lock().unwrap().iter().map(|(_, fact)| fact.clone()).collect()
    }

    pub(crate) fn acknowledged(&self) -> Vec<Row> {
        let row = |fact| {
            let Fact::Acknowledged(commit) = fact else { return None };
            Some(commit.row)
        };
        self.facts().into_iter().filter_map(row).collect()
    }

    pub(crate) fn trace(&self) -> String {
        format!("{:#?}", self.0.lock().unwrap())
    }
}

/// Hosts on a simulated network.
pub(crate) struct Cluster {
    pub(crate) fabric: Fabric,
    pub(crate) registry: Registry,
    pub(crate) fact_sink: Arc<Recorder>,
    pub(crate) hosts: Vec<Host>,
    postgres: Vec<SimPostgres>,
}

/// Options of a cluster.
#[derive(Clone, Copy, Default)]
pub(crate) struct Options {
    pub(crate) commit_fence: bool,
    pub(crate) rules: Rules,
}

/// Runs a test on `nodes` hosts.
pub(crate) fn simulate<F>(
    seed: u64,
    nodes: u64,
    options: Options,
    test: impl FnOnce(Arc<Cluster>) -> F,
) -> String
where
    F: Future<Output = ()>,
{
    let runtime = madsim::runtime::Runtime::with_seed_and_config(seed, madsim::Config::default());
    let fact_sink = Arc::new(Recorder::default());
    let recorder = fact_sink.clone();
    runtime.block_on(async move {
        let streams = Streams::new(seed);
        let fabric = Fabric::new(&streams);
        let registry = Registry::new(fabric.clone());
        let mut cluster =
            Cluster { fabric, registry, fact_sink, hosts: Vec::new(), postgres: Vec::new() };
        for node in (1..=nodes).map(NodeId) {
            let host = Host::new(node, &streams);
            cluster.hosts.push(host.clone());
            cluster.postgres.push(SimPostgres::new(Server::new(ServerConfig {
                host,
                stream: streams.stream(Concern::Postgres(node)),
                fact_sink: cluster.fact_sink.clone(),
                registry: cluster.registry.clone(),
                commit_fence: options.commit_fence,
                size: 1,
                rules: options.rules,
            })));
        }
        test(Arc::new(cluster)).await;
    });
    recorder.trace()
}

impl Cluster {
    pub(crate) fn pg(&self, node: u64) -> &SimPostgres {
        &self.postgres[usize::try_from(node - 1).unwrap()]
    }

    pub(crate) fn server(&self, node: u64) -> &Server {
        self.pg(node).server()
    }

    /// Creates a database and starts it as the primary of epoch 1, open to clients.
    pub(crate) async fn bootstrap(&self, node: u64, sync: SyncStandbys) {
        let epoch = Epoch(1);
        self.pg(node).initdb(ClusterId(1), epoch).await.unwrap();
        self.pg(node).start(&StartMode::Primary { epoch, sync }).await.unwrap();
        self.pg(node).accept_clients().await.unwrap();
    }

    /// Creates a standby by a base backup, and waits until it streams.
    pub(crate) async fn join(&self, node: u64, primary: u64, epoch: u64) {
        self.pg(node).base_backup(&[upstream(primary, epoch)]).await.unwrap();
        self.pg(node).start(&StartMode::Standby { upstream: None }).await.unwrap();
        self.follow(node, primary, epoch).await;
    }

    pub(crate) async fn follow(&self, node: u64, primary: u64, epoch: u64) {
        self.pg(node).follow(&upstream(primary, epoch)).await.unwrap();
        eventually("the standby streams", || self.server(node).streams_from(NodeId(primary))).await;
    }

    pub(crate) async fn promote(&self, node: u64, epoch: u64) {
        self.pg(node).detach().await.unwrap();
        self.pg(node).promote(Epoch(epoch)).await.unwrap();
        self.pg(node).accept_clients().await.unwrap();
    }

    pub(crate) async fn session(&self, node: u64) -> Session {
        self.registry.connect(Endpoint::Client(0), NodeId(node)).await.unwrap()
    }

    pub(crate) fn cut(&self, one: u64, other: u64) {
        let (one, other) = (Endpoint::Host(NodeId(one)), Endpoint::Host(NodeId(other)));
        self.fabric.block(one, other, Port::Postgres);
        self.fabric.block(other, one, Port::Postgres);
    }

    pub(crate) async fn wait_until_caught_up(&self, node: u64, primary: u64) {
        eventually("the standby has everything", || {
            self.server(node).position() == self.server(primary).position()
        })
        .await;
    }
}

pub(crate) fn upstream(node: u64, epoch: u64) -> Upstream {
    Upstream { node: NodeId(node), address: String::new(), epoch: Epoch(epoch) }
}

pub(crate) fn row(number: u64) -> Row {
    Row { client: 0, number }
}

pub(crate) fn sync(epoch: u64, confirmations: u32, standbys: &[u64]) -> SyncStandbys {
    let standbys = standbys.iter().map(|node| NodeId(*node)).collect();
    SyncStandbys { epoch: Epoch(epoch), confirmations, standbys }
}

/// Writes a row; `None` if there is no answer within two seconds.
pub(crate) async fn write(session: &Session, number: u64) -> Option<WriteOutcome> {
    within(2_000, session.write(row(number))).await
}

pub(crate) fn is_acknowledged(outcome: WriteOutcome) -> bool {
    matches!(outcome, WriteOutcome::Acknowledged { .. })
}

pub(crate) async fn within<T>(ms: u64, future: impl Future<Output = T>) -> Option<T> {
    match select(std::pin::pin!(future), sleep(Duration::from_millis(ms))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(((), _)) => None,
    }
}

pub(crate) async fn pause(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

pub(crate) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..2_000 {
        if holds() {
            return;
        }
        pause(10).await;
    }
    panic!("this never happened: {what}");
}
