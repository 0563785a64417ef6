//! The wait before a synchronous standby is removed.

use super::fixtures::*;
use crate::control::{
    ClusterRequest, Command, ControlState, EndReason, MemberChange, Mode, RequestOutcome,
};
use crate::ha::Report;
use crate::ids::{CommandId, Epoch, Lsn, NodeId};
use crate::postgres::{AttachedStandby, ServerRole};

/// A five-member cluster with pending requests to remove `nodes`. Each request's ID is the member's
/// ID.
fn removing(nodes: &[u64]) -> ControlState {
    let mut control = with_primary(5, Mode::QuorumSync);
    for node in nodes {
        let request = ClusterRequest::RemoveMember { node: NodeId(*node) };
        do_it(&mut control, &Command::Operate { id: CommandId(*node), request, by: None });
    }
    control
}

/// Runs the coordinator for `ms`. The primary's WAL ends at 100, and `streams` lists the connected
/// standbys with their LSNs.
fn run(control: &mut ControlState, ms: u64, streams: &[(u64, u64)]) {
    let mut coordinator = leading(control);
    let attached = |&(node, lsn): &(u64, u64)| AttachedStandby {
        node: NodeId(node),
        epoch: Epoch(1),
        flush_lsn: Lsn(lsn),
    };
    for now in (0..=ms).step_by(100).map(at) {
        let primary = Report {
            detached: None,
            role: ServerRole::Primary,
            leased: true,
            version: control.version,
            sync: control.sync.setting().expect("a set"),
            attached_standbys: streams.iter().map(attached).collect(),
            ..detached(1, 100)
        };
        for report in streams.iter().map(|(node, lsn)| detached(*node, *lsn)).chain([primary]) {
            coordinator.on_report(report, now);
        }
        if let Some(decision) = coordinator.decide(now) {
            do_it(control, &decision.command);
            coordinator.on_control(control.clone().into(), now);
        }
    }
}

fn members(control: &ControlState) -> Vec<u64> {
    control.members.keys().map(|node| node.0).collect()
}

fn is_refused(control: &ControlState, id: u64) -> bool {
    matches!(control.outcome_of(CommandId(id)), Some(RequestOutcome::Refused(_)))
}

const ALL_CAUGHT_UP: [(u64, u64); 4] = [(2, 100), (3, 100), (4, 100), (5, 100)];

#[test]
fn standbys_are_removed_one_after_the_other() {
    let mut control = removing(&[2, 3]);
    assert_eq!(members(&control), [1, 2, 3, 4, 5]);
    run(&mut control, 1_000, &ALL_CAUGHT_UP);
    assert_eq!(members(&control), [1, 4, 5]);
}

#[test]
fn a_standby_tagged_no_sync_stands_in() {
    let mut control = removing(&[2]);
    for node in [4, 5] {
        control.members.get_mut(&NodeId(node)).expect("a member").tags.no_sync = true;
    }
    run(&mut control, 1_000, &ALL_CAUGHT_UP);
    assert_eq!(members(&control), [1, 3, 4, 5]);
}

#[test]
fn a_standby_confirms_again_if_the_others_do_not_catch_up() {
    let mut control = removing(&[2]);
    run(&mut control, 6_000, &[(2, 100), (3, 100), (4, 99), (5, 99)]);
    assert!(is_refused(&control, 2));
    assert_eq!(control.sync.configs[..], [sync_standbys(&control, 1, &[2, 3, 4, 5]).into()]);
}

#[test]
fn the_tag_no_vote_waits_like_a_removal() {
    for (streams, is_tagged) in [(&ALL_CAUGHT_UP[..], true), (&ALL_CAUGHT_UP[..2], false)] {
        let mut control = removing(&[]);
        let change = MemberChange { no_vote: Some(true), ..MemberChange::default() };
        let request = ClusterRequest::ChangeMember { node: NodeId(2), change };
        do_it(&mut control, &Command::Operate { id: CommandId(2), request, by: None });
        run(&mut control, 6_000, streams);
        assert_eq!(control.has_no_vote(NodeId(2)), is_tagged);
    }
}

#[test]
fn a_standby_that_is_gone_is_removed_although_no_change_settles() {
    let mut control = removing(&[2]);
    run(&mut control, 6_000, &[(3, 100)]);
    assert_eq!(members(&control), [1, 3, 4, 5]);
}

#[test]
fn the_end_of_the_epoch_refuses_every_pending_removal() {
    let mut control = removing(&[2, 3]);
    do_it(
        &mut control,
        &Command::EndEpoch { epoch: Epoch(1), why: EndReason::Silent, down: Default::default() },
    );
    assert!(is_refused(&control, 2) && is_refused(&control, 3));
    assert_eq!(members(&control), [1, 2, 3, 4, 5]);
}
