//! The timestamped evidence collected during a run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::ids::{CommandId, Lsn, NodeId, SystemId, Timeline};
use pg_replica_protocol::postgres::SyncStandbys;
use serde_json::{Value, json};
use sim::invariants::RequestAnswer;
use sim::record::facts::{Row, UnacknowledgedRow};
use sim::report::Violation;
use sim::workload::{Ended, History, Operation};

use super::clients::SIDE_WRITERS;
use super::sql::NewestRows;

/// A commit that was acknowledged to a client or a side writer.
#[derive(Clone, Debug)]
pub(crate) struct Ack {
    pub(crate) at: Duration,
    pub(crate) server: NodeId,
    pub(crate) timeline: Timeline,
    pub(crate) lsn: Lsn,
    pub(crate) row: Row,
    pub(crate) sync: SyncStandbys,
}

impl Ack {
    /// Whether a client on the network got it, and not a side writer.
    pub(crate) fn is_for_client(&self) -> bool {
        self.row.client < SIDE_WRITERS
    }

    /// For tests: a commit that waited for no standby. Its LSN is the number of its row.
    #[cfg(test)]
    pub(crate) fn of(ms: u64, server: u64, timeline: u32, client: u32, number: u64) -> Self {
        let (at, server, timeline) =
            (Duration::from_millis(ms), NodeId(server), Timeline(timeline));
        let (row, sync) = (Row { client, number }, SyncStandbys::default());
        Self { at, server, timeline, lsn: Lsn(number), row, sync }
    }
}

/// A time in which a whole host was frozen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrozenHost {
    pub(crate) node: NodeId,
    pub(crate) since: Duration,
    pub(crate) until: Duration,
}

/// Which Raft leader a member reported, and when it was asked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderReport {
    pub(crate) at: Duration,
    pub(crate) node: NodeId,
    pub(crate) term: u64,
    pub(crate) leader: NodeId,
}

/// Rows that a reader saw on a primary before their commits were acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct RowsRead {
    pub(crate) at: Duration,
    pub(crate) server: NodeId,
    pub(crate) newest: NewestRows,
}

/// What a server had when it first acknowledged a commit on a timeline.
#[derive(Clone, Debug)]
pub(crate) struct TimelineStart {
    /// The rows of earlier timelines.
    pub(crate) rows: Vec<Row>,
    /// The system identifier of its data directory. `None`: the server did not tell.
    pub(crate) system_id: Option<SystemId>,
    /// Where the timeline starts. `None`: the server did not tell.
    pub(crate) lsn: Option<Lsn>,
}

#[derive(Clone, Debug)]
pub(crate) struct FinalRows {
    pub(crate) node: NodeId,
    pub(crate) rows: Vec<(Row, Timeline)>,
    /// The cluster's history in the event log.
    pub(crate) events: Vec<Row>,
}

/// An operator's request, and its answer.
#[derive(Clone, Debug)]
pub(crate) struct SentClusterRequest {
    pub(crate) id: CommandId,
    pub(crate) sent_at: Duration,
    pub(crate) answered_at: Duration,
    pub(crate) answer: RequestAnswer,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// In the order in which they were acknowledged.
    pub(crate) acks: Vec<Ack>,
    pub(crate) starts: BTreeMap<(NodeId, Timeline), TimelineStart>,
    /// The Raft leader that each member reported, whenever it changed.
    pub(crate) leader_reports: Vec<LeaderReport>,
    /// What readers saw before it was acknowledged.
    pub(crate) rows_read: Vec<RowsRead>,
    acked: BTreeSet<Row>,
    recorded_reads: BTreeSet<(NodeId, Timeline, Row)>,
    /// When the clients began. The times of the plan count from then.
    pub(crate) clients_began: Duration,
    /// When the latest event of the plan took effect.
    pub(crate) last_fault_at: Duration,
    /// When the last fault ended.
    pub(crate) faults_over: Duration,
    /// Whether the cluster has recovered from all faults.
    pub(crate) recovered: bool,
    /// When the rows were counted. Later acknowledgments are no evidence.
    pub(crate) counted_at: Option<Duration>,
    pub(crate) frozen: Vec<FrozenHost>,
    /// When a server was seen to have ended.
    pub(crate) server_ends: Vec<(NodeId, Duration)>,
    /// The members whose disks were lost, and when.
    pub(crate) disks_lost: Vec<(NodeId, Duration)>,
    /// The members on which the operator may have deleted what was retained, or whose disks
    /// went back.
    pub(crate) purged: BTreeSet<NodeId>,
    pub(crate) requests: Vec<SentClusterRequest>,
    /// Which clients could not reach a majority of the members, from each time on.
    pub(crate) cut_off: BTreeMap<Duration, BTreeSet<u32>>,
    /// What the nemesis did, and notes about the run.
    pub(crate) notes: Vec<(Duration, String)>,
    /// Violations found during the run; times count from the start of the clients.
    pub(crate) violations: Vec<Violation>,
}

impl Evidence {
    pub(crate) fn note_ack(&mut self, ack: Ack) {
        if self.counted_at.is_none() {
            self.acked.insert(ack.row);
            self.acks.push(ack);
        }
    }

    /// A member's disk is older than it was, so the member cannot answer for what it had.
    pub(crate) fn note_gone_back(&mut self, node: NodeId) {
        self.purged.insert(node);
        self.leader_reports.retain(|report| report.node != node);
    }

    pub(crate) fn note_leader(&mut self, at: Duration, node: NodeId, led: (u64, NodeId)) {
        let (term, leader) = led;
        let last = self.leader_reports.iter().rev().find(|report| report.node == node);
        if last.is_none_or(|report| (report.term, report.leader) != led) {
            self.leader_reports.push(LeaderReport { at, node, term, leader });
        }
    }

    pub(crate) fn note_rows_read(&mut self, mut read: RowsRead) {
        let (server, timeline) = (read.server, read.newest.timeline);
        let Self { acked, recorded_reads, .. } = self;
        // A row whose commit did not wait for a standby promises nothing yet, but may do so later,
        // once the server waits for standbys. So it is recorded each time that it is seen.
        let waits_for_standbys = read.newest.sync.confirmations > 0;
        read.newest.rows.retain(|one| {
            let promised = waits_for_standbys && one.confirmations > 0;
            !acked.contains(&one.row)
                && (!promised || recorded_reads.insert((server, timeline, one.row)))
        });
        if !read.newest.rows.is_empty() && self.counted_at.is_none() {
            self.rows_read.push(read);
        }
    }

    /// The longest time between two acknowledgments, of which the second came after the clients
    /// began.
    pub(crate) fn longest_time_without_ack(&self) -> Duration {
        let since = self.clients_began;
        let gaps = self.acks.windows(2).map(|two| two[1].at.saturating_sub(two[0].at.max(since)));
        gaps.max().unwrap_or_default()
    }

    /// The evidence as JSON lines: notes, the servers' acknowledgments, the rows that readers saw,
    /// and the clients' requests and answers. The check of the clients' history can be repeated
    /// from them.
    pub(crate) fn lines(&self, clients: &History) -> String {
        let ack = |ack: &Ack| {
            json!({
                "at": ack.at.as_secs_f64(), "acknowledged": [ack.row.client, ack.row.number],
                "by": ack.server.0, "timeline": ack.timeline.0, "lsn": ack.lsn.to_string(),
                "waited_for": ack.sync.confirmations,
            })
        };
        let note = |(at, text): &(Duration, String)| json!({"at": at.as_secs_f64(), "note": text});
        let mut lines: Vec<Value> = self.notes.iter().map(note).collect();
        lines.extend(self.acks.iter().map(ack));
        lines.extend(self.rows_read.iter().map(|read| {
            let row = |one: &UnacknowledgedRow| [u64::from(one.row.client), one.row.number];
            let rows: Vec<[u64; 2]> = read.newest.rows.iter().map(row).collect();
            json!({
                "at": read.at.as_secs_f64(), "shown": rows, "by": read.server.0,
                "timeline": read.newest.timeline.0,
            })
        }));
        lines.extend(clients.operations().iter().map(operation_line));
        lines.extend(clients.open().into_iter().map(|(row, invoked)| {
            let invoked = invoked.as_secs_f64();
            json!({"at": invoked, "row": [row.client, row.number], "invoked": invoked})
        }));
        let at = |line: &Value| line["at"].as_f64().unwrap_or_default();
        lines.sort_by(|a, b| at(a).total_cmp(&at(b)));
        lines.iter().map(|line| format!("{line}\n")).collect()
    }
}

/// A client's request and its answer.
fn operation_line(operation: &Operation) -> Value {
    let Operation { row, server, invoked, ended_at, ended, found } = operation;
    let ended = match ended {
        Ended::Acknowledged => "acknowledged",
        Ended::Refused => "refused",
        Ended::Unknown => "unknown",
    };
    json!({
        "at": ended_at.as_secs_f64(), "row": [row.client, row.number], "by": server.0,
        "invoked": invoked.as_secs_f64(), "ended": ended,
        "found": found.map(|found| [u64::from(found.client), found.number]),
    })
}

/// Corrects the time of acknowledgments that arrived late over delayed links. A commit cannot be
/// acknowledged after its server has ended. And a commit that waits for no standby is answered once
/// it is on disk, which it was when the same server answered a later commit, unless the host was
/// frozen in between.
pub(crate) fn correct_delayed_answers(
    acks: &mut [Ack],
    frozen: &[FrozenHost],
    ends: &[(NodeId, Duration)],
) {
    // The side writer uses the private socket, so it hears every answer at once until the server
    // ends.
    let mut last_heard: BTreeMap<(NodeId, Timeline), Duration> = BTreeMap::new();
    for ack in acks.iter().filter(|ack| !ack.is_for_client()) {
        let last = last_heard.entry((ack.server, ack.timeline)).or_default();
        *last = ack.at.max(*last);
    }
    for ack in acks.iter_mut() {
        let Some(last) = last_heard.get(&(ack.server, ack.timeline)) else { continue };
        let ended = ends.iter().filter(|(node, at)| *node == ack.server && at > last);
        ack.at = ended.map(|(_, at)| *at).min().unwrap_or(ack.at).min(ack.at);
    }
    let mut answered: BTreeMap<(NodeId, Timeline), Duration> = BTreeMap::new();
    acks.sort_by_key(|ack| Reverse(ack.lsn));
    for ack in acks {
        let later = answered.entry((ack.server, ack.timeline)).or_insert(ack.at);
        let was_frozen =
            |it: &FrozenHost| it.node == ack.server && it.since < ack.at && it.until > *later;
        if ack.sync.confirmations == 0 && !frozen.iter().any(was_frozen) {
            ack.at = ack.at.min(*later);
        }
        *later = ack.at.min(*later);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delayed_acknowledgment_is_as_old_as_the_next_one() {
        let ack = |lsn, at, confirmations| Ack {
            sync: SyncStandbys { confirmations, ..SyncStandbys::default() },
            ..Ack::of(at, 1, 1, 1, lsn)
        };
        let last_heard = |acks: &mut [Ack], frozen: &[FrozenHost]| -> Vec<u128> {
            correct_delayed_answers(acks, frozen, &[]);
            acks.sort_by_key(|ack| ack.lsn);
            acks.iter().map(|ack| ack.at.as_millis()).collect()
        };
        let mut acks = [ack(10, 100, 0), ack(20, 3_000, 0), ack(30, 300, 0), ack(40, 400, 0)];
        assert_eq!(last_heard(&mut acks.clone(), &[]), [100, 300, 300, 400]);
        let (since, until) = (Duration::from_millis(350), Duration::from_millis(2_900));
        let was_frozen = FrozenHost { node: NodeId(1), since, until };
        assert_eq!(
            last_heard(&mut acks, &[was_frozen]),
            [100, 3_000, 300, 400],
            "the answer may have been sent then"
        );
        let mut waits = [ack(10, 3_000, 1), ack(20, 300, 1)];
        assert_eq!(last_heard(&mut waits, &[]), [3_000, 300], "a standby may have been late");
        let side_ack = Ack { row: Row { client: SIDE_WRITERS, number: 1 }, ..ack(20, 300, 1) };
        let mut ended = [ack(10, 3_000, 1), side_ack];
        correct_delayed_answers(&mut ended, &[], &[(NodeId(1), Duration::from_millis(400))]);
        ended.sort_by_key(|ack| ack.lsn);
        assert_eq!(ended.map(|ack| ack.at.as_millis()), [400, 300]);
    }
}
