//! Tests of the coordinator's failure detection and lease handling.

use super::fixtures::*;
use crate::control::{Accuracy, Command, ControlState, Downtime, EndReason, Mode};
use crate::ha::coordinator::Coordinator;
use crate::ha::lease::GrantedLeases;
use crate::ha::{RaftView, ReceiverReport, Report};
use crate::ids::{Epoch, NodeId};
use crate::rules::Rules;
use std::time::Duration;

fn standby_of_first(node: u64, silent_ms: u64) -> Report {
    let receiver =
        ReceiverReport { upstream: NodeId(1), epoch: Epoch(1), silent_ms, is_forwarded: false };
    Report { detached: None, receiver: Some(receiver), ..detached(node, 100) }
}

fn decide_after(control: &ControlState, holder_heard_ms: u64, silent_ms: u64) -> Option<Command> {
    let mut coordinator = leading(control);
    let mut primary = detached(1, 100);
    primary.detached = None;
    primary.leased = true;
    primary.sync = control.sync.setting().expect("a target");
    coordinator.on_report(primary, at(holder_heard_ms));
    let reports = [2, 3].map(|node| standby_of_first(node, silent_ms));
    keep_reporting(&mut coordinator, &reports, holder_heard_ms, 5_000);
    next_command(&mut coordinator, 5_000)
}

fn ends_epoch(command: Option<&Command>) -> bool {
    matches!(command, Some(Command::EndEpoch { epoch: Epoch(1), why: EndReason::Silent, .. }))
}

#[test]
fn a_failover_needs_two_signals() {
    let control = with_primary(3, Mode::Async);
    assert!(
        !ends_epoch(decide_after(&control, 4_900, 10).as_ref()),
        "both the node and PostgreSQL are responding"
    );
    assert!(!ends_epoch(decide_after(&control, 4_900, 9_000).as_ref()), "the node is responding");
    assert!(!ends_epoch(decide_after(&control, 4_000, 10).as_ref()), "a standby receives WAL");
    assert!(ends_epoch(decide_after(&control, 4_000, 900).as_ref()), "both signals");
    assert!(ends_epoch(decide_after(&control, 1_000, 10).as_ref()), "its lease has expired");
}

#[test]
fn time_without_a_majority_does_not_count_as_silence() {
    let mut coordinator = leading(&with_primary(3, Mode::Async));
    let standbys = [2, 3].map(|node| standby_of_first(node, 9_000));
    keep_reporting(&mut coordinator, &standbys, 0, 1_000);
    coordinator.on_report(Report { leased: true, ..detached(1, 100) }, at(1_000));
    keep_reporting(&mut coordinator, &standbys, 9_000, 9_400);
    assert!(!ends_epoch(next_command(&mut coordinator, 9_400).as_ref()));
    keep_reporting(&mut coordinator, &standbys, 9_400, 9_800);
    assert!(ends_epoch(next_command(&mut coordinator, 9_800).as_ref()));
}

#[test]
fn the_primary_is_silent_only_if_a_majority_has_not_heard_from_it() {
    let ends_epoch_with = |heard_ms: &[(u64, Option<u64>)]| {
        let control = with_primary(3, Mode::Async);
        let mut coordinator = leading(&control);
        for (node, primary_heard_ms) in heard_ms.iter().copied() {
            let report = Report { primary_heard_ms, ..standby_of_first(node, 5_000) };
            coordinator.on_report(report, at(5_000));
        }
        ends_epoch(next_command(&mut coordinator, 5_000).as_ref())
    };
    assert!(ends_epoch_with(&[(2, None), (3, None)]));
    assert!(!ends_epoch_with(&[(2, None)]), "the leader may be the one that is cut off");
    assert!(!ends_epoch_with(&[(2, None), (3, Some(100))]), "n3 can still hear the primary");
}

#[test]
fn a_primary_whose_host_refuses_connections_is_replaced_at_once() {
    let decide_after = |mode: Mode, stream_ended: bool, heard_since: bool| {
        let control = with_primary(3, mode);
        let mut coordinator = leading(&control);
        let mut primary = detached(1, 100);
        primary.detached = None;
        primary.leased = true;
        primary.sync = control.sync.setting().expect("a target");
        let mut reports = |at_ms, report| {
            coordinator.on_report(report, at(at_ms));
        };
        reports(4_900, primary.clone());
        reports(4_950, standby_of_first(2, 10));
        let raft = RaftView { refusing: [NodeId(1)].into(), ..RaftView::default() };
        assert_eq!(coordinator.poll_standbys_after_refusal(at(5_000), &raft).len(), 2);
        let mut reports = |at_ms, report| {
            coordinator.on_report(report, at(at_ms));
        };
        if heard_since {
            reports(5_010, primary);
        }
        let streaming = standby_of_first(2, 1);
        let lost = Report { receiver: None, ..streaming.clone() };
        reports(5_020, if stream_ended { lost } else { streaming });
        let decision = coordinator.decide(at(5_020));
        let command = decision.map(|decision| decision.command);
        matches!(command, Some(Command::EndEpoch { why: EndReason::Refused, .. }))
    };
    assert!(decide_after(Mode::QuorumSync, true, false), "node and PostgreSQL are gone");
    assert!(!decide_after(Mode::QuorumSync, false, false), "only the node was restarted");
    assert!(!decide_after(Mode::QuorumSync, true, true), "the node is back");
    assert!(!decide_after(Mode::Async, true, false), "the lease has to end in any case");
}

/// The standbys may still be connecting to the new primary.
#[test]
fn a_new_primary_without_standbys_may_be_silent_for_longer() {
    let decide_after = |heard_once: bool, silent_ms: u64| {
        let control = with_primary(3, Mode::QuorumSync);
        let mut coordinator = leading(&ControlState::default());
        coordinator.on_control(control.clone().into(), at(2_000));
        let last = 5_000 - silent_ms;
        if heard_once {
            coordinator.on_report(standby_of_first(2, 10), at(last));
        }
        let mut primary = detached(1, 100);
        primary.detached = None;
        primary.leased = true;
        coordinator.on_report(primary, at(last));
        keep_reporting(&mut coordinator, &[detached(2, 100), detached(3, 100)], last, 4_990);
        ends_epoch(next_command(&mut coordinator, 5_000).as_ref())
    };
    assert!(decide_after(true, 700), "a standby was connected before");
    assert!(!decide_after(false, 700), "no standby was connected yet");
    assert!(!decide_after(false, 1_500), "still short enough");
    assert!(decide_after(false, 1_700), "silent for too long");
}

#[test]
fn a_paused_cluster_does_not_fail_over() {
    let mut control = with_primary(3, Mode::Async);
    control.settings.paused = true;
    assert!(!ends_epoch(decide_after(&control, 1_000, 9_000).as_ref()));
}

#[test]
fn a_new_leader_waits_for_the_leases_of_earlier_leaders() {
    let longest = Duration::from_millis(5_050);
    let mut leases = GrantedLeases::new(at(1_000));
    assert_eq!(leases.expired_at(Epoch(1), longest, Rules::ALL_KEPT), at(6_050));
    leases.note_renewal(at(3_520));
    assert_eq!(leases.expired_at(Epoch(1), longest, Rules::ALL_KEPT), at(6_050));
    leases.note_renewal(at(9_020));
    let end = leases.expired_at(Epoch(1), longest, Rules::ALL_KEPT);
    assert_eq!(end, at(9_020), "leases from earlier leaders expired long ago");
}

#[test]
fn a_shorter_lease_does_not_hide_a_longer_one_that_was_granted_before() {
    let mut leases = GrantedLeases::new(at(0));
    leases.note_renewal(at(10_000));
    leases.note_renewal(at(7_000));
    assert_eq!(leases.expired_at(Epoch(1), Duration::ZERO, Rules::ALL_KEPT), at(10_000));
}

#[test]
fn an_epoch_without_any_renewal_needs_no_wait() {
    let wait = Duration::from_millis(2_020);
    let mut leases = GrantedLeases::new(at(1_000));
    leases.note_renewal(at(3_520));
    leases.begin_epoch(Epoch(2));
    assert_eq!(leases.expired_at(Epoch(2), wait, Rules::ALL_KEPT), at(1_000));
    leases.note_renewal(at(3_820));
    assert_eq!(leases.expired_at(Epoch(2), wait, Rules::ALL_KEPT), at(3_820));
    assert_eq!(leases.expired_at(Epoch(1), wait, Rules::ALL_KEPT), at(3_820), "never too early");
}

#[test]
fn a_primary_that_cannot_renew_its_lease_is_replaced() {
    let control = with_primary(3, Mode::Async);
    let mut coordinator = leading(&control);
    let heard = |coordinator: &mut Coordinator, ms: u64, leased: bool| {
        let primary = Report { detached: None, leased, ..detached(1, 100) };
        coordinator.on_report(primary, at(ms));
        coordinator.on_report(standby_of_first(2, 10), at(ms));
        next_command(coordinator, ms)
    };
    assert!(!matches!(heard(&mut coordinator, 1_000, true), Some(Command::EndEpoch { .. })));
    for ms in (1_200..=2_800).step_by(200) {
        assert!(!matches!(heard(&mut coordinator, ms, false), Some(Command::EndEpoch { .. })));
    }
    let why = EndReason::CannotRenew;
    // No report has shown this leader a writable primary, so the outage may have begun earlier.
    let down = Downtime { ms: 1_700, accuracy: Accuracy::AtLeast };
    let end_epoch = Command::EndEpoch { epoch: Epoch(1), why, down };
    assert_eq!(heard(&mut coordinator, 2_900, false), Some(end_epoch));
}

/// A longer heartbeat interval allows a longer silence.
#[test]
fn a_member_counts_as_alive_until_several_heartbeats_are_lost() {
    let mut control = with_primary(3, Mode::Async);
    let coordinator = |control: &ControlState| {
        let mut coordinator = leading(control);
        coordinator.on_report(standby_of_first(2, 10), at(1_000));
        coordinator
    };
    let alive = |control: &ControlState, ms| coordinator(control).recent_reports(at(ms)).count();
    assert_eq!((alive(&control, 2_000), alive(&control, 2_001)), (1, 0));
    control.settings.timing.heartbeat_ms = 2_000;
    assert_eq!((alive(&control, 11_000), alive(&control, 11_001)), (1, 0));
}

#[test]
fn a_first_primary_that_creates_no_database_is_replaced() {
    let mut control = bootstrapped(3, Mode::Async);
    elect(&mut control, 1, &[]);
    let mut coordinator = leading(&control);
    let empty = |node: u64| Report {
        system_id: None,
        origin: None,
        position: None,
        detached: None,
        leased: true,
        ..detached(node, 0)
    };
    let mut next = |control: &ControlState, ms: u64| {
        for node in 1..=3 {
            coordinator.on_report(empty(node), at(ms));
        }
        coordinator.on_control(control.clone().into(), at(ms));
        next_command(&mut coordinator, ms)
    };
    assert_eq!(next(&control, 19_000), None, "initdb can be slow");
    let end_epoch = Command::EndEpoch {
        epoch: Epoch(1),
        why: EndReason::NotPromoted,
        down: Downtime { ms: 0, accuracy: Accuracy::AtLeast },
    };
    assert_eq!(next(&control, 20_100), Some(end_epoch.clone()));
    do_it(&mut control, &end_epoch);
    let elected = next(&control, 20_200);
    assert!(matches!(elected, Some(Command::Elect { primary: NodeId(2), .. })), "{elected:?}");
}

#[test]
fn an_outdated_report_is_dropped() {
    let control = with_primary(3, Mode::Async);
    let mut coordinator = leading(&control);
    let mut say = |ms: u64, version: u64, flush_lsn: u64| {
        let report = Report { version, ..detached(2, flush_lsn) };
        coordinator.on_report(report, at(ms));
        coordinator.recent_report(NodeId(2), at(ms)).unwrap().position
    };
    assert_eq!(say(100, 8, 500), Some(position(1, 500)));
    assert_eq!(say(150, 7, 400), Some(position(1, 500)), "the older report arrived later");
    assert_eq!(say(200, 8, 600), Some(position(1, 600)));
}

#[test]
fn the_primary_position_is_noted_until_quorum_sync_is_settled() {
    let mut control = with_primary(3, Mode::Async);
    control.settings.mode = Mode::QuorumSync;
    let target = sync_standbys(&control, 1, &[2, 3]);
    let version = control.sync.version;
    do_it(&mut control, &Command::ProposeSync { epoch: Epoch(1), version, target: target.into() });
    let noted = |control: &ControlState| {
        let mut coordinator = leading(control);
        let mut primary = detached(1, 100);
        primary.detached = None;
        primary.version = control.version;
        coordinator.on_report(primary, at(100));
        coordinator.on_report(standby_of_first(2, 10), at(100));
        next_command(&mut coordinator, 100)
    };
    let progress = Command::NotePrimaryPosition { epoch: Epoch(1), position: position(1, 100) };
    assert_eq!(
        noted(&control),
        Some(progress),
        "the primary may acknowledge alone until the change is settled"
    );
    let version = control.sync.version;
    do_it(&mut control, &Command::SettleSync { epoch: Epoch(1), version });
    assert_eq!(noted(&control), None, "the synchronous standbys have the WAL");
}

#[test]
fn a_new_raft_leader_hears_from_the_voters_how_much_the_primary_has_written() {
    let control = with_primary(3, Mode::Async);
    let mut coordinator = leading(&control);
    let mut primary = detached(1, 100);
    primary.detached = None;
    primary.leased = true;
    primary.sync = control.sync.setting().expect("a target");
    let position = position(1, 9_000_000);
    let told = Report { primary_position: Some(position), ..standby_of_first(2, 10) };
    for report in [told, primary] {
        coordinator.on_report(report, at(10));
    }
    let command = next_command(&mut coordinator, 20);
    assert_eq!(command, Some(Command::NotePrimaryPosition { epoch: Epoch(1), position }));
}

#[test]
fn an_async_election_waits_for_a_voter_that_may_have_promised_leases() {
    let control = epoch_ended(3, Mode::Async);
    let mut coordinator = leading(&control);
    coordinator.on_control(control.clone().into(), at(0));
    coordinator.voters = control.voters();
    let mut elects_after = |node, version, detached_after| {
        let mut report = detached(node, 100);
        report.version = version;
        report.detached = detached_after;
        coordinator.on_report(report, at(5_000));
        coordinator.decide(at(5_000)).is_some()
    };
    assert!(!elects_after(2, control.version, Some(Epoch(1))), "one of three");
    assert!(!elects_after(3, control.version - 1, None), "it may have promised a lease since");
    assert!(elects_after(3, control.version, None), "its PostgreSQL server need not respond");
}
