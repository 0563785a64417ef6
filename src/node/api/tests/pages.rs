//! Tests of the status pages and load balancer probes.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode, Version};
use pg_replica_protocol::control::{ClusterRequest, Command, Member, MemberKind};
use pg_replica_protocol::ha::{Event, FailedCheck, Report};
use pg_replica_protocol::health::HealthCode;
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId};
use pg_replica_protocol::postgres::{
    Check, CheckFailure, Details, Observation, Process, ServerRole,
};
use serde_json::json;

use crate::api::{MemberRole, PostgresState, Status};
use crate::runtime::wire::MemberReport;

use crate::api::fixtures::{TestApi, TestNode, apply, cluster, primary, report, standby};

#[tokio::test]
async fn primary_is_200_only_while_the_lease_is_valid() {
    let mut node = TestNode::primary();
    let api = TestApi::new(&node, 1_001);
    for path in ["/", "/primary", "/read-write", "/leader", "/read-only", "/health", "/readiness"] {
        assert_eq!(api.code(path).await, 200, "{path}");
    }
    for path in ["/replica", "/async", "/sync", "/quorum", "/standby-leader"] {
        assert_eq!(api.code(path).await, 503, "{path}");
    }
    // The lease expires at 3000 ms. The probe must notice without any new event.
    api.backend.set_time(2_999);
    assert_eq!(api.code("/primary").await, 200);
    api.backend.set_time(3_000);
    let (status, body) = api.get("/primary").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(body["error"], "the lease held by n1 for epoch 1 has expired");
    assert_eq!(body["role"], "replica", "clients must not be sent here for writes");
    assert_eq!(api.code("/leader").await, 503);
    // The probe succeeds again after a renewal.
    node.renews_lease(2_790);
    assert_eq!(api.code("/primary").await, 200);
}

#[tokio::test]
async fn primary_is_503_while_postgres_is_down_hung_or_closed_to_clients() {
    let closed = Observation { accepts_clients: false, ..primary(1_000) };
    let down = Observation { process: Process::Down { clean: false }, ..primary(1_000) };
    let hung = Observation { process: Process::Hung, ..primary(1_000) };
    let promoting = Observation { role: ServerRole::Standby, ..primary(1_000) };
    for (seen, why) in
        [(closed, "clients"), (down, "preparing"), (hung, "respond"), (promoting, "preparing")]
    {
        let mut node = TestNode::primary();
        node.observes(1_200, seen);
        let (status, body) = TestApi::new(&node, 1_201).get("/primary").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{why}");
        assert!(body["error"].as_str().unwrap().contains(why), "{body}");
    }
    // An observation of PostgreSQL is valid for a few seconds only.
    let mut node = TestNode::primary();
    for renewed in [2_700, 4_400, 6_100] {
        node.renews_lease(renewed);
    }
    let (status, body) = TestApi::new(&node, 6_101).get("/primary").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(body["error"].as_str().unwrap().contains("last checked"), "{body}");
}

#[tokio::test]
async fn head_and_options_return_only_the_status_code_as_haproxy_expects() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    for (path, code) in [("/primary", 200), ("/replica", 503), ("/read-only", 200)] {
        for method in [Method::OPTIONS, Method::HEAD] {
            // HAProxy's `option httpchk OPTIONS /primary` sends HTTP/1.0 without a Host header.
            let mut request = Request::new(Body::empty());
            *request.method_mut() = method.clone();
            *request.uri_mut() = path.parse().unwrap();
            *request.version_mut() = Version::HTTP_10;
            let (status, body) = api.send(request).await;
            assert_eq!(status.as_u16(), code, "{method} {path}");
            assert!(body.is_empty(), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn the_lag_of_a_standby_is_measured_by_its_replay_lsn() {
    let mut node = TestNode::new(2);
    node.observes(
        1_000,
        Observation { replay_lsn: Some(pg_replica_protocol::ids::Lsn(400)), ..standby(900) },
    );
    let api = TestApi::new(&node, 1_001);
    assert_eq!(api.code("/replica").await, 200);
    assert_eq!(api.code("/read-only").await, 200);
    assert_eq!(api.code("/primary").await, 503);
    // Without a report from the primary, the lag is unknown and the limit cannot be checked.
    let (status, body) = api.get("/replica?lag=10MB").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(body["error"].as_str().unwrap().contains("unknown"), "{body}");
    *api.backend.reports.lock().unwrap() =
        vec![MemberReport { report: report(1, &primary(1_000)), age_ms: 20 }];
    api.backend.set_time(2_000);
    assert_eq!(api.code("/replica?lag=600").await, 200);
    assert_eq!(api.code("/replica?lag=599").await, 503);
    assert_eq!(api.code("/replica?lag=100&mode=write").await, 200);
    // If the Raft leader stops responding, the primary's last known LSN is still used.
    api.backend.reports.lock().unwrap().clear();
    api.backend.set_time(4_000);
    assert_eq!(api.code("/replica?lag=599").await, 503);
    assert_eq!(api.code("/replica?lag=600").await, 200);
}

#[tokio::test]
async fn many_health_checks_cause_one_request_to_the_raft_leader() {
    let api = TestApi::new(&TestNode::standby(), 1_001);
    *api.backend.reports.lock().unwrap() =
        vec![MemberReport { report: report(1, &primary(1_000)), age_ms: 20 }];
    for _ in 0..20 {
        assert_eq!(api.code("/replica?lag=1MB").await, 200);
    }
    assert_eq!(*api.backend.report_requests.lock().unwrap(), 1);
    assert_eq!(api.code("/replica").await, 200);
    api.backend.set_time(1_600);
    assert_eq!(api.code("/cluster").await, 200);
    assert_eq!(*api.backend.report_requests.lock().unwrap(), 2);
}

#[tokio::test]
async fn a_synchronous_standby_is_a_quorum_standby() {
    let api = TestApi::new(&TestNode::standby(), 1_001);
    assert_eq!(api.code("/quorum").await, 200);
    assert_eq!(api.code("/sync").await, 503, "one of two confirmations is enough");
    assert_eq!(api.code("/async").await, 503);
    assert_eq!(api.get("/patroni").await.1["quorum_standby"], true);
}

#[tokio::test]
async fn an_unknown_filter_is_refused_and_not_ignored() {
    let api = TestApi::new(&TestNode::standby(), 1_001);
    for query in ["lag=much", "tag_site=a", "mode=soon", "lag="] {
        let (status, body) = api.get(&format!("/replica?{query}")).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{query}");
        assert!(body["error"].is_string());
    }
    assert_eq!(api.code("/replica?replication_state=streaming").await, 200);
}

#[tokio::test]
async fn liveness_is_503_while_the_main_loop_is_stuck() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    assert_eq!(api.code("/liveness").await, 200);
    api.backend.set_time(3_001);
    assert_eq!(api.code("/liveness").await, 200, "a pause within the failover timeout");
    api.backend.set_time(5_001);
    assert_eq!(api.code("/liveness").await, 503);
}

#[tokio::test]
async fn the_cluster_page_has_patronis_format() {
    let mut node = TestNode::standby();
    let behind = Report {
        details: Details { pending_restart: vec!["max_connections".into()], ..Details::default() },
        api: Some("http://10.0.0.3:8008".into()),
        ..report(3, &standby(250))
    };
    node.leads(1_100, vec![report(1, &primary(1_000)), behind, report(2, &standby(900))]);
    let api = TestApi::new(&node, 1_101);
    let (_, cluster) = api.get("/cluster").await;
    assert_eq!(cluster["scope"], "test");
    let members = cluster["members"].as_array().unwrap();
    let first = json!({
        "name": "n1", "role": "leader", "state": "running", "host": "10.0.0.1", "port": 5432,
        "timeline": 1, "lsn": "0/3E8",
    });
    assert_eq!(members[0], first);
    assert_eq!(members[1]["role"], "quorum_standby");
    assert_eq!((&members[1]["state"], &members[1]["lag"]), (&json!("streaming"), &json!(100)));
    assert_eq!(members[2]["lag"], 750);
    assert_eq!(members[2]["pending_restart"], true);
    assert_eq!(members[2]["api_url"], "http://10.0.0.3:8008/patroni");
    assert_eq!(*api.backend.report_requests.lock().unwrap(), 0, "the Raft leader has the reports");
    let (_, own) = api.get("/patroni").await;
    assert_eq!(own["patroni"]["name"], "n2");
    assert_eq!(own["xlog"]["replayed_location"], 900);
    assert_eq!(own["database_system_identifier"], "77");
    assert_eq!(api.get("/history").await.1, json!([]));
    assert_eq!(api.get("/config").await.1["synchronous_mode"], "quorum");
}

#[tokio::test]
async fn the_history_comes_from_the_event_log_as_far_as_there_is_one() {
    let api = TestApi::new(&TestNode::standby(), 1_200);
    assert_eq!(api.get("/audit").await.1["events"][2], json!({ "event": 2 }));
    assert_eq!(api.get("/events?limit=2").await.1.as_array().unwrap().len(), 2);
    for wrong in ["limit=0", "limit=all", "from=3", "limit=10001"] {
        let (status, body) = api.get(&format!("/audit?{wrong}")).await;
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert!(body["error"].as_str().unwrap().contains("expected limit=N"), "{body}");
    }
    *api.backend.is_missing_event_log.lock().unwrap() = true;
    let (status, body) = api.get("/audit").await;
    assert_eq!((status, &body["error"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("no event log")));
    let (status, events) = api.get("/events").await;
    assert_eq!((status, &events[0]["epoch"]), (StatusCode::OK, &json!(0)));
}

#[tokio::test]
async fn browsers_get_a_page_where_load_balancers_get_their_answer() {
    let api = TestApi::new(&TestNode::standby(), 1_200);
    let answer = async |accept: &str| {
        let request = Request::get("/").header("accept", accept).body(Body::empty()).unwrap();
        api.respond(request).await
    };
    let check = answer("*/*").await;
    let page = answer("text/html,application/xhtml+xml").await;
    assert_eq!([check.status(), page.status()], [StatusCode::SERVICE_UNAVAILABLE; 2]);
    let content_type = |answer: &axum::response::Response| answer.headers()["content-type"].clone();
    assert_eq!(content_type(&check), "application/json");
    assert_eq!(content_type(&page), "text/html; charset=utf-8");
    let policy = page.headers()["content-security-policy"].to_str().unwrap();
    assert!(policy.starts_with("default-src 'none'; script-src 'sha256-"), "{policy}");
}

#[tokio::test]
async fn the_cluster_page_has_no_witnesses_and_no_lag_without_a_timeline() {
    let mut node = TestNode::standby();
    let mut control = cluster();
    let member = Member {
        kind: MemberKind::Witness,
        address: "10.0.0.4:7400".into(),
        store_id: StoreId(4),
        ..control.members[&NodeId(3)].clone()
    };
    let request = ClusterRequest::AddMember { node: NodeId(4), member };
    apply(&mut control, &Command::Operate { id: CommandId(1), request, by: None });
    node.step(1_050, Event::Control(Arc::new(control)));
    let empty = Report { origin: None, ..report(3, &standby(250)) };
    node.leads(1_100, vec![report(1, &primary(1_000)), empty]);
    let (_, cluster) = TestApi::new(&node, 1_101).get("/cluster").await;
    assert_eq!(cluster["members"].as_array().unwrap().len(), 3, "Patroni has no witnesses");
    assert_eq!(cluster["members"][2]["lag"], "unknown", "check_patroni also reads the timeline");
}

#[tokio::test]
async fn a_member_tagged_no_load_balance_gets_no_queries_but_is_ready() {
    let mut node = TestNode::standby();
    let mut control = cluster();
    control.members.get_mut(&NodeId(2)).unwrap().tags.no_load_balance = true;
    node.step(1_050, Event::Control(Arc::new(control)));
    node.is_answered(1_050);
    let api = TestApi::new(&node, 1_051);
    *api.backend.reports.lock().unwrap() =
        heard([report(1, &primary(1_000)), report(2, &standby(900))]);
    for path in ["/replica", "/read-only", "/quorum"] {
        assert_eq!(api.code(path).await, 503, "{path}");
    }
    assert_eq!((api.code("/health").await, api.code("/readiness").await), (200, 200));
    assert_eq!(api.get("/patroni").await.1["tags"]["noloadbalance"], true);
}

#[tokio::test]
async fn status_says_why_a_member_cannot_take_over_and_what_it_is_waiting_for() {
    let mut node = TestNode::standby();
    let mut third = report(3, &Observation { receiver: None, ..standby(250) });
    third.findings.push(HealthCode::MemberBlocked.on(NodeId(3), "no route"));
    node.leads(1_100, vec![report(1, &primary(1_000)), third, report(2, &standby(900))]);
    let api = TestApi::new(&node, 1_101);
    let (_, body) = api.get("/status").await;
    assert_eq!(body["members"][1]["role"], "synchronous standby");
    assert_eq!(body["members"][1]["canceled_waits"], 0);
    let status: Status = serde_json::from_value(body).unwrap();
    assert_eq!((status.primary.as_deref(), status.epoch), (Some("n1"), 1));
    assert_eq!(status.synchronous_standbys, "ANY 1 (n2, n3)");
    assert_eq!(
        status.no_writes_reason.as_deref(),
        Some("n2 is not the primary (role standby); the primary for epoch 1 is n1")
    );
    let [first, second, third] = &status.members[..] else { panic!("three members") };
    assert!(first.is_primary && first.has_lease && first.accepts_clients);
    assert_eq!((second.role, second.flush_lag_bytes), (MemberRole::SynchronousStandby, Some(100)));
    assert_eq!(second.can_take_over, Some(true));
    assert_eq!(third.state, PostgresState::Running);
    assert_eq!(third.waiting_for, ["its WAL stream from n1 to start"]);
    assert_eq!(status.health.blocker_of("n3").unwrap().details, ["n3: no route"]);
    // Ten seconds later there are no newer reports.
    api.backend.set_time(11_000);
    let status: Status = serde_json::from_value(api.get("/status").await.1).unwrap();
    assert!(status.members.iter().all(|member| member.can_take_over.is_none()));
    assert_eq!(status.members[0].role, MemberRole::Unknown);
}

#[tokio::test]
async fn a_raft_leader_that_is_cut_off_says_that_its_view_is_outdated() {
    let mut node = TestNode::standby();
    node.leads(1_100, vec![report(1, &primary(1_000)), report(3, &standby(900))]);
    let page = async |node: &TestNode, ms, path| {
        let request = Request::get(path).body(Body::empty()).unwrap();
        String::from_utf8(TestApi::new(node, ms).send(request).await.1).unwrap()
    };
    let is_known = |metrics: String| {
        let mut lines = metrics.lines().filter(|it| it.starts_with("pg_replica_raft_leader_known"));
        lines.next().unwrap().ends_with(" 1")
    };
    assert!(!page(&node, 1_200, "/status").await.contains("can reach only"));
    assert!(is_known(page(&node, 1_200, "/metrics").await));
    node.observes(5_000, standby(900));
    assert!(page(&node, 5_000, "/status").await.contains("the Raft leader, n2, can reach only"));
    assert!(!is_known(page(&node, 5_000, "/metrics").await));
}

#[tokio::test]
async fn a_slow_heartbeat_makes_no_member_look_silent() {
    let mut node = TestNode::standby();
    let mut control = cluster();
    control.settings.timing.heartbeat_ms = 2_000;
    control.version += 1;
    node.step(1_000, Event::Control(Arc::new(control)));
    node.leads(1_100, vec![report(1, &primary(1_000))]);
    for (ms, state) in [(3_500, "running"), (12_000, "unknown")] {
        let (_, status) = TestApi::new(&node, ms).get("/status").await;
        assert_eq!(status["members"][0]["state"], state, "at {ms} ms");
    }
}

#[tokio::test]
async fn metrics_have_prometheus_format_with_the_names_of_patroni_and_pg_replica() {
    let mut node = TestNode::primary();
    node.step(
        1_100,
        Event::HeartbeatAnswered {
            to: pg_replica_protocol::ids::NodeId(3),
            sent: crate::api::fixtures::at(1_090),
            answer: None,
        },
    );
    let api = TestApi::new(&node, 1_500);
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = "/metrics".parse().unwrap();
    let (status, body) = api.send(request).await;
    let text = String::from_utf8(body).unwrap();
    assert_eq!(status, StatusCode::OK);
    for line in [
        "patroni_primary{scope=\"test\",name=\"n1\"} 1",
        "patroni_xlog_location{scope=\"test\",name=\"n1\"} 1000",
        "patroni_postgres_timeline{scope=\"test\",name=\"n1\"} 1",
        "patroni_version{scope=\"test\",name=\"n1\"} 40100",
        "patroni_pending_restart{scope=\"test\",name=\"n1\"} 0",
        "patroni_postgres_state{scope=\"test\",name=\"n1\"} 5",
        "pg_replica_role{scope=\"test\",name=\"n1\",role=\"primary\"} 1",
        "pg_replica_role{scope=\"test\",name=\"n1\",role=\"standby\"} 0",
        "pg_replica_lease_left_seconds{scope=\"test\",name=\"n1\"} 1.5",
        "pg_replica_heartbeats_unanswered_total{scope=\"test\",name=\"n1\"} 1",
        "pg_replica_raft_term{scope=\"test\",name=\"n1\"} 4",
    ] {
        assert!(text.contains(&format!("{line}\n")), "{line} is not in\n{text}");
    }
    let mut seen = std::collections::BTreeSet::new();
    for line in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        assert!(seen.insert(line.to_owned()), "{line} twice");
    }
}

#[tokio::test]
async fn an_unknown_path_or_method_is_refused_with_a_message() {
    let api = TestApi::new(&TestNode::primary(), 1_001);
    let (status, body) = api.get("/nowhere").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    assert_eq!(body["error"], "endpoint /nowhere does not exist");
    let (status, body) = api.get("/switchover").await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(body["error"], "/switchover does not support GET");
}

#[tokio::test]
async fn without_a_raft_leader_the_lag_counts_from_what_the_primary_has_sent_to_this_member() {
    let mut node = TestNode::standby();
    node.hears(1_100, vec![report(1, &primary(5_000))]);
    node.observes(1_300, standby(900));
    let api = TestApi::new(&node, 1_301);
    assert_eq!(api.code("/replica?lag=4100&mode=write").await, 200);
    assert_eq!(api.code("/replica?lag=4099&mode=write").await, 503);
}

fn heard(reports: impl IntoIterator<Item = Report>) -> Vec<MemberReport> {
    reports.into_iter().map(|report| MemberReport { report, age_ms: 0 }).collect()
}

#[tokio::test]
async fn a_standby_is_ready_only_with_contact_in_both_directions_and_after_catching_up() {
    let why_not = async |is_answered: bool, change: fn(&mut [Report; 3])| {
        let mut node = TestNode::standby();
        if is_answered {
            node.is_answered(1_050);
        }
        let mut reports =
            [report(1, &primary(1_000)), report(2, &standby(900)), report(3, &standby(900))];
        change(&mut reports);
        let api = TestApi::new(&node, 1_051);
        *api.backend.reports.lock().unwrap() = heard(reports);
        api.get("/readiness").await.1["error"].as_str().unwrap_or_default().to_owned()
    };
    assert_eq!(why_not(true, |_| {}).await, "");
    assert_eq!(why_not(false, |_| {}).await, "no Raft leader is responding to n2");
    assert!(why_not(true, |all| all[2].version = u64::MAX).await.contains("have not reached n2"));
    assert!(why_not(true, |all| all[1].has_caught_up = false).await.contains("not caught up"));
    let has_old_address = |all: &mut [Report; 3]| {
        let check = Check::Login(NodeId(2), "10.0.0.2:5432".into());
        let failure = CheckFailure::Dead("no answer".into());
        all[2].failed_checks.push(FailedCheck { check, failure, silent_ms: 0, was_answered: true });
    };
    assert!(why_not(true, has_old_address).await.contains("no answer"));
}

#[tokio::test]
async fn pages_and_requests_use_the_names_of_the_members() {
    let mut node = TestNode::standby();
    let mut control = cluster();
    for (number, member) in &mut control.members {
        member.name = Some(format!("db-{}", number.0 - 1));
    }
    control.settings.parameters.insert("application_name".into(), "n1".into());
    node.step(1_050, Event::Control(Arc::new(control)));
    let api = TestApi::new(&node, 1_051);
    let status: Status = serde_json::from_value(api.get("/status").await.1).unwrap();
    assert_eq!((&*status.member, status.primary.as_deref()), ("db-1", Some("db-0")));
    assert_eq!(status.member("n3").unwrap().member, "db-2");
    assert!(api.get("/primary").await.1["error"].as_str().unwrap().ends_with("epoch 1 is db-0"));
    let metrics = api.send(Request::get("/metrics").body(Body::empty()).unwrap()).await.1;
    assert!(String::from_utf8(metrics).unwrap().contains("name=\"db-1\""));
    assert!(!api.get("/config").await.1.to_string().contains("db-0"));
    api.post("/switchover", r#"{"to": "db-2"}"#).await;
    assert_eq!(api.backend.requested(), [ClusterRequest::Switchover { to: Some(NodeId(3)) }]);
    let unknown = api.post("/switchover", r#"{"to": "db-3"}"#).await.1;
    assert_eq!(unknown["error"], "\"db-3\" is not a member; the members are db-0, db-1, db-2");
}
