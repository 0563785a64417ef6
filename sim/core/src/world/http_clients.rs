//! The HTTP clients of complete nodes: a load balancer that looks for the primary, and the
//! operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_node::api::RequestEnd;
use pg_replica_node::api::Status;
use pg_replica_node::api::requests::{ApiRequest, is_final_refusal, request_end};
use pg_replica_node::http::{HttpError, HttpRequest, HttpResponse};
use pg_replica_protocol::control::Refusal;
use pg_replica_protocol::ids::{CommandId, NodeId};

use crate::env::clock::{sleep, true_now};
use crate::env::engine;
use crate::record::trace::LineKind;
use crate::scenario::{Fault, Plan};
use crate::sockets::{Service, address};
use crate::streams::lock;

use super::cluster::World;

/// Interval of the load balancer's health checks.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Timeout of a health check.
const CHECK_DEADLINE: Duration = Duration::from_secs(1);
/// Timeout of `GET /status`, for which a member may have to wait for the Raft leader.
const STATUS_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout of a request: longer than a member waits for its outcome.
const REQUEST_DEADLINE: Duration = Duration::from_secs(55);

/// The last HTTP status of each member's `/primary`. `None`: no answer.
pub(super) type HealthChecks = BTreeMap<NodeId, Option<u16>>;

impl World {
    /// Runs the load balancer's health checks. They use plain HTTP, as load balancers do.
    pub(super) async fn run_load_balancer(self: Arc<Self>) {
        loop {
            for node in self.hosts_in_order() {
                let world = self.clone();
                drop(engine::spawn(async move { world.check(node).await }));
            }
            sleep(CHECK_EVERY).await;
        }
    }

    async fn check(&self, node: NodeId) {
        let asked = true_now();
        let request = HttpRequest::get("/primary");
        let health_checks = self.http_request(node, request, false, CHECK_DEADLINE).await;
        let status = health_checks.ok().map(|answer| answer.status);
        let before = lock(&self.health_checks).insert(node, status);
        if before != Some(status) {
            let said = status.map_or("no answer".to_owned(), |status| status.to_string());
            let text = format_args!("load balancer: /primary answers {said}");
            lock(&self.trace).push(true_now(), Some(node), LineKind::Event, text);
        }
        if status == Some(200) {
            self.check_primary_has_lease(node, asked);
        }
    }

    /// A member may answer 200 only if it had a lease at some instant since the request was sent.
    fn check_primary_has_lease(&self, node: NodeId, asked: Duration) {
        let end = self.oracle.lease_end(node);
        if end.is_none_or(|end| end < asked) && clocks_are_true(&self.plan) {
            let ago = end.map(|end| asked.saturating_sub(end).as_millis());
            let lease =
                ago.map_or("it never had one".into(), |ms| format!("it had ended {ms} ms earlier"));
            let what = format!("{node} answered 200 at /primary without a lease: {lease}");
            self.report_violation("health", what);
        }
    }

    /// After the recovery, only the primary may answer 200 to the load balancer.
    pub(super) fn check_load_balancer(&self, primary: NodeId) {
        let health_checks = lock(&self.health_checks).clone();
        for node in self.hosts_in_order() {
            let found = health_checks.get(&node).copied().flatten() == Some(200);
            if found != (node == primary) {
                let said = health_checks.get(&node).copied().flatten();
                let what = format!(
                    "{primary} is the primary at the end, but {node} answers {said:?} at /primary"
                );
                self.report_violation("health", what);
            }
        }
    }

    /// What `pg_replica status` shows on this member; `None` if the member does not respond.
    pub(super) async fn status_of(&self, node: NodeId) -> Option<Status> {
        let request = HttpRequest::get("/status");
        let response = self.http_request(node, request, true, STATUS_DEADLINE).await.ok()?;
        serde_json::from_slice(&response.body).ok()
    }

    /// Sends a request once, to the HTTP interface of a member. An error means that the member
    /// declined the attempt without submitting it.
    pub(super) async fn send_over_http(
        &self,
        to: NodeId,
        id: CommandId,
        request: &ApiRequest,
    ) -> Result<RequestEnd, Refusal> {
        let (method, path, body) = (request.method.clone(), &*request.path, request.body(id));
        let request = HttpRequest { method, body, ..HttpRequest::get(path) };
        match self.http_request(to, request, true, REQUEST_DEADLINE).await {
            Ok(response) => {
                let end = request_end(response.status, &response.body);
                if let RequestEnd::Refused(why) = &end
                    && !is_final_refusal(&response.body)
                {
                    return Err(why.clone());
                }
                Ok(end)
            }
            Err(HttpError::NotSent(why)) => Ok(RequestEnd::NotAccepted(why)),
            Err(HttpError::NoAnswer(why)) => Ok(RequestEnd::Unknown(why)),
        }
    }

    async fn http_request(
        &self,
        node: NodeId,
        request: HttpRequest<'_>,
        as_operator: bool,
        deadline: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let full_nodes = self.full_nodes.expect("only complete nodes get HTTP requests");
        let address = address(node, Service::Http);
        full_nodes.send(request, &address, self.tcp.as_ref(), as_operator, deadline).await
    }
}

/// Whether the hosts' clocks run at true time, so that leases can be compared with the world's
/// time.
fn clocks_are_true(plan: &Plan) -> bool {
    plan.events.iter().all(|event| match &event.fault {
        Fault::ClockRate { .. } => false,
        Fault::Freeze { with_clock, .. } => !with_clock,
        Fault::Partition { .. }
        | Fault::Firewall { .. }
        | Fault::HalfOpen { .. }
        | Fault::LogStall { .. }
        | Fault::Link { .. }
        | Fault::Crash { .. }
        | Fault::CrashLoop { .. }
        | Fault::PowerLoss { .. }
        | Fault::HostCopy { .. }
        | Fault::Older { .. }
        | Fault::ReplaceHost { .. }
        | Fault::ClockJump { .. }
        | Fault::Install { .. }
        | Fault::Disk { .. }
        | Fault::Postgres { .. }
        | Fault::Sockets { .. }
        | Fault::Request { .. } => true,
    })
}
