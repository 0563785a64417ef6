//! Tests of outage recording and of the forecast.

use std::time::Duration;

use itertools::Itertools;

use super::fixtures::*;
use crate::control::{Accuracy, Command, ControlState, Downtime, EndReason, Mode};
use crate::ha::coordinator::Coordinator;
use crate::ha::{
    Ask, FailedCheck, Forecast, Forecaster, HeartbeatReply, ReceiverReport, Report, RequestId,
    ZoneLoss,
};
use crate::ids::{Epoch, Lsn, NodeId, Term, UnixTime, WalPosition};
use crate::postgres::{AttachedStandby, Check, CheckFailure, PortActivity, Process, ServerRole};
use crate::rules::Rules;

/// The reports of a healthy, idle cluster whose primary is n1.
pub(super) fn healthy(nodes: u64) -> Vec<Report> {
    let mut reports: Vec<_> =
        (1..=nodes).map(|node| Report { detached: None, ..detached(node, 100) }).collect();
    let attached =
        |node| AttachedStandby { node: NodeId(node), epoch: Epoch(1), flush_lsn: Lsn(100) };
    reports[0].attached_standbys = (2..=nodes).map(attached).collect();
    reports[0].role = ServerRole::Primary;
    reports[0].leased = true;
    reports
}

pub(super) fn login(to: u64) -> Check {
    Check::Login(NodeId(to), format!("pg{to}"))
}

pub(super) fn dead(check: Check, silent_ms: u64) -> FailedCheck {
    FailedCheck {
        check,
        failure: CheckFailure::Dead("no answer".into()),
        silent_ms,
        was_answered: true,
    }
}

fn unfit() -> FailedCheck {
    let failure = CheckFailure::Unfit("no free slot".into());
    FailedCheck { check: Check::OwnLogin, failure, silent_ms: 0, was_answered: true }
}

pub(super) fn refused(check: Check) -> FailedCheck {
    FailedCheck {
        check,
        failure: CheckFailure::Refused("too many clients".into()),
        silent_ms: 0,
        was_answered: true,
    }
}

fn resumed(epoch: Epoch, up_ms: u64) -> Command {
    Command::WritesResumed { epoch, up_ms, accuracy: Accuracy::Measured, absent: [].into() }
}

/// Runs a coordinator for 70 s or until the epoch ends, and returns its commands with their times.
/// At each tick, `change` can modify the otherwise healthy reports.
pub(super) fn run(
    mut control: ControlState,
    change: impl Fn(u64, &mut [Report]),
) -> Vec<(u64, Command)> {
    do_it(&mut control, &resumed(Epoch(1), 0));
    let mut coordinator = leading(&control);
    let mut commands = Vec::new();
    for ms in (0..70_000).step_by(200) {
        let mut reports = healthy(3);
        change(ms, &mut reports);
        for report in reports {
            coordinator.on_report(report, at(ms));
        }
        while !control.has_no_primary()
            && let Some(decision) = coordinator.decide(at(ms))
        {
            do_it(&mut control, &decision.command);
            coordinator.on_control(control.clone().into(), at(ms));
            commands.push((ms, decision.command));
        }
    }
    commands
}

/// When the coordinator asks the primary to step down.
pub(super) fn replaced_at(
    mut control: ControlState,
    change: impl Fn(u64, &mut [Report]),
) -> Option<u64> {
    do_it(&mut control, &resumed(Epoch(1), 0));
    let mut coordinator = leading(&control);
    (0..70_000).step_by(200).find(|&ms| {
        let mut reports = healthy(3);
        change(ms, &mut reports);
        let primary = reports.remove(0);
        reports.into_iter().for_each(|report| coordinator.on_report(report, at(ms)));
        let request = RequestId(ms);
        let mut reply = HeartbeatReply::default();
        coordinator.on_heartbeat((request, Ask::Renewal(Epoch(1))), primary, reply.clone(), at(ms));
        let command = coordinator.decide(at(ms)).map(|decision| decision.command);
        coordinator.on_confirmed(request, Some(coordinator.term), &mut reply, at(ms));
        assert!(!matches!(command, Some(Command::EndEpoch { .. })), "it has to step down first");
        reply.step_down.is_some()
    })
}

/// The start and end times of the outages that these commands record.
pub(super) fn outage_times(commands: Vec<(u64, Command)>) -> Vec<u64> {
    let times = commands.into_iter().filter_map(|(ms, command)| match command {
        Command::WritesStopped { down, .. } | Command::EndEpoch { down, .. } => Some(ms - down.ms),
        Command::WritesResumed { up_ms, .. } => Some(ms - up_ms),
        _ => None,
    });
    times.collect()
}

/// After one second, logins over each `(from, to)` link stop getting a response.
pub(super) fn cut(links: &[(usize, u64)]) -> impl Fn(u64, &mut [Report]) {
    move |ms, reports| {
        if ms < 1_000 {
            return;
        }
        for (from, to) in links {
            reports[from - 1].failed_checks.push(dead(login(*to), ms - 1_000));
        }
        reports[0].idle_ms = ms - 1_000;
    }
}

#[test]
fn an_outage_that_only_the_previous_raft_leader_saw_is_recorded() {
    let control = with_primary(3, Mode::QuorumSync);
    let mut commands = run(control, |ms, reports| {
        if ms >= 20_000 {
            reports[0].version = u64::MAX;
            reports[0].unrecorded_outage = (ms == 20_000).then_some((9_000, 700));
        }
    });
    commands.retain(|(_, it)| {
        matches!(it, Command::WritesStopped { .. } | Command::WritesResumed { .. })
    });
    assert!(
        matches!(commands[0].1, Command::WritesStopped { down: Downtime { ms: 9_700, .. }, .. }),
        "{commands:?}"
    );
    assert_eq!(commands[1..], [(20_000, resumed(Epoch(1), 700))]);
}

#[test]
fn an_ongoing_outage_is_backdated_only_if_the_previous_raft_leader_saw_it_just_before() {
    let outage = |ago_ms| {
        outage_times(run(with_primary(3, Mode::QuorumSync), |ms, reports| {
            reports[0].version = u64::MAX;
            reports[0].accepts_clients = !(20_000..25_000).contains(&ms);
            reports[0].unrecorded_outage = (ms == 20_000).then_some((9_000, ago_ms));
        }))
    };
    assert_eq!(outage(700), [10_300, 25_000]);
    assert_eq!(outage(8_000), [20_000, 25_000]);
}

#[test]
fn an_outage_without_a_failover_is_recorded_from_its_beginning_to_its_end() {
    let outage = |until: u64| {
        let commands = run(with_primary(3, Mode::QuorumSync), |ms, reports| {
            if (10_000..until).contains(&ms) {
                reports[0].accepts_clients = false;
            }
        });
        outage_times(commands)
    };
    assert_eq!(outage(18_000), [10_000, 18_000]);
    assert_eq!(outage(10_600), [10_000, 10_600]);
    assert_eq!(outage(10_200), [0; 0], "too short to be measured");
}

#[test]
fn the_silence_of_a_primary_is_an_outage_also_while_failover_is_paused() {
    let mut control = with_primary(3, Mode::QuorumSync);
    control.settings.paused = true;
    let commands = run(control, |ms, reports| {
        if (10_000..30_000).contains(&ms) {
            reports[0] = reports[1].clone();
        }
    });
    assert_eq!(outage_times(commands), [9_800, 30_000]);
}

/// Clients commit continuously, except between 1 s and 30 s. Autovacuum writes WAL all the time.
fn commit_with_a_gap(ms: u64, reports: &mut [Report]) {
    reports[0].idle_ms = if (1_000..30_000).contains(&ms) { ms - 1_000 } else { 0 };
    reports[0].position = Some(position(1, 100 + ms));
    reports[0].port = PortActivity { silent_ms: reports[0].idle_ms, has_remote_clients: true };
}

#[test]
fn a_primary_without_logins_and_commits_has_an_outage_even_if_it_is_not_replaced() {
    let outage = |links: &[(usize, u64)]| {
        let mut control = with_primary(3, Mode::Async);
        control.settings.paused = true;
        outage_times(run(control, |ms, reports| {
            cut(links)(ms, reports);
            commit_with_a_gap(ms, reports);
        }))
    };
    assert_eq!(outage(&[(2, 1), (3, 1)]), [1_000, 30_000]);
    assert_eq!(outage(&[(1, 2), (1, 3), (2, 1), (3, 1)]), [1_000, 30_000]);
    assert_eq!(outage(&[(2, 1)]), [0; 0], "one broken link");
}

#[test]
fn the_time_without_a_raft_leader_is_an_outage_unless_the_primary_serves() {
    let recorded = |report: Option<Report>, served_ms: Option<u64>| {
        let mut control = with_primary(3, Mode::QuorumSync);
        do_it(&mut control, &resumed(Epoch(1), 0));
        let mut coordinator =
            Coordinator::new(Term(2), at(60_000), control.into(), Rules::ALL_KEPT);
        if let Some(ms) = served_ms {
            coordinator.note_earlier_service(at(ms), at(0));
        }
        (60_000..65_000).step_by(200).find_map(|ms| {
            for report in report.iter().cloned().chain(healthy(3).split_off(1)) {
                coordinator.on_report(report, at(ms));
            }
            match coordinator.decide(at(ms))?.command {
                Command::EndEpoch { down, .. } | Command::WritesStopped { down, .. } => {
                    Some((ms - down.ms, down.accuracy))
                }
                _ => None,
            }
        })
    };
    let primary = healthy(3).remove(0);
    let without_lease = Some(Report { leased: false, ..primary.clone() });
    for report in [None, without_lease] {
        assert_eq!(recorded(report.clone(), Some(10_000)), Some((10_000, Accuracy::Measured)));
        assert_eq!(recorded(report, None), Some((60_000, Accuracy::AtLeast)), "after a restart");
    }
    assert_eq!(recorded(Some(primary), Some(10_000)), None, "only this member was cut off");
}

#[test]
fn commits_wait_for_the_new_synchronous_standbys_once_the_primary_has_them() {
    let mut control = with_primary(5, Mode::QuorumSync);
    do_it(&mut control, &resumed(Epoch(1), 0));
    let absent = sync_standbys(&control, 1, &[4, 5]);
    control.sync.configs.push(absent.clone().into());
    let closed_for = |in_force| {
        let mut coordinator = leading(&control);
        let report = Report { sync: in_force, ..healthy(3).remove(0) };
        coordinator.on_report(report, at(0));
        let mut reply = HeartbeatReply::default();
        coordinator.describe_outage(&mut reply, at(3_000));
        reply.down_ms / 1_000
    };
    assert_eq!([closed_for(Default::default()), closed_for(absent)], [0, 3]);
}

fn forecast(nodes: u64, mode: Mode, change: impl FnOnce(&mut Vec<Report>)) -> Forecast {
    let mut reports = healthy(nodes);
    change(&mut reports);
    let control = with_primary(nodes, mode);
    Forecaster::new(&control, &reports, Some(position(1, 100))).forecast(&control.voters())
}

fn blockers(nodes: u64, mode: Mode, change: impl FnOnce(&mut Vec<Report>)) -> String {
    match forecast(nodes, mode, change) {
        Forecast::WritesContinue(_) => String::new(),
        Forecast::Blockers(blockers) => blockers.iter().join("; "),
    }
}

#[test]
fn the_forecast_counts_the_standby_that_has_to_confirm() {
    let second = Forecast::WritesContinue(Duration::from_secs(1));
    assert_eq!(forecast(3, Mode::QuorumSync, |_| {}), second);
    let down = |reports: &mut Vec<Report>| reports[2].process = Process::Down { clean: true };
    let why = blockers(3, Mode::QuorumSync, down);
    assert!(why.starts_with("n3: PostgreSQL is down; quorum-sync mode needs 2 standbys"), "{why}");
    assert_eq!(blockers(3, Mode::Async, down), "");
    assert_eq!(blockers(5, Mode::QuorumSync, down), "");
    let why = blockers(3, Mode::Async, |reports| drop(reports.pop()));
    assert!(why.starts_with("n3: it is not responding; only 1 of 3 voters"), "{why}");
}

#[test]
fn the_forecast_counts_an_unreachable_standby_whose_wal_the_election_needs() {
    let unreachable = |reports: &mut Vec<Report>| {
        for other in reports.iter_mut().filter(|it| it.node != NodeId(2)) {
            other.failed_checks = vec![dead(login(2), 20_000)];
        }
    };
    let mut control = with_primary(3, Mode::QuorumSync);
    control.settings.allow_single_copy = true;
    let mut reports = healthy(3);
    unreachable(&mut reports);
    let forecaster = Forecaster::new(&control, &reports, Some(position(1, 100)));
    assert!(matches!(forecaster.forecast(&control.voters()), Forecast::Blockers(_)));
    assert!(blockers(3, Mode::Async, unreachable).starts_with("n2: no other member can log in"));
    assert_eq!(blockers(5, Mode::QuorumSync, unreachable), "");
}

#[test]
fn the_forecast_counts_the_wal_that_the_confirming_standby_lacks() {
    let at_speed = |megabytes: u64| {
        move |all: &mut Vec<Report>| {
            all[0].attached_standbys[0].flush_lsn.0 += 100 << 20;
            all[2].receive_speed = Some(megabytes << 20);
        }
    };
    let three_seconds = Forecast::WritesContinue(Duration::from_secs(3));
    assert_eq!(forecast(3, Mode::QuorumSync, at_speed(50)), three_seconds);
    let why = blockers(3, Mode::QuorumSync, at_speed(2));
    assert!(why.contains("50 s longer: n3 has to receive 100 MB"), "{why}");
    assert_eq!(blockers(3, Mode::Async, at_speed(2)), "");
}

#[test]
fn the_forecast_counts_a_slow_replay_and_a_slow_promotion() {
    let why = blockers(3, Mode::Async, |all| all[2].raft_write_ms = 1_000);
    assert!(format!("{why:?}").contains("n3 needs at least 1000 ms for a write"), "{why:?}");
    let why = blockers(3, Mode::Async, |all| all[2].details.promotion_ms = 8_400);
    assert!(why.contains("8 s longer: n3 has a slow disk"), "{why}");
    let why = blockers(3, Mode::Async, |all| {
        all[2].position = Some(position(1, 21 << 20));
        all[2].replay_speed = Some(2 << 20);
    });
    assert!(why.contains("would take about 10 s"), "{why}");
}

/// Whether writes would continue after losing a primary whose WAL ends at `primary`.
fn writes_continue(control: &ControlState, primary: WalPosition, reports: &[Report]) -> bool {
    let forecaster = Forecaster::new(control, reports, Some(primary));
    let writes_continue =
        matches!(forecaster.forecast(&control.voters()), Forecast::WritesContinue(_));
    let loss = forecaster.loss_of(&[NodeId(1)].into(), &control.voters());
    assert_eq!(loss != ZoneLoss::WritesWait, writes_continue, "{loss:?}");
    writes_continue
}

#[test]
fn the_forecast_limits_the_lag_until_a_change_to_quorum_sync_is_settled() {
    let mut control = with_primary(3, Mode::Async);
    let near = position(1, 200);
    let far = position(1, 2 << 20);
    control.settings.mode = Mode::QuorumSync;
    let epoch = Epoch(1);
    let version = control.sync.version;
    let target = sync_standbys(&control, 1, &[2, 3]);
    do_it(&mut control, &Command::ProposeSync { epoch, version, target: target.into() });
    assert!(writes_continue(&control, near, &healthy(3)));
    assert!(
        !writes_continue(&control, far, &healthy(3)),
        "the primary has acknowledged commits alone"
    );
    do_it(&mut control, &Command::SettleSync { epoch, version: version + 1 });
    assert!(writes_continue(&control, far, &healthy(3)), "no commit beyond 100 was acknowledged");
}

#[test]
fn the_forecast_knows_what_the_election_would_wait_for() {
    let why = blockers(3, Mode::QuorumSync, |all| all[2].has_caught_up = false);
    assert!(why.starts_with("n3 has restarted and not caught up yet"), "{why}");
    let mut control = with_primary(5, Mode::Async);
    let mut reports = healthy(3);
    for far in control.members.values_mut().skip(3) {
        far.zone = Some("far".into());
        far.tags.no_vote = true;
    }
    assert!(writes_continue(&control, position(1, 100), &reports));
    reports.iter_mut().for_each(|report| report.has_caught_up = false);
    assert!(
        !writes_continue(&control, position(1, 100), &reports),
        "the remote zone may have continued"
    );
}

#[test]
fn reports_that_are_older_than_the_control_state_do_not_change_the_forecast() {
    let mut control = with_primary(3, Mode::QuorumSync);
    control.known_wal = [2, 3].map(|node| (NodeId(node), position(1, 900))).into();
    assert!(writes_continue(&control, position(1, 100), &healthy(3)));
}

#[test]
fn the_loss_of_a_zone_counts_the_voters_that_raft_has_now() {
    let control = with_primary(5, Mode::Async);
    let reports = healthy(5);
    let forecaster = Forecaster::new(&control, &reports, Some(position(1, 100)));
    let zone = [2, 3].map(NodeId).into();
    assert_eq!(forecaster.loss_of(&zone, &control.voters()), ZoneLoss::NothingLost);
    assert_eq!(
        forecaster.loss_of(&zone, &[1, 2, 3, 4].map(NodeId).into()),
        ZoneLoss::NeedsForceQuorum
    );
}

#[test]
fn the_forecast_names_what_a_rehearsal_has_found() {
    let why = blockers(3, Mode::QuorumSync, |all| all[2].failed_checks.push(refused(login(2))));
    assert!(why.starts_with("n2: n3 cannot log in to PostgreSQL on n2 (pg2): too many"), "{why}");
    let why = blockers(3, Mode::QuorumSync, |all| all[0].attached_standbys.truncate(1));
    assert!(why.starts_with("n3: it is not streaming from n1"), "{why}");
    // Three healthy standbys do not help, because n2 may be the one that is elected.
    let why = blockers(5, Mode::QuorumSync, |all| all[1].position = Some(position(1, 1 << 30)));
    assert_eq!(why, "n2: it has 1023 MB of WAL to replay first, which would take about 31 s");
    let hangs = |ms| move |all: &mut Vec<Report>| all[1].failed_checks.push(dead(Check::Disk, ms));
    assert!(blockers(5, Mode::QuorumSync, hangs(4_000)).starts_with("n2: it cannot write"));
    assert_eq!(
        blockers(5, Mode::QuorumSync, hangs(15_000)),
        "",
        "the election excludes the member"
    );
}

#[test]
fn an_outage_begins_when_postgres_stops_serving_and_not_when_its_node_falls_silent() {
    let mut control = with_primary(3, Mode::QuorumSync);
    do_it(&mut control, &resumed(Epoch(1), 0));
    let mut coordinator = leading(&control);
    let mut reports = healthy(3);
    coordinator.on_report(reports.remove(0), at(1_000));
    for report in &mut reports {
        report.receiver = Some(ReceiverReport {
            upstream: NodeId(1),
            epoch: Epoch(1),
            silent_ms: 700,
            is_forwarded: false,
        });
    }
    keep_reporting(&mut coordinator, &reports, 1_000, 3_500);
    let decision = coordinator.decide(at(3_500)).expect("a decision");
    let ended = Command::EndEpoch {
        epoch: Epoch(1),
        why: EndReason::Silent,
        // A stream does not show whether the server was still committing.
        down: Downtime { ms: 700, accuracy: Accuracy::AtLeast },
    };
    assert_eq!(decision.command, ended);
}

#[test]
fn a_primary_that_shuts_down_prefers_the_ready_standby_that_was_started_last() {
    let successor = |priority_of_n3, change: fn(&mut [Report])| {
        let mut control = with_primary(3, Mode::QuorumSync);
        let mut reports = healthy(3);
        control.members.get_mut(&NodeId(3)).unwrap().priority += priority_of_n3;
        for (report, started_at) in reports[1..].iter_mut().zip([20, 10]) {
            let receiver = ReceiverReport {
                upstream: NodeId(1),
                epoch: Epoch(1),
                silent_ms: 0,
                is_forwarded: false,
            };
            report.receiver = Some(receiver);
            report.started_at = UnixTime(started_at);
        }
        change(&mut reports);
        Forecaster::new(&control, &reports, None).successor_for_shutdown().map(|node| node.0)
    };
    assert_eq!(successor(0, |_| {}), Some(2));
    assert_eq!(successor(1, |_| {}), Some(3));
    assert_eq!(successor(0, |all| all[1].leaving = true), Some(3));
    assert_eq!(successor(0, |all| all[1].failed_checks.push(dead(Check::Disk, 1))), Some(3));
    assert_eq!(successor(0, |all| all[0].user_slots = ["s".into()].into()), None);
}

fn all_streaming(nodes: u64) -> Vec<Report> {
    let receiver = crate::ha::report::ReceiverReport {
        upstream: NodeId(1),
        epoch: Epoch(1),
        silent_ms: 0,
        is_forwarded: false,
    };
    let mut reports = healthy(nodes);
    reports[1..].iter_mut().for_each(|report| report.receiver = Some(receiver));
    reports
}

#[test]
fn a_member_may_stop_only_if_writes_continue_without_it() {
    let needed = |nodes, mode, change: fn(&mut Vec<Report>)| {
        let mut control = with_primary(nodes, mode);
        let mut reports = all_streaming(nodes);
        do_it(&mut control, &resumed(Epoch(1), 0));
        change(&mut reports);
        let forecaster = Forecaster::new(&control, &reports, Some(position(1, 100)));
        let is_needed = |it: &u64| forecaster.why_needed(NodeId(*it), &control.voters()).is_some();
        (1..=nodes).filter(is_needed).join(" ")
    };
    assert_eq!(needed(3, Mode::QuorumSync, |_| {}), "");
    assert_eq!(needed(3, Mode::Async, |all| all.truncate(2)), "1 2");
    assert_eq!(needed(5, Mode::QuorumSync, |all| all.truncate(4)), "");
    assert_eq!(needed(3, Mode::QuorumSync, |all| all[2].receiver = None), "1 2");
    assert_eq!(needed(3, Mode::QuorumSync, |all| all[2].failed_checks.push(unfit())), "1");
    assert_eq!(needed(3, Mode::Async, |all| all[2].receiver = None), "");
    assert_eq!(
        needed(3, Mode::Async, |all| {
            all[1].leaving = true;
            all[2].leaving = true;
        }),
        "1 3"
    );
}

#[test]
fn the_only_synchronous_standby_may_not_stop() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let reports = all_streaming(3);
    let epoch = Epoch(1);
    let version = control.sync.version;
    let target = sync_standbys(&control, 1, &[2]);
    do_it(&mut control, &resumed(epoch, 0));
    do_it(&mut control, &Command::ProposeSync { epoch, version, target: target.into() });
    let forecaster = Forecaster::new(&control, &reports, Some(position(1, 100)));
    let is_needed = |node| forecaster.why_needed(NodeId(node), &control.voters()).is_some();
    assert_eq!([2, 3].map(is_needed), [true, false]);
}
