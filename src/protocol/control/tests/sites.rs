//! Tests of non-voting members, witnesses that stand in for standbys, and forced quorums.

use super::fixtures::*;
use crate::control::{ClusterRequest, Command, ControlState, MemberChange, Mode};
use crate::ids::{CommandId, Epoch, NodeId, UnixTime};
use crate::rules::Rules;

fn tag(id: u64, node: u64, no_vote: Option<bool>, delay_seconds: Option<u32>) -> Command {
    let change = MemberChange { no_vote, delay_seconds, ..MemberChange::default() };
    request(id, ClusterRequest::ChangeMember { node: NodeId(node), change })
}

fn voters(control: &ControlState) -> Vec<u64> {
    control.voters().into_iter().map(|node| node.0).collect()
}

fn recovered(control: &ControlState, lost: &[u64]) -> ControlState {
    let lost = lost.iter().copied().map(NodeId).collect();
    let mut numbers = 1_000..;
    let random = || numbers.next().unwrap();
    control.with_forced_quorum(&lost, "an operator", UnixTime(2), 0, random, Rules::ALL_KEPT)
}

#[test]
fn the_voters_stay_odd_in_number_and_at_least_three() {
    let mut control = cluster_with_primary(&[1, 2, 3, 4, 5], Mode::QuorumSync);
    assert_refused(&mut control, &tag(1, 1, Some(true), None), "n1 is the primary");
    assert_done(&mut control, &tag(2, 2, Some(true), None));
    assert_done(&mut control, &Command::EndRemoval { id: CommandId(2), is_needed: false });
    assert_eq!(voters(&control), [1, 3, 4]);
    assert!(control.history.iter().any(|entry| entry.what.contains("n5 does not vote until")));
    assert_done(&mut control, &tag(3, 3, Some(true), None));
    assert_done(&mut control, &Command::EndRemoval { id: CommandId(3), is_needed: false });
    assert_eq!((voters(&control), control.confirmations()), (vec![1, 4, 5], 1));
    assert_refused(&mut control, &tag(4, 4, Some(true), None), "would have 2 voters");
    // A member that regains its vote does not displace another voter.
    assert_done(&mut control, &tag(5, 2, Some(false), None));
    assert_eq!(voters(&control), [1, 4, 5]);
}

#[test]
fn only_a_member_without_a_vote_has_a_delay() {
    let mut control = cluster_with_primary(&[1, 2, 3, 4, 5], Mode::Async);
    assert_refused(&mut control, &tag(1, 5, None, Some(60)), "must be tagged no_vote");
    assert_done(&mut control, &tag(2, 5, Some(true), Some(60)));
    assert_refused(&mut control, &tag(3, 5, Some(false), None), "must be tagged no_vote");
    let delay = |node| control.parameters_of(NodeId(node)).get("recovery_min_apply_delay").cloned();
    assert_eq!([delay(4), delay(5)], [None, Some("60s".into())]);
}

#[test]
fn each_witness_stands_in_for_one_standby_but_not_for_the_last() {
    let least = |data: u64, witnesses: u64| {
        let kind = |node| (node, if node <= data { member(node) } else { witness(node) });
        let members: Vec<_> = (1..=data + witnesses).map(kind).collect();
        let mut control = ControlState::default();
        assert_done(&mut control, &bootstrap(&members, Mode::QuorumSync));
        control.confirmations_with(0, Rules::ALL_KEPT)
    };
    assert_eq!([least(5, 0), least(4, 1), least(6, 1), least(2, 1)], [2, 1, 2, 1]);
}

#[test]
fn a_forced_quorum_shares_no_store_epoch_or_version_with_the_lost_members() {
    let mut before = cluster_with_primary(&[1, 2, 3, 4, 5], Mode::QuorumSync);
    assert_done(&mut before, &tag(1, 5, Some(true), Some(60)));
    let after = recovered(&before, &[1, 2, 3]);
    assert!(after.is_forcing_quorum() && after.has_no_primary() && after.is_candidate(NodeId(5)));
    assert!(after.members.iter().all(|(node, it)| it.store_id != before.members[node].store_id));
    assert!(after.version > u32::MAX.into() && after.elected.epoch == Epoch(101));
    assert_eq!((after.removed_members.len(), after.settings.mode), (3, Mode::QuorumSync));

    let alone = recovered(&after, &[4]);
    assert_eq!((voters(&alone), alone.forced_quorums()), (vec![5], 2));
    assert_eq!((alone.settings.mode, alone.quorum_sync_after_copy), (Mode::Async, true));
}
