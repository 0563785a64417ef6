//! A client for a node's HTTP API, used to fetch the status and submit operator requests.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use pg_replica_node::api::requests::{AddMember, request_end};
use pg_replica_node::api::{RequestEnd, Status};
use pg_replica_node::http::{HttpError, HttpRequest};
use pg_replica_protocol::control::RequestOutcome;
use pg_replica_protocol::health::HealthCode;
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use serde::de::DeserializeOwned;
use serde_json::Value;
use sim::scenario::ClusterRequest;

use super::NodeCluster;
use crate::cluster_under_test::{ClusterView, api, secret};

/// The admin's token. Without it, `status` would hide what PostgreSQL has said about a failure.
pub(super) static TOKEN: LazyLock<String> = LazyLock::new(secret);

const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a page that is asked for once, and may need a query.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a request: a node waits for its outcome for nearly a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A member's view of the cluster, from its status page.
pub(super) async fn view(node: NodeId) -> Option<ClusterView> {
    let page: Status = get(node, "/status", STATUS_TIMEOUT).await?;
    let primary = page.members.iter().find(|member| member.is_primary);
    let members = page.members.iter();
    Some(ClusterView {
        epoch: page.epoch,
        has_one_voter: page.raft_voters.len() == 1,
        raft_leader_unreachable: page.raft_leader_unreachable.is_some(),
        primary: primary.and_then(|member| member.member.parse().ok()),
        leader: page.raft_leader.and_then(|name| Some((page.raft_term, name.parse().ok()?))),
        members: members
            .filter_map(|member| Some((member.member.parse().ok()?, !member.postgres.is_empty())))
            .collect(),
        paused: page.paused,
        is_switching: page.scheduled_switchover.is_some() || page.switchover.is_some(),
        is_missing_sync_standby: page
            .health
            .checks
            .iter()
            .any(|it| it.code == HealthCode::SingleCopy),
    })
}

/// The PostgreSQL parameters in the settings that a member has applied.
pub(super) async fn parameters(node: NodeId) -> Option<BTreeMap<String, String>> {
    let page: Value = get(node, "/config", STATUS_TIMEOUT).await?;
    serde_json::from_value(page["postgresql"]["parameters"].clone()).ok()
}

/// Asks a member for a page of its HTTP interface. `None` if it does not answer.
pub async fn page(node: NodeId, path: &str) -> Option<Value> {
    get(node, path, PATIENT_TIMEOUT).await
}

async fn get<T: DeserializeOwned>(node: NodeId, path: &str, timeout: Duration) -> Option<T> {
    let request = HttpRequest { token: Some(&TOKEN), ..HttpRequest::get(path) };
    serde_json::from_slice(&request.send(&api(node), None, timeout).await.ok()?.body).ok()
}

pub(super) async fn send_request(
    to: NodeId,
    id: CommandId,
    request: ClusterRequest,
    began: UnixTime,
) -> Option<RequestOutcome> {
    // A frozen node accepts connections and would cost the whole timeout.
    get::<Value>(to, "/liveness", STATUS_TIMEOUT).await?;
    let call = request.to_request(began, |node| {
        let (address, postgres) = NodeCluster::listens(node);
        AddMember { address, postgres: Some(postgres), ..AddMember::default() }
    });
    let (method, path, body) = (call.method.clone(), &*call.path, call.body(id));
    let http =
        HttpRequest { method, path, token: Some(&TOKEN), from: Some("chaos"), redact: false, body };
    let end = match http.send(&api(to), None, REQUEST_TIMEOUT).await {
        Ok(response) => request_end(response.status, &response.body),
        Err(HttpError::NoAnswer(why)) if matches!(request, ClusterRequest::Member { .. }) => {
            RequestEnd::Unknown(why)
        }
        Err(HttpError::NoAnswer(_) | HttpError::NotSent(_)) => return None,
    };
    match end {
        RequestEnd::Done(what) => Some(RequestOutcome::Done(what)),
        RequestEnd::Refused(why) => Some(RequestOutcome::Refused(why)),
        RequestEnd::Unknown(why) => Some(RequestOutcome::Unknown(why)),
        RequestEnd::InProgress => Some(RequestOutcome::Pending),
        RequestEnd::NotAccepted(_) => None,
    }
}
