//! Round-trip tests between the client's request types and the node's handlers.

use pg_replica_protocol::control::{ClusterRequest, MemberChange, Mode, SettingsChange};
use pg_replica_protocol::ha::MemberRequest;
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use serde_json::json;

use crate::api::RequestEnd;
use crate::api::requests::{
    AddMember, ApiRequest, CancelSwitchover, ChangeMember, Configure, DirectRequest, Failover,
    Pause, RemoveMember, Switchover, request_end,
};

use crate::api::fixtures::{TestApi, TestNode};

const ID: CommandId = CommandId(99);

async fn send(api: &TestApi, request: impl Into<ApiRequest>) -> RequestEnd {
    let request = request.into();
    let body = String::from_utf8(request.body(ID)).unwrap();
    let (status, response) = api.request(request.method, &request.path, &body).await;
    request_end(status.as_u16(), response.to_string().as_bytes())
}

fn add(address: &str) -> AddMember {
    AddMember {
        member: "n4".into(),
        address: address.into(),
        witness: true,
        ..AddMember::default()
    }
}

#[tokio::test]
async fn every_call_becomes_its_cluster_request() {
    let node = NodeId(2);
    let to = Some(node);
    let at = UnixTime(1_893_456_000_123);
    let now = Switchover {
        leader: Some("n1".into()),
        candidate: Some("n2".into()),
        ..Switchover::default()
    };
    let later = Switchover { scheduled_at: Some(at.to_string()), ..now.clone() };
    let change = MemberChange { no_sync: Some(true), ..MemberChange::default() };
    let mode = SettingsChange { mode: Some(Mode::Async), ..SettingsChange::default() };
    let all: [(ApiRequest, ClusterRequest); 9] = [
        (now.into(), ClusterRequest::Switchover { to }),
        (later.into(), ClusterRequest::ScheduleSwitchover { at, from: Some(NodeId(1)), to }),
        (CancelSwitchover.into(), ClusterRequest::CancelSwitchover { scheduled: None }),
        (
            Failover { candidate: "n2".into(), accept_data_loss: true }.into(),
            ClusterRequest::Failover { to, accept_data_loss: true },
        ),
        (Pause(true).into(), ClusterRequest::Pause),
        (Pause(false).into(), ClusterRequest::Resume),
        (Configure(json!({ "mode": "async" })).into(), ClusterRequest::Configure(mode)),
        (
            ChangeMember { member: "n2".into(), change: change.clone(), force: false }.into(),
            ClusterRequest::ChangeMember { node, change },
        ),
        (RemoveMember("n2".into()).into(), ClusterRequest::RemoveMember { node }),
    ];
    for (call, request) in all {
        let api = TestApi::new(&TestNode::primary(), 1_001);
        assert!(call.may_repeat, "{request}");
        assert_eq!(send(&api, call).await, RequestEnd::Done("executed".into()), "{request}");
        assert_eq!(*api.backend.requests.lock().unwrap(), [(ID, request)]);
    }
    let api = TestApi::new(&TestNode::primary(), 1_001);
    send(&api, add("10.0.0.4:7400")).await;
    assert_eq!(api.backend.requested()[0].to_string(), "add witness n4 at 10.0.0.4:7400");
}

#[tokio::test]
async fn a_request_to_one_member_reaches_it_and_must_not_be_repeated() {
    use MemberRequest::{Purge, Reinitialize, Reload, Restart};
    let api = TestApi::new(&TestNode::primary(), 1_001);
    api.backend.report_primary();
    for request in [Restart, Reload, Reinitialize, Purge] {
        let sent = ApiRequest::from(DirectRequest { member: "n2".into(), request });
        assert!(!sent.may_repeat);
        assert_eq!(send(&api, sent).await, RequestEnd::Done(format!("{request} of n2")));
    }
}

#[tokio::test]
async fn the_client_learns_how_a_request_ended_whatever_the_message_says() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    let refused = |why: String| RequestEnd::Refused(why.into());
    for end in [RequestEnd::Done, refused, RequestEnd::NotAccepted, RequestEnd::Unknown] {
        let end = end("the same words".into());
        *api.backend.end.lock().unwrap() = Some(end.clone());
        assert_eq!(send(&api, Pause(true)).await, end);
    }
    let no_wait = Switchover { wait: Some(false), ..Switchover::default() };
    assert_eq!(send(&api, no_wait).await, RequestEnd::InProgress);
    assert!(matches!(send(&api, add("1.2.3.4:7400")).await, RequestEnd::NotAccepted(_)));
    assert!(matches!(send(&api, RemoveMember("two".into())).await, RequestEnd::Refused(_)));
}

#[test]
fn a_timeout_of_a_proxy_leaves_the_outcome_unknown() {
    assert!(matches!(request_end(504, b"<html>Gateway Timeout</html>"), RequestEnd::Unknown(_)));
}
