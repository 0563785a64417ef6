//! Runs the node of a host: over simulated messages, or complete, with the transport, TLS and HTTP
//! interface that it has in production, over simulated TCP.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, select};
use pg_replica_node::api::{self, Access, Backend, ClusterClient, StatusBoard};
use pg_replica_node::env::Env;
use pg_replica_node::http;
use pg_replica_node::net::{Certificates, Identity, OsNetwork, Pem, client_config_for_any_member};
use pg_replica_node::runtime::{Observer, RunError, run};
use pg_replica_node::sockets::Sockets;
use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ha::{Action, Core, Event};
use pg_replica_protocol::ids::Moment;
use tokio_rustls::TlsConnector;

use crate::env::engine;
use crate::env::host::SimEnv;
use crate::env::transport::Exchange;
use crate::postgres::SimPostgres;
use crate::sockets::CLUSTER;
use crate::sockets::certificates::certificate_folder;
use crate::streams::Concern;

use super::cluster::MemberHost;

/// Runs the node of this host over simulated messages, until it exits.
pub(super) async fn run_node(
    member: MemberHost,
    exchange: &Exchange,
    observer: Arc<dyn Observer>,
) -> Result<(), RunError> {
    let postgres = SimPostgres::new(member.server.clone());
    let env = member.host.env(exchange, postgres, member.guard.clone());
    if !member.runs_schedule {
        return run(env, (*member.config).clone(), observer).await;
    }
    let (board, clock) = (status_board(&member), member.host.clock().clone());
    let entropy = member.host.streams().stream(Concern::Node(member.config.node));
    let backend = ClusterClient::new(board.clone(), env.network().clone(), clock, entropy);
    let node =
        run(env, (*member.config).clone(), Arc::new(BoardAndOracle(board.clone(), observer)));
    with_schedule(node, &member, &board, &backend).await
}

/// Runs the complete node of this host until it exits.
pub(super) async fn run_full_node<S: Sockets>(
    member: MemberHost,
    sockets: S,
    [peers, http]: [S::Listener; 2],
    observer: Arc<dyn Observer>,
) -> Result<(), RunError> {
    let (host, node) = (&member.host, member.config.node);
    let certificates = member_certificates(&format!("n{}", node.0));
    let identity = Identity { node, cluster: CLUSTER.into() };
    let network = OsNetwork::on(sockets, peers, identity, certificates.clone());

    let clock = host.clock().clone();
    let board = status_board(&member);
    let entropy = host.streams().stream(Concern::Node(host.node()));
    let operator = Arc::new(ClusterClient::new(board.clone(), network.clone(), clock, entropy));
    let access =
        Access::ForNetwork { token_hash: None, allows_cleartext: false, hosts: Vec::new() };
    let router = api::router(board.clone(), operator.clone(), access);
    let serving = engine::spawn(http::serve::<S>(http, router, Some(certificates)));

    let postgres = SimPostgres::new(member.server.clone());
    let env: SimEnv<_, _, S::Rt> = host.env_over(network, postgres, member.guard.clone());
    let node =
        run(env, (*member.config).clone(), Arc::new(BoardAndOracle(board.clone(), observer)));
    let ended = with_schedule(node, &member, &board, &*operator).await;
    // The HTTP interface ends with the node.
    serving.abort();
    ended
}

fn status_board(member: &MemberHost) -> Arc<StatusBoard> {
    let board = StatusBoard::new(member.config.node, CLUSTER, member.host.clock().now());
    Arc::new(board.with_rules(member.config.rules))
}

/// Begins scheduled switchovers for as long as `node` runs, if the plan has any.
async fn with_schedule<T>(
    node: impl Future<Output = T>,
    member: &MemberHost,
    board: &StatusBoard,
    backend: &dyn Backend,
) -> T {
    if !member.runs_schedule {
        return node.await;
    }
    let schedule = api::begin_scheduled_switchovers(board, backend, member.host.clock());
    match select(pin!(node), pin!(schedule)).await {
        Either::Left((ended, _)) => ended,
        Either::Right((never, _)) => match never {},
    }
}

/// Passes everything to the status page and to the oracle.
#[derive(Debug)]
struct BoardAndOracle(Arc<StatusBoard>, Arc<dyn Observer>);

impl Observer for BoardAndOracle {
    fn stepped(&self, now: Moment, event: &Event, actions: &[Action], core: &Core) {
        self.0.stepped(now, event, actions, core);
        self.1.stepped(now, event, actions, core);
    }

    fn applied(&self, index: u64, command: &Command, applied: &Applied) {
        self.0.applied(index, command, applied);
        self.1.applied(index, command, applied);
    }

    fn installed(&self, index: u64) {
        self.0.installed(index);
        self.1.installed(index);
    }
}

/// A member's certificates. Each process reads its own copy, because they also contain the TLS
/// sessions that can be resumed, which a new process must not have.
fn member_certificates(name: &str) -> Certificates {
    let folder = certificate_folder();
    let file = |end: &str| folder.join(format!("{name}.{end}"));
    Certificates::read(&folder.join("ca.crt"), &file("crt"), &file("key"))
        .expect("every simulated member has certificates")
}

/// The operator's TLS configuration for the members' HTTP interfaces.
pub(super) fn operator_tls() -> TlsConnector {
    let folder = certificate_folder();
    let read = |name| Pem::read(&folder.join(name)).expect("the operator has a certificate");
    let [authority, certificate, key] = ["ca.crt", "operator.crt", "operator.key"].map(read);
    let config = client_config_for_any_member(&authority, Some((&certificate, &key)));
    TlsConnector::from(Arc::new(config.expect("the operator has a certificate")))
}
