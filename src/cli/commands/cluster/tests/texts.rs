//! Snapshots of what `status`, `explain`, `members` and `history` print in typical situations. The
//! data comes from the HTTP API of a node that the test steps manually.
//!
//! To accept changes, run `INSTA_UPDATE=always cargo test -p pg_replica_cli commands::`.

use std::sync::Arc;

use insta::assert_snapshot;
use pg_replica_node::api::Status;
use pg_replica_node::api::fixtures::{TestApi, TestNode, apply, cluster, primary, report, standby};
use pg_replica_node::runtime::wire::MemberReport;
use pg_replica_protocol::control::{
    ClusterRequest, Command, ControlState, EndReason, Mode, SettingsChange,
};
use pg_replica_protocol::ha::{Activity, Event, RaftView, Report};
use pg_replica_protocol::health::HealthCode;
use pg_replica_protocol::ids::{CommandId, Epoch, Lsn, NodeId};
use pg_replica_protocol::postgres::{AttachedStandby, Observation, Process, Progress};
use serde_json::json;

use crate::screen::{Palette, status_text};

use super::super::{explain, history, members};

/// Fetches `/status`. If the node is not the Raft leader, `reports` is the leader's response, and
/// an empty list simulates an unreachable leader.
pub(super) async fn status_at(node: &TestNode, ms: u64, reports: Vec<Report>) -> Status {
    let api = TestApi::new(node, ms);
    let reports = reports.into_iter().map(|report| MemberReport { report, age_ms: 40 });
    *api.backend.reports.lock().unwrap() = reports.collect();
    serde_json::from_value(api.get("/status").await.1).unwrap()
}

/// The output of `pg_replica status`, followed by `pg_replica explain` for each given member.
fn printed(status: &Status, explained: &[usize]) -> String {
    let mut text = status_text(status, Palette::Plain) + "\n";
    assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    for number in explained {
        let member = &status.members[number - 1];
        let explanation = explain::text(status, member);
        text += &format!("\n--- explain {} ---\n{explanation}\n", member.member);
    }
    text
}

fn execute(control: &mut ControlState, request: ClusterRequest) {
    apply(control, &Command::Operate { id: CommandId(42), request, by: None });
}

pub(super) fn reports() -> Vec<Report> {
    vec![report(1, &primary(1_000)), report(2, &standby(900)), report(3, &standby(1_000))]
}

/// n2 is a standby and the Raft leader, and all members report to it.
fn healthy() -> TestNode {
    let mut node = TestNode::standby();
    node.leads(1_100, reports());
    node
}

#[tokio::test]
async fn healthy_cluster() {
    let status = status_at(&healthy(), 1_140, vec![]).await;
    let members = members::text(&status);
    assert_snapshot!(format!("{}\n--- members ---\n{members}", printed(&status, &[1, 2])));
}

#[tokio::test]
async fn members_without_the_same_extension() {
    let mut node = healthy();
    let mut reports = reports();
    reports[2].details.extension = Some("0.0.9".into());
    node.hears(1_100, reports);
    let mut control = cluster();
    let change = SettingsChange { mode: Some(Mode::Async), ..SettingsChange::default() };
    execute(&mut control, ClusterRequest::Configure(change));
    node.step(1_100, Event::Control(Arc::new(control)));
    assert_snapshot!(printed(&status_at(&node, 1_140, vec![]).await, &[1]));
}

#[tokio::test]
async fn election_in_progress() {
    let mut node = healthy();
    let mut control = cluster();
    apply(
        &mut control,
        &Command::EndEpoch { epoch: Epoch(1), why: EndReason::Silent, down: Default::default() },
    );
    node.step(3_000, Event::Control(Arc::new(control)));
    node.hears(3_050, vec![report(3, &Observation { receiver: None, ..standby(1_000) })]);
    node.observes(3_100, standby(900));
    assert_snapshot!(printed(&status_at(&node, 3_100, vec![]).await, &[1, 3]));
}

#[tokio::test]
async fn standby_that_cannot_take_over() {
    let mut node = healthy();
    let mut control = cluster();
    let tagged = control.members.get_mut(&NodeId(3)).unwrap();
    tagged.priority = 1;
    tagged.no_failover = true;
    node.step(1_200, Event::Control(Arc::new(control)));
    let starting = Observation { process: Process::Starting, receiver: None, ..standby(250) };
    let mut third = report(3, &starting);
    let why = "PostgreSQL cannot connect to n1: no route to host";
    third.findings.push(HealthCode::MemberBlocked.on(NodeId(3), why));
    node.hears(1_200, vec![third]);
    assert_snapshot!(printed(&status_at(&node, 1_210, vec![]).await, &[3]));
}

#[tokio::test]
async fn two_of_three_nodes_down() {
    let mut node = TestNode::standby();
    node.step(1_100, Event::Raft(RaftView::default()));
    node.observes(9_000, Observation { receiver: None, ..standby(900) });
    assert_snapshot!(printed(&status_at(&node, 9_000, vec![]).await, &[1, 2]));
}

#[tokio::test]
async fn paused() {
    let mut node = healthy();
    let mut control = cluster();
    execute(&mut control, ClusterRequest::Pause);
    node.step(1_200, Event::Control(Arc::new(control)));
    assert_snapshot!(printed(&status_at(&node, 1_200, vec![]).await, &[]));
}

#[tokio::test]
async fn switchover_in_progress() {
    let mut node = TestNode::primary();
    let mut control = cluster();
    execute(&mut control, ClusterRequest::Switchover { to: Some(NodeId(2)) });
    node.step(1_200, Event::Control(Arc::new(control)));
    let second = AttachedStandby { node: NodeId(2), epoch: Epoch(1), flush_lsn: Lsn(1_000) };
    node.observes(1_300, Observation { attached_standbys: vec![second], ..primary(1_000) });
    let mut reports = reports();
    reports[0].activity = Some(Activity {
        what: "writing a checkpoint before the shutdown".into(),
        for_ms: 6_000,
        progress: Some(Progress {
            open_tables: 0,
            done_bytes: 3 << 30,
            total_bytes: Some(4 << 30),
            waits_for_disk: true,
        }),
    });
    assert_snapshot!(printed(&status_at(&node, 2_000, reports).await, &[1, 2]));
}

#[test]
fn history_of_a_cluster() {
    let history = json!({
        "availability": [{
            "month": "2026-12", "percent": 99.9996, "ms_without_writes": 1_250, "outages": 1,
            "switchovers": 1,
        }],
        "outages": [
            {
                "began_at": "2026-12-21T03:04:05.123456+00:00", "ms": 900, "former_primary": "n1",
                "next_primary": "n2", "reason": "the primary stopped responding",
            },
            {
                "began_at": "2026-12-22T10:00:00+00:00", "ms": 65_000, "former_primary": "n2",
                "next_primary": null, "reason": "switchover by alice@db1",
            },
        ],
        "requests": [{
            "requested_at": "2026-12-22T09:59:59.9+00:00", "requested_by": "alice@db1",
            "request": "switchover to n3", "outcome": "done", "message": "n3 is primary",
        }],
        "events": [{
            "happened_at": "2026-12-20T08:00:00+00:00", "epoch": 1, "type": "request_submitted",
            "data": {
                "request": "switchover to n3", "outcome": "refused",
                "by": "certificate n1.main.pg-replica at 10.0.0.1 (claims to be alice@db1)",
            },
        }, {
            "happened_at": "2026-12-21T03:04:06+00:00", "epoch": 2,
            "event": "n2 was promoted: timeline 2 starts at 0/6000060",
        }],
    });
    assert_snapshot!(
        [false, true].map(|full| history::text(&history, full)).join("\n\n--- full ---\n")
    );
}
