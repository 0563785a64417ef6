//! Tests of how the agent manages its member's PostgreSQL.

use std::sync::Arc;

use super::fixtures::*;
use crate::control::{Command, ControlState, EndReason, Mode};
use crate::ha::core::RETRY_MIN;
use crate::ha::{
    Action, Event, GuardDeadline, HeartbeatReply, Lease, Operation, OperationResult, RaftView, Role,
};
use crate::ids::{Epoch, Lsn, NodeId, Term};
use crate::postgres::{Observation, Outcome, Process, ServerRole, StartMode, StopMode};

pub(super) fn hears_leader(bench: &mut Bench, ms: u64, leader: u64) {
    let view = RaftView { term: Term(1), leader: Some(NodeId(leader)), ..RaftView::default() };
    bench.step(ms, Event::Raft(view));
}

pub(super) fn renew_lease(bench: &mut Bench, sent_ms: u64, now_ms: u64, epoch: u64) {
    let answer = HeartbeatReply {
        heard: true,
        renewed: Some(Epoch(epoch)),
        lease_ms: 2_000,
        ..HeartbeatReply::nothing(Some(NodeId(2)))
    };
    let event = Event::HeartbeatAnswered { to: NodeId(2), sent: at(sent_ms), answer: Some(answer) };
    bench.step(now_ms, event);
}

pub(super) fn arm_as_asked(bench: &mut Bench, ms: u64) {
    let asked = bench.actions.iter().rev().find_map(|action| match action {
        Action::ArmGuard { id, lease, .. } => Some((*id, *lease)),
        _ => None,
    });
    let (id, lease) = asked.expect("the guard is armed at every renewal");
    bench.step(ms, Event::GuardArmed { id, lease, ok: true });
}

pub(super) fn finish(bench: &mut Bench, ms: u64) {
    finish_as(bench, ms, Outcome::Done(OperationResult::Plain));
}

pub(super) fn finish_as(bench: &mut Bench, ms: u64, outcome: Outcome<OperationResult>) {
    let id = bench.core.agent.running.as_ref().expect("an operation is in progress").id;
    bench.step(ms, Event::OperationDone { id, outcome });
}

/// Detaches a standby that may still have an upstream configured.
fn detach(bench: &mut Bench, ms: u64) {
    bench.sees(ms, standby(101));
    assert_eq!(bench.operations(), [Operation::Detach], "an upstream may be configured");
    finish(bench, ms + 1);
}

/// n2 has been elected in epoch 2, but has not been promoted yet.
pub(super) fn second_elected() -> ControlState {
    let mut control = epoch_ended(3, Mode::Async);
    elect_second(&mut control);
    control
}

/// When `leased_primary(1_000)` is killed, unless its lease is renewed.
pub(super) const KILLED_AT: u64 = 18_000;

/// n1 as the primary of epoch 1, with a lease that was requested at `sent_ms`.
pub(super) fn leased_primary(sent_ms: u64) -> Bench {
    leased_primary_in(Mode::Async, sent_ms)
}

pub(super) fn leased_primary_in(mode: Mode, sent_ms: u64) -> Bench {
    let control = with_primary(3, mode);
    let seen = primary(&control, 100);
    let mut bench = Bench::new(1, control);
    hears_leader(&mut bench, sent_ms, 2);
    renew_lease(&mut bench, sent_ms, sent_ms + 5, 1);
    arm_as_asked(&mut bench, sent_ms + 6);
    bench.actions.clear();
    bench.sees(sent_ms + 10, seen);
    bench
}

#[test]
fn an_elected_primary_without_a_lease_is_not_promoted() {
    let mut bench = Bench::new(2, second_elected());
    detach(&mut bench, 10);
    bench.sees(20, standby(100));
    assert_eq!(bench.operations(), []);
    assert_eq!(bench.core.role(), Role::Preparing);
}

#[test]
fn a_lease_counts_only_once_the_guard_is_armed() {
    let control = second_elected();
    let target = control.sync.setting().expect("a target");
    let mut bench = Bench::new(2, control);
    hears_leader(&mut bench, 0, 3);
    detach(&mut bench, 2);
    renew_lease(&mut bench, 5, 10, 2);
    bench.sees(20, standby(100));
    assert!(
        !bench.actions.iter().any(|a| matches!(a, Action::Postgres { .. })),
        "the guard has not answered yet"
    );
    arm_as_asked(&mut bench, 30);
    assert_eq!(bench.operations(), [Operation::Promote(target)]);
}

#[test]
fn without_a_guard_there_is_no_lease() {
    let mut bench = Bench::new(2, second_elected());
    detach(&mut bench, 2);
    renew_lease(&mut bench, 5, 10, 2);
    let lease = Lease { epoch: Epoch(2), until: at(2_000) };
    let id = crate::ids::ActionId(1_000);
    bench.step(11, Event::GuardArmed { id, lease, ok: false });
    bench.sees(20, standby(100));
    assert_eq!(bench.operations(), []);
}

#[test]
fn a_lease_is_counted_from_when_it_was_requested() {
    let bench = leased_primary(1_000);
    assert_eq!(bench.core.lease().expect("a lease").until, at(3_000));
}

#[test]
fn a_primary_without_a_lease_is_killed_only_after_unresponsive_ms() {
    let mut bench = leased_primary(1_000);
    bench.actions.clear();
    bench.step(3_000, Event::Wake);
    assert_eq!(bench.core.role(), Role::Fencing);
    bench.step(KILLED_AT - 1, Event::Wake);
    assert_eq!(bench.operations(), []);
    bench.step(KILLED_AT, Event::Wake);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

#[test]
fn a_primary_continues_if_its_expired_lease_is_renewed() {
    let mut bench = leased_primary(1_000);
    bench.step(3_000, Event::Wake);
    renew_lease(&mut bench, 3_100, 3_105, 1);
    arm_as_asked(&mut bench, 3_106);
    assert_eq!((bench.core.role(), bench.operations()), (Role::Primary, vec![]));
}

#[test]
fn a_primary_is_killed_as_soon_as_its_epoch_ends() {
    let mut bench = leased_primary(1_000);
    bench.actions.clear();
    bench.step(1_100, Event::Control(Arc::new(epoch_ended(3, Mode::Async))));
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

#[test]
fn the_guard_is_disarmed_after_postgresql_was_seen_down() {
    let mut bench = leased_primary(1_000);
    bench.step(KILLED_AT, Event::Wake);
    finish(&mut bench, KILLED_AT + 100);
    bench.actions.clear();
    let down = Observation {
        process: Process::Down { clean: false },
        role: ServerRole::Primary,
        flush_lsn: None,
        ..standby(100)
    };
    bench.sees(KILLED_AT + 150, down);
    assert!(bench.actions.contains(&Action::DisarmGuard { epoch: Epoch(1) }));
}

#[test]
fn a_restarted_node_takes_the_lease_from_its_guard() {
    let control = with_primary(3, Mode::Async);
    let seen = primary(&control, 100);
    let mut bench = Bench::new(1, control);
    let armed = GuardDeadline { epoch: Epoch(1), deadline: at(1_450), until: at(1_500) };
    bench.step(5, Event::Started { armed: Some(armed) });
    bench.sees(10, seen);
    assert_eq!(bench.operations(), []);
    assert_eq!(bench.core.role(), Role::Primary);
}

#[test]
fn a_restarted_node_without_a_lease_waits_for_one_before_it_kills_its_primary() {
    let control = with_primary(3, Mode::Async);
    let seen = primary(&control, 100);
    let mut bench = Bench::new(1, control);
    bench.sees(10, seen.clone());
    assert_eq!(bench.operations(), []);
    bench.sees(15_010, seen);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

#[test]
fn a_standby_detaches_before_it_reports_its_wal_position() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    hears_leader(&mut bench, 1, 3);
    bench.sees(10, streaming_from(1, 1, 100));
    finish(&mut bench, 12); // A restarted node repeats `Follow`.
    bench.sees(15, streaming_from(1, 1, 100));
    bench.actions.clear();
    bench.step(100, Event::Control(Arc::new(epoch_ended(3, Mode::Async))));
    bench.sees(110, streaming_from(1, 1, 120));
    assert!(bench.reports().iter().all(|report| report.detached.is_none()));
    assert_eq!(bench.operations(), [Operation::Detach]);
    finish(&mut bench, 120);
    bench.sees(130, standby(140));
    let promised = bench.reports().into_iter().find(|r| r.detached == Some(Epoch(1)));
    assert_eq!(promised.expect("a report").position, Some(position(1, 140)));
}

#[test]
fn a_restored_standby_is_no_evidence_of_what_was_committed() {
    let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
    bench.sees(10, Observation { restored: true, ..standby(140) });
    finish(&mut bench, 12); // Completes `Detach`.
    bench.sees(20, Observation { restored: true, ..standby(140) });
    assert!(bench.reports().iter().all(|report| report.position.is_none()));
    assert!(bench.reports().iter().all(|report| report.detached.is_none()));
    bench.sees(1_000, standby(180));
    let promised = bench.reports().into_iter().find(|report| report.detached == Some(Epoch(1)));
    assert_eq!(promised.expect("a report").position, Some(position(1, 180)));
}

#[test]
fn a_directory_from_before_a_restore_has_no_wal_position() {
    let history = vec![origin(1, 0, 0), origin(2, 1, 50), origin(8, 7, 90)];
    let stale = Observation { history, ..standby(140) };
    let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
    bench.sees(10, stale.clone());
    finish(&mut bench, 12); // Completes `Detach`.
    bench.sees(20, stale);
    assert_eq!((bench.report().detached, bench.report().position), (Some(Epoch(1)), None));
}

#[test]
fn a_crashed_standby_recovers_before_it_reports_its_wal_position() {
    let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
    let crashed =
        Observation { process: Process::Down { clean: false }, flush_lsn: None, ..standby(0) };
    bench.sees(10, crashed);
    assert!(bench.reports().iter().all(|report| report.detached.is_none()));
    assert_eq!(bench.operations(), [Operation::Start(StartMode::Standby { upstream: None })]);
}

#[test]
fn a_standby_with_more_wal_waits_until_the_new_timeline_is_recorded() {
    let mut bench = Bench::new(3, second_elected());
    detach(&mut bench, 10);
    bench.sees(20, standby(101));
    assert_eq!(bench.operations(), []);
}

#[test]
fn a_former_primary_with_more_wal_is_stopped_and_rewound() {
    let mut control = second_elected();
    let history = vec![origin(1, 1, 0), origin(2, 2, 100)];
    do_it(&mut control, &Command::Promoted { epoch: Epoch(2), system_id: SYSTEM, history });
    let mut bench = Bench::new(1, control);
    bench.sees(10, Observation { flush_lsn: Some(crate::ids::Lsn(160)), ..standby(160) });
    bench.confirmed(12);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Fast)]);
    finish(&mut bench, 20);
    let down = Observation { process: Process::Down { clean: true }, ..standby(160) };
    bench.sees(30, down);
    assert!(matches!(bench.operations()[..], [Operation::Rewind(_)]));
}

/// I7.
#[test]
fn diverged_wal_is_announced_before_it_is_retained() {
    let mut control = second_elected();
    let history = vec![origin(1, 1, 0), origin(2, 2, 100)];
    do_it(
        &mut control,
        &Command::Promoted { epoch: Epoch(2), system_id: SYSTEM, history: history.clone() },
    );
    let tail = Observation {
        process: Process::Down { clean: true },
        role: ServerRole::Primary,
        ..standby(160)
    };
    let tells = |seen: &Observation| {
        let mut bench = Bench::new(1, control.clone());
        bench.sees(10, seen.clone()).confirmed(12);
        let told = bench.actions.iter().find_map(|action| match action {
            Action::AnnounceDivergence(told) => Some((told.from.0, told.to.map(|to| to.0))),
            _ => None,
        });
        (told, bench.operations())
    };
    let (told, operations) = tells(&tail);
    assert!(matches!(operations[..], [Operation::Rewind(_)]));
    assert_eq!(told, Some((100, Some(160))));
    let apart = Observation { flush_lsn: None, history: vec![origin(1, 9, 0)], ..tail.clone() };
    let (told, operations) = tells(&apart);
    assert!(matches!(operations[..], [Operation::BaseBackup(_)]));
    assert_eq!(told, Some((0, None)));
    let (told, _) = tells(&Observation { history, ..tail });
    assert_eq!(told, None);
}

/// After a rewind, for example, the WAL that the source wrote in the meantime must be streamed.
#[test]
fn a_directory_that_lacks_wal_starts_only_with_a_primary_as_upstream() {
    let lacking = Observation {
        process: Process::Down { clean: true },
        complete: false,
        flush_lsn: None,
        ..standby(0)
    };
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, lacking.clone());
    let [Operation::Start(StartMode::Standby { upstream: Some(from) })] = &bench.operations()[..]
    else {
        panic!("it starts behind the primary");
    };
    assert_eq!((from.node, from.epoch), (NodeId(1), Epoch(1)));
    // Once the epoch has ended, no more WAL will arrive from that primary.
    bench.step(20, Event::Control(Arc::new(epoch_ended(3, Mode::Async))));
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
    bench.sees(10, lacking.clone());
    assert_eq!(bench.operations(), []);
    let report = bench.report();
    assert_eq!((report.detached, report.position), (Some(Epoch(1)), None), "no wait is needed");
    bench.sees(300, Observation { process: Process::Starting, ..lacking });
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

/// The successor's timeline has the same ID, so `pg_rewind` would find nothing to do.
#[test]
fn the_same_timeline_number_from_another_epoch_needs_a_base_backup() {
    let mut control = second_elected();
    let history = vec![origin(1, 1, 0), origin(2, 2, 100)];
    do_it(&mut control, &Command::Promoted { epoch: Epoch(2), system_id: SYSTEM, history });
    let mut bench = Bench::new(3, control);
    let history = vec![origin(1, 1, 0), origin(2, 9, 100)];
    bench.sees(10, Observation { process: Process::Down { clean: true }, history, ..standby(160) });
    bench.confirmed(12);
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_)]));
}

#[test]
fn a_database_of_another_cluster_is_left_alone() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    let foreign = Observation {
        system_id: Some(crate::ids::SystemId(5)),
        history: vec![origin(1, 0, 0)],
        ..standby(9)
    };
    bench.sees(10, foreign);
    assert_eq!(bench.operations(), []);
    assert!(bench.core.findings()[0].detail.reveal().contains("another cluster"));
}

#[test]
fn clients_connect_after_the_standbys_have_the_recovered_wal() {
    let control = with_primary(3, Mode::QuorumSync);
    let closed = Observation { accepts_clients: false, ..primary(&control, 500) };
    let mut bench = Bench::new(1, control);
    renew_lease(&mut bench, 5, 10, 1);
    arm_as_asked(&mut bench, 11);
    bench.actions.clear();
    bench.sees(20, closed.clone());
    assert_eq!(bench.operations(), []);
    let stream = crate::postgres::AttachedStandby {
        node: NodeId(2),
        epoch: Epoch(1),
        flush_lsn: crate::ids::Lsn(499),
    };
    bench.sees(220, Observation { attached_standbys: vec![stream], ..closed.clone() });
    assert_eq!(bench.operations(), []);
    let stream = crate::postgres::AttachedStandby { flush_lsn: crate::ids::Lsn(500), ..stream };
    bench.sees(420, Observation { attached_standbys: vec![stream], ..closed });
    assert_eq!(bench.operations(), [Operation::AcceptClients]);
}

#[test]
fn a_review_during_the_pause_after_a_failure_does_not_postpone_the_retry() {
    let mut bench = leased_primary(1_000);
    let closed = Observation { accepts_clients: false, ..primary(bench.core.control(), 100) };
    bench.sees(1_200, closed.clone());
    renew_lease(&mut bench, 1_200, 1_200, 1);
    let id = bench.core.agent.running.as_ref().expect("the server is being opened").id;
    bench.step(1_201, Event::OperationDone { id, outcome: Outcome::Unknown });
    let retry_at = bench.core.next_wake();

    bench.core.cx.review_agent_at(at(1_205));
    bench.sees(1_205, closed);

    assert_eq!(retry_at, Some(at(1_201) + RETRY_MIN));
    assert_eq!(bench.core.next_wake(), retry_at);
}

#[test]
fn a_crashed_primary_steps_down_and_restarts_as_a_standby() {
    let mut control = with_primary(3, Mode::Async);
    let down = Observation {
        process: Process::Down { clean: false },
        flush_lsn: None,
        ..primary(&control, 100)
    };
    let mut bench = leased_primary(1_000);
    bench.actions.clear();
    bench.sees(1_300, down.clone());
    let commands = bench.commands();
    let [step_down @ Command::StepDown { why: EndReason::PostgresStopped, .. }] = &commands[..]
    else {
        panic!("it does not step down: {commands:?}");
    };
    do_it(&mut control, step_down);
    bench.step(1_310, Event::Control(control.into()));
    bench.sees(1_320, down);
    assert_eq!(bench.operations(), [Operation::Start(StartMode::Standby { upstream: None })]);
}

pub(super) fn elect_second(control: &mut crate::control::ControlState) {
    elect(control, 2, &[(2, 100)]);
}

#[test]
fn a_restarted_node_interrupts_a_stop_that_never_ends() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    let stopping = Observation { process: Process::Stopping, ..standby(100) };
    bench.sees(10, stopping.clone());
    assert_eq!(bench.operations(), []);
    for ms in [410, 1_210, 2_010] {
        bench.sees(ms, stopping.clone());
    }
    assert_eq!(bench.operations(), []);
    bench.sees(2_211, stopping);
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
}

/// The data directory may be replaced before the next start.
#[test]
fn a_stopped_primary_does_not_say_which_wal_clients_wait_for() {
    let mut bench = leased_primary(100);
    let mut down = bench.core.postgres().cloned().expect("PostgreSQL was observed");
    down.process = Process::Down { clean: true };
    down.flush_lsn = Some(Lsn(9_000));
    down.accepts_clients = false;
    bench.sees(120, down);
    assert_eq!(bench.core.agent.state.primary().unwrap().recovered_wal_end, None);
}

/// I3: an operation with an unknown outcome may still change the synchronous standbys.
#[test]
fn synchronous_standbys_are_reported_only_if_no_others_can_come_into_force() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let both = primary(&control, 100);
    let version = control.sync.version;
    let target = sync_standbys(&control, 1, &[2]);
    let narrow = Command::ProposeSync { epoch: Epoch(1), version, target: target.clone().into() };
    do_it(&mut control, &narrow);
    let alone = Observation { sync: target.clone(), ..both };
    let mut bench = Bench::new(1, control);
    hears_leader(&mut bench, 1, 2);
    renew_lease(&mut bench, 5, 10, 1);
    arm_as_asked(&mut bench, 11);
    bench.actions.clear();
    // The set appears to be in effect, but the node may have configured a different one just before
    // it restarted.
    bench.sees(20, alone.clone());
    let reported = |bench: &Bench| bench.reports().last().expect("a report").sync.clone();
    bench.step(220, Event::Wake);
    assert_ne!(reported(&bench), target);
    assert_eq!(bench.operations(), [Operation::SetSyncStandbys(target.clone())]);
    finish_as(&mut bench, 230, Outcome::Unknown);
    bench.sees(430, alone.clone());
    assert_ne!(reported(&bench), target);
    assert_eq!(bench.operations(), [Operation::SetSyncStandbys(target.clone())]);
    finish(&mut bench, 440);
    bench.sees(640, alone);
    bench.step(850, Event::Wake);
    assert_eq!(reported(&bench), target);
    assert_eq!(bench.operations(), []);
}

/// The node started the promotion before it was restarted.
#[test]
fn a_pending_promotion_is_stopped_after_its_epoch_has_ended() {
    let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
    bench.sees(10, Observation { promoting: Some(Epoch(1)), ..standby(160) });
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    assert!(bench.reports().iter().all(|report| report.detached.is_none()));
}

pub(super) fn down() -> Observation {
    Observation { process: Process::Down { clean: false }, flush_lsn: None, ..standby(100) }
}

fn disarms(bench: &Bench) -> bool {
    bench.actions.iter().any(|action| matches!(action, Action::DisarmGuard { .. }))
}

#[test]
fn an_observation_from_before_a_stop_does_not_bring_the_server_back() {
    let mut bench = leased_primary(1_000);
    let running = bench.core.agent.postgres.last().cloned().unwrap();
    bench.step(KILLED_AT, Event::Wake);
    finish(&mut bench, KILLED_AT + 10);
    bench.answer_observation(KILLED_AT + 20, running);
    assert!(bench.report().process.is_down());
}

/// The late result belongs to an earlier request, so it is older than it appears.
#[test]
fn a_late_observation_is_dropped() {
    let mut bench = leased_primary(1_000);
    bench.step(1_211, Event::Wake);
    let (given_up, _) = bench.core.agent.postgres.requested.expect("an observation is in progress");
    renew_lease(&mut bench, 2_500, 2_505, 1);
    arm_as_asked(&mut bench, 2_506);
    bench.step(3_300, Event::Wake);
    let (asked_again, _) =
        bench.core.agent.postgres.requested.expect("an observation is in progress");
    assert_ne!(given_up, asked_again);
    let outcome = Outcome::Done(Box::new(down()));
    bench.step(3_310, Event::Observed { id: given_up, outcome });
    assert!(bench.core.postgres().expect("PostgreSQL was observed").may_write());
}

#[test]
fn only_an_observation_after_the_last_operation_disarms_the_guard() {
    let mut bench = leased_primary(1_000);
    bench.step(KILLED_AT - 1, Event::Wake);
    let (early, _) = bench.core.agent.postgres.requested.expect("an observation is in progress");
    bench.step(KILLED_AT, Event::Wake);
    finish(&mut bench, KILLED_AT + 100);
    bench.actions.clear();
    bench.step(
        KILLED_AT + 110,
        Event::Observed { id: early, outcome: Outcome::Done(Box::new(down())) },
    );
    assert!(!disarms(&bench), "the observation is older than the stop");
    bench.answer_observation(KILLED_AT + 120, down());
    assert!(disarms(&bench));
}

/// Otherwise the guard would kill the subsequent rewind.
#[test]
fn a_former_primary_disarms_its_guard_before_its_lease_ends() {
    let mut bench = leased_primary(1_000);
    bench.step(1_100, Event::Control(Arc::new(epoch_ended(3, Mode::Async))));
    finish(&mut bench, 1_150);
    bench.actions.clear();
    bench.answer_observation(1_160, down());
    bench.answer_observation(1_170, down());
    assert!(disarms(&bench));
    assert_eq!(bench.core.lease(), None);
}

#[test]
fn a_primary_that_restarts_keeps_its_guard_armed() {
    let mut bench = leased_primary(1_000);
    let control = with_primary(3, Mode::Async);
    bench.actions.clear();
    bench.sees(1_300, Observation { process: down().process, ..primary(&control, 100) });
    assert!(!disarms(&bench));
    assert!(bench.core.lease().is_some());
}

/// The guard handles requests in order, so the disarm has superseded the earlier deadline.
#[test]
fn an_old_answer_of_a_disarmed_guard_gives_no_lease() {
    let mut bench = leased_primary(1_000);
    renew_lease(&mut bench, 1_050, 1_060, 1);
    bench.step(1_100, Event::Control(Arc::new(epoch_ended(3, Mode::Async))));
    finish(&mut bench, 1_150);
    bench.answer_observation(1_160, down());
    bench.answer_observation(1_170, down());
    assert!(disarms(&bench));
    arm_as_asked(&mut bench, 1_180);
    assert_eq!(bench.core.lease(), None);
}

/// I5: after a promotion, the last observation still shows a standby.
#[test]
fn a_promoted_standby_is_fenced_even_if_no_observation_shows_it() {
    for outcome in [Outcome::Done(OperationResult::Plain), Outcome::Unknown] {
        let mut control = second_elected();
        let mut bench = Bench::new(2, control.clone());
        hears_leader(&mut bench, 0, 3);
        detach(&mut bench, 2);
        renew_lease(&mut bench, 5, 10, 2);
        arm_as_asked(&mut bench, 11);
        bench.actions.clear();
        bench.sees(25, standby(100));
        assert!(matches!(bench.operations()[..], [Operation::Promote(_)]));
        finish_as(&mut bench, 300, outcome);
        let end_epoch = Command::EndEpoch {
            epoch: Epoch(2),
            why: EndReason::NotPromoted,
            down: Default::default(),
        };
        do_it(&mut control, &end_epoch);
        bench.step(310, Event::Control(Arc::new(control)));
        assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    }
}

/// The outcome of the promotion is unknown, so observing a standby proves nothing.
#[test]
fn a_standby_that_may_still_be_promoted_does_not_report_itself_detached() {
    let mut control = second_elected();
    let mut bench = Bench::new(2, control.clone());
    hears_leader(&mut bench, 0, 3);
    detach(&mut bench, 2);
    renew_lease(&mut bench, 5, 10, 2);
    arm_as_asked(&mut bench, 11);
    bench.sees(25, standby(100));
    finish_as(&mut bench, 300, Outcome::Unknown);
    bench.answer_observation(310, standby(100));
    do_it(
        &mut control,
        &Command::EndEpoch {
            epoch: Epoch(2),
            why: EndReason::NotPromoted,
            down: Default::default(),
        },
    );
    bench.actions.clear();
    bench.step(320, Event::Control(Arc::new(control)));
    assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    finish(&mut bench, 330);
    bench.sees(350, Observation { process: Process::Down { clean: true }, ..standby(100) });
    assert!(bench.reports().iter().any(|report| report.detached == Some(Epoch(2))));
}

/// n2 has been elected as the first primary of a cluster that is adopting its database.
fn adopting() -> ControlState {
    let mut control = bootstrapped(3, Mode::Async);
    control.system_id = Some(SYSTEM);
    elect(&mut control, 2, &[]);
    control
}

/// The core of n2 in the `adopting` state, holding a lease.
fn leased_first_primary() -> Bench {
    let mut bench = Bench::new(2, adopting());
    hears_leader(&mut bench, 5, 1);
    renew_lease(&mut bench, 5, 6, 1);
    arm_as_asked(&mut bench, 7);
    bench.actions.clear();
    bench
}

fn adopted(flush_lsn: u64) -> Observation {
    Observation { history: vec![origin(1, 0, 0)], ..standby(flush_lsn) }
}

#[test]
fn an_adopted_database_is_promoted_like_any_other() {
    let mut bench = leased_first_primary();
    let down = Observation {
        process: Process::Down { clean: true },
        role: ServerRole::Primary,
        ..adopted(100)
    };
    bench.sees(10, down);
    assert_eq!(bench.operations(), [Operation::Start(StartMode::Standby { upstream: None })]);
    finish(&mut bench, 20);
    bench.sees(30, adopted(100));
    assert!(matches!(bench.operations()[..], [Operation::Promote(_)]));
}

#[test]
fn an_empty_directory_does_not_replace_an_adopted_database() {
    let mut bench = leased_first_primary();
    bench.sees(10, Observation::of_empty_directory());
    assert!(matches!(bench.commands()[..], [Command::StepDown { .. }]));
}

/// The standby's copy has neither the roles nor the settings that the cluster needs.
#[test]
fn a_standby_of_an_adopted_database_gets_a_base_backup() {
    let mut control = adopting();
    let history = vec![origin(1, 0, 0), origin(2, 1, 100)];
    do_it(&mut control, &Command::Promoted { epoch: Epoch(1), system_id: SYSTEM, history });
    let mut bench = Bench::new(3, control);
    let down = Observation { process: Process::Down { clean: true }, ..adopted(90) };
    bench.sees(10, down).confirmed(12);
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_)]));
}
