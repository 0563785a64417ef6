//! The HTTP clients of complete nodes: a load balancer that looks for the primary, and the
//! operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_node::api::NO_LEADER_ACCEPTED;
use pg_replica_node::http::{HttpError, HttpRequest, HttpResponse};
use pg_replica_protocol::control::{MemberKind, Order, OrderOutcome};
use pg_replica_protocol::ids::{CommandId, NodeId};
use serde_json::{Value, json};

use crate::env::clock::{sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::invariants::OrderAnswer;
use crate::record::trace::LineKind;
use crate::scenario::{Fault, Plan};
use crate::sockets::{Service, TurmoilTcp, address};
use crate::streams::lock;

use super::cluster::World;
use super::full_node;

/// Interval of the load balancer's health checks.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Timeout of a health check.
const CHECK_DEADLINE: Duration = Duration::from_secs(1);
/// Timeout of an order: longer than a member waits for its outcome.
const ORDER_DEADLINE: Duration = Duration::from_secs(55);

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
        let request = request("GET", "/primary", None);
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

    /// Sends an order through a member's HTTP interface. `None`: the order must be repeated.
    pub(super) async fn order_over_http(
        &self,
        id: CommandId,
        order: &Order,
    ) -> Option<OrderAnswer> {
        let hosts = self.hosts_in_order();
        let to = *hosts.get(self.draw_for_operator(hosts.len()))?;
        let (method, path, mut body) = as_request(order);
        body["id"] = id.0.into();
        let request = request(method, &path, Some(&body));
        let answer = self.http_request(to, request, true, ORDER_DEADLINE).await.ok()?;
        let said: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let text = |key: &str| said[key].as_str().unwrap_or_default().to_owned();
        let known = |outcome| Some(OrderAnswer::Known(outcome));
        match answer.status {
            200 => known(OrderOutcome::Done(text("message"))),
            // The order was not accepted, or its outcome is unknown: it may be repeated at any
            // member.
            409 if text("error").starts_with(NO_LEADER_ACCEPTED) => None,
            400 | 404 | 409 | 412 => known(OrderOutcome::Refused(text("error"))),
            _ => None,
        }
    }

    async fn http_request(
        &self,
        node: NodeId,
        request: HttpRequest<'_>,
        as_operator: bool,
        deadline: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let tls = as_operator.then(full_node::operator_tls);
        let (tls, address) = (tls.as_ref(), address(node, Service::Http));
        match &self.tcp {
            Some(tcp) => {
                request.send_over(&tcp.at(Endpoint::Operator), &address, tls, deadline).await
            }
            None => request.send_over(&TurmoilTcp, &address, tls, deadline).await,
        }
    }
}

/// Whether the hosts' clocks run at true time, so that leases can be compared with the world's
/// time.
fn clocks_are_true(plan: &Plan) -> bool {
    plan.events.iter().all(|event| match &event.fault {
        Fault::ClockRate { .. } => false,
        Fault::Freeze { with_clock, .. } => !with_clock,
        Fault::Partition { .. }
        | Fault::Link { .. }
        | Fault::Crash { .. }
        | Fault::CrashLoop { .. }
        | Fault::PowerLoss { .. }
        | Fault::ReplaceHost { .. }
        | Fault::ClockJump { .. }
        | Fault::Disk { .. }
        | Fault::Postgres { .. }
        | Fault::Sockets { .. }
        | Fault::Order { .. } => true,
    })
}

fn request<'a>(method: &str, path: &'a str, body: Option<&Value>) -> HttpRequest<'a> {
    HttpRequest {
        method: method.parse().expect("a method of HTTP"),
        path,
        from: None,
        token: None,
        body: body.map_or_else(Vec::new, |body| body.to_string().into_bytes()),
    }
}

/// An order as a request to the HTTP interface.
fn as_request(order: &Order) -> (&'static str, String, Value) {
    let name = |node: NodeId| format!("n{}", node.0);
    match order {
        Order::Switchover { to } => ("POST", "/switchover".into(), json!({ "to": to.map(name) })),
        Order::Failover { to, accept_data_loss } => (
            "POST",
            "/failover".into(),
            json!({ "to": to.map(name), "accept_data_loss": accept_data_loss }),
        ),
        Order::Pause => ("PATCH", "/config".into(), json!({ "pause": true })),
        Order::Resume => ("PATCH", "/config".into(), json!({ "pause": false })),
        Order::Configure(change) => {
            let mut patch = json!({});
            if let Some(version) = change.expected_version {
                patch["expected_version"] = version.into();
            }
            if let Some(mode) = change.mode {
                patch["mode"] = json!(mode);
            }
            if let Some(timing) = &change.timing {
                patch["timing"] = json!(timing);
            }
            if let Some(bytes) = change.max_lag_bytes {
                patch["max_lag_bytes"] = bytes.into();
            }
            if !change.parameters.is_empty() {
                patch["parameters"] = json!(change.parameters);
            }
            ("PATCH", "/config".into(), patch)
        }
        Order::AddMember { node, member } => (
            "POST",
            "/members".into(),
            json!({
                "node": name(*node),
                "address": member.address,
                "postgres": member.postgres,
                "witness": member.kind == MemberKind::Witness,
                "priority": member.priority,
                "no_failover": member.no_failover,
            }),
        ),
        Order::RemoveMember { node } => ("DELETE", format!("/members/{}", name(*node)), json!({})),
        Order::ChangeMember { node, change } => (
            "PATCH",
            format!("/members/{}", name(*node)),
            json!({ "priority": change.priority, "no_failover": change.no_failover }),
        ),
        Order::ScheduleSwitchover { .. }
        | Order::CancelSwitchover { .. }
        | Order::BeginScheduledSwitchover { .. } => unreachable!("no plan has this order: {order}"),
    }
}
