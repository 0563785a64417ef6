//! Determines each epoch's primary and which rows it had when it was promoted. Also assigns every
//! commit to an epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::ids::{Epoch, NodeId, SystemId, Timeline};
use pg_replica_protocol::postgres::{SyncStandbys, TimelineOrigin};
use sim::record::facts::{Acknowledged, Fact, Row};

use crate::cluster_under_test::node::raft_history::AppliedEntry;
use crate::world::evidence::{Ack, Evidence, FinalRows, FrozenHost};

/// The rows with which the primary of an epoch started.
pub(super) type RowsAtStart = (Epoch, BTreeSet<Row>);

/// An elected primary that was promoted.
pub(super) struct Primary {
    server: NodeId,
    pub(super) origin: TimelineOrigin,
    elected_at: Duration,
    pub(super) promoted_at: Duration,
    history: Vec<TimelineOrigin>,
    system_id: SystemId,
    /// The rows with which it started. `None`: they are not known.
    rows: Option<Vec<Row>>,
}

/// The primaries of a run, in the order of their epochs.
pub(super) struct Primaries(pub(super) Vec<Primary>);

impl Primary {
    /// What the oracle is told of it, if enough is known.
    pub(super) fn promotion(&self) -> Option<Fact> {
        let (server, epoch, system_id) = (self.server, self.origin.epoch, self.system_id);
        let (history, rows) = (self.history.clone(), self.rows.clone()?);
        Some(Fact::BecamePrimary { server, epoch, history, system_id, rows })
    }
}

impl Primaries {
    pub(super) fn of(
        entries: &[AppliedEntry],
        evidence: &Evidence,
        last: Option<&FinalRows>,
    ) -> Self {
        let mut elections: BTreeMap<Epoch, &AppliedEntry> = BTreeMap::new();
        for entry in entries {
            elections.entry(entry.state.elected.epoch).or_insert(entry);
        }
        let mut all = recorded(entries, &elections);
        all.extend(unrecorded(evidence, &elections, &all));
        all.sort_by_key(|primary| primary.origin.epoch);
        let final_history = all.last().map(|last| last.history.clone()).unwrap_or_default();
        for primary in &mut all {
            // The rows are known from the first query to its server, or from the final primary if
            // its history contains that timeline.
            let TimelineOrigin { timeline, epoch, .. } = primary.origin;
            let survives =
                final_history.iter().any(|it| (it.timeline, it.epoch) == (timeline, epoch));
            if let Some(start) = evidence.starts.get(&(primary.server, timeline)) {
                primary.rows = Some(start.rows.clone());
                primary.system_id = start.system_id.unwrap_or(primary.system_id);
            } else if let Some(last) = last.filter(|_| survives) {
                let older = last.rows.iter().filter(|(_, written)| *written < timeline);
                primary.rows = Some(older.map(|(row, _)| *row).collect());
            }
        }
        Self(all)
    }

    /// The origin of the timeline on which a server wrote at this time.
    pub(super) fn origin(
        &self,
        server: NodeId,
        timeline: Timeline,
        at: Duration,
    ) -> Option<TimelineOrigin> {
        let elected = self.0.iter().filter(|it| it.server == server && it.elected_at <= at);
        elected.map(|it| it.origin).rfind(|origin| origin.timeline == timeline)
    }

    pub(super) fn rows_at_start(&self) -> Vec<RowsAtStart> {
        let rows = |it: &Primary| Some((it.origin.epoch, it.rows.clone()?.into_iter().collect()));
        self.0.iter().filter_map(rows).collect()
    }

    /// The acknowledged commits with the epochs of their timelines. Also describes the commits on a
    /// timeline that belongs to no epoch, if there are any.
    pub(super) fn attribute(&self, mut acks: Vec<Ack>) -> (Vec<Acknowledged>, Option<String>) {
        acks.sort_by_key(|ack| ack.at);
        resolve_pending_sync_sets(&mut acks);
        let with_epoch = |Ack { at, server, timeline, lsn, row, sync }| {
            let Some(origin) = self.origin(server, timeline, at) else {
                return Err((server, row, timeline));
            };
            let (epoch, sync) = (origin.epoch, SyncStandbys { epoch: origin.epoch, ..sync });
            Ok(Acknowledged { at, server, epoch, origin, lsn, row, sync })
        };
        let (acknowledged, foreign): (_, Vec<_>) =
            acks.into_iter().map(with_epoch).partition_result();
        let what = foreign.first().map(|(server, row, timeline)| {
            format!(
                "{server} acknowledged row {row:?} on {timeline}, which belongs to no recorded \
                 epoch; there are {} such rows",
                foreign.len()
            )
        });
        (acknowledged, what)
    }
}

/// The primaries whose promotion is in the Raft log.
fn recorded(entries: &[AppliedEntry], elections: &BTreeMap<Epoch, &AppliedEntry>) -> Vec<Primary> {
    let promoted = entries.iter().filter_map(|AppliedEntry { at, state, .. }| {
        let record = state.timelines.get(&state.elected.epoch)?;
        Some(Primary {
            server: record.primary,
            origin: record.origin,
            elected_at: elections.get(&state.elected.epoch)?.at,
            promoted_at: *at,
            history: state.timeline_history.clone(),
            system_id: state.system_id?,
            rows: None,
        })
    });
    promoted.unique_by(|primary| primary.origin.epoch).collect()
}

/// Primaries that lost their epoch before their promotion was recorded. They accepted writes within
/// their lease, and only their own server knows their timeline.
fn unrecorded(
    evidence: &Evidence,
    elections: &BTreeMap<Epoch, &AppliedEntry>,
    recorded: &[Primary],
) -> Vec<Primary> {
    let primary_of = |first: &Ack| {
        let Ack { server, timeline, .. } = *first;
        if recorded.iter().any(|it| it.server == server && it.origin.timeline == timeline) {
            return None;
        }
        let (&epoch, elected) = elections.iter().rfind(|(epoch, entry)| {
            let is_recorded = recorded.iter().any(|it| it.origin.epoch == **epoch);
            entry.state.elected.primary == Some(server) && !is_recorded && entry.at <= first.at
        })?;
        let start_lsn = evidence.starts.get(&(server, timeline)).and_then(|start| start.lsn);
        let origin = TimelineOrigin { timeline, epoch, start_lsn: start_lsn.unwrap_or(first.lsn) };
        Some(Primary {
            server,
            origin,
            elected_at: elected.at,
            promoted_at: first.at,
            history: [&elected.state.timeline_history[..], &[origin]].concat(),
            system_id: elected.state.system_id?,
            rows: None,
        })
    };
    let acks = evidence.acks.iter().sorted_by_key(|ack| ack.at);
    acks.unique_by(|ack| (ack.server, ack.timeline)).filter_map(primary_of).collect()
}

/// While its synchronous standbys change, a server waits for a standby that does not exist. A
/// commit from that time was answered once the new set was in force, so it waited for that set.
///
/// The set is taken from the next commit, which is wrong after two changes in a row. So the held
/// commit gets the run's highest number of confirmations, or 0 if the next one waited for none.
/// I3 still finds a set that is too small, at the next commit.
fn resolve_pending_sync_sets(acks: &mut [Ack]) {
    let most = acks.iter().map(|ack| ack.sync.confirmations).max().unwrap_or_default();
    let mut next: BTreeMap<(NodeId, Timeline), SyncStandbys> = BTreeMap::new();
    for ack in acks.iter_mut().rev() {
        let key = (ack.server, ack.timeline);
        if ack.sync.confirmations == 0 || !ack.sync.standbys.is_empty() {
            next.insert(key, ack.sync.clone());
        } else if let Some(after) = next.get(&key) {
            let confirmations = if after.confirmations == 0 { 0 } else { most };
            ack.sync = SyncStandbys { confirmations, ..after.clone() };
        } else {
            // No commit follows: the run has ended, or the server is no longer the primary.
            ack.sync.confirmations = most;
        }
    }
}

/// When each epoch first acknowledged a commit. The commits are in the order of time.
pub(super) fn first_acknowledgments(acknowledged: &[Acknowledged]) -> Vec<Duration> {
    let firsts = acknowledged.iter().unique_by(|ack| ack.epoch);
    firsts.sorted_by_key(|ack| ack.epoch).map(|ack| ack.at).collect()
}

/// How long commits that waited for no standby were acknowledged after the first commit of a later
/// epoch. A frozen host acknowledged nothing before it thawed.
pub(super) fn overlap(
    acknowledged: &[Acknowledged],
    starts: &[RowsAtStart],
    frozen: &[FrozenHost],
) -> Duration {
    let mut firsts: BTreeMap<Epoch, Duration> = BTreeMap::new();
    let mut longest = Duration::ZERO;
    for ack in acknowledged {
        firsts.entry(ack.epoch).or_insert(ack.at);
        let newer = firsts.range(ack.epoch..).find(|(epoch, _)| **epoch > ack.epoch);
        let inherited =
            |epoch: Epoch| starts.iter().any(|(of, rows)| *of == epoch && rows.contains(&ack.row));
        if let Some((epoch, since)) = newer
            && !(ack.sync.confirmations > 0 && inherited(*epoch))
        {
            let thaws = frozen.iter().filter(|f| f.node == ack.server && f.until <= ack.at);
            let thawed = thaws.map(|f| f.until).max().unwrap_or_default();
            longest = longest.max(ack.at.saturating_sub(thawed.max(*since)));
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::Lsn;

    use super::*;

    fn ack(ms: u64, confirmations: u32, standbys: &[u64]) -> Ack {
        let standbys = standbys.iter().copied().map(NodeId).collect();
        let sync = SyncStandbys { epoch: Epoch(1), confirmations, standbys };
        Ack { sync, ..Ack::of(ms, 1, 1, 1, ms) }
    }

    fn commit(ms: u64, epoch: u64) -> Acknowledged {
        let Ack { at, server, lsn, row, sync, .. } = ack(ms, 0, &[]);
        let origin =
            TimelineOrigin { timeline: Timeline(1), epoch: Epoch(epoch), start_lsn: Lsn(0) };
        Acknowledged { at, server, epoch: Epoch(epoch), origin, lsn, row, sync }
    }

    #[test]
    fn an_epoch_counts_from_its_first_acknowledgment() {
        let commits = [commit(1_500, 1), commit(4_900, 3), commit(6_000, 3), commit(6_100, 1)];
        assert_eq!(first_acknowledgments(&commits), [1_500, 4_900].map(Duration::from_millis));
    }

    #[test]
    fn a_commit_during_a_change_of_sync_standbys_waited_for_the_new_set() {
        let mut acks = [ack(1, 1, &[2]), ack(2, 1, &[]), ack(3, 2, &[2, 3]), ack(4, 1, &[])];
        resolve_pending_sync_sets(&mut acks);
        let waited: Vec<u32> = acks.iter().map(|ack| ack.sync.confirmations).collect();
        assert_eq!(waited, [1, 2, 2, 2]);
        let mut acks = [ack(1, 2, &[2, 3]), ack(2, 1, &[]), ack(3, 1, &[4])];
        resolve_pending_sync_sets(&mut acks);
        assert_eq!(acks.map(|ack| ack.sync.confirmations), [2, 2, 1], "two changes in a row");
    }

    #[test]
    fn commits_acknowledged_after_a_later_epoch_began_are_an_overlap() {
        let length = |acknowledged: &[Acknowledged]| overlap(acknowledged, &[], &[]).as_millis();
        assert_eq!(length(&[commit(10, 1), commit(20, 2), commit(30, 2)]), 0);
        assert_eq!(length(&[commit(10, 1), commit(20, 2), commit(30, 2), commit(35, 1)]), 15);
        let at = Duration::from_millis;
        let freeze = FrozenHost { node: NodeId(1), since: at(12), until: at(32) };
        let all = [commit(10, 1), commit(20, 2), commit(30, 2), commit(35, 1)];
        assert_eq!(overlap(&all, &[], &[freeze]), at(3));
    }
}
