//! Runs a node over the simulated message transport, and defines the interface that the other
//! worlds implement.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use pg_replica_node::api::{self, Backend, ClusterClient, StatusBoard};
use pg_replica_node::env::Env;
use pg_replica_node::http::{HttpError, HttpRequest, HttpResponse};
use pg_replica_node::runtime::{NodeEnv, Observer, RunError, run};
use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ha::{Action, Core, Event, Report};
use pg_replica_protocol::ids::Moment;

use crate::env::transport::Exchange;
use crate::postgres::SimPostgres;
use crate::sockets::{CLUSTER, SimTcp};
use crate::streams::Concern;

use super::cluster::MemberHost;

/// Complete nodes, with the transport, TLS and HTTP interface that they have in production. They
/// use `tcp`, or turmoil's TCP if that is `None`.
pub trait FullNodes: Sync {
    /// Runs the node of this host until it exits.
    fn run(
        &self,
        member: MemberHost,
        tcp: Option<SimTcp>,
        observer: Arc<dyn Observer>,
    ) -> BoxFuture<'static, Result<(), RunError>>;

    /// Sends a request from the operator's host to an HTTP interface: with the operator's
    /// certificate, or else without TLS.
    fn send<'a>(
        &self,
        request: HttpRequest<'a>,
        address: &'a str,
        tcp: Option<&'a SimTcp>,
        as_operator: bool,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<HttpResponse, HttpError>>;
}

/// Runs the node of this host over simulated messages, until it exits.
pub(super) async fn run_node(
    member: MemberHost,
    exchange: &Exchange,
    observer: Arc<dyn Observer>,
) -> Result<(), RunError> {
    let postgres = Some(SimPostgres::new(member.server.clone()));
    let env = member.host.env(exchange, postgres, member.guard.clone());
    if !member.runs_schedule {
        return run(env, (*member.config).clone(), observer).await;
    }
    let (board, clock) = (status_board(&member), member.host.clock().clone());
    let entropy = member.host.streams().stream(Concern::Node(member.config.node));
    let backend = ClusterClient::new(board.clone(), env.network().clone(), clock, entropy);
    run_with_board(env, &member, &board, &backend, observer).await
}

/// The status board of a node that starts now.
#[must_use]
pub fn status_board(member: &MemberHost) -> Arc<StatusBoard> {
    let board = StatusBoard::new(member.config.node, CLUSTER, member.host.clock().now());
    Arc::new(board.with_rules(member.config.rules))
}

/// Runs a node that keeps `board` up to date, and begins the scheduled switchovers of the plan.
pub async fn run_with_board(
    env: impl NodeEnv,
    member: &MemberHost,
    board: &Arc<StatusBoard>,
    backend: &dyn Backend,
    observer: Arc<dyn Observer>,
) -> Result<(), RunError> {
    let observer = Arc::new(BoardAndOracle(board.clone(), observer));
    let node = run(env, (*member.config).clone(), observer);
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

    fn complete(&self, report: &mut Report, now: Moment) {
        self.0.complete(report, now);
    }

    fn installed(&self, index: u64) {
        self.0.installed(index);
        self.1.installed(index);
    }
}
