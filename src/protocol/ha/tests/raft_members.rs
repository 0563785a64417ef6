//! Changes of the Raft voters and of the Raft leader.

use std::collections::BTreeSet;

use super::fixtures::*;
use crate::control::{ClusterRequest, Command, ControlState, EndReason, Member, Mode};
use crate::ha::coordinator::Coordinator;
use crate::ha::{Action, LinkState, RaftView, Report};
use crate::ids::{CommandId, NodeId, StoreId, Term};

fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().map(|n| NodeId(*n)).collect()
}

fn view(voters: &[u64], learners: &[u64]) -> RaftView {
    RaftView {
        leads: true,
        term: Term(1),
        voters: nodes(voters),
        learners: nodes(learners),
        behind: nodes(voters).union(&nodes(learners)).map(|node| (*node, 0)).collect(),
        ..RaftView::default()
    }
}

/// A coordinator that has received regular reports from every member until `ms`.
fn hearing(control: &ControlState, admits_from: u64, ms: u64) -> Coordinator {
    let mut coordinator = leading(control);
    for now in (0..=ms).step_by(200) {
        for node in control.members.keys() {
            let mut report = Report { detached: None, ..detached(node.0, 100) };
            if control.elected.primary == Some(*node) {
                report.role = crate::postgres::ServerRole::Primary;
                report.accepts_clients = now >= admits_from;
            }
            coordinator.on_report(report, at(now));
        }
    }
    coordinator
}

#[test]
fn the_raft_leader_moves_once_the_primary_has_served_for_a_second() {
    let control = with_primary(3, Mode::Async);
    let raft = view(&[1, 2, 3], &[]);
    let mut early = hearing(&control, 5_000, 5_800);
    assert_eq!(
        early.next_raft_change(NodeId(1), at(5_800), &raft),
        None,
        "it has served for 800 ms"
    );
    let mut later = hearing(&control, 5_000, 6_000);
    let to = NodeId(2);
    let expected = Some(Action::TransferLeadership { to });
    assert_eq!(later.next_raft_change(NodeId(1), at(6_000), &raft), expected);
}

/// What the leader n2 does after five seconds in which all links of `distant` were too slow.
fn with_distant_member(distant: u64) -> Option<Action> {
    let control = with_primary(3, Mode::Async);
    let raft = view(&[1, 2, 3], &[]);
    let mut coordinator = leading(&control);
    (0..=5_000).step_by(200).find_map(|now| {
        for from in 1..=3 {
            let slow = (1..=3).filter(|to| *to != from && [from, *to].contains(&distant));
            let links = slow.map(|to| (NodeId(to), LinkState::TooSlow { round_trip_ms: 350 }));
            let report = Report { detached: None, links: links.collect(), ..detached(from, 100) };
            coordinator.on_report(report, at(now));
        }
        coordinator.next_raft_change(NodeId(2), at(now), &raft)
    })
}

#[test]
fn leadership_moves_away_from_a_distant_member_and_never_to_one() {
    assert_eq!(with_distant_member(2), Some(Action::TransferLeadership { to: NodeId(3) }));
    assert_eq!(with_distant_member(1), None, "not even if it is the primary");
}

#[test]
fn a_leader_that_will_lose_its_vote_is_replaced_first() {
    let mut control = with_primary(3, Mode::Async);
    let member = control.members[&NodeId(3)].clone();
    let requests = [4, 5].map(|n| {
        let address = format!("n{n}");
        let postgres = format!("pg{n}:5432");
        let member = Member { address, postgres, store_id: StoreId(n), ..member.clone() };
        ClusterRequest::AddMember { node: NodeId(n), member }
    });
    let requests = requests.into_iter().chain([ClusterRequest::RemoveMember { node: NodeId(2) }]);
    for (id, request) in requests.enumerate() {
        do_it(&mut control, &Command::Operate { id: CommandId(id as u64 + 1), request, by: None });
    }
    assert_eq!(control.voters(), nodes(&[1, 3, 4]));
    let raft = view(&[1, 3, 4, 5], &[]);
    let coordinator = || hearing(&control, 0, 2_000);
    // Any other leader would remove n5's vote, but n5 itself must transfer leadership first.
    let by_another = coordinator().next_raft_change(NodeId(3), at(2_000), &raft);
    assert_eq!(by_another, Some(Action::ChangeVoters { voters: nodes(&[1, 3, 4]) }));
    let by_itself = coordinator().next_raft_change(NodeId(5), at(2_000), &raft);
    assert_eq!(by_itself, Some(Action::TransferLeadership { to: NodeId(3) }));
}

/// A removed leader no longer receives reports, so it would be unable to elect a primary.
#[test]
fn a_removed_leader_is_replaced_at_once() {
    let mut control = with_primary(3, Mode::Async);
    let member = control.members[&NodeId(3)].clone();
    for (id, n) in [(1, 4), (2, 5)] {
        let address = format!("n{n}");
        let postgres = format!("pg{n}:5432");
        let member = Member { address, postgres, store_id: StoreId(n), ..member.clone() };
        let request = ClusterRequest::AddMember { node: NodeId(n), member };
        do_it(&mut control, &Command::Operate { id: CommandId(id), request, by: None });
    }
    for (id, n) in [(3, 3), (4, 5)] {
        let request = ClusterRequest::RemoveMember { node: NodeId(n) };
        do_it(&mut control, &Command::Operate { id: CommandId(id), request, by: None });
    }
    let epoch = control.elected.epoch;
    do_it(
        &mut control,
        &Command::EndEpoch { epoch, why: EndReason::Silent, down: Default::default() },
    );
    let without_reports = || leading(&control);
    let raft = view(&[1, 2, 4, 5], &[]);
    let expected = Some(Action::TransferLeadership { to: NodeId(1) });
    assert_eq!(without_reports().next_raft_change(NodeId(5), at(9_000), &raft), expected);
    assert_eq!(
        without_reports().next_raft_change(NodeId(2), at(9_000), &view(&[1, 2, 4], &[])),
        None
    );
}

#[test]
fn a_removed_leader_moves_as_soon_as_there_is_another_voter() {
    let mut control = with_primary(3, Mode::Async);
    control.members.retain(|node, _| *node == NodeId(1));
    control.join_order.truncate(1);
    let mut coordinator = leading(&control);
    let mut next = |ms, raft| coordinator.next_raft_change(NodeId(2), at(ms), &raft);
    let both = Action::ChangeVoters { voters: nodes(&[1, 2]) };
    assert_eq!(next(9_000, view(&[2], &[1])), Some(both));
    assert_eq!(next(9_100, view(&[2], &[1])), None);
    assert_eq!(next(9_200, view(&[1, 2], &[])), Some(Action::TransferLeadership { to: NodeId(1) }));
}

/// The sequence of voter sets that the leader n2 proposes when n3 is removed. Initially, the first
/// `voters` of the `members` are voters.
fn voters_after_removal(members: u64, voters: u64, silent: &[u64]) -> Vec<Vec<u64>> {
    let mut control = with_primary(3, Mode::Async);
    let member = control.members[&NodeId(3)].clone();
    for n in 4..=members {
        let address = format!("n{n}");
        let postgres = format!("pg{n}:5432");
        let member = Member { address, postgres, store_id: StoreId(n), ..member.clone() };
        let request = ClusterRequest::AddMember { node: NodeId(n), member };
        do_it(&mut control, &Command::Operate { id: CommandId(n), request, by: None });
    }
    let (voters, learners): (Vec<u64>, Vec<u64>) = (1..=members).partition(|n| *n <= voters);
    let mut raft = view(&voters, &learners);
    let mut coordinator = leading(&control);
    let mut steps = Vec::new();
    for ms in (0..20_000).step_by(200) {
        let is_removal = ms == 5_000;
        if is_removal {
            let request = ClusterRequest::RemoveMember { node: NodeId(3) };
            do_it(&mut control, &Command::Operate { id: CommandId(9), request, by: None });
            coordinator.on_control(control.clone().into(), at(ms));
        }
        for n in 1..=members {
            // Even if n3 is running, it may not have received the entry that removes it yet.
            raft.behind.insert(NodeId(n), u64::from(silent.contains(&n) || is_removal));
            if !silent.contains(&n) {
                coordinator.on_report(detached(n, 100), at(ms));
            }
        }
        let change = coordinator.next_raft_change(NodeId(2), at(ms), &raft);
        if let Some(Action::ChangeVoters { voters }) = change {
            steps.push(voters.iter().map(|node| node.0).collect());
            raft.learners = &control.members.keys().copied().collect::<BTreeSet<_>>() - &voters;
            raft.voters = voters;
        }
    }
    steps
}

#[test]
fn a_running_voter_goes_after_its_successor_has_come() {
    assert_eq!(voters_after_removal(4, 3, &[]), [vec![1, 2, 3, 4], vec![1, 2, 4]]);
}

#[test]
fn a_silent_voter_goes_first() {
    assert_eq!(voters_after_removal(4, 3, &[3]), [vec![1, 2], vec![1, 2, 4]]);
    assert_eq!(voters_after_removal(5, 5, &[4, 5]), [vec![1, 2, 3, 4], vec![1, 2, 4]]);
}

#[test]
fn a_silent_member_gets_no_vote() {
    assert!(voters_after_removal(4, 3, &[4]).is_empty());
    assert!(voters_after_removal(4, 3, &[3, 4]).is_empty());
}

#[test]
fn a_removed_member_keeps_its_vote_while_the_majority_needs_it() {
    assert!(voters_after_removal(5, 5, &[1, 4]).is_empty());
}

#[test]
fn reports_of_strangers_are_ignored() {
    let control = with_primary(3, Mode::Async);
    let mut coordinator = leading(&control);
    for node in [2, 9] {
        coordinator.on_report(detached(node, 100), at(0));
    }
    let alive = coordinator.recent_reports(at(0)).map(|report| report.node);
    assert_eq!(alive.collect::<BTreeSet<_>>(), nodes(&[2]));
}
