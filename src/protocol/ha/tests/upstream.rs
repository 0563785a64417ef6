//! Tests of what must wait until a standby's configured upstream has been cleared.

use std::sync::Arc;

use super::agent::{
    arm_as_asked, down, elect_second, finish, finish_as, hears_leader, renew_lease, second_elected,
};
use super::fixtures::*;
use crate::control::{Command, EndReason, Mode, Writes};
use crate::ha::{Event, IdentityStatus, Operation};
use crate::ids::{Epoch, NodeId};
use crate::postgres::{Observation, Outcome, PostgresError, Process, StopMode};

/// I3: between two connection attempts no WAL receiver is visible, and the next attempt may
/// succeed.
#[test]
fn a_restarted_node_detaches_its_standby_although_nothing_streams() {
    let mut bench = Bench::new(2, epoch_ended(3, Mode::QuorumSync));
    hears_leader(&mut bench, 1, 3);
    bench.sees(10, standby(100));
    assert!(bench.reports().iter().all(|report| report.detached.is_none()));
    assert_eq!(bench.operations(), [Operation::Detach]);
    finish_as(&mut bench, 20, Outcome::Unknown);
    bench.sees(230, standby(100));
    assert!(bench.reports().iter().all(|report| report.detached.is_none()));
    assert_eq!(bench.operations(), [Operation::Detach], "the outcome was unknown");
    finish(&mut bench, 240);
    bench.sees(440, standby(100));
    assert!(bench.reports().iter().any(|report| report.detached == Some(Epoch(1))));
}

/// I3: at startup, the process could be either the restarted member or a clone of its host.
#[test]
fn a_standby_gets_its_upstream_once_the_process_counts_as_the_member() {
    let mut bench = Bench::new(2, with_primary(3, Mode::QuorumSync));
    bench.step(0, Event::IdentityStatus(IdentityStatus::Unverified(None)));
    hears_leader(&mut bench, 1, 3);
    bench.sees(10, standby(100));
    assert_eq!(bench.operations(), []);
    bench.step(20, Event::IdentityStatus(IdentityStatus::Verified));
    assert!(matches!(bench.operations()[..], [Operation::Follow(_)]));
}

/// I3: a clone that includes the host's memory already has an upstream.
#[test]
fn a_copy_of_a_running_standby_is_detached_and_says_why() {
    let mut bench = Bench::new(2, with_primary(3, Mode::QuorumSync));
    hears_leader(&mut bench, 1, 3);
    bench.sees(10, standby(100));
    assert!(matches!(bench.operations()[..], [Operation::Follow(_)]));
    finish(&mut bench, 20);
    bench.step(30, Event::IdentityStatus(IdentityStatus::Cloned("this host is a copy".into())));
    bench.sees(40, standby(100));
    assert_eq!(bench.operations(), [Operation::Detach]);
    finish(&mut bench, 50);
    bench.sees(60, standby(100));
    assert_eq!(bench.operations(), []);
    assert_eq!(bench.core.findings()[0].detail.reveal(), "this host is a copy");
}

#[test]
fn a_read_replica_connects_once_clients_can_write_or_after_two_seconds() {
    let stopped = Writes::Stopped { entry: 1, down_ms: 0 };
    for (no_vote, writes, after_ms, connects) in [
        (true, &stopped, 1_900, false),
        (true, &stopped, 2_100, true),
        (true, &Writes::Possible, 10, true),
        (false, &stopped, 10, true),
    ] {
        let mut control = with_primary(5, Mode::Async);
        control.members.get_mut(&NodeId(5)).expect("a member").tags.no_vote = no_vote;
        control.writes = writes.clone();
        let mut bench = Bench::new(5, bootstrapped(5, Mode::Async));
        bench.step(9_000, Event::Control(Arc::new(control)));
        bench.sees(9_000 + after_ms, standby(100));
        let follows = matches!(bench.operations()[..], [Operation::Follow(_)]);
        assert_eq!(follows, connects, "no_vote {no_vote}, {writes:?}, after {after_ms} ms");
    }
}

#[test]
fn a_stopped_standby_needs_no_detaching() {
    let mut bench = Bench::new(2, epoch_ended(3, Mode::QuorumSync));
    hears_leader(&mut bench, 1, 3);
    bench.sees(10, Observation { process: Process::Down { clean: true }, ..standby(100) });
    assert!(bench.reports().iter().any(|report| report.detached == Some(Epoch(1))));
    assert_eq!(bench.operations(), []);
}

/// I3: changing the upstream may involve a restart, and the new upstream is configured afterward.
#[test]
fn a_standby_that_restarts_while_it_gets_an_upstream_is_detached_later() {
    let mut bench = Bench::new(2, with_primary(3, Mode::QuorumSync));
    hears_leader(&mut bench, 1, 3);
    bench.sees(10, standby(100));
    assert!(matches!(bench.operations()[..], [Operation::Follow(_)]));
    bench.sees(20, down());
    finish_as(&mut bench, 30, Outcome::Failed(PostgresError::Transient("no answer".into())));
    bench.step(40, Event::Control(Arc::new(epoch_ended(3, Mode::QuorumSync))));
    bench.sees(300, standby(100));
    assert!(bench.reports().iter().all(|report| report.detached.is_none()));
    assert_eq!(bench.operations(), [Operation::Detach]);
}

/// I9: PostgreSQL refuses a promotion while an upstream is configured.
#[test]
fn an_upstream_that_may_be_configured_is_removed_before_a_promotion() {
    let mut control = with_primary(3, Mode::Async);
    let follow = |bench: &mut Bench| {
        hears_leader(bench, 1, 3);
        bench.sees(10, standby(100));
        assert!(matches!(bench.operations()[..], [Operation::Follow(_)]));
    };
    let mut bench = Bench::new(2, control.clone());
    follow(&mut bench);
    finish_as(&mut bench, 20, Outcome::Unknown);
    do_it(
        &mut control,
        &Command::EndEpoch { epoch: Epoch(1), why: EndReason::Silent, down: Default::default() },
    );
    elect_second(&mut control);
    let target = control.sync.setting().expect("a target");
    bench.step(100, Event::Control(Arc::new(control)));
    renew_lease(&mut bench, 105, 110, 2);
    arm_as_asked(&mut bench, 111);
    bench.actions.clear();
    bench.sees(330, standby(100));
    assert_eq!(bench.operations(), [Operation::Detach]);
    finish(&mut bench, 340);
    bench.sees(550, standby(100));
    assert_eq!(bench.operations(), [Operation::Promote(target)]);
}

/// Some standbys do not accept connections until they have received WAL from their upstream.
#[test]
fn a_starting_standby_that_waits_for_a_former_primary_is_stopped() {
    let starting = || Observation { process: Process::Starting, flush_lsn: None, ..standby(100) };
    let second = {
        let mut control = second_elected();
        let history = vec![origin(1, 1, 0), origin(2, 2, 100)];
        do_it(&mut control, &Command::Promoted { epoch: Epoch(2), system_id: SYSTEM, history });
        control
    };
    for later in [epoch_ended(3, Mode::Async), second] {
        let mut bench = Bench::new(3, with_primary(3, Mode::Async));
        hears_leader(&mut bench, 1, 2);
        bench.sees(10, standby(100));
        assert!(matches!(bench.operations()[..], [Operation::Follow(_)]));
        finish(&mut bench, 20);
        bench.sees(300, starting());
        assert_eq!(bench.operations(), [], "its primary is still the elected one");
        bench.step(310, Event::Control(Arc::new(later)));
        bench.sees(600, starting());
        assert_eq!(bench.operations(), [Operation::Stop(StopMode::Immediate)]);
    }
    // The node started PostgreSQL, with or without an upstream, and was then restarted itself.
    for awaits_upstream in [true, false] {
        let mut bench = Bench::new(2, epoch_ended(3, Mode::Async));
        hears_leader(&mut bench, 1, 3);
        bench.sees(10, Observation { awaits_upstream, ..starting() });
        let stop = Operation::Stop(StopMode::Immediate);
        assert_eq!(bench.operations(), if awaits_upstream { vec![stop] } else { vec![] });
    }
}

#[test]
fn a_standby_connects_before_the_promotion_unless_it_has_more_wal() {
    let control = second_elected();
    let end = control.elected.wal_end.expect("the primary has WAL").flush_lsn.0;
    for (flush_lsn, expected) in [(end - 1, true), (end, true), (end + 1, false)] {
        let mut bench = Bench::new(3, control.clone());
        bench.sees(10, standby(end - 1));
        // I3: the former primary may still send WAL.
        assert_eq!(bench.operations(), [Operation::Detach]);
        finish(&mut bench, 20);
        bench.sees(230, standby(flush_lsn));
        let operations = bench.operations();
        let connects = matches!(&operations[..], [Operation::Follow(it)] if it.node == NodeId(2));
        assert_eq!(connects, expected, "{operations:?}");
    }
}

#[test]
fn a_standby_follows_its_primary_to_a_new_address() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut bench = Bench::new(2, control.clone());
    hears_leader(&mut bench, 1, 3);
    bench.sees(10, standby(100));
    assert!(matches!(bench.operations()[..], [Operation::Follow(_)]));
    finish(&mut bench, 20);
    bench.sees(220, streaming_from(1, 1, 100));
    assert_eq!(bench.operations(), []);
    let address = "new:7400".to_owned();
    let postgres = "new:5432".to_owned();
    let moved = Command::MemberMoved { node: NodeId(1), from: "n1".into(), address, postgres };
    do_it(&mut control, &moved);
    bench.step(230, Event::Control(Arc::new(control)));
    assert!(matches!(&bench.operations()[..], [Operation::Follow(to)] if to.address == "new:5432"));
}
