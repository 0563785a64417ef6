//! Helpers for unit-testing the invariant checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::{ControlState, Member, MemberKind, MemberTags, Mode};
use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, StoreId, Timeline, WalPosition};
use pg_replica_protocol::postgres::{ServerRole, SyncStandbys, TimelineOrigin};

use crate::record::facts::{Acknowledged, Row};

use super::{Check, Findings, ServerView};

pub(super) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(super) fn row(number: u64) -> Row {
    Row { client: 1, number }
}

pub(super) fn rows(numbers: &[u64]) -> Vec<Row> {
    numbers.iter().map(|n| row(*n)).collect()
}

pub(super) fn origin(timeline: u32, origin_epoch: u64, start_lsn: u64) -> TimelineOrigin {
    TimelineOrigin {
        timeline: Timeline(timeline),
        epoch: Epoch(origin_epoch),
        start_lsn: Lsn(start_lsn),
    }
}

pub(super) fn asynchronous(epoch: u64) -> SyncStandbys {
    SyncStandbys { epoch: Epoch(epoch), confirmations: 0, standbys: BTreeSet::new() }
}

pub(super) fn any_one(epoch: u64, standbys: &[u64]) -> SyncStandbys {
    SyncStandbys {
        epoch: Epoch(epoch),
        confirmations: 1,
        standbys: standbys.iter().map(|n| NodeId(*n)).collect(),
    }
}

/// A commit in `async` mode. Its LSN is 100 times the number of its row.
pub(super) fn commit(at_ms: u64, server: u64, epoch: u64, number: u64) -> Acknowledged {
    Acknowledged {
        at: ms(at_ms),
        server: NodeId(server),
        epoch: Epoch(epoch),
        origin: origin(u32::try_from(epoch).expect("small"), epoch, 0),
        lsn: Lsn(number * 100),
        row: row(number),
        sync: asynchronous(epoch),
    }
}

/// The same commit with `ANY 1` of the other two of three members.
pub(super) fn sync_commit(at_ms: u64, server: u64, epoch: u64, number: u64) -> Acknowledged {
    let others: Vec<u64> = (1..=3).filter(|n| *n != server).collect();
    Acknowledged { sync: any_one(epoch, &others), ..commit(at_ms, server, epoch, number) }
}

pub(super) fn position(origin_epoch: u64, flush_lsn: u64) -> WalPosition {
    WalPosition {
        epoch: Epoch(origin_epoch),
        timeline: Timeline(u32::try_from(origin_epoch).expect("small")),
        flush_lsn: Lsn(flush_lsn),
    }
}

/// A control state with three data members and the elected `primary` of `epoch`.
pub(super) fn state(version: u64, epoch: u64, primary: Option<u64>) -> ControlState {
    let member = |n: u64| Member {
        name: None,
        kind: MemberKind::Data,
        address: format!("n{n}"),
        postgres: format!("p{n}:5432"),
        store_id: StoreId(n),
        priority: 100,
        no_failover: false,
        tags: MemberTags::default(),
        zone: None,
    };
    let mut state = ControlState { version, cluster: "test".into(), ..ControlState::default() };
    state.settings.mode = Mode::Async;
    state.members = (1..=3).map(|n| (NodeId(n), member(n))).collect::<BTreeMap<_, _>>();
    state.join_order = state.members.keys().copied().collect();
    state.elected.epoch = Epoch(epoch);
    state.elected.primary = primary.map(NodeId);
    state.elected.last_primary = primary.map(NodeId);
    state
}

pub(super) fn primary(node: u64, epoch: u64) -> ServerView {
    ServerView {
        node: NodeId(node),
        could_acknowledge: true,
        has_lease: true,
        has_waiting_commits: false,
        primary_epoch: Some(Epoch(epoch)),
        synchronous: false,
        role: ServerRole::Primary,
        up: true,
        is_intact: false,
        can_recover: false,
        is_reachable_primary: false,
        position: Some(position(epoch, 1_000)),
        streaming_from: None,
        lag_bytes: 0,
        configured: true,
    }
}

pub(super) fn standby(node: u64, of: u64, epoch: u64) -> ServerView {
    ServerView {
        could_acknowledge: false,
        has_lease: false,
        primary_epoch: None,
        role: ServerRole::Standby,
        streaming_from: Some(NodeId(of)),
        ..primary(node, epoch)
    }
}

/// Asserts that there is exactly one violation, of `invariant`, and that its text contains `part`.
#[track_caller]
pub(super) fn assert_violation(findings: &Findings, invariant: Check, part: &str) {
    assert_eq!(findings.violations.len(), 1, "{:?}", findings.violations);
    let violation = &findings.violations[0];
    assert_eq!(violation.invariant, invariant);
    assert!(violation.what.contains(part), "{:?} does not say {part:?}", violation.what);
}

#[track_caller]
pub(super) fn assert_no_violation(findings: &Findings) {
    assert!(findings.violations.is_empty(), "{:?}", findings.violations);
}
