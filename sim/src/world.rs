//! Runs a plan in any of the three simulated worlds. Two of them run complete nodes, including the
//! production transport, TLS and HTTP API.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use pg_replica_node::api::{self, Access, ClusterClient};
use pg_replica_node::http::{self, HttpError, HttpRequest, HttpResponse};
use pg_replica_node::net::{Certificates, Identity, OsNetwork, Pem, client_config_for_any_member};
use pg_replica_node::runtime::{Observer, RunError};
use pg_replica_node::sockets::Sockets;
use sim_core::world::{FullNodes, MemberHost, run_with, run_with_board, status_board};
use tokio_rustls::TlsConnector;

use crate::certificates::certificate_directory;
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::env::host::SimEnv;
use crate::postgres::SimPostgres;
use crate::report::{RunOptions, RunReport, WorldKind};
use crate::scenario::Plan;
use crate::sockets::{CLUSTER, Service, SimTcp, TurmoilTcp};
use crate::streams::Concern;

/// Runs a plan. The caller must provide a thread that runs nothing else.
#[must_use]
pub fn run(plan: &Plan, options: &RunOptions) -> RunReport {
    if options.world == WorldKind::Messages {
        return sim_core::world::run(plan, options);
    }
    certificate_directory();
    run_with(&OverTcp, plan, options)
}

struct OverTcp;

impl FullNodes for OverTcp {
    fn run(
        &self,
        member: MemberHost,
        tcp: Option<SimTcp>,
        observer: Arc<dyn Observer>,
    ) -> BoxFuture<'static, Result<(), RunError>> {
        let (node, ports) = (member.host.node(), [Service::Peers, Service::Http]);
        Box::pin(async move {
            if let Some(tcp) = tcp {
                let ports = ports.map(|port| tcp.listen(node, port));
                run_full_node(member, tcp.at(Endpoint::Host(node)), ports, observer).await
            } else {
                run_full_node(member, TurmoilTcp, ports.map(TurmoilTcp::listen), observer).await
            }
        })
    }

    fn send<'a>(
        &self,
        request: HttpRequest<'a>,
        address: &'a str,
        tcp: Option<&'a SimTcp>,
        as_operator: bool,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let tls = as_operator.then(admin_tls);
            match tcp.map(|tcp| tcp.at(Endpoint::Operator)) {
                Some(tcp) => request.send_over(&tcp, address, tls.as_ref(), deadline).await,
                None => request.send_over(&TurmoilTcp, address, tls.as_ref(), deadline).await,
            }
        })
    }
}

/// Runs the complete node of this host until it exits.
async fn run_full_node<S: Sockets>(
    member: MemberHost,
    sockets: S,
    [peers, http]: [S::Listener; 2],
    observer: Arc<dyn Observer>,
) -> Result<(), RunError> {
    let (host, node) = (&member.host, member.config.node);
    let certificates = member_certificates(&format!("n{}", node.0));
    let identity = Identity { node, cluster: CLUSTER.into() };
    let network =
        OsNetwork::on(sockets, peers, identity, certificates.clone(), member.config.rules);

    let clock = host.clock().clone();
    let board = status_board(&member);
    let entropy = host.streams().stream(Concern::Node(host.node()));
    let operator = Arc::new(ClusterClient::new(board.clone(), network.clone(), clock, entropy));
    let access =
        Access::ForNetwork { token_hash: None, allows_cleartext: false, hosts: Vec::new() };
    let router = api::router(board.clone(), operator.clone(), access);
    let serving = engine::spawn(http::serve::<S>(http, router, Some(certificates)));

    let postgres = Some(SimPostgres::new(member.server.clone()));
    let env: SimEnv<_, _, S::Rt> = host.env_over(network, postgres, member.guard.clone());
    let ended = run_with_board(env, &member, &board, &*operator, observer).await;
    // The HTTP interface ends with the node.
    serving.abort();
    ended
}

/// A member's certificates. Each process reads its own copy, because they also contain the TLS
/// sessions that can be resumed, which a new process must not have.
fn member_certificates(name: &str) -> Certificates {
    let directory = certificate_directory();
    let file = |end: &str| directory.join(format!("{name}.{end}"));
    Certificates::read(&directory.join("ca.crt"), &file("crt"), &file("key"))
        .expect("every simulated member has certificates")
}

/// The operator's TLS configuration for the members' HTTP interfaces.
fn admin_tls() -> TlsConnector {
    let directory = certificate_directory();
    let read = |name| Pem::read(&directory.join(name)).expect("the operator has a certificate");
    let [authority, certificate, key] = ["ca.crt", "admin.crt", "admin.key"].map(read);
    let config = client_config_for_any_member(&authority, Some((&certificate, &key)));
    TlsConnector::from(Arc::new(config.expect("the operator has a certificate")))
}
