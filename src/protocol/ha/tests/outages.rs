//! Outages that are easy to miss or to misattribute: a full disk, a quiet cluster, and a switchover
//! that goes wrong.

use super::fixtures::*;
use super::service::{cut, dead, healthy, login, outage_times, run};
use crate::control::{
    Accuracy, ClusterEvent, ClusterRequest, Command, ControlState, Credential, Mode,
};
use crate::ha::{FailedCheck, ReceiverReport, Report};
use crate::ids::{CommandId, Epoch, Lsn, NodeId, UnixTime};
use crate::postgres::{Check, CheckFailure, PortActivity};
use crate::rules::Rules;

/// Makes these members run out of disk space after ten seconds.
fn full(members: &[usize]) -> impl Fn(u64, &mut [Report]) {
    move |ms, reports| {
        for standby in &mut reports[1..] {
            standby.receiver = Some(ReceiverReport {
                upstream: NodeId(1),
                epoch: Epoch(1),
                silent_ms: 0,
                is_forwarded: false,
            });
        }
        if ms < 10_000 {
            return;
        }
        for member in members {
            let failure = CheckFailure::Full { directory: "/data".into(), is_tablespace: false };
            let failed =
                FailedCheck { check: Check::Disk, failure, silent_ms: 0, was_answered: true };
            reports[member - 1].failed_checks.push(failed);
        }
    }
}

fn switchover_times(control: ControlState, full_members: &[usize]) -> Vec<u64> {
    let commands = run(control, full(full_members)).into_iter();
    commands.filter(|(_, it)| matches!(it, Command::Operate { .. })).map(|(ms, _)| ms).collect()
}

#[test]
fn a_full_primary_switches_over_only_if_the_standbys_can_do_without_it() {
    let first = |mode, full| switchover_times(with_primary(3, mode), full).first().copied();
    assert_eq!(first(Mode::QuorumSync, &[1][..]), Some(16_000));
    assert_eq!(first(Mode::QuorumSync, &[1, 2]), None, "no standby could confirm commits");
    assert_eq!(first(Mode::Async, &[1, 2]), Some(16_000));
    assert_eq!(first(Mode::Async, &[1, 2, 3]), None);
    let mut paused = with_primary(3, Mode::Async);
    paused.settings.paused = true;
    assert!(switchover_times(paused, &[1]).is_empty());
}

#[test]
fn the_second_switchover_for_a_full_disk_waits_four_times_as_long() {
    // This primary never stops, so the first request times out.
    let commands = run(with_primary(3, Mode::Async), full(&[1]));
    let gave_up = commands.iter().find(|(_, it)| matches!(it, Command::EndSwitchover { .. }));
    let times = switchover_times(with_primary(3, Mode::Async), &[1]);
    assert_eq!(times, [16_000, gave_up.unwrap().0 + 24_000]);
}

#[test]
fn a_full_disk_is_an_outage_that_began_after_the_previous_check() {
    let change = |ms, reports: &mut [Report]| {
        full(&[1, 2, 3])(ms, reports);
        reports[0].idle_ms = ms;
    };
    assert_eq!(outage_times(run(with_primary(3, Mode::Async), change)), [5_000]);
}

fn without_failover() -> ControlState {
    let mut control = with_primary(3, Mode::Async);
    control.settings.paused = true;
    control
}

#[test]
fn a_one_way_fault_is_no_outage_while_clients_commit_every_few_seconds() {
    let outages = |interval_ms: u64| {
        outage_times(run(without_failover(), |ms, reports| {
            cut(&[(2, 1), (3, 1)])(ms, reports);
            reports[0].idle_ms = ms % interval_ms;
            // The probes are answered for as long as the clients can commit.
            let silent_ms = if interval_ms == u64::MAX { ms.saturating_sub(1_000) } else { 0 };
            reports[0].port = PortActivity { silent_ms, has_remote_clients: true };
        }))
    };
    assert!(outages(4_000).is_empty());
    assert_eq!(outages(u64::MAX), [1_000]);
}

fn resumed(absent: &[u64]) -> Command {
    let absent = absent.iter().copied().map(NodeId).collect();
    Command::WritesResumed { epoch: Epoch(1), up_ms: 0, accuracy: Accuracy::Measured, absent }
}

fn stopped() -> Command {
    Command::WritesStopped {
        epoch: Epoch(1),
        why: "PostgreSQL is down".into(),
        down: Default::default(),
    }
}

#[test]
fn a_new_raft_leader_does_not_end_an_outage_while_logins_still_fail() {
    let mut control = without_failover();
    do_it(&mut control, &resumed(&[]));
    do_it(&mut control, &stopped());
    let mut coordinator = leading(&control);
    // The primary reports first, before the standbys have reported their failing logins.
    for ms in (0..5_000).step_by(200) {
        for mut report in healthy(3) {
            if report.node != NodeId(1) {
                report.failed_checks.push(dead(login(1), 60_000));
            }
            report.idle_ms = 60_000;
            report.port = PortActivity { silent_ms: 60_000, has_remote_clients: true };
            coordinator.on_report(report, at(ms));
            let command = coordinator.decide(at(ms)).map(|decision| decision.command);
            assert!(!matches!(command, Some(Command::WritesResumed { .. })), "at {ms} ms");
        }
    }
}

#[test]
fn a_switchover_that_stops_writes_for_long_is_blamed_on_the_absent_members() {
    let overrun_after = |ms: u64| {
        let mut control = with_primary(3, Mode::Async);
        let by = Some(Credential::Node("n1, which is shutting down".into()).into());
        let request = Command::Operate {
            id: CommandId(1),
            request: ClusterRequest::Switchover { to: None },
            by,
        };
        for command in [resumed(&[]), request, stopped()] {
            control.apply(&command, UnixTime(1_000), Rules::ALL_KEPT);
        }
        control.apply(&resumed(&[1, 2]), UnixTime(1_000 + ms), Rules::ALL_KEPT);
        match control.history.pop_back().unwrap().event {
            ClusterEvent::WritesResumed { overrun, .. } => overrun,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(overrun_after(1_000), None);
    assert_eq!(overrun_after(20_000).unwrap(), "n1, n2 were down during a switchover");
}

#[test]
fn an_outage_does_not_begin_while_the_standbys_still_confirm_commits() {
    // No standby reports a stream, as when its node cannot observe the server.
    let outage = |confirms_until: u64| {
        outage_times(run(with_primary(3, Mode::QuorumSync), |ms, reports| {
            let primary = &mut reports[0];
            let lsn = Lsn(100 + ms.min(confirms_until));
            primary.position.as_mut().unwrap().flush_lsn = lsn;
            primary.attached_standbys.iter_mut().for_each(|standby| standby.flush_lsn = lsn);
            if (20_000..21_000).contains(&ms) {
                primary.attached_standbys.clear();
            }
        }))
    };
    assert_eq!(outage(19_800), [19_800, 21_000]);
    assert_eq!(outage(10_000), [16_500, 21_000], "the primary needs this long to notice");
}
