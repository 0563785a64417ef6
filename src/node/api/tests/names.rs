//! Responses refer to members by name, but return user-supplied values unchanged.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Method, Request};
use pg_replica_events::Rows;
use pg_replica_protocol::control::{
    AccessRole, ClusterRequest, Command, ControlState, Credential, Downtime, EndReason, Grant,
};
use pg_replica_protocol::ha::Event;
use pg_replica_protocol::health::HealthCode;
use pg_replica_protocol::ids::{CommandId, Epoch, NodeId, SystemId, UnixTime};
use pg_replica_protocol::postgres::Observation;
use serde_json::{Value, json};

use crate::api::fixtures::{
    TestApi, TestNode, apply, cluster, elect, origin, primary, report, standby,
};
use crate::api::{RequestEnd, endpoints};
use crate::event_log::{ClusterHistory, OUTAGES, PRIMARIES, REQUESTS, RecentHistory};

/// The members n1, n2 and n3 are named db1, db2 and db3.
fn named_cluster(zone: &str) -> ControlState {
    let mut control = cluster();
    for (node, member) in &mut control.members {
        member.name = Some(format!("db{}", node.0));
    }
    for node in [1, 2, 3].map(NodeId) {
        let zone = if node == NodeId(2) { zone } else { "west" };
        apply(&mut control, &Command::NoteZone { node, zone: Some(zone.into()) });
    }
    control
}

fn submit(control: &mut ControlState, request: ClusterRequest, by: Credential) {
    let id = CommandId(control.version);
    apply(control, &Command::Operate { id, request, by: Some(by.into()) });
}

/// What PostgreSQL would return for the history in `control`.
fn event_log(control: &ControlState) -> Value {
    let mut rows = Rows::default();
    let mut events = Vec::new();
    for (position, new) in (1..).zip(RecentHistory::of(control).events_after(None)) {
        events.push(json!({ "event": new.data["message"], "actor": new.actor, "data": new.data }));
        rows.apply::<ClusterHistory>(&new.at_position(position)).unwrap();
    }
    json!({
        "events": events,
        "primaries": Vec::from_iter(rows.of(&PRIMARIES)),
        "outages": Vec::from_iter(rows.of(&OUTAGES)),
        "requests": Vec::from_iter(rows.of(&REQUESTS)),
    })
}

/// The primary as Raft leader, with an event log. n3 is not streaming and is missing a slot.
fn leader(control: &ControlState, slot: &str) -> TestApi {
    let mut node = TestNode::primary();
    node.step(1_050, Event::Control(Arc::new(control.clone())));
    let with_slot = |seen| Observation { user_slots: [slot.to_owned()].into(), ..seen };
    let first = report(1, &with_slot(primary(1_000)));
    let second = report(2, &with_slot(standby(900)));
    let mut third = report(3, &Observation { receiver: None, ..standby(250) });
    third.findings.push(HealthCode::MemberBlocked.on(NodeId(3), "no route to n1"));
    node.leads(1_100, vec![first, second, third]);
    let api = TestApi::new(&node, 1_101);
    *api.backend.history.lock().unwrap() = Some(event_log(control));
    api
}

/// A standby that can reach neither the Raft leader nor the event log.
fn isolated_standby(control: &ControlState) -> TestApi {
    let mut node = TestNode::standby();
    node.step(1_050, Event::Control(Arc::new(control.clone())));
    let api = TestApi::new(&node, 1_101);
    *api.backend.is_missing_event_log.lock().unwrap() = true;
    api
}

#[tokio::test]
async fn a_zone_slot_grant_or_author_called_n2_is_not_renamed() {
    let mut control = named_cluster("n2");
    let grant = Grant { role: AccessRole::Admin, token_hash: None };
    submit(
        &mut control,
        ClusterRequest::Grant { name: "n2".into(), grant },
        Credential::DatabaseRole("n2".into()),
    );
    submit(&mut control, ClusterRequest::Pause, Credential::Certificate("n2".into()));
    let api = leader(&control, "n2");

    let (_, status) = api.get("/status").await;
    assert_eq!(status["members"][1]["member"], "db2");
    assert_eq!(status["members"][1]["zone"], "n2");
    let zone = &status["zones"][0];
    assert_eq!(zone["zone"], "n2");
    assert_eq!(zone["members"], json!(["db2"]));
    assert!(zone["summary"].as_str().unwrap().contains("zone \"n2\" (db2)"), "{zone}");
    assert!(!status.to_string().contains("slot db2"), "{status}");

    let (_, audit) = api.get("/audit").await;
    assert!(audit.to_string().contains(r#"db2 is in zone \"n2\""#), "{audit}");
    let unrelated_to_db2 = [
        audit["requests"].clone(),
        audit["events"].as_array().unwrap().last().unwrap().clone(),
        status["members"][2]["waiting_for"].clone(),
        api.get("/requests").await.1,
        api.get("/access").await.1,
        api.post("/switchover", r#"{"n2": true}"#).await.1,
        api.post("/switchover", r#"{"to": "db3"}"#).await.1,
    ];
    for body in unrelated_to_db2 {
        let text = body.to_string();
        assert!(text.contains("n2") && !text.contains("db2"), "{text}");
    }
}

/// The control state at each stage of a switchover that is interrupted by a failover.
fn stages() -> Vec<ControlState> {
    let mut control = named_cluster("east");
    let to = Some(NodeId(2));
    let at = UnixTime(1_893_456_000_000);
    let scheduled = ClusterRequest::ScheduleSwitchover { at, from: Some(NodeId(1)), to };
    let mut stages = Vec::new();
    for request in [scheduled, ClusterRequest::Switchover { to }] {
        submit(&mut control, request, Credential::TokenOfHost);
        stages.push(control.clone());
    }
    let failure = Command::EndEpoch {
        epoch: Epoch(1),
        why: EndReason::Silent,
        down: Downtime::measured(600),
    };
    apply(&mut control, &failure);
    stages.push(control.clone());
    let positions = [2, 3].map(|node| (NodeId(node), standby(900).position()));
    elect(&mut control, 2, positions.into());
    let history = vec![origin(1, 1, 0), origin(2, 2, 900)];
    apply(&mut control, &Command::Promoted { epoch: Epoch(2), system_id: SystemId(77), history });
    stages.push(control);
    stages
}

/// Request bodies that make the endpoints mention a member, in a result or in an error.
const BODIES: [&str; 11] = [
    "",
    r#"{"to": "db2"}"#,
    r#"{"to": "db3"}"#,
    r#"{"to": "db7"}"#,
    r#"{"leader": "db3"}"#,
    r#"{"member": "db1", "role": "replica"}"#,
    r#"{"member": "db1", "restart_pending": true}"#,
    r#"{"member": "db3", "address": "1.2.3.4:7400", "witness": true}"#,
    r#"{"address": "10.0.0.9:7400"}"#,
    r#"{"lost": ["db2", "db3"]}"#,
    r#"{"mode": "async"}"#,
];

async fn assert_no_ids(api: &TestApi, method: &Method, path: &str, body: &'static str) {
    let path = path.replace("{member}", "db3").replace("{name}", "ci");
    let request = Request::builder().method(method).uri(&path).body(Body::from(body)).unwrap();
    let text = String::from_utf8(api.send(request).await.1).unwrap();
    let mut words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let id = words.find(|word| ["n1", "n2", "n3"].contains(word));
    assert_eq!(id, None, "{method} {path} {body}: {text}");
}

#[tokio::test]
async fn no_page_result_or_error_refers_to_a_named_member_by_its_id() {
    let ends = [
        RequestEnd::Done("n2 is now the primary".into()),
        RequestEnd::Refused("n2 is already the primary".into()),
        RequestEnd::NotAccepted("could not reach n3".into()),
        RequestEnd::Unknown("n3 did not respond".into()),
    ];
    for control in stages() {
        for api in [leader(&control, "orders"), isolated_standby(&control)] {
            for (method, path) in endpoints() {
                if method.is_safe() {
                    assert_no_ids(&api, &method, path, "").await;
                    continue;
                }
                for (end, body) in itertools::iproduct!(&ends, BODIES) {
                    *api.backend.end.lock().unwrap() = Some(end.clone());
                    assert_no_ids(&api, &method, path, body).await;
                }
            }
        }
    }
}
