//! Tests of what happens when an operation or a wait never finishes.

use super::agent::{finish, finish_as};
use super::fixtures::*;
use crate::control::{Command, EndReason, Mode};
use crate::ha::{Activity, Event, MemberRequest, Operation, Report, RequestId};
use crate::health::HealthCode;
use crate::ids::{Epoch, NodeId};
use crate::postgres::{
    Check, CheckFailure, Observation, Outcome, PostgresError, Process, StartMode, StopMode,
};

const KILL: Operation = Operation::Stop(StopMode::Immediate);

/// The core of n2, which is streaming from n1.
fn following() -> Bench {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, standby(100));
    finish(&mut bench, 12);
    bench.sees(20, streaming_from(1, 1, 100));
    bench.actions.clear();
    bench
}

/// Fails every observation in this time range.
fn fail_observations(bench: &mut Bench, ms: std::ops::Range<u64>) {
    for ms in ms.step_by(200) {
        bench.step(ms, Event::Wake);
        if let Some((id, _)) = bench.core.agent.postgres.requested {
            let outcome = Outcome::Failed(PostgresError::Transient("no".into()));
            bench.step(ms, Event::Observed { id, outcome });
        }
    }
}

fn request(bench: &mut Bench, ms: u64, member_request: MemberRequest) {
    bench.step(ms, Event::MemberRequest { request: RequestId(ms), member_request });
}

fn damaged() -> Observation {
    Observation::of_damaged_directory(SYSTEM, "a file is damaged".into())
}

#[track_caller]
fn assert_problem(bench: &Bench, parts: [&str; 2]) {
    let finding = &bench.core.findings()[0];
    let problem = format!("{} {finding}", finding.code);
    assert!(parts.iter().all(|part| problem.contains(part)), "{problem:?}");
}

#[test]
fn a_standby_that_cannot_be_observed_is_stopped_once_and_the_operator_is_told() {
    let mut bench = following();
    fail_observations(&mut bench, 200..40_000);
    assert_eq!(bench.operations(), [], "it may still confirm commits");
    assert_problem(&bench, ["cannot observe PostgreSQL: no", "REPAIR_FAILING"]);
    fail_observations(&mut bench, 40_000..46_000);
    finish(&mut bench, 46_000);
    fail_observations(&mut bench, 46_200..600_000);
    assert_eq!(bench.operations(), [KILL]);
}

#[test]
fn an_operators_requests_work_without_an_observation() {
    let mut bench = following();
    fail_observations(&mut bench, 200..2_000);
    request(&mut bench, 2_000, MemberRequest::Restart);
    finish(&mut bench, 2_010);
    request(&mut bench, 2_020, MemberRequest::Reinitialize);
    bench.confirmed(2_030);
    assert!(matches!(bench.operations()[..], [KILL, Operation::BaseBackup(_)]));
}

#[test]
fn an_operators_request_interrupts_a_start_that_does_not_end() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, Observation { process: Process::Down { clean: true }, ..standby(100) });
    bench.step(61_000, Event::Wake);
    assert_problem(&bench, ["no progress", "REPAIR_FAILING"]);
    request(&mut bench, 61_010, MemberRequest::Reinitialize);
    assert!(matches!(bench.operations()[..], [Operation::Start(_), KILL]));
}

#[test]
fn reinit_interrupts_a_base_backup_only_if_that_hangs() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    bench.sees(10, damaged()).confirmed(12);
    request(&mut bench, 30_000, MemberRequest::Reinitialize);
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_)]));
    request(&mut bench, 70_000, MemberRequest::Reinitialize);
    finish(&mut bench, 70_010);
    bench.sees(70_020, damaged()).confirmed(70_030);
    assert!(matches!(bench.operations()[..], [KILL, Operation::BaseBackup(_)]));
}

#[test]
fn a_member_that_cannot_be_observed_or_is_damaged_reports_no_position() {
    let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
    bench.sees(10, standby(100));
    finish(&mut bench, 12);
    bench.sees(20, standby(100));
    assert_eq!(bench.report().position, Some(position(1, 100)));
    fail_observations(&mut bench, 200..1_600);
    assert_eq!((bench.report().position, bench.report().detached), (None, None));

    let down = Observation { process: Process::Down { clean: true }, ..standby(100) };
    for seen in [damaged(), Observation { history: vec![origin(1, 0, 0)], ..down }] {
        let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
        bench.sees(10, seen);
        assert_eq!((bench.report().position, bench.report().detached), (None, Some(Epoch(1))));
        assert_eq!(bench.operations(), []);
    }
}

#[test]
fn base_backups_that_do_not_help_end_until_an_operator_asks_for_one() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    for ms in (1_000..20_000).step_by(1_000) {
        bench.sees(ms, damaged()).confirmed(ms + 1);
        if bench.core.agent.running.is_some() {
            finish(&mut bench, ms + 2);
        }
    }
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_), Operation::BaseBackup(_)]));
    assert_problem(&bench, ["a file is damaged", "REPAIR_FAILING"]);
    request(&mut bench, 19_100, MemberRequest::Reinitialize);
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_)]));
}

/// Returns a standby whose every base backup has failed with `error` for half a minute.
fn failing_base_backups(error: &PostgresError) -> Bench {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    for ms in (1_000..=30_000).step_by(500) {
        bench.sees(ms, damaged()).confirmed(ms + 1);
        if bench.core.agent.running.is_some() {
            finish_as(&mut bench, ms + 2, Outcome::Failed(error.clone()));
        }
    }
    bench
}

#[test]
fn repeated_failures_of_pg_basebackup_back_off_until_an_operator_asks_for_a_reinit() {
    let mut bench = failing_base_backups(&PostgresError::CopyFailed("read error".into()));
    assert!(bench.actions.iter().any(|it| it.to_string().ends_with("next attempt in 30000 ms")));
    assert_eq!(bench.operations().len(), 6);
    request(&mut bench, 30_100, MemberRequest::Reinitialize);
    assert!(matches!(bench.operations()[..], [Operation::BaseBackup(_)]));
}

#[test]
fn an_unreachable_primary_does_not_lengthen_the_backoff_of_a_base_backup() {
    let mut bench = failing_base_backups(&PostgresError::Transient("no route".into()));
    assert!(bench.operations().len() > 10);
}

#[test]
fn a_standby_that_does_not_stream_is_connected_again_and_then_restarted() {
    let mut bench = following();
    for ms in (200..46_000).step_by(200) {
        bench.sees(ms, standby(100));
        if matches!(bench.core.agent.operation(), Some(Operation::Follow(_))) {
            finish(&mut bench, ms);
        }
        if ms == 20_000 {
            assert_problem(&bench, ["is not streaming from n1", "REPAIR_FAILING"]);
        }
    }
    assert!(matches!(
        bench.operations()[..],
        [Operation::Follow(_), Operation::Stop(StopMode::Fast)]
    ));
}

/// Returns the number of seconds until a standby that never streams starts a base backup. Its disk
/// is full until `room_ms`.
fn second_of_base_backup(room_ms: u64) -> u64 {
    let mut bench = following();
    let mut process = Process::Up;
    for ms in (200..600_000).step_by(200) {
        bench.sees(ms, Observation { process, ..standby(100) }).confirmed(ms + 1);
        let failure = (ms < room_ms).then(|| CheckFailure::Refused("0 MB are free".into()));
        bench.step(ms + 1, Event::Checked { check: Check::Disk, failure });
        if [20_000, 300_000].contains(&ms) && ms < room_ms {
            assert_problem(&bench, ["is not streaming from n1", "0 MB are free"]);
        }
        match bench.core.agent.operation() {
            Some(Operation::BaseBackup(_)) => return ms / 1_000,
            Some(Operation::Stop(_)) => process = Process::Down { clean: true },
            Some(_) => process = Process::Up,
            None => continue,
        }
        finish(&mut bench, ms + 2);
    }
    panic!("no base backup: {:?}", bench.operations());
}

#[test]
fn a_standby_that_does_not_stream_after_a_restart_takes_a_base_backup() {
    assert_eq!(second_of_base_backup(0), 135);
}

#[test]
fn the_wait_for_that_base_backup_begins_only_when_the_disk_has_room() {
    assert_eq!(second_of_base_backup(400_000), 490);
}

#[test]
fn a_standby_that_replays_its_backlog_is_left_alone() {
    let mut bench = following();
    for ms in (200..100_000).step_by(200) {
        bench.sees(ms, standby(ms));
    }
    assert_eq!((bench.operations(), bench.report().findings), (vec![], vec![]));
}

#[test]
fn a_start_that_keeps_failing_names_the_cause_and_the_command() {
    let mut bench = Bench::new(2, with_primary(3, Mode::Async));
    for ms in [1_000, 2_000, 3_000] {
        bench.sees(ms, Observation { process: Process::Down { clean: true }, ..standby(100) });
        assert_eq!(bench.operations(), [Operation::Start(StartMode::Standby { upstream: None })]);
        finish_as(&mut bench, ms, Outcome::Failed(PostgresError::Transient("port in use".into())));
    }
    assert_problem(&bench, ["port in use", "REPAIR_FAILING"]);
}

#[test]
fn the_first_primary_is_not_given_up_while_initdb_runs() {
    let mut control = bootstrapped(3, Mode::Async);
    elect(&mut control, 1, &[]);
    let decide = |problem: Option<&str>| {
        let mut coordinator = leading(&control);
        let activity = Some(Activity { what: "initdb".into(), for_ms: 90_000, progress: None });
        let findings =
            Vec::from_iter(problem.map(|it| HealthCode::MemberBlocked.on(NodeId(1), it)));
        let empty = |node| Report { system_id: None, replay_lsn: None, ..detached(node, 0) };
        for report in [Report { activity, findings, leased: true, ..empty(1) }, empty(2)] {
            coordinator.on_report(report, at(90_000));
        }
        let command = next_command(&mut coordinator, 90_000);
        matches!(command, Some(Command::EndEpoch { why: EndReason::NotPromoted, .. }))
    };
    assert!(!decide(None));
    assert!(decide(Some("initdb failed")));
}
