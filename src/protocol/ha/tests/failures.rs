//! What a member does when PostgreSQL fails, hangs, or cannot be observed.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::agent::{
    KILLED_AT, arm_as_asked, finish, finish_as, hears_leader, leased_primary, leased_primary_in,
    renew_lease, second_elected,
};
use super::fixtures::*;
use crate::control::{ClusterRequest, Command, ControlState, Downtime, EndReason, Mode};
use crate::diagnostic;
use crate::ha::{
    Action, Ask, Divergence, Event, HeartbeatReply, LeasePromise, MemberRequest, Operation,
    OperationResult, RaftView, RequestId, Role,
};
use crate::ids::{ClusterId, CommandId, Epoch, Lsn, NodeId, SystemId};
use crate::postgres::{
    Observation, Outcome, PostgresError, Process, ServerRole, StartMode, StopMode,
};

fn fails() -> Outcome<OperationResult> {
    Outcome::Failed(PostgresError::Transient("no".into()))
}

fn fail_observation(bench: &mut Bench, ms: u64) {
    bench.step(ms, Event::Wake);
    let why = PostgresError::Transient("too many clients".into());
    if let Some((id, _)) = bench.core.agent.postgres.requested {
        bench.step(ms, Event::Observed { id, outcome: Outcome::Failed(why) });
    }
}

fn renews(bench: &Bench) -> bool {
    bench.actions.iter().any(|a| matches!(a, Action::SendHeartbeat { ask: Ask::Renewal(_), .. }))
}

fn switching_over(mode: Mode) -> ControlState {
    let mut control = with_primary(3, mode);
    let request = ClusterRequest::Switchover { to: None };
    do_it(&mut control, &Command::Operate { id: CommandId(9), request, by: None });
    control
}

fn down(clean: bool, seen: Observation) -> Observation {
    let flush_lsn = if clean { seen.flush_lsn } else { None };
    Observation { process: Process::Down { clean }, flush_lsn, ..seen }
}

/// The observation after a clean shutdown, which appends a checkpoint record.
fn shut_down(seen: Observation) -> Observation {
    Observation { flush_lsn: seen.flush_lsn.map(|end| Lsn(end.0 + 120)), ..down(true, seen) }
}

/// What the primary proposes after its PostgreSQL has shut down for a switchover.
fn after_shutdown(mode: Mode, clean: bool) -> Vec<Command> {
    let control = switching_over(mode);
    let seen = primary(&control, 100);
    let mut bench = Bench::new(1, control);
    hears_leader(&mut bench, 1_000, 2);
    renew_lease(&mut bench, 1_000, 1_005, 1);
    arm_as_asked(&mut bench, 1_006);
    bench.sees(1_010, seen.clone());
    bench.actions.clear();
    bench.sees(1_310, down(clean, seen));
    bench.commands()
}

#[test]
fn a_switchover_goes_on_after_a_clean_shutdown_only() {
    let release = Command::StepDown {
        epoch: Epoch(1),
        why: EndReason::Operator,
        down: Downtime::measured(1_310),
    };
    assert_eq!(after_shutdown(Mode::Async, true), std::slice::from_ref(&release));
    let why = EndReason::PostgresStopped;
    let crashed = Command::StepDown { epoch: Epoch(1), why, down: Downtime::measured(1_310) };
    assert_eq!(after_shutdown(Mode::Async, false), [crashed]);
    // In quorum-sync the standbys have every acknowledged commit.
    assert_eq!(after_shutdown(Mode::QuorumSync, false), [release]);
}

#[test]
fn a_failed_stop_is_tried_again_after_a_short_wait() {
    let mut bench = leased_primary(1_000);
    bench.step(KILLED_AT, Event::Wake);
    bench.actions.clear();
    finish_as(&mut bench, KILLED_AT + 1, fails());
    bench.step(KILLED_AT + 2, Event::Wake);
    assert_eq!(bench.operations(), []);
    assert_eq!(bench.core.role(), Role::Fencing);
    bench.step(KILLED_AT + 52, Event::Wake);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

/// The primary is still running because the attempt to stop it failed.
#[test]
fn a_hung_primary_that_answers_again_before_its_lease_ends_goes_on() {
    let mut bench = leased_primary(1_000);
    let seen = bench.core.postgres().cloned().expect("PostgreSQL was observed");
    let hung = Observation { process: Process::Hung, ..seen.clone() };
    for ms in [1_220, 1_700, 2_250] {
        bench.sees(ms, hung.clone());
    }
    assert_eq!(bench.core.role(), Role::Fencing);
    let why = "killing PostgreSQL: it has not responded for 1 s";
    assert!(bench.actions.contains(&Action::Warn(why.into())), "{:?}", bench.actions);
    finish_as(&mut bench, 2_260, fails());
    bench.sees(2_270, seen);
    assert_eq!(bench.core.role(), Role::Primary);
}

#[test]
fn an_immediate_stop_that_never_returns_is_repeated() {
    let mut bench = leased_primary(1_000);
    bench.step(KILLED_AT, Event::Wake);
    bench.actions.clear();
    bench.step(KILLED_AT + 9_200, Event::Wake);
    assert_eq!(bench.operations(), []);
    bench.step(KILLED_AT + 10_100, Event::Wake);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

#[test]
fn an_operation_that_never_returns_is_interrupted() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, standby(100));
    assert!(matches!(bench.operations()[..], [Operation::Follow(_)]));
    bench.step(60_000, Event::Wake);
    assert_eq!(bench.operations(), []);
    bench.step(60_100, Event::Wake);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

/// Keeps renewing n1's lease while every observation returns `seen`.
fn stay_down(bench: &mut Bench, from_ms: u64, to_ms: u64, seen: &Observation) {
    for ms in (from_ms..=to_ms).step_by(400) {
        bench.sees(ms, seen.clone());
        renew_lease(bench, ms, ms + 2, 1);
        arm_as_asked(bench, ms + 3);
    }
}

#[test]
fn a_node_that_has_just_started_learns_from_the_leader_when_the_outage_began() {
    let control = with_primary(3, Mode::QuorumSync);
    let seen = primary(&control, 100);
    let mut bench = Bench::new(1, control);
    hears_leader(&mut bench, 1_000, 2);
    let answer = Some(HeartbeatReply { down_ms: 900_000, ..HeartbeatReply::nothing(None) });
    bench.step(1_000, Event::HeartbeatAnswered { to: NodeId(2), sent: at(1_000), answer });
    // PostgreSQL has outlived its node and its lease.
    bench.sees(1_050, seen.clone());
    bench.sees(1_300, down(false, seen));
    bench.step(1_500, Event::Wake);
    assert_eq!(bench.reports().last().map(|report| report.down_ms), Some(900_500));
}

#[test]
fn a_primary_steps_down_if_its_restart_takes_too_long() {
    let mut bench = leased_primary(1_000);
    let seen = bench.core.postgres().cloned().expect("PostgreSQL was observed");
    bench.sees(1_210, shut_down(seen.clone()));
    assert!(matches!(bench.operations()[..], [Operation::Start(StartMode::Primary { .. })]));
    let starting = Observation { process: Process::Starting, flush_lsn: None, ..seen.clone() };
    stay_down(&mut bench, 1_400, 6_200, &starting);
    assert_eq!(bench.operations(), []);
    stay_down(&mut bench, 6_300, 6_300, &starting);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    finish(&mut bench, 6_350);
    bench.actions.clear();
    bench.sees(6_360, down(false, seen));
    assert!(matches!(
        bench.commands()[..],
        [Command::StepDown { epoch: Epoch(1), why: EndReason::PostgresFailed(_), .. }]
    ));
}

/// A hung server cannot restart until it has been killed, by which time the limit would almost have
/// expired.
#[test]
fn the_restart_limit_of_a_hung_server_begins_with_its_end() {
    let mut bench = leased_primary_in(Mode::QuorumSync, 1_000);
    let seen = bench.core.postgres().cloned().expect("PostgreSQL was observed");
    let hung = Observation { process: Process::Hung, ..seen.clone() };
    for ms in [1_220, 1_700, 2_250] {
        bench.sees(ms, hung.clone());
    }
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    finish(&mut bench, 2_260);
    bench.sees(2_270, shut_down(seen.clone()));
    assert!(matches!(bench.operations()[..], [Operation::Start(StartMode::Primary { .. })]));
    let starting = Observation { process: Process::Starting, flush_lsn: None, ..seen };
    stay_down(&mut bench, 2_400, 3_600, &starting);
    assert_eq!(bench.operations(), []);
    stay_down(&mut bench, 3_800, 3_800, &starting);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

/// The only way out is to let the lease expire, so that another member can take over.
#[test]
fn a_primary_that_neither_restarts_nor_stops_renews_no_lease() {
    let mut bench = leased_primary(1_000);
    let seen = bench.core.postgres().cloned().expect("PostgreSQL was observed");
    let stopping = Observation { process: Process::Stopping, ..seen };
    stay_down(&mut bench, 1_400, 6_200, &stopping);
    assert!(renews(&bench));
    stay_down(&mut bench, 6_600, 6_600, &stopping);
    bench.actions.clear();
    bench.step(6_900, Event::Wake);
    assert!(!renews(&bench));
    // The expiry of the lease does not reset the timeout.
    bench.step(9_000, Event::Wake);
    assert!(!renews(&bench));
}

/// A stalled disk can block an operation indefinitely. Renewing the lease would prevent a failover
/// for just as long.
#[test]
fn a_primary_whose_step_down_is_blocked_renews_no_lease() {
    let mut bench = leased_primary(1_000);
    let seen = bench.core.postgres().cloned().expect("PostgreSQL was observed");
    bench.sees(1_210, shut_down(seen.clone()));
    assert!(matches!(bench.operations()[..], [Operation::Start(StartMode::Primary { .. })]));
    stay_down(&mut bench, 1_400, 8_200, &down(false, seen.clone()));
    assert!(renews(&bench));
    stay_down(&mut bench, 8_600, 8_600, &down(false, seen.clone()));
    bench.actions.clear();
    bench.step(8_900, Event::Wake);
    assert!(!renews(&bench));
    // Once the operation completes, the primary steps down, which does not require a lease.
    finish(&mut bench, 20_000);
    bench.actions.clear();
    bench.sees(20_300, down(false, seen));
    assert!(!renews(&bench));
    assert!(matches!(bench.commands()[..], [Command::StepDown { epoch: Epoch(1), .. }]));
}

/// Reports n2's PostgreSQL as down, and fails any attempt to start it. Returns whether the node
/// made an attempt.
fn start_fails(bench: &mut Bench, ms: u64) -> bool {
    bench.sees(ms, down(true, standby(100)));
    let tried = bench.operations() == [Operation::Start(StartMode::Standby { upstream: None })];
    if tried {
        finish_as(bench, ms + 1, fails());
    }
    tried
}

/// There may be no other member to take over, and a full disk may be cleaned up later.
#[test]
fn an_elected_primary_keeps_trying_to_start_postgresql() {
    let mut bench = Bench::new(2, second_elected());
    hears_leader(&mut bench, 0, 3);
    let mut tried = 0;
    for ms in (400..=20_000).step_by(400) {
        renew_lease(&mut bench, ms, ms + 2, 2);
        arm_as_asked(&mut bench, ms + 3);
        let fails = start_fails(&mut bench, ms + 4);
        tried += u32::from(fails && ms > 10_000);
    }
    assert!(tried > 0, "it kept trying while it had a lease");
    // The node also keeps requesting renewals.
    bench.actions.clear();
    bench.step(20_300, Event::Wake);
    assert!(renews(&bench));
}

#[test]
fn a_primary_that_cannot_be_observed_is_stopped_and_steps_down() {
    let mut bench = leased_primary(1_000);
    for ms in [1_210, 1_420, 1_630, 1_840, 2_050] {
        bench.actions.clear();
        fail_observation(&mut bench, ms);
        let why = |a: &&Action| matches!(a, Action::Log(what) if what.contains("too many clients"));
        let said = bench.actions.iter().filter(why).count();
        assert_eq!(said, usize::from(ms == 1_210), "it is logged once");
        assert_eq!(bench.operations(), [], "load may be high for a moment, at {ms}");
    }
    fail_observation(&mut bench, 2_260);
    assert!(!renews(&bench));
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    finish(&mut bench, 2_300);
    assert!(matches!(
        &bench.commands()[..],
        [Command::StepDown { epoch: Epoch(1), why: EndReason::PostgresFailed(why), .. }]
            if why.contains("too many clients")
    ));
}

/// The node was restarted and has never observed its PostgreSQL.
#[test]
fn a_restarted_node_that_cannot_observe_its_primary_steps_down() {
    let mut bench = Bench::new(1, with_primary(3, Mode::Async));
    for ms in [10, 220, 430, 640, 850] {
        fail_observation(&mut bench, ms);
    }
    assert_eq!(bench.operations(), []);
    fail_observation(&mut bench, 1_060);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    bench.actions.clear();
    finish(&mut bench, 1_100);
    assert!(matches!(
        bench.commands()[..],
        [Command::StepDown { epoch: Epoch(1), why: EndReason::PostgresFailed(_), .. }]
    ));
    fail_observation(&mut bench, 1_101);
    assert_eq!(bench.operations(), [], "nothing is still running");
}

#[test]
fn silence_of_the_upstream_needs_no_base_backup() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, standby(100));
    finish(&mut bench, 12);
    bench.actions.clear();
    for ms in (300..600_000).step_by(300) {
        bench.sees(ms, standby(100));
        if bench.core.agent.running.is_some() {
            finish_as(&mut bench, ms, fails());
        }
    }
    assert!(bench.operations().iter().all(|it| matches!(it, Operation::Follow(_))));
}

fn stream_refusal() -> Observation {
    Observation { stream_refusal: Some("the WAL was removed".into()), ..standby(100) }
}

#[test]
fn a_standby_gets_a_base_backup_if_its_upstream_keeps_refusing() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, standby(100));
    finish(&mut bench, 12);
    bench.actions.clear();
    for ms in (300..5_200).step_by(300) {
        bench.sees(ms, stream_refusal());
    }
    assert_eq!(bench.operations(), []);
    bench.sees(5_400, stream_refusal()).confirmed(5_410);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Fast)]);
    finish(&mut bench, 5_500);
    bench.sees(5_600, down(true, standby(100)));
    let said = bench.actions.iter().any(|action| match action {
        Action::Log(line) => line.contains("retained") && line.contains("the WAL was removed"),
        _ => false,
    });
    assert!(said, "{:?}", bench.actions);
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_)]));
}

#[test]
fn a_stream_that_starts_after_all_needs_no_base_backup() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, standby(100));
    finish(&mut bench, 12);
    bench.actions.clear();
    for ms in [300, 3_000, 5_000] {
        bench.sees(ms, stream_refusal());
    }
    bench.sees(5_200, streaming_from(1, 1, 120));
    bench.sees(5_400, stream_refusal());
    assert_eq!(bench.operations(), []);
}

/// n1 has WAL up to LSN 160, but the cluster's history branched off its timeline at 100.
fn diverged() -> (Bench, Observation) {
    let mut control = second_elected();
    let history = vec![origin(1, 1, 0), origin(2, 2, 100)];
    do_it(&mut control, &Command::Promoted { epoch: Epoch(2), system_id: SYSTEM, history });
    (Bench::new(1, control), standby(160))
}

#[test]
fn a_directory_is_given_up_only_while_the_evidence_against_it_holds() {
    let (mut bench, seen) = diverged();
    let mut fails_with = |ms, why: fn(_) -> PostgresError| {
        bench.actions.clear();
        bench.sees(ms, down(true, seen.clone())).confirmed(ms + 2);
        let is_base_backup = matches!(bench.operations()[..], [Operation::BaseBackup(_)]);
        finish_as(&mut bench, ms + 10, Outcome::Failed(why("an error".into())));
        is_base_backup
    };
    assert!(!fails_with(10, PostgresError::Permanent));
    assert!(!fails_with(4_000, PostgresError::Disk));
    assert!(!fails_with(8_000, PostgresError::Permanent), "the disk may explain the first error");
    assert!(!fails_with(12_000, PostgresError::Permanent));
    assert!(fails_with(16_000, PostgresError::Transient));
    assert!(!fails_with(80_000, PostgresError::Permanent), "the cause may be gone");
    assert!(fails_with(84_000, PostgresError::Transient));
}

/// I7.
#[test]
fn diverged_wal_is_announced_before_a_base_backup() {
    let (mut bench, seen) = diverged();
    bench.sees(10, seen.clone()).confirmed(12);
    finish(&mut bench, 20);
    bench.sees(30, down(true, seen.clone()));
    assert!(matches!(bench.operations()[..], [Operation::Stop(_), Operation::Rewind(_)]));
    let outcome = Outcome::Failed(PostgresError::Permanent("no common ancestor".into()));
    finish_as(&mut bench, 40, outcome.clone());
    bench.actions.clear();
    bench.sees(300, down(true, seen.clone()));
    assert!(matches!(bench.operations()[..], [Operation::Rewind(_)]), "it has to fail again");
    finish_as(&mut bench, 310, outcome);
    bench.actions.clear();
    bench.sees(1_000, down(true, seen));
    let said = bench.actions.iter().any(|action| match action {
        Action::AnnounceDivergence(what) => {
            *what == Divergence { from: Lsn(100), to: Some(Lsn(160)) }
        }
        _ => false,
    });
    assert!(said, "{:?}", bench.actions);
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_)]));
}

/// Otherwise the message would be logged, and the operator's hook run, every three seconds.
#[test]
fn a_rewind_that_keeps_failing_is_announced_once_and_keeps_its_role() {
    let (mut bench, seen) = diverged();
    bench.sees(10, seen.clone()).confirmed(12);
    finish(&mut bench, 20);
    bench.actions.clear();
    for ms in (30..20_000).step_by(4_000) {
        bench.sees(ms, down(true, seen.clone())).confirmed(ms + 1);
        assert!(matches!(bench.core.agent.operation(), Some(Operation::Rewind(_))));
        let outcome =
            Outcome::Failed(PostgresError::Transient(diagnostic!("only {} MB are free", ms)));
        finish_as(&mut bench, ms + 2, outcome);
    }
    let count = |is: fn(&&Action) -> bool| bench.actions.iter().filter(is).count();
    assert_eq!(count(|it| matches!(it, Action::AnnounceDivergence(_))), 1);
    assert_eq!(count(|it| matches!(it, Action::AnnounceRole { .. })), 1);
    assert_eq!(count(|it| matches!(it, Action::Warn(line) if line.contains("failed"))), 1);
}

/// Restarting for crash recovery would only lead to another slow shutdown.
#[test]
fn a_slow_stop_before_a_rewind_is_interrupted_once() {
    let (mut bench, seen) = diverged();
    bench.sees(10, seen.clone()).confirmed(12);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Fast)]);
    bench.step(2_020, Event::Wake);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    finish(&mut bench, 2_050);
    bench.sees(2_060, down(false, seen)).confirmed(2_070);
    assert!(matches!(bench.operations()[..], [Operation::Rewind(_)]));
}

/// I7: a partitioned member's control state may be stale, and the primary's history may have
/// changed since.
#[test]
fn no_directory_is_replaced_on_an_outdated_control_state() {
    let (mut bench, seen) = diverged();
    bench.sees(10, seen.clone());
    assert_eq!(bench.operations(), [], "not confirmed yet");
    let asks = |bench: &Bench| {
        let asked = |a: &Action| matches!(a, Action::SendHeartbeat { ask: Ask::IsCurrent, .. });
        bench.actions.iter().filter(|action| asked(action)).count()
    };
    bench.sees(210, seen.clone());
    assert!(asks(&bench) > 0, "{:?}", bench.actions);
    let newer = bench.core.control().version + 1;
    bench.current_version(220, newer).sees(230, seen.clone());
    assert_eq!(bench.operations(), [], "a newer version is current");
    bench.confirmed(300);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Fast)]);
    bench.step(500, Event::Wake);
    assert_eq!(asks(&bench), 0, "it is confirmed");

    let (mut bench, seen) = diverged();
    bench.confirmed(5).sees(3_000, seen);
    assert_eq!(bench.operations(), [], "the confirmation is too old");
}

fn of_other_cluster() -> Observation {
    Observation {
        system_id: Some(SystemId(5)),
        role: ServerRole::Primary,
        history: vec![origin(1, 0, 0)],
        ..standby(9)
    }
}

#[test]
fn a_running_server_of_another_cluster_is_not_touched() {
    let bystander = ControlState::default();
    for control in [bystander, bootstrapped(3, Mode::Async), with_primary(3, Mode::Async)] {
        let mut bench = Bench::new(2, control);
        bench.sees(10, of_other_cluster());
        assert_eq!(bench.operations(), []);
        assert!(!bench.core.findings().is_empty());
        bench.step(300, Event::Control(Arc::new(epoch_ended(3, Mode::Async))));
        bench.sees(310, Observation { process: Process::Hung, ..of_other_cluster() });
        bench.sees(2_310, Observation { process: Process::Hung, ..of_other_cluster() });
        let crashed = down(false, of_other_cluster());
        bench.sees(2_610, crashed);
        assert_eq!(bench.operations(), []);
    }
}

#[test]
fn only_a_database_that_this_cluster_has_created_is_replaced() {
    // The first bootstrap attempts failed, so the first recorded promotion is in epoch 3.
    let mut control = with_primary(3, Mode::Async);
    control.timelines = [(Epoch(3), control.timelines[&Epoch(1)].clone())].into();
    control.timeline_history = vec![origin(1, 3, 0)];
    control.elected.epoch = Epoch(3);
    let operations = |created_by: Option<ClusterId>| {
        let history = vec![origin(1, 1, 0)];
        let mut bench = Bench::new(2, control.clone());
        bench.sees(10, down(true, Observation { history, created_by, ..of_other_cluster() }));
        bench.confirmed(12);
        bench.operations()
    };
    assert!(matches!(operations(Some(control.id))[..], [Operation::BaseBackup(_)]));
    assert_eq!(operations(Some(ClusterId(77))), [], "created by another new cluster");
    assert_eq!(operations(None), [], "no node has created it");
}

/// The server's latest timeline is not recorded, but its first timeline belongs to the cluster.
#[test]
fn a_primary_of_an_unrecorded_epoch_is_fenced() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    let own = Observation {
        role: ServerRole::Primary,
        history: vec![origin(1, 1, 0), origin(2, 7, 50)],
        flush_lsn: Some(Lsn(60)),
        ..standby(60)
    };
    bench.sees(10, own);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

/// The time spent in `initdb` must not be counted as PostgreSQL downtime.
#[test]
fn the_first_primary_may_take_long_to_create_its_database() {
    let mut control = bootstrapped(3, Mode::QuorumSync);
    elect(&mut control, 1, &[]);
    let made = Observation { created_by: Some(control.id), ..down(true, primary(&control, 100)) };
    let mut bench = Bench::new(1, control);
    hears_leader(&mut bench, 1_000, 2);
    renew_lease(&mut bench, 1_000, 1_005, 1);
    arm_as_asked(&mut bench, 1_006);
    bench.sees(1_010, Observation { system_id: None, history: Vec::new(), ..made.clone() });
    let asked = |action: &Action| {
        matches!(action, Action::Postgres { operation: Operation::Initdb(_), .. })
    };
    assert!(bench.actions.iter().any(asked));
    for ms in (1_200..8_000).step_by(200) {
        renew_lease(&mut bench, ms, ms + 5, 1);
        arm_as_asked(&mut bench, ms + 6);
    }
    finish(&mut bench, 8_000);
    bench.sees(8_010, made);
    let operations = bench.operations();
    let started = matches!(operations.last(), Some(Operation::Start(StartMode::Primary { .. })));
    assert!(started, "slowness alone must not release it: {operations:?} {:?}", bench.commands());
}

#[test]
fn without_a_raft_leader_a_running_stream_is_a_sign_of_the_primary() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(5_000, streaming_from(1, 1, 100));
    assert!(bench.core.has_sign_of_primary());
    bench.sees(9_000, Observation { receiver: None, ..streaming_from(1, 1, 100) });
    assert!(!bench.core.has_sign_of_primary());
}

/// Otherwise the member would lose its data directory as soon as it became a standby again.
#[test]
fn a_new_primary_forgets_a_request_to_reinitialize() {
    let first = with_primary(3, Mode::Async);
    let mut bench = Bench::new(2, first);
    bench.sees(10, standby(100));
    let request = RequestId(1);
    bench.step(20, Event::MemberRequest { request, member_request: MemberRequest::Reinitialize });
    assert!(bench.core.agent.member_requests.contains(&MemberRequest::Reinitialize));
    bench.step(30, Event::Control(Arc::new(second_elected())));
    assert!(!bench.core.agent.member_requests.contains(&MemberRequest::Reinitialize));
}

#[test]
fn the_voters_renew_the_lease_while_no_raft_leader_answers() {
    let mut bench = leased_primary(1_000);
    let voters = BTreeSet::from([1, 2, 3].map(NodeId));
    bench.step(1_100, Event::Raft(RaftView { voters: voters.clone(), ..RaftView::default() }));
    let asked = |bench: &Bench| -> Vec<NodeId> {
        let to = |action: &Action| match action {
            Action::SendHeartbeat { to, promise: true, ask: Ask::Renewal(Epoch(1)), .. } => {
                Some(*to)
            }
            _ => None,
        };
        bench.actions.iter().filter_map(to).collect()
    };
    bench.step(1_200, Event::Wake);
    assert_eq!(asked(&bench), [], "the leader may still answer");
    bench.step(1_300, Event::Wake);
    assert_eq!(asked(&bench), [1, 2, 3].map(NodeId));

    let mut promises = |from| {
        let promise = LeasePromise {
            voter: NodeId(from),
            epoch: Epoch(1),
            lease_ms: 1_000,
            voters: voters.clone(),
        };
        let answer = HeartbeatReply { promise: Some(promise), ..HeartbeatReply::nothing(None) };
        let event =
            Event::HeartbeatAnswered { to: NodeId(from), sent: at(1_300), answer: Some(answer) };
        bench.actions.clear();
        bench.step(1_310, event);
        bench.actions.iter().find_map(|action| match action {
            Action::ArmGuard { lease, .. } => Some(lease.until),
            _ => None,
        })
    };
    assert_eq!(promises(1), None, "one of three is not a majority");
    assert_eq!(promises(3), Some(at(2_300)), "the lease is measured from the time of the request");
}
