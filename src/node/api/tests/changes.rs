//! Tests of how change requests are validated, forwarded and answered.

use std::sync::Arc;

use axum::http::{Method, StatusCode};
use pg_replica_protocol::control::{
    ClusterRequest, Command, MemberChange, MemberKind, Mode, Refusal,
};
use pg_replica_protocol::ha::Event;
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId, UnixTime};
use pg_replica_protocol::postgres::Observation;
use serde_json::json;

use crate::api::RequestEnd;
use crate::runtime::wire::MemberReport;

use crate::api::fixtures::{TestApi, TestNode, apply, at, cluster, primary, report, standby};

const TWO: Option<NodeId> = Some(NodeId(2));

#[tokio::test]
async fn patronis_fields_for_a_switchover_are_accepted() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    let body = r#"{"leader": "n1", "candidate": "n2"}"#;
    let (status, body) = api.post("/switchover", body).await;
    assert_eq!((status, &body["outcome"]), (StatusCode::OK, &"done".into()));
    assert_eq!(body["id"], 4711);
    assert_eq!(api.post("/switchover", "").await.0, StatusCode::OK);
    let forced = r#"{"candidate": 2, "accept_data_loss": true}"#;
    assert_eq!(api.post("/failover", forced).await.0, StatusCode::OK);
    let requested = api.backend.requested();
    assert_eq!(requested[0], ClusterRequest::Switchover { to: TWO });
    assert_eq!(requested[1], ClusterRequest::Switchover { to: None });
    assert_eq!(requested[2], ClusterRequest::Failover { to: TWO, accept_data_loss: true });
}

#[tokio::test]
async fn a_switchover_that_would_lose_a_slot_is_refused() {
    let with_slot = |seen| Observation { user_slots: ["orders".to_owned()].into(), ..seen };
    let mut node = TestNode::new(3);
    let first = with_slot(primary(1_000));
    let second = with_slot(standby(1_000));
    node.leads(1_000, vec![report(1, &first), report(2, &second), report(3, &standby(1_000))]);
    let api = TestApi::new(&node, 1_001);
    let (status, body) = api.post("/switchover", r#"{"candidate": "n3"}"#).await;
    assert_eq!(status, StatusCode::CONFLICT);
    let error = body["error"].as_str().unwrap();
    assert!(error.contains("slot \"orders\" has not been copied to n3"), "{error}");
    for accepted in ["", r#"{"candidate": "n2"}"#, r#"{"candidate": "n3", "lose_slots": true}"#] {
        assert_eq!(api.post("/switchover", accepted).await.0, StatusCode::OK, "{accepted}");
    }
}

#[tokio::test]
async fn a_switchover_is_scheduled_as_in_patroni() {
    let mut node = TestNode::primary();
    let api = TestApi::new(&node, 1_001);
    let body = r#"{"leader": "n1", "candidate": "n2", "scheduled_at": "2030-01-01T01:00+01:00"}"#;
    assert_eq!(api.post("/switchover", body).await.0, StatusCode::ACCEPTED);
    let at = UnixTime(1_893_456_000_000);
    let request = ClusterRequest::ScheduleSwitchover { at, from: Some(NodeId(1)), to: TWO };
    assert_eq!(api.backend.requested(), std::slice::from_ref(&request));
    let mut control = cluster();
    apply(&mut control, &Command::Operate { id: CommandId(5), request, by: None });
    node.step(1_100, Event::Control(Arc::new(control)));
    let shown = json!({ "at": "2030-01-01 00:00:00+00:00", "from": "n1", "to": "n2" });
    assert_eq!(api.get("/cluster").await.1["scheduled_switchover"], shown);
    assert_eq!(api.request(Method::DELETE, "/switchover", "").await.0, StatusCode::OK);
    assert_eq!(api.backend.requested()[1], ClusterRequest::CancelSwitchover { scheduled: None });
    *api.backend.end.lock().unwrap() = Some(RequestEnd::Refused(Refusal::NoSwitchoverScheduled));
    let (status, body) = api.request(Method::DELETE, "/switchover", "").await;
    assert_eq!((status, &body["code"]), (StatusCode::NOT_FOUND, &json!("not_found")));
}

#[tokio::test]
async fn a_failover_from_a_leader_is_a_switchover_as_in_patroni() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    let body = r#"{"leader": "n1", "candidate": "n2"}"#;
    assert_eq!(api.post("/failover", body).await.0, StatusCode::OK);
    assert_eq!(api.backend.requested(), [ClusterRequest::Switchover { to: TWO }]);
}

#[tokio::test]
async fn a_node_whose_clock_is_behind_forwards_a_request() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    *api.backend.wall_ms.lock().unwrap() = Some(0);
    let body = format!(r#"{{"to": "n2", "id": {}}}"#, CommandId::fresh(1_800_000_000_000, 0).0);
    assert_eq!(api.post("/switchover", &body).await.0, StatusCode::OK);
}

#[tokio::test]
async fn a_request_keeps_the_id_that_the_client_chose() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    let end = RequestEnd::Unknown("repeat the request".into());
    *api.backend.end.lock().unwrap() = Some(end);
    let (status, body) = api.post("/switchover", r#"{"to": "n2", "id": 99}"#).await;
    assert_eq!(status, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!((&body["error"], &body["id"]), (&"repeat the request".into(), &99.into()));
    assert_eq!(api.backend.requests.lock().unwrap()[0].0, CommandId(99));
    let end = RequestEnd::Refused("n2 is primary already".into());
    *api.backend.end.lock().unwrap() = Some(end);
    let (status, body) = api.post("/switchover", r#"{"to": "n2"}"#).await;
    assert_eq!(status, StatusCode::CONFLICT);
    assert_eq!(body["error"], "n2 is primary already");
}

#[tokio::test]
async fn an_invalid_request_is_not_forwarded() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    for (path, body, code) in [
        ("/switchover", r#"{"leader": "n3", "candidate": "n2"}"#, 412),
        ("/switchover", r#"{"candidate": "two"}"#, 400),
        ("/switchover", r#"{"candiate": "n2"}"#, 400),
        ("/switchover", r#"{"scheduled_at": "2030-01-01T00:00"}"#, 400),
        ("/switchover", r#"{"scheduled_at": "2020-01-01T00:00Z"}"#, 400),
        ("/failover", r#"{"candidate": "n2", "scheduled_at": "2030-01-01T00:00Z"}"#, 501),
        ("/failover", r#"{"leader": "n3", "candidate": "n2"}"#, 412),
        ("/switchover", "[1]", 400),
        ("/switchover", "{", 400),
        ("/failover", "{}", 400),
        ("/failover", r#"{"to": "n2", "accept_data_loss": "yes"}"#, 400),
        ("/members", r#"{"member": "n4"}"#, 400),
        ("/members", r#"{"member": "n4", "address": "1.2.3.4:7400", "witness": true}"#, 502),
        ("/restart", r#"{"schedule": "now"}"#, 501),
        ("/restart", r#"{"role": "replica"}"#, 503),
        ("/restart", r#"{"role": "leader"}"#, 400),
        ("/restart", r#"{"restart_pending": true}"#, 503),
        ("/reinitialize", "[]", 400),
    ] {
        let (status, response) = api.post(path, body).await;
        assert_eq!(status.as_u16(), code, "{path} {body}");
        assert!(response["error"].is_string(), "{path} {body}");
    }
    let long = format!("{{\"to\": \"{}\"}}", "x".repeat(70_000));
    assert_eq!(api.post("/switchover", &long).await.0, StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(api.backend.requested(), []);
}

#[tokio::test]
async fn an_error_names_the_field_and_what_it_has_to_be() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    for (path, body, field, remedy) in [
        ("/switchover", r#"{"candiate": "n2"}"#, "candiate", "`candidate`"),
        ("/switchover", r#"{"leader": true}"#, "leader", "a string"),
        ("/switchover", r#"{"scheduled_at": 5}"#, "scheduled_at", "a string"),
        ("/switchover", r#"{"id": -1}"#, "id", "a whole number"),
        ("/failover", r#"{"to": 2, "accept_data_loss": "yes"}"#, "accept_data_loss", "boolean"),
        ("/failover", r#"{"leader": null, "candidate": ""}"#, "candidate", "such as"),
        ("/members", r#"{"member": 4}"#, "address", "missing"),
        ("/members", r#"{"member": 4, "address": ""}"#, "address", "not be empty"),
        ("/members", r#"{"member": 4, "address": "a:1"}"#, "postgres", "missing"),
        ("/members", r#"{"priority": 5000000000}"#, "priority", "a whole number up to"),
        ("/force-quorum", "{}", "lost", "a list of members"),
        ("/reload", r#"{"role": "primary"}"#, "role", "unknown field"),
        ("/access", r#"{"name": "ci", "role": "none"}"#, "role", "viewer, operator or admin"),
    ] {
        let (status, response) = api.post(path, body).await;
        let error = response["error"].as_str().unwrap_or_default();
        assert_eq!(status, StatusCode::BAD_REQUEST, "{body}");
        assert!(error.contains(field) && error.contains(remedy), "{body}: {error}");
    }
}

#[tokio::test]
async fn a_restart_is_for_the_named_member_or_else_for_the_member_that_gets_the_request() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    api.backend.report_primary();
    for (path, body, message) in [
        ("/restart", "", "restart of n1"),
        ("/reload", r#"{"member": "n2"}"#, "reload of n2"),
        ("/reinitialize", r#"{"member": 3, "force": true}"#, "reinitialize of n3"),
    ] {
        let (status, response) = api.post(path, body).await;
        assert_eq!(status, StatusCode::OK, "{path} {body}");
        assert_eq!(response["message"], message);
    }
    for (node, status) in [(9, StatusCode::CONFLICT), (8, StatusCode::GATEWAY_TIMEOUT)] {
        let (code, _) = api.post("/restart", &format!("{{\"member\": {node}}}")).await;
        assert_eq!(code, status, "n{node}");
    }
    // Every request is recorded in the history, even if it failed.
    let recorded = api.backend.requested().into_iter().map(|request| {
        let ClusterRequest::RecordMemberRequest { node, .. } = request else {
            panic!("{request:?}")
        };
        node.0
    });
    assert_eq!(recorded.collect::<Vec<_>>(), [1, 2, 3, 9, 8]);
}

#[tokio::test]
async fn a_client_that_does_not_wait_gets_the_id_with_which_it_finds_the_outcome() {
    let mut node = TestNode::primary();
    let api = TestApi::new(&node, 1_001);
    let (status, body) = api.post("/switchover", r#"{"to": "n2", "wait": false}"#).await;
    assert_eq!((status, &body["outcome"]), (StatusCode::ACCEPTED, &"in progress".into()));
    assert_eq!(body["id"], 4711);
    let mut control = cluster();
    let id = CommandId(4711);
    let request = ClusterRequest::Switchover { to: TWO };
    apply(&mut control, &Command::Operate { id, request, by: None });
    node.step(1_100, Event::Control(Arc::new(control)));
    let shown = json!([{
        "id": 4711, "request": "switchover to n2", "outcome": "in progress", "message": "",
        "by": null,
    }]);
    assert_eq!(api.get("/requests").await, (StatusCode::OK, shown));
}

#[tokio::test]
async fn a_parameter_that_postgres_rejects_is_not_forwarded() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    let patch = r#"{"parameters": {"work_mem": "banana"}}"#;
    let (status, body) = api.request(Method::PATCH, "/config", patch).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(body["error"].as_str().unwrap().contains("banana"));
    assert_eq!(api.backend.requested(), []);
    let patch = r#"{"parameters": {"work_mem": "8MB", "jit": null}}"#;
    assert_eq!(api.request(Method::PATCH, "/config", patch).await.0, StatusCode::OK);
    assert_eq!(api.backend.requested().len(), 1);
}

#[tokio::test]
async fn settings_and_members_are_changed_by_requests() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    let (status, _) = api.request(Method::PATCH, "/config", r#"{"mode": "async"}"#).await;
    assert_eq!(status, StatusCode::OK);
    api.request(Method::PATCH, "/config", r#"{"pause": true}"#).await;
    let added = r#"{"member": "n4", "address": "10.0.0.4:7400", "postgres": "10.0.0.4:5432"}"#;
    assert_eq!(api.post("/members", added).await.0, StatusCode::OK);
    api.request(Method::PATCH, "/members/n3", r#"{"no_failover": true}"#).await;
    let moved = r#"{"address": "10.0.0.9:7400", "no_load_balance": true}"#;
    let (status, body) = api.request(Method::PATCH, "/members/n3", moved).await;
    assert_eq!(status, StatusCode::CONFLICT);
    assert!(
        body["error"].as_str().unwrap().contains("does not have the Raft store of n3"),
        "{body}"
    );
    let moved = r#"{"address": "10.0.0.9:7400", "no_load_balance": true, "force": true}"#;
    assert_eq!(api.request(Method::PATCH, "/members/n3", moved).await.0, StatusCode::OK);
    let nowhere = r#"{"address": "10.0.0.9"}"#;
    let (status, _) = api.request(Method::PATCH, "/members/n3", nowhere).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    api.request(Method::DELETE, "/members/3", "").await;
    let mut requested = api.backend.requested().into_iter();
    let Some(ClusterRequest::Configure(change)) = requested.next() else { panic!("a change") };
    assert_eq!(change.mode, Some(Mode::Async));
    assert_eq!(requested.next(), Some(ClusterRequest::Pause));
    let Some(ClusterRequest::AddMember { node, member }) = requested.next() else {
        panic!("a new member")
    };
    assert_eq!((node, member.kind), (NodeId(4), MemberKind::Data));
    assert_eq!(member.priority, 100, "the default also applies to initial members");
    assert_eq!(member.store_id, StoreId(400), "the store of the node at that address");
    let change = MemberChange { no_failover: Some(true), ..MemberChange::default() };
    let tagged = ClusterRequest::ChangeMember { node: NodeId(3), change };
    assert_eq!(requested.next(), Some(tagged));
    let change = MemberChange {
        address: Some("10.0.0.9:7400".into()),
        no_load_balance: Some(true),
        ..MemberChange::default()
    };
    assert_eq!(requested.next(), Some(ClusterRequest::ChangeMember { node: NodeId(3), change }));
    assert_eq!(requested.next(), Some(ClusterRequest::RemoveMember { node: NodeId(3) }));
    let (status, _) = api.request(Method::PATCH, "/members/n9", "{}").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn a_file_is_compared_with_the_mode_that_waits_for_the_first_standby() {
    let mut node = TestNode::new(3);
    let mut control = cluster();
    control.settings.mode = Mode::Async;
    control.quorum_sync_after_copy = true;
    node.leads(1_000, vec![report(1, &primary(1_000)), report(2, &standby(900))]);
    control.version += 1;
    node.step(1_000, Event::Control(Arc::new(control)));
    let api = TestApi::new(&node, 1_001);
    for (mode, differs) in [("quorum-sync", false), ("async", true)] {
        let file = json!({ "mode": mode, "dry_run": true }).to_string();
        let (status, body) = api.request(Method::PUT, "/config", &file).await;
        assert_eq!((status, body.to_string().contains("mode:")), (StatusCode::OK, differs));
    }
}

#[tokio::test]
async fn a_file_is_applied_during_a_raft_election_but_not_by_a_member_that_is_cut_off() {
    for (leader_responds_from, expected) in [(1_300, StatusCode::OK), (9_000, StatusCode::CONFLICT)]
    {
        let api = TestApi::new(&TestNode::primary(), 1_001);
        api.backend.report_primary();
        let standbys =
            [2, 3].map(|node| MemberReport { report: report(node, &standby(900)), age_ms: 0 });
        api.backend.reports.lock().unwrap().extend(standbys);
        *api.backend.leader_responds_from.lock().unwrap() = at(leader_responds_from);
        let (status, body) = api.request(Method::PUT, "/config", r#"{"mode": "async"}"#).await;
        assert_eq!(status, expected, "{body}");
    }
}
