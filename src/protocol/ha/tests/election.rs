//! Tests of which member is elected, and of what blocks an election.

use std::collections::{BTreeMap, BTreeSet};

use super::fixtures::*;
use crate::control::{ClusterRequest, Command, ControlState, EndReason, FencingProof, Mode};
use crate::ha::Report;
use crate::ha::coordinator::{Alive, Decision, Election, ElectionBlocker, LostEpoch};
use crate::ids::{ClusterId, CommandId, Epoch, Lsn, NodeId, SystemId, WalPosition};
use crate::rules::Rules;

struct Given {
    control: ControlState,
    reports: Vec<Report>,
    now_ms: u64,
    lease_clear_ms: u64,
    primary_position: Option<WalPosition>,
    failed: BTreeMap<NodeId, LostEpoch>,
    user_slots: BTreeSet<String>,
}

impl Given {
    fn after_a_failure(nodes: u64, mode: Mode, reports: Vec<Report>) -> Self {
        Self::new(epoch_ended(nodes, mode), reports)
    }

    fn new(control: ControlState, reports: Vec<Report>) -> Self {
        Self {
            control,
            reports,
            now_ms: 5_000,
            lease_clear_ms: 4_000,
            primary_position: None,
            failed: BTreeMap::new(),
            user_slots: BTreeSet::new(),
        }
    }

    fn decide(&self) -> Result<Command, ElectionBlocker> {
        self.decision().map(|decision| decision.command)
    }

    fn decision(&self) -> Result<Decision, ElectionBlocker> {
        let alive = Alive::new(&self.control, &self.reports);
        let election = Election {
            now: at(self.now_ms),
            control: &self.control,
            alive: &alive,
            positions: alive.detached(),
            electing_since: at(1_000),
            unpromoted_since: at(1_000),
            recovering: &BTreeMap::new(),
            leases_end: at(self.lease_clear_ms),
            primary_position: self.primary_position,
            unheard_majority: None,
            failed: &self.failed,
            user_slots: &self.user_slots,
            rules: Rules::ALL_KEPT,
        };
        election.decide()
    }

    fn elected(&self) -> (NodeId, FencingProof) {
        match self.decide() {
            Ok(Command::Elect { primary, proof, .. }) => (primary, proof),
            other => panic!("no member was elected: {other:?}"),
        }
    }
}

#[test]
fn the_most_wal_wins_before_any_priority() {
    let mut given =
        Given::after_a_failure(3, Mode::Async, vec![detached(2, 100), detached(3, 101)]);
    given.control.members.get_mut(&NodeId(2)).expect("a member").priority = 9;
    assert_eq!(given.elected(), (NodeId(3), FencingProof::LeaseExpired));
    given.reports = vec![detached(2, 101), detached(3, 101)];
    assert_eq!(given.elected().0, NodeId(2));
}

/// The Raft leader's log must tell an operator why this member was chosen over the others.
#[test]
fn an_election_gives_its_reasons() {
    let reports = vec![detached(2, 100), detached(3, 356), detached(4, 356), detached(5, 356)];
    let mut given = Given::after_a_failure(5, Mode::Async, reports);
    given.control.members.get_mut(&NodeId(4)).expect("a member").priority = 0;
    let decision = given.decision().expect("an election");
    insta::assert_snapshot!(decision.reason.expect("a reason"));
}

#[test]
fn a_primary_that_failed_by_itself_ranks_last_among_equals() {
    let reports = vec![detached(1, 100), detached(2, 100), detached(3, 100)];
    let mut given = Given::after_a_failure(3, Mode::Async, reports);
    assert_eq!(given.elected().0, NodeId(1));
    given.failed =
        BTreeMap::from([(NodeId(1), LostEpoch { at: at(900), would_fail_again: false })]);
    assert_eq!(given.elected().0, NodeId(2));
    given.reports[0] = detached(1, 101);
    assert_eq!(given.elected().0, NodeId(1), "the most WAL wins");
}

#[test]
fn a_member_that_could_not_be_promoted_is_passed_over_if_possible() {
    let reports = vec![detached(1, 900), detached(2, 100), detached(3, 100)];
    let mut given = Given::after_a_failure(3, Mode::Async, reports);
    given.failed = BTreeMap::from([(NodeId(1), LostEpoch { at: at(900), would_fail_again: true })]);
    assert_eq!(given.elected().0, NodeId(2));
    given.primary_position = Some(position(1, 900));
    given.control.settings.max_lag_bytes = 700;
    assert_eq!(given.elected().0, NodeId(1), "the others would lose too much");
}

#[test]
fn a_newer_epoch_ranks_before_more_bytes() {
    let mut newer = detached(2, 50);
    newer.position = Some(position(2, 50));
    let given = Given::after_a_failure(3, Mode::Async, vec![newer, detached(3, 900)]);
    assert_eq!(given.elected().0, NodeId(2));
}

#[test]
fn async_waits_for_the_lease_and_quorum_sync_does_not() {
    let reports = vec![detached(2, 100), detached(3, 100)];
    let mut given = Given::after_a_failure(3, Mode::Async, reports.clone());
    given.lease_clear_ms = 6_000;
    assert_eq!(given.decide(), Err(ElectionBlocker::LeaseUntil(at(6_000))));
    let mut given = Given::after_a_failure(3, Mode::QuorumSync, reports);
    given.lease_clear_ms = 6_000;
    assert_eq!(given.elected().1, FencingProof::StandbysDetached);
}

#[test]
fn a_stopped_primary_needs_no_lease_wait() {
    let reports = vec![detached(1, 100), detached(2, 100), detached(3, 90)];
    let mut given = Given::after_a_failure(3, Mode::Async, reports);
    given.lease_clear_ms = 60_000;
    assert_eq!(given.elected().1, FencingProof::PrimaryStopped);
}

#[test]
fn quorum_sync_needs_reports_for_every_set_of_synchronous_standbys() {
    let given = Given::after_a_failure(3, Mode::QuorumSync, vec![detached(2, 100)]);
    assert!(matches!(given.decide(), Err(ElectionBlocker::Evidence(_))));
    let five = Given::after_a_failure(
        5,
        Mode::QuorumSync,
        vec![detached(2, 100), detached(3, 100), detached(4, 120)],
    );
    assert_eq!(five.elected().0, NodeId(4));
    let two_of_five =
        Given::after_a_failure(5, Mode::QuorumSync, vec![detached(2, 100), detached(4, 120)]);
    assert!(matches!(two_of_five.decide(), Err(ElectionBlocker::Evidence(_))));
}

/// n2 was elected after n1, and the change of synchronous standbys is still pending.
#[test]
fn wal_of_a_later_epoch_includes_all_commits_of_earlier_ones() {
    let mut given = after_two_epochs(Mode::QuorumSync);
    let position = |origin_epoch, flush_lsn| Some(position(origin_epoch, flush_lsn));
    let begun = after_epoch_2(Report { position: position(2, 1_100), ..detached(2, 1_100) });
    given.reports = vec![begun];
    assert_eq!(given.elected(), (NodeId(2), FencingProof::PrimaryStopped));
    // Electing a member without any WAL from epoch 2 requires more reports.
    given.reports = vec![after_epoch_2(detached(3, 1_000))];
    assert!(matches!(given.decide(), Err(ElectionBlocker::Evidence(_))));
}

#[test]
fn a_member_without_a_database_is_no_evidence() {
    let mut empty = detached(3, 0);
    empty.system_id = None;
    empty.position = None;
    let given = Given::after_a_failure(3, Mode::QuorumSync, vec![detached(2, 100), empty]);
    assert!(matches!(given.decide(), Err(ElectionBlocker::Evidence(_))));
}

#[test]
fn a_refusal_names_the_tag_that_bars_the_member_with_the_commits() {
    let reports = vec![detached(2, 900), detached(3, 100)];
    let mut given = Given::after_a_failure(3, Mode::QuorumSync, reports);
    given.control.members.get_mut(&NodeId(2)).expect("a member").no_failover = true;
    let refusal = given.decide().expect_err("n3 is missing commits").to_string();
    assert!(refusal.ends_with("`pg_replica members tag n2 --no-failover false`"), "{refusal}");
}

#[test]
fn a_refusal_names_the_tag_no_vote_of_a_former_synchronous_standby() {
    let reports = vec![detached(2, 900), detached(3, 100)];
    let mut given = Given::after_a_failure(3, Mode::QuorumSync, reports);
    given.control.members.get_mut(&NodeId(2)).expect("a member").tags.no_vote = true;
    let refusal = given.decide().expect_err("n3 is missing commits").to_string();
    assert!(refusal.ends_with("`pg_replica members tag n2 --no-vote false`"), "{refusal}");
}

#[test]
fn too_much_loss_is_refused_with_numbers() {
    let mut given = Given::after_a_failure(3, Mode::Async, vec![detached(2, 100)]);
    given.primary_position = Some(position(1, 100 + (2 << 20)));
    let refusal = given.decide().expect_err("too far behind").to_string();
    assert!(
        refusal.contains("2097152 bytes behind the former primary, and max_lag_bytes is 1048576"),
        "{refusal}"
    );
    let request = ClusterRequest::Failover { to: Some(NodeId(2)), accept_data_loss: true };
    do_it(&mut given.control, &Command::Operate { id: CommandId(1), request, by: None });
    assert_eq!(given.elected().0, NodeId(2));
}

#[test]
fn the_wal_of_an_elected_member_counts_even_if_it_was_never_promoted() {
    let mut given = Given::after_a_failure(3, Mode::Async, vec![]);
    elect(&mut given.control, 1, &[(1, 100 + (2 << 20))]);
    end_epoch(&mut given.control);
    given.reports = vec![after_epoch_2(detached(2, 100))];
    assert_eq!(behind(&given), 2 << 20);
}

/// n1 was the primary in epoch 1, and n2 took over at LSN 1000 in epoch 2, which has now ended.
fn after_two_epochs(mode: Mode) -> Given {
    let mut given = Given::after_a_failure(3, mode, vec![]);
    elect(&mut given.control, 2, &[(2, 1_000), (3, 1_000)]);
    let history = vec![origin(1, 1, 0), origin(2, 2, 1_000)];
    do_it(&mut given.control, &Command::Promoted { epoch: Epoch(2), system_id: SYSTEM, history });
    end_epoch(&mut given.control);
    given
}

fn after_epoch_2(report: Report) -> Report {
    Report { detached: Some(Epoch(2)), ..report }
}

fn behind(given: &Given) -> u64 {
    match given.decide() {
        Err(ElectionBlocker::TooFarBehind { behind_bytes, .. }) => behind_bytes,
        other => panic!("no member is too far behind: {other:?}"),
    }
}

/// I4: a former primary's diverged WAL does not make up for the WAL that its successor wrote.
#[test]
fn lag_is_measured_on_common_history() {
    let mut given = after_two_epochs(Mode::Async);
    given.reports = vec![after_epoch_2(detached(1, 20 << 20))];
    given.primary_position = Some(position(2, 1_000 + (3 << 20)));
    assert_eq!(behind(&given), 3 << 20);
    // WAL that is missing before the divergence point adds to the lag.
    given.reports = vec![after_epoch_2(detached(1, 900))];
    assert_eq!(behind(&given), (3 << 20) + 100);
    given.primary_position = Some(position(2, 1_000 + (1 << 19)));
    given.reports = vec![after_epoch_2(detached(1, 20 << 20))];
    assert_eq!(given.elected().0, NodeId(1), "half a megabyte may be lost");
}

/// The first primary's WAL beyond LSN 1000 was abandoned when its successor was elected.
#[test]
fn a_loss_that_was_accepted_once_is_not_counted_again() {
    let mut given = after_two_epochs(Mode::Async);
    given.primary_position = Some(position(1, 1_000 + (9 << 20)));
    given.reports = vec![after_epoch_2(detached(3, 1_000))];
    assert_eq!(given.elected().0, NodeId(3));
}

/// The WAL before the start of that timeline is common history.
#[test]
fn an_unrecorded_timeline_counts_up_to_its_start() {
    let mut given = after_two_epochs(Mode::Async);
    given.control.elected.epoch = Epoch(4);
    given.control.timeline_history.push(origin(3, 4, 5_000));
    given.primary_position = Some(position(4, 5_000 + (3 << 20)));
    let mut passed_over = detached(3, 20 << 20);
    passed_over.detached = Some(Epoch(4));
    passed_over.origin = Some(origin(3, 3, 4_000));
    passed_over.position = Some(position(3, 20 << 20));
    given.reports = vec![passed_over];
    assert_eq!(behind(&given), (3 << 20) + 1_000);
}

#[test]
fn an_election_waits_a_moment_for_members_that_are_alive() {
    let mut late = detached(3, 500);
    late.detached = None;
    let mut given = Given::after_a_failure(3, Mode::Async, vec![detached(2, 100), late]);
    given.now_ms = 1_300;
    given.lease_clear_ms = 1_000;
    assert_eq!(given.decide(), Err(ElectionBlocker::AwaitingReports([NodeId(3)].into())));
    given.now_ms = 1_700;
    assert_eq!(given.elected().0, NodeId(2));
}

/// Regression test. On busy hosts, the standbys took longer than usual to detach, and the primary
/// that had just been stopped for the switchover was re-elected.
#[test]
fn a_switchover_waits_for_a_member_that_could_take_over() {
    for to in [None, Some(NodeId(3))] {
        let mut control = with_primary(3, Mode::Async);
        let request = ClusterRequest::Switchover { to };
        do_it(&mut control, &Command::Operate { id: CommandId(1), request, by: None });
        do_it(
            &mut control,
            &Command::StepDown {
                epoch: Epoch(1),
                why: EndReason::Operator,
                down: Default::default(),
            },
        );
        let mut given = Given::after_a_failure(3, Mode::Async, vec![detached(1, 100)]);
        given.control = control;
        given.now_ms = 2_500;
        let late = [NodeId(2), NodeId(3)].into();
        assert_eq!(given.decide(), Err(ElectionBlocker::AwaitingReports(late)));
        given.reports.push(detached(3, 100));
        assert_eq!(given.elected().0, NodeId(3));
        given.reports.pop();
        given.now_ms = 3_100;
        assert_eq!(given.elected().0, NodeId(1), "n1 is the only candidate left");
    }
}

#[test]
fn a_paused_cluster_elects_only_on_a_request() {
    let mut given = Given::after_a_failure(3, Mode::Async, vec![detached(2, 100)]);
    given.control.settings.paused = true;
    assert_eq!(given.decide(), Err(ElectionBlocker::Paused));
    let request = ClusterRequest::Failover { to: None, accept_data_loss: false };
    do_it(&mut given.control, &Command::Operate { id: CommandId(1), request, by: None });
    assert_eq!(given.elected().0, NodeId(2));
}

/// Otherwise a cluster whose primary failed during maintenance would be left without a primary.
#[test]
fn the_last_primary_may_return_while_failover_is_paused() {
    let reports = vec![detached(1, 100), detached(2, 100), detached(3, 100)];
    let mut given = Given::after_a_failure(3, Mode::Async, reports);
    given.control.settings.paused = true;
    given.failed =
        BTreeMap::from([(NodeId(1), LostEpoch { at: at(900), would_fail_again: false })]);
    assert_eq!(given.elected().0, NodeId(1));
    given.reports[0] = detached(1, 99);
    assert_eq!(given.decide(), Err(ElectionBlocker::Paused), "the most WAL wins");
}

#[test]
fn a_member_tagged_no_failover_is_not_elected() {
    let mut given =
        Given::after_a_failure(3, Mode::Async, vec![detached(2, 900), detached(3, 100)]);
    given.control.members.get_mut(&NodeId(2)).expect("a member").no_failover = true;
    assert_eq!(given.elected().0, NodeId(3));
}

#[test]
fn the_first_primary_needs_every_member_to_be_empty() {
    let empty = |node| {
        let mut report = detached(node, 0);
        report.system_id = None;
        report.position = None;
        report.origin = None;
        report
    };
    let mut given = Given::new(bootstrapped(3, Mode::Async), vec![empty(1), empty(2)]);
    assert_eq!(given.decide(), Err(ElectionBlocker::BootstrapAwaits([NodeId(3)].into())));
    given.reports.push(empty(3));
    assert_eq!(given.elected().0, NodeId(1));
    given.reports[1].system_id = Some(SYSTEM);
    assert_eq!(given.decide(), Err(ElectionBlocker::BootstrapOverData(NodeId(2))));
    // This database is from an earlier cluster whose control state was lost.
    given.reports[1].origin = Some(origin(3, 5, 0));
    assert_eq!(given.decide(), Err(ElectionBlocker::BootstrapOverData(NodeId(2))));
    // The first bootstrap attempt has failed, and this database is from epoch 1 of another cluster.
    given.control.elected.epoch = Epoch(1);
    given.reports[1].origin = Some(origin(1, 1, 0));
    given.reports[1].created_by = Some(ClusterId(77));
    assert_eq!(given.decide(), Err(ElectionBlocker::BootstrapOverData(NodeId(2))));
    // This database was left behind by the cluster's own first attempt, and may be replaced.
    given.reports[1].created_by = Some(given.control.id);
    assert_eq!(given.elected().0, NodeId(2));
}

/// A new, empty database must not replace the one that the cluster is adopting.
#[test]
fn only_the_member_with_the_adopted_database_becomes_first_primary() {
    let report = |node, system_id: Option<u64>| {
        let mut report = detached(node, 0);
        report.system_id = system_id.map(SystemId);
        report.origin = system_id.map(|_| origin(1, 0, 0));
        if system_id.is_none() {
            report.position = None;
        }
        report.may_be_first = system_id.is_some();
        report
    };
    let mut control = bootstrapped(3, Mode::Async);
    control.system_id = Some(SystemId(7));
    control.members.get_mut(&NodeId(3)).expect("a member").priority = 200;
    let mut given = Given::new(control, vec![report(1, None), report(2, Some(7))]);
    assert_eq!(given.decide(), Err(ElectionBlocker::BootstrapAwaits([NodeId(3)].into())));
    given.reports.push(report(3, None));
    assert_eq!(given.elected().0, NodeId(2));
    // The copy with more WAL wins, unless it is known to be missing commits.
    given.reports[0] = Report { position: detached(1, 9).position, ..report(1, Some(7)) };
    assert_eq!(given.elected().0, NodeId(1));
    given.reports[0].may_be_first = false;
    assert_eq!(given.elected().0, NodeId(2));
    given.reports[0] = report(1, Some(8));
    assert_eq!(given.decide(), Err(ElectionBlocker::BootstrapOverData(NodeId(1))));
    // n2 failed in the first epoch and is now down. No other member may replace it.
    given.control.elected.epoch = Epoch(1);
    given.reports = vec![report(1, None), report(3, None)];
    assert_eq!(given.decide(), Err(ElectionBlocker::NothingToAdopt(SystemId(7))));
}

#[test]
fn a_former_primary_may_be_elected_in_spite_of_its_tag() {
    let reports = vec![detached(1, 900), detached(2, 100)];
    let mut given = Given::after_a_failure(3, Mode::QuorumSync, reports);
    given.control.members.get_mut(&NodeId(1)).expect("a member").no_failover = true;
    assert_eq!(given.elected().0, NodeId(1));
    given.reports = vec![detached(1, 900), detached(2, 900)];
    assert_eq!(given.elected().0, NodeId(2), "the tag breaks ties");
}

#[test]
fn of_two_standbys_with_the_same_wal_the_one_with_all_slots_is_elected() {
    let user_slots = BTreeSet::from(["requests".to_owned()]);
    let with_copy = Report { user_slots: user_slots.clone(), ..detached(3, 100) };
    let given = Given::after_a_failure(3, Mode::QuorumSync, vec![detached(2, 100), with_copy]);
    assert_eq!(given.elected().0, NodeId(2));
    assert_eq!(Given { user_slots, ..given }.elected().0, NodeId(3));
}

#[test]
fn a_member_that_had_wal_and_is_empty_now_is_awaited() {
    let restarted = |node| Report { has_caught_up: false, ..detached(node, 100) };
    let empty = Report { system_id: None, position: None, ..restarted(3) };
    let reports = vec![restarted(1), restarted(2), empty];
    let mut given = Given::after_a_failure(3, Mode::QuorumSync, reports);
    assert!(given.decide().is_ok(), "it is a new member");
    given.control.known_wal.insert(NodeId(3), position(1, 90));
    assert_eq!(given.decide().err(), Some(ElectionBlocker::AwaitingMembers([NodeId(3)].into())));
    given.now_ms = 17_000;
    assert!(given.decide().is_ok());
}

#[test]
fn a_wait_for_a_member_with_no_failover_names_the_tag() {
    let restarted = |node, end| Report { has_caught_up: false, ..detached(node, end) };
    let reports = vec![restarted(1, 100), restarted(2, 120), restarted(3, 90)];
    let mut given = Given::after_a_failure(3, Mode::QuorumSync, reports);
    given.control.members.get_mut(&NodeId(2)).unwrap().no_failover = true;
    let blocker = given.decide().err();
    assert_eq!(blocker, Some(ElectionBlocker::AwaitingIneligible(NodeId(2))));
    given.control.members.get_mut(&NodeId(2)).unwrap().no_failover = false;
    assert_eq!(given.elected().0, NodeId(2));
}

#[test]
fn a_primary_that_has_stepped_down_is_succeeded_by_any_member_with_its_last_commit() {
    let given = |last_commit: u64| {
        let mut control = with_primary(3, Mode::Async);
        let last_commit_lsn = Some(Lsn(last_commit));
        let why = EndReason::CannotServe { why: "no login".into(), in_a_row: 1, last_commit_lsn };
        do_it(&mut control, &Command::EndEpoch { epoch: Epoch(1), why, down: Default::default() });
        let former = Report { detached: None, ..detached(1, 1 << 30) };
        let mut given = Given::new(control, vec![former, detached(2, 100)]);
        given.primary_position = Some(position(1, 1 << 30));
        given.now_ms = 3_600_000;
        given
    };
    assert_eq!(given(100).elected(), (NodeId(2), FencingProof::HandedOver));
    assert_eq!(given(101).decide(), Err(ElectionBlocker::AwaitingOldPrimary(NodeId(1))));
}

#[test]
fn a_former_primary_has_the_wal_of_the_cluster_only_up_to_the_next_timeline() {
    let timeline_history = vec![origin(1, 1, 0), origin(3, 3, 500)];
    let control = ControlState { timeline_history, ..ControlState::default() };
    let has = |end, lsn| control.has_wal_up_to(end, Lsn(lsn));
    assert!(has(position(1, 900), 500) && has(position(3, 600), 600));
    assert!(!has(position(1, 900), 501) && !has(position(3, 600), 601));
    assert!(!has(position(2, 900), 100), "an abandoned timeline may have branched off anywhere");
}

#[test]
fn an_earlier_failure_counts_for_less_than_the_one_that_has_just_happened() {
    let reports = vec![detached(1, 200), detached(2, 100)];
    let mut given = Given::after_a_failure(3, Mode::Async, reports);
    let lost = LostEpoch { at: at(0), would_fail_again: true };
    given.failed = [1, 2].map(|node| (NodeId(node), lost)).into();
    assert_eq!(given.elected().0, NodeId(2));
}
