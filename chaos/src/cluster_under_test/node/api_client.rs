//! Requests to a node's HTTP API: its status, and orders.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::Method;
use pg_replica_node::api::{NO_LEADER_ACCEPTED, Status};
use pg_replica_node::http::HttpRequest;
use pg_replica_protocol::control::{Mode, OrderOutcome};
use pg_replica_protocol::ids::{CommandId, NodeId};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sim::scenario::{Order, Target};

use super::NodeCluster;
use crate::cluster_under_test::ClusterView;

/// The timeout for a status page.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for an order: a node waits for its outcome for nearly a minute.
const ORDER_TIMEOUT: Duration = Duration::from_secs(20);

/// An order as an HTTP request.
struct OrderRequest {
    method: Method,
    path: String,
    body: Value,
}

/// A member's view of the cluster, from its status page.
pub(super) async fn view(node: NodeId) -> Option<ClusterView> {
    let page: Status = page(node, "/status").await?;
    let primary = page.members.iter().find(|member| member.is_primary);
    let members = page.members.iter();
    Some(ClusterView {
        epoch: page.epoch,
        raft_leader_unreachable: page.raft_leader_unreachable.is_some(),
        primary: primary.and_then(|member| node_named(&member.node)),
        leader: page
            .raft_leader
            .as_deref()
            .and_then(node_named)
            .map(|leader| (page.raft_term, leader)),
        members: members
            .filter_map(|member| Some((node_named(&member.node)?, !member.postgres.is_empty())))
            .collect(),
        paused: page.paused,
        // The first primary accepts no writes before that.
        sync_standbys_complete: true,
    })
}

/// The PostgreSQL parameters in the settings that a member has applied.
pub(super) async fn parameters(node: NodeId) -> Option<BTreeMap<String, String>> {
    let page: Value = page(node, "/config").await?;
    serde_json::from_value(page["postgresql"]["parameters"].clone()).ok()
}

async fn page<T: DeserializeOwned>(node: NodeId, path: &str) -> Option<T> {
    let request = HttpRequest::get(path);
    let answer = request.send(&NodeCluster::api(node), None, STATUS_TIMEOUT).await.ok()?;
    serde_json::from_slice(&answer.body).ok()
}

/// Sends an order to a member.
pub(super) async fn send_order(
    to: NodeId,
    id: CommandId,
    order: &Order,
    token: &str,
) -> Option<OrderOutcome> {
    // A frozen node accepts connections and would cost the whole timeout.
    page::<Value>(to, "/liveness").await?;
    let OrderRequest { method, path, mut body } = order_request(order);
    body["id"] = id.0.into();
    let body = body.to_string().into_bytes();
    let request =
        HttpRequest { method, path: &path, token: Some(token), from: Some("chaos"), body };
    let answer = request.send(&NodeCluster::api(to), None, ORDER_TIMEOUT).await.ok()?;
    let reply: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    let text = |key: &str| reply[key].as_str().unwrap_or_default().to_owned();
    match answer.status {
        200 => Some(OrderOutcome::Done(text("message"))),
        // The node of a new member may still be starting.
        502 | 503 => Some(OrderOutcome::Pending),
        504 => Some(OrderOutcome::Unknown(text("error"))),
        // The order was not accepted, so it may be sent to another member.
        409 if text("error").starts_with(NO_LEADER_ACCEPTED) => None,
        400 | 404 | 409 | 412 => Some(OrderOutcome::Refused(text("error"))),
        _ => None,
    }
}

/// The request for an order. The nemesis has already replaced targets like `standby` with members.
fn order_request(order: &Order) -> OrderRequest {
    let named = |target: &Option<Target>| target.as_ref().map(name_of);
    let post = |path: &str, body| OrderRequest { method: Method::POST, path: path.into(), body };
    let change = |body| OrderRequest { method: Method::PATCH, path: "/config".into(), body };
    match order {
        Order::Switchover { to } => post("/switchover", json!({ "to": named(to) })),
        Order::Failover { to, accept_data_loss } => {
            post("/failover", json!({ "to": named(to), "accept_data_loss": accept_data_loss }))
        }
        Order::Pause => change(json!({ "pause": true })),
        Order::Resume => change(json!({ "pause": false })),
        Order::SetMode(Mode::Async) => change(json!({ "mode": "async" })),
        Order::SetMode(Mode::QuorumSync) => change(json!({ "mode": "quorum-sync" })),
        Order::SetLease(lease) => {
            change(json!({ "timing": { "lease_ms": lease.as_millis() as u64 } }))
        }
        Order::SetMaxLag(bytes) => change(json!({ "max_lag_bytes": bytes })),
        Order::SetParameter(name, value) => change(json!({ "parameters": { name: value } })),
        Order::Add { node, witness } => {
            let (address, postgres) = NodeCluster::listens(*node);
            let mut body = json!({ "node": node.to_string(), "address": address });
            body["witness"] = (*witness).into();
            if !witness {
                body["postgres"] = postgres.into();
            }
            post("/members", body)
        }
        Order::Remove { target } => OrderRequest {
            method: Method::DELETE,
            path: format!("/members/{}", name_of(target)),
            body: json!({}),
        },
        Order::Tag { target, priority, no_failover } => OrderRequest {
            method: Method::PATCH,
            path: format!("/members/{}", name_of(target)),
            body: json!({ "priority": priority, "no_failover": no_failover }),
        },
    }
}

fn name_of(target: &Target) -> String {
    if let Target::Node(node) = target { node.to_string() } else { target.to_string() }
}

fn node_named(name: &str) -> Option<NodeId> {
    name.parse().ok()
}
