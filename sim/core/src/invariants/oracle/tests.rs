//! Tests of how the oracle combines the checks.

use super::super::testing::{commit, ms, origin, primary, rows, standby, state, sync_commit};
use super::*;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::SystemId;

fn oracle() -> Oracle {
    Oracle::new(|| ms(100))
}

fn became(server: u64, epoch: u64, numbers: &[u64]) -> Fact {
    Fact::BecamePrimary {
        server: NodeId(server),
        epoch: Epoch(epoch),
        history: vec![origin(u32::try_from(epoch).expect("small"), epoch, 0)],
        system_id: SystemId(1),
        rows: rows(numbers),
    }
}

fn elect(oracle: &Oracle, version: u64, epoch: u64, primary: u64) {
    oracle.control(NodeId(primary), &Arc::new(state(version, epoch, Some(primary))));
    oracle.lease(NodeId(primary), Epoch(epoch), ms(10_000));
}

#[test]
fn a_correct_failover_has_no_violations() {
    let oracle = oracle();
    elect(&oracle, 2, 1, 1);
    oracle.fact(became(1, 1, &[]));
    oracle.fact(Fact::Acknowledged(sync_commit(10, 1, 1, 1)));
    oracle.fact(Fact::ProcessEnded {
        server: NodeId(1),
        role: pg_replica_protocol::postgres::ServerRole::Primary,
        by: "guard",
    });
    oracle.control(NodeId(2), &Arc::new(state(3, 1, None)));
    elect(&oracle, 4, 2, 2);
    oracle.fact(became(2, 2, &[1]));
    oracle.fact(Fact::Acknowledged(sync_commit(20, 2, 2, 2)));
    oracle.control(NodeId(3), &Arc::new(state(4, 2, Some(2))));
    let servers = [2, 3].map(NodeId).into();
    oracle.healed(Healed { at: ms(0), within: ms(50), servers });
    oracle.tick(&WorldView { servers: vec![primary(2, 2), standby(3, 2, 2)] });
    oracle.finish(Some((NodeId(2), Epoch(2), &rows(&[1, 2]))), true);
    assert_eq!(oracle.findings().violations, Vec::new());
    assert_eq!(oracle.recovered_at(), Some(ms(100)));
    let summary = oracle.summary();
    assert_eq!((summary.acknowledged, summary.primaries.len(), summary.lost_rows), (2, 2, 0));
    assert_eq!(oracle.reached().count(RareState::PromotionBeforeOldPrimaryStopped), 0);
}

#[test]
fn a_second_writer_violates_several_invariants_and_each_is_reported() {
    let oracle = oracle();
    elect(&oracle, 2, 1, 1);
    oracle.fact(became(1, 1, &[]));
    elect(&oracle, 4, 2, 2);
    oracle.fact(became(2, 2, &[]));
    oracle.fact(Fact::Acknowledged(commit(20, 2, 2, 1)));
    oracle.fact(Fact::Acknowledged(commit(10_001, 1, 1, 2)));
    let broken: Vec<Check> = oracle.findings().violations.iter().map(|v| v.invariant).collect();
    assert_eq!(broken, [Check::I1, Check::I5]);
    assert_eq!(oracle.violations_total(), 2);
}

#[test]
fn a_freeze_is_exempt_only_if_it_stopped_the_clock() {
    let exempt_until = |since, lease_end, with_clock| {
        let oracle = oracle();
        oracle.lease(NodeId(1), Epoch(1), ms(lease_end));
        oracle.thawed(NodeId(1), ms(since), with_clock);
        let inner = oracle.lock();
        let covers = |at| inner.exemptions.covers(NodeId(1), ms(at));
        (0..1_000).filter(|at| covers(*at)).max()
    };
    assert_eq!(exempt_until(10, 400, false), None);
    assert_eq!(exempt_until(10, 90, false), None);
    assert_eq!(exempt_until(10, 400, true), Some(490));
}

#[test]
fn freezes_with_the_clock_during_one_lease_add_up() {
    let oracle = oracle();
    oracle.lease(NodeId(1), Epoch(1), ms(400));
    for since in [10, 80] {
        oracle.thawed(NodeId(1), ms(since), true);
    }
    let covers = |at| oracle.lock().exemptions.covers(NodeId(1), ms(at));
    assert!(covers(510) && !covers(511));
}

#[test]
fn a_row_that_is_missing_at_the_end_is_reported() {
    let oracle = oracle();
    let mut quorum_sync = state(2, 1, Some(1));
    quorum_sync.settings.mode = Mode::QuorumSync;
    oracle.control(NodeId(1), &Arc::new(quorum_sync));
    oracle.lease(NodeId(1), Epoch(1), ms(10_000));
    oracle.fact(Fact::Acknowledged(sync_commit(10, 1, 1, 1)));
    oracle.finish(Some((NodeId(1), Epoch(1), &[])), true);
    let first = oracle.first_violation().expect("a lost row");
    assert_eq!(first.invariant, Check::I3);
}

#[test]
fn a_member_that_applies_old_states_late_is_correct() {
    let oracle = oracle();
    let states: Vec<Arc<ControlState>> = [(2, 1, Some(1)), (3, 1, None), (4, 2, Some(2))]
        .into_iter()
        .map(|(version, epoch, primary)| Arc::new(state(version, epoch, primary)))
        .collect();
    for (node, last) in [(2, 3), (3, 1), (1, 3), (3, 3)] {
        for state in &states[..last] {
            if node != 3 || last == 1 || state.version > 2 {
                oracle.control(NodeId(node), state);
            }
        }
    }
    assert_eq!(oracle.findings().violations, Vec::new());
    assert_eq!(oracle.newest().version, 4);
}
