//! Tests of the status board's snapshots, counters and role change notifications.

use std::sync::Arc;

use pg_replica_protocol::control::{Applied, Command, ControlState, EndReason, Writes};
use pg_replica_protocol::ha::{Event, Role};
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::runtime::Observer;

use crate::api::fixtures::{TestNode, apply, at, cluster, primary, report, standby};

fn epoch_ends() -> Event {
    let mut control = cluster();
    apply(
        &mut control,
        &Command::EndEpoch { epoch: Epoch(1), why: EndReason::Silent, down: Default::default() },
    );
    Event::Control(Arc::new(control))
}

#[test]
fn the_board_shows_the_state_after_the_last_step() {
    let node = TestNode::primary();
    let shown = node.board.snapshot();
    assert_eq!((shown.role, shown.role_since), (Role::Primary, at(1_000)));
    assert_eq!(shown.lease.unwrap().until, at(3_000));
    assert_eq!(shown.observed.as_ref().unwrap().0.flush_lsn, primary(1_000).flush_lsn);
    assert_eq!(shown.own_report.as_ref().unwrap().0.node, NodeId(1));
    assert_eq!(shown.raft.leader, Some(NodeId(3)));
    assert!(shown.reports.is_none(), "n1 is not the Raft leader");
}

#[test]
fn every_role_change_is_announced_once_with_its_reason() {
    let mut node = TestNode::new(1);
    let mut changes = node.board.role_changes();
    node.renews_lease(1_000);
    node.observes(1_000, primary(1_000));
    let became = changes.try_recv().unwrap();
    assert_eq!((became.from, became.to), (Role::Preparing, Role::Primary));
    assert_eq!((became.cluster.as_str(), became.epoch), ("test", Epoch(1)));
    // The lease expires without being renewed, so PostgreSQL is fenced.
    node.step(3_000, Event::Wake);
    let fenced = changes.try_recv().unwrap();
    assert_eq!(fenced.to, Role::Fencing);
    assert!(fenced.reason.starts_with("n1 has no valid lease"), "{}", fenced.reason);
    assert!(changes.try_recv().is_err());
    assert_eq!(node.board.counters().fences, 1);
    assert_eq!(node.board.counters().role_changes.get(&Role::Primary), Some(&1));
}

#[test]
fn a_listener_learns_that_a_primary_was_shut_down() {
    let node = TestNode::primary();
    let mut changes = node.board.role_changes();
    node.board.announce_shutdown();
    let ended = changes.try_recv().unwrap();
    assert_eq!((ended.from, ended.to), (Role::Primary, Role::Idle));
}

#[test]
fn a_slow_listener_delays_nothing_and_learns_how_much_it_missed() {
    let mut node = TestNode::standby();
    let mut changes = node.board.role_changes();
    for round in 0..100 {
        node.step(2_000 + round, epoch_ends());
        node.step(2_000 + round, Event::Control(Arc::new(cluster())));
    }
    let missed = changes.try_recv().unwrap_err();
    assert!(matches!(missed, tokio::sync::broadcast::error::TryRecvError::Lagged(136)));
    assert_eq!(changes.try_recv().unwrap().from, Role::Standby);
}

#[test]
fn an_outage_counts_from_its_beginning_until_clients_can_commit_again() {
    let mut node = TestNode::standby();
    let stopped = ControlState { writes: Writes::Stopped { entry: 1, down_ms: 600 }, ..cluster() };
    node.step(5_600, Event::Control(Arc::new(stopped)));
    node.step(6_250, Event::Control(Arc::new(cluster())));
    node.step(7_000, Event::Control(Arc::new(cluster())));
    let counted = node.board.counters();
    assert_eq!((counted.outages, counted.outage_ms, counted.last_outage_ms), (1, 1_250, 1_250));
}

#[test]
fn only_commands_with_an_effect_are_counted() {
    let node = TestNode::standby();
    let end_epoch = Command::EndEpoch {
        epoch: Epoch(1),
        why: EndReason::CannotRenew,
        down: Default::default(),
    };
    node.board.applied(7, &end_epoch, &Applied::Done);
    node.board.applied(8, &end_epoch, &Applied::Refused("epoch 1 has ended".into()));
    node.board.installed(20);
    let counted = node.board.counters();
    assert_eq!(counted.epochs_ended.get("cannot_renew"), Some(&1));
    assert_eq!((counted.applied_index, counted.snapshots), (20, 1));
}

#[test]
fn a_raft_leader_shows_the_reports_until_it_loses_leadership() {
    let mut node = TestNode::standby();
    node.leads(1_100, vec![report(1, &primary(1_000)), report(3, &standby(800))]);
    let shown = node.board.snapshot();
    let reports = shown.reports.as_ref().unwrap();
    assert_eq!(reports.keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(3)]);
    assert_eq!(reports.get(&NodeId(1)).unwrap().1, at(1_100));
    node.step(1_200, Event::Raft(pg_replica_protocol::ha::RaftView::default()));
    assert!(node.board.snapshot().reports.is_none());
}
