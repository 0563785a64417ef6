//! Computes the metrics for a trial. They are based on what clients observed, so they are
//! comparable across cluster types. The exception is the breakdown of a failover into phases, which
//! comes from pg_replica's Raft log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ids::{NodeId, Timeline};
use serde::{Deserialize, Serialize};
use sim::record::facts::Row;

use crate::cluster_under_test::node::raft_history::AppliedEntry;
use crate::world::evidence::Ack;

/// The result of a fault is known once the server that took over has served clients for this long,
/// and no other server has acknowledged anything meanwhile. Then the fault is healed.
const SETTLED: Duration = Duration::from_secs(1);
/// A gap between acknowledgments that counts as an interruption.
const INTERRUPTED: Duration = Duration::from_millis(300);

/// The measured values; times are in seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Measurements {
    /// The longest time in which no client got an acknowledgment for a row that was kept.
    pub(super) outage: f64,
    /// Whether the fault was healed during the outage, which would have lasted longer otherwise.
    pub(super) outage_cut_short: bool,
    /// How long a former primary acknowledged rows that its successor does not have, while the
    /// successor acknowledged rows too.
    pub(super) overlap: f64,
    /// Whether that lasted until the fault was healed, and would have continued otherwise.
    pub(super) overlap_cut_short: bool,
    /// Whether all members streamed again before the count.
    pub(super) whole: bool,
    /// The number of rows that were acknowledged to clients.
    pub(super) acknowledged: u64,
    /// How many of them do not exist in the end.
    pub(super) lost: u64,
    /// The same for the side writers, which use the servers' private sockets and are never cut off.
    pub(super) lost_beside: u64,
    /// Resident memory of node and guard, per host, in megabytes.
    pub(super) node_mb: f64,
    /// Their processor time while the cluster was idle, per host, in percent of one core. `None` if
    /// the trial was not idle.
    pub(super) node_cpu: Option<f64>,
    /// Resident memory of the other services that the node needs (etcd), per host, in megabytes.
    pub(super) needed_mb: f64,
    /// Their processor time, as in `node_cpu`.
    pub(super) needed_cpu: Option<f64>,
    /// The phases of the failover. `None` for Patroni, and if no other member took over.
    pub(super) phases: Option<Phases>,
}

/// How long each phase of a failover of pg_replica took, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Phases {
    /// From the fault until the epoch has ended. In a switchover, the primary shuts down meanwhile.
    pub(super) detection: f64,
    /// Until a member is elected.
    pub(super) election: f64,
    /// Until its promotion is recorded.
    pub(super) promotion: f64,
    /// Until it acknowledges a commit to a client.
    pub(super) first_commit: f64,
}

/// The figures that follow from the acknowledgments and from the rows that exist in the end.
pub(super) fn of_clients(
    acks: &[Ack],
    rows: &BTreeSet<Row>,
    [fault_at, healed, counted_at]: [Duration; 3],
) -> Measurements {
    let (lost, lost_beside) = lost(acks, rows);
    let (silent_from, silent_to) = outage(acks, rows, fault_at, counted_at);
    let (overlap, late) = overlap(acks, rows);
    Measurements {
        outage: (silent_to - silent_from).as_secs_f64(),
        outage_cut_short: (silent_from..silent_to).contains(&healed),
        overlap: overlap.as_secs_f64(),
        overlap_cut_short: late
            .iter()
            .any(|&(from, to)| (from..to + INTERRUPTED).contains(&healed)),
        acknowledged: acks.iter().filter(|ack| ack.is_for_client()).count() as u64,
        lost,
        lost_beside,
        ..Measurements::default()
    }
}

/// Whether another server than the one that the fault hit has acknowledged a write. With
/// `in_place`, the same server counts too, after an interruption.
pub(super) fn serves_again(acks: &[Ack], hit: NodeId, fault_at: Duration, in_place: bool) -> bool {
    let after = || acks.iter().filter(|ack| ack.at > fault_at);
    let clients = after().filter(|ack| ack.is_for_client()).map(|ack| ack.at);
    let mut gaps = [fault_at].into_iter().chain(clients).tuple_windows();
    after().any(|ack| ack.server != hit)
        || (in_place && gaps.any(|(from, to)| to > from + INTERRUPTED))
}

/// Whether the latest acknowledgments after `taken_over` all come from the server with the newest
/// timeline, and it has served clients for [`SETTLED`] in them.
pub(super) fn is_settled(acks: &[Ack], taken_over: Duration) -> bool {
    let Some(newest) = acks.iter().max_by_key(|ack| ack.timeline) else { return false };
    let alone =
        acks.iter().rev().take_while(|ack| ack.at > taken_over && ack.server == newest.server);
    let mut served = alone.filter(|ack| ack.is_for_client()).map(|ack| ack.at);
    served.next().is_some_and(|last| served.any(|at| at + SETTLED <= last))
}

/// The phases of the first failover after the fault, if there was one. A Raft log entry counts from
/// when the first member applied it.
pub(super) fn phases(entries: &[AppliedEntry], acks: &[Ack], fault_at: Duration) -> Option<Phases> {
    let mut done = entries.iter().filter(|one| one.at > fault_at && one.applied == Applied::Done);
    let ended = done
        .find(|one| matches!(one.command, Command::EndEpoch { .. } | Command::StepDown { .. }))?
        .at;
    let elected = done.find(|one| matches!(one.command, Command::Elect { .. }))?.at;
    let promoted = done.find(|one| matches!(one.command, Command::Promoted { .. }))?.at;
    let former = acks.iter().rfind(|ack| ack.at <= fault_at)?.timeline;
    let served = acks.iter().find(|ack| ack.timeline > former && ack.is_for_client())?.at;
    // In `async` mode a client can commit before the promotion is recorded.
    let promoted = promoted.min(served);
    let between = |from, to: Duration| to.saturating_sub(from).as_secs_f64();
    Some(Phases {
        detection: between(fault_at, ended),
        election: between(ended, elected),
        promotion: between(elected, promoted),
        first_commit: between(promoted, served),
    })
}

/// The longest time in which no client got an acknowledgment for a row that was kept.
fn outage(
    acks: &[Ack],
    rows: &BTreeSet<Row>,
    fault_at: Duration,
    counted_at: Duration,
) -> (Duration, Duration) {
    let remained = acks.iter().filter(|ack| ack.is_for_client() && rows.contains(&ack.row));
    let mut times: Vec<Duration> = remained.map(|ack| ack.at).chain([counted_at]).collect();
    times.sort();
    // The measured time begins with the last acknowledgment before the fault.
    let first = times.iter().rposition(|at| *at <= fault_at).unwrap_or_default();
    let gaps = times[first..].windows(2).map(|pair| (pair[0], pair[1]));
    gaps.max_by_key(|(from, to)| *to - *from).unwrap_or((counted_at, counted_at))
}

/// How long a server kept acknowledging rows that were lost while a server with a later timeline
/// acknowledged rows too. Also the first and the last such acknowledgment of each server. A server
/// that was frozen in between acknowledged nothing.
fn overlap(acks: &[Ack], rows: &BTreeSet<Row>) -> (Duration, Vec<(Duration, Duration)>) {
    let in_order = acks.iter().sorted_by_key(|ack| ack.at);
    let firsts = in_order.unique_by(|ack| (ack.timeline, ack.server)).collect_vec();
    // By timeline and server: its first and its last late acknowledgment.
    let mut late: BTreeMap<(Timeline, NodeId), (Duration, Duration)> = BTreeMap::new();
    for ack in acks.iter().filter(|ack| !rows.contains(&ack.row)) {
        if firsts
            .iter()
            .any(|it| it.timeline > ack.timeline && it.server != ack.server && it.at < ack.at)
        {
            let (first, last) = late.entry((ack.timeline, ack.server)).or_insert((ack.at, ack.at));
            (*first, *last) = ((*first).min(ack.at), (*last).max(ack.at));
        }
    }
    let late: Vec<_> = late.into_values().collect();
    (late.iter().map(|(first, last)| *last - *first).max().unwrap_or_default(), late)
}

/// The acknowledged rows that were lost: those of the clients, and those of the side writers.
fn lost(acks: &[Ack], rows: &BTreeSet<Row>) -> (u64, u64) {
    let gone = acks.iter().filter(|ack| !rows.contains(&ack.row));
    let (clients, beside): (Vec<&Ack>, Vec<&Ack>) = gone.partition(|ack| ack.is_for_client());
    (clients.len() as u64, beside.len() as u64)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pg_replica_protocol::control::{EndReason, FencingProof};
    use pg_replica_protocol::ids::{Epoch, SystemId};
    use pg_replica_protocol::postgres::SyncStandbys;

    use super::*;
    use crate::world::clients::SIDE_WRITERS;

    #[test]
    fn late_commits_of_a_former_primary_count_as_overlap_and_loss_but_end_no_outage() {
        let acks = [
            Ack::of(0, 1, 1, 0, 1),
            Ack::of(900, 1, 1, 0, 2),
            Ack::of(1_500, 2, 2, 1, 1),
            Ack::of(2_000, 1, 1, 0, 3),
            Ack::of(2_100, 1, 1, SIDE_WRITERS + 1, 1),
            Ack::of(2_200, 2, 2, 1, 2),
        ];
        let rows: BTreeSet<Row> =
            [(0, 1), (1, 1), (1, 2)].map(|(client, number)| Row { client, number }).into();
        assert_eq!(lost(&acks, &rows), (2, 1));
        let at = Duration::from_millis;
        assert_eq!(overlap(&acks, &rows), (at(100), vec![(at(2_000), at(2_100))]));
        assert_eq!(overlap(&acks[..3], &rows), (at(0), Vec::new()));
        assert_eq!(outage(&acks, &rows, at(800), at(2_300)), (at(0), at(1_500)));
    }

    #[test]
    fn a_fault_is_settled_once_the_successor_alone_has_served_clients_for_a_second() {
        let settled = |acks: &[Ack]| is_settled(acks, Duration::from_millis(1_000));
        let old = |at| Ack::of(at, 1, 1, 0, at);
        let new = |at| Ack::of(at, 2, 2, 1, at);
        let beside = |at, server, timeline| Ack::of(at, server, timeline, SIDE_WRITERS, at);
        assert!(settled(&[old(0), new(1_100), new(2_100)]));
        assert!(!settled(&[old(0), new(1_100), new(2_000)]));
        assert!(!settled(&[new(1_100), beside(1_500, 1, 1), new(2_100)]), "two servers");
        assert!(!settled(&[beside(1_100, 2, 2), beside(2_100, 2, 2)]), "no client");
        assert!(!settled(&[new(1_050), old(1_100), old(2_100)]), "the former primary");
        assert!(!settled(&[old(0), old(1_100)]), "a restart in place counts from its end");
        assert!(settled(&[old(0), old(1_100), old(2_100)]));
    }

    #[test]
    fn the_phases_add_up_to_the_time_from_the_fault_to_the_first_commit() {
        let entry = |at, command: &Command, applied| AppliedEntry {
            at: Duration::from_millis(at),
            node: NodeId(2),
            index: at,
            command: command.clone(),
            applied,
            state: Arc::default(),
        };
        let end = Command::EndEpoch {
            epoch: Epoch(1),
            why: EndReason::Operator,
            down: Default::default(),
        };
        let elect = Command::Elect {
            after: Epoch(1),
            primary: NodeId(2),
            sync: SyncStandbys::default(),
            sync_version: 1,
            reports: BTreeMap::new(),
            proof: FencingProof::LeaseExpired,
            absent: [].into(),
        };
        let promoted =
            Command::Promoted { epoch: Epoch(2), system_id: SystemId(1), history: Vec::new() };
        let entries = [
            entry(500, &end, Applied::Done),
            entry(1_100, &end, Applied::Refused("too early".into())),
            entry(1_500, &end, Applied::Done),
            entry(1_510, &end, Applied::Done),
            entry(1_750, &elect, Applied::Done),
            entry(2_750, &promoted, Applied::Done),
        ];
        let with_commit_at = |at, entries| {
            let acks =
                [Ack::of(900, 1, 1, 0, 1), Ack::of(1_200, 1, 1, 0, 2), Ack::of(at, 2, 2, 0, 3)];
            phases(entries, &acks, Duration::from_secs(1))
        };
        let all = Phases { detection: 0.5, election: 0.25, promotion: 1.0, first_commit: 0.125 };
        assert_eq!(with_commit_at(2_875, &entries), Some(all));
        let early = Phases { promotion: 0.75, first_commit: 0.0, ..all };
        assert_eq!(with_commit_at(2_500, &entries), Some(early));
        assert_eq!(with_commit_at(2_875, &entries[..2]), None, "a restart in place");
    }

    #[test]
    fn an_outage_without_recovery_lasts_until_the_count() {
        let acks = [Ack::of(0, 1, 1, 0, 1)];
        let rows = BTreeSet::from([Row { client: 0, number: 1 }]);
        let at = Duration::from_millis;
        assert_eq!(outage(&acks, &rows, at(100), at(9_000)), (at(0), at(9_000)));
    }
}
