//! Tests of when a running primary is replaced. In each, the fault begins after one second, unless
//! it is there from the start.

use super::fixtures::*;
use super::service::{cut, dead, healthy, login, refused, replaced_at};
use crate::control::{ControlState, MemberKind, Mode};
use crate::ha::{Forecaster, ReceiverReport, Report};
use crate::ids::{Epoch, Lsn, NodeId};
use crate::postgres::{Check, PortActivity, Process};

const TO_PRIMARY: [(usize, u64); 2] = [(2, 1), (3, 1)];
const ALL_LINKS: [(usize, u64); 6] = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];
const MODES: [Mode; 2] = [Mode::Async, Mode::QuorumSync];

/// The port has received nothing since the fault began.
fn silent_port(ms: u64, has_remote_clients: bool) -> PortActivity {
    PortActivity { silent_ms: ms.saturating_sub(1_000), has_remote_clients }
}

#[test]
fn an_idle_primary_is_replaced_if_nobody_reaches_it_and_somebody_reaches_a_standby() {
    for mode in MODES {
        let control = || with_primary(3, mode);
        assert_eq!(replaced_at(control(), cut(&TO_PRIMARY)), Some(16_000));
        assert_eq!(replaced_at(control(), cut(&[(2, 1)])), None, "one broken link");
        assert_eq!(replaced_at(control(), cut(&ALL_LINKS)), None, "no standby is any better");
        let mut paused = control();
        paused.settings.paused = true;
        assert_eq!(replaced_at(paused, cut(&TO_PRIMARY)), None);
    }
}

#[test]
fn an_unreachable_primary_stays_while_its_clients_are_committing() {
    let change = |ms, reports: &mut [Report]| {
        cut(&TO_PRIMARY)(ms, reports);
        reports[0].idle_ms = 0;
    };
    assert_eq!(MODES.map(|mode| replaced_at(with_primary(3, mode), change)), [None; 2]);
}

#[test]
fn a_silent_port_ends_the_wait_early_unless_all_ports_may_be_blocked() {
    let replaced = |silent_members: usize| {
        replaced_at(with_primary(3, Mode::QuorumSync), move |ms, reports| {
            cut(&TO_PRIMARY)(ms, reports);
            reports[..silent_members].iter_mut().for_each(|it| it.port = silent_port(ms, false));
        })
    };
    assert_eq!([1, 3].map(replaced), [Some(4_000), Some(16_000)]);
}

#[test]
fn the_successor_must_have_the_last_commit_or_be_receiving_it() {
    let replaced = |last_commit: u64, stream_silent_ms: u64| {
        replaced_at(with_primary(3, Mode::Async), move |ms, reports| {
            cut(&TO_PRIMARY)(ms, reports);
            reports[0].position = Some(position(1, 1 << 30));
            reports[0].last_commit_lsn = Some(Lsn(last_commit));
            reports[1].receiver = Some(ReceiverReport {
                upstream: NodeId(1),
                epoch: Epoch(1),
                silent_ms: stream_silent_ms,
                is_forwarded: true,
            });
        })
    };
    assert_eq!(replaced(100, 5_000), Some(16_000), "uncommitted WAL is no reason to wait");
    assert_eq!(replaced(101, 5_000), None);
    assert_eq!(replaced(101, 0), Some(16_000));
}

#[test]
fn the_clients_decide_between_two_servers_that_cannot_reach_each_other() {
    let replaced = |ports: fn(u64) -> [PortActivity; 2]| {
        let mut control = with_primary(3, Mode::Async);
        control.members.get_mut(&NodeId(3)).expect("a member").kind = MemberKind::Witness;
        replaced_at(control, move |ms, reports| {
            cut(&[(1, 2), (2, 1)])(ms, reports);
            [reports[0].port, reports[1].port] = ports(ms);
            reports[2].process = Process::Down { clean: true };
        })
    };
    assert_eq!(replaced(|ms| [PortActivity::default(), silent_port(ms, false)]), None);
    assert_eq!(replaced(|ms| [silent_port(ms, false); 2]), None, "there are no clients to ask");
    assert_eq!(replaced(|ms| [silent_port(ms, true), silent_port(ms, false)]), Some(5_200));
    assert_eq!(replaced(|ms| [silent_port(ms, false), PortActivity::default()]), Some(5_200));
}

#[test]
fn the_end_of_a_fault_of_all_members_causes_no_failover() {
    let change = |ms, reports: &mut [Report]| match ms {
        ..30_000 => cut(&ALL_LINKS)(ms, reports),
        30_000..34_000 => cut(&TO_PRIMARY)(ms, reports),
        _ => {}
    };
    assert_eq!(replaced_at(with_primary(3, Mode::QuorumSync), change), None);
}

#[test]
fn a_refusal_is_a_sign_of_life() {
    let change = |ms, reports: &mut [Report]| {
        reports[0].idle_ms = ms;
        reports[0].failed_checks = vec![refused(Check::OwnLogin), refused(Check::Disk)];
        reports[1].failed_checks.push(refused(login(1)));
        reports[2].failed_checks.push(refused(login(1)));
    };
    assert_eq!(replaced_at(with_primary(3, Mode::QuorumSync), change), None);
}

#[test]
fn each_primary_in_a_row_that_cannot_serve_doubles_the_wait() {
    let hangs = |ms, reports: &mut [Report]| reports[0].failed_checks.push(dead(Check::Disk, ms));
    for (before, expected) in [(0, Some(15_000)), (1, Some(30_000)), (2, Some(60_000)), (99, None)]
    {
        let control = ControlState { unserved_epochs: before, ..with_primary(3, Mode::Async) };
        assert_eq!(replaced_at(control, hangs), expected);
    }
}

#[test]
fn commits_that_wait_replace_the_primary_only_if_they_make_no_progress() {
    let waits = |step: u64| {
        move |ms: u64, reports: &mut [Report]| {
            reports[0].waits_for_wal_disk = true;
            reports[0].position = Some(position(1, 100 + ms / step));
        }
    };
    assert_eq!(replaced_at(with_primary(3, Mode::Async), waits(4_000)), None, "slow syncs");
    assert_eq!(replaced_at(with_primary(3, Mode::Async), waits(u64::MAX)), Some(15_000));
}

#[test]
fn a_primary_stays_if_its_commits_wait_for_standbys_that_are_down() {
    let change = |_, reports: &mut [Report]| {
        reports[0].attached_standbys.clear();
        reports[1].process = Process::Down { clean: false };
        reports[2].process = Process::Starting;
    };
    assert_eq!(replaced_at(with_primary(3, Mode::QuorumSync), change), None);
}

#[test]
fn a_primary_that_cannot_open_is_replaced_although_it_writes_wal() {
    let change = |ms, reports: &mut [Report]| {
        reports[0].accepts_clients = false;
        reports[0].position = Some(position(1, 100 + ms));
    };
    assert_eq!(replaced_at(with_primary(3, Mode::Async), change), Some(15_000));
}

#[test]
fn failed_logins_mean_an_outage_only_if_the_connected_clients_are_silent_too() {
    let control = with_primary(3, Mode::Async);
    let judged = |port: PortActivity| {
        let mut reports = healthy(3);
        cut(&TO_PRIMARY)(20_000, &mut reports);
        reports[0].port = port;
        let forecaster = Forecaster::new(&control, &reports, None);
        let is_outage = forecaster.why_no_commits(&reports[0]).is_some();
        (is_outage, forecaster.why_in_doubt(NodeId(1)).is_some())
    };
    assert_eq!(judged(PortActivity { silent_ms: 1_000, has_remote_clients: true }), (false, false));
    assert_eq!(judged(silent_port(20_000, false)), (false, true));
    assert_eq!(judged(silent_port(20_000, true)), (true, true));
}
