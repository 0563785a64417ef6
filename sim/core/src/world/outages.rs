//! Supplies the check of R7 with the outages in the cluster's history, and with the truth.
//!
//! **Assumptions.** The history has the wall-clock times of the Raft leaders, so it is checked only
//! until a clock has a fault. A forced quorum drops the end of the history. The times in which
//! nobody can measure an outage are not held against it ([`Watch`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::{Accuracy, ClusterEvent, HistoryEntry, Timing, Writes};
use pg_replica_protocol::ha::{Core, Event};
use pg_replica_protocol::ids::{Moment, NodeId, Term};

use crate::env::clock::{WALL_START, true_now};
use crate::invariants::{
    Check, CommitTimes, RESOLUTION, ServerView, Span, WorldView, history_error,
};
use crate::scenario::{ClusterRequest, Fault, PostgresFlaw};
use crate::streams::lock;
use crate::workload::Ended;

use super::CHECK_INTERVAL;
use super::cluster::World;

/// A slower heartbeat or commit does not tell when the primary was serving.
const PROMPT: Duration = Duration::from_millis(300);
/// Commits that only stall are an outage after this time.
const STALL_MIN: Duration = Duration::from_secs(1);
/// An outage is recorded after this time, so a Raft leader can take that much with it.
const RECORD_AFTER: Duration = Duration::from_secs(2);

/// Tracks whether the members can measure an outage. That takes a Raft leader that is getting
/// prompt reports from a majority. If the primary is running, that leader also has to hear either
/// the primary, or all standbys that are streaming from it, which must be sound. If the primary
/// lacks standbys, only a waiting commit shows that, and it has to wait until the outage has been
/// recorded.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The last term in which each member was the Raft leader.
    terms: BTreeMap<NodeId, Term>,
    /// When a Raft leader last answered each member promptly, and the term of that leader.
    heard: BTreeMap<NodeId, (Term, Duration)>,
    /// The term of the Raft leader that was watching at the last tick.
    watcher: Option<Term>,
    /// Since when the Raft leader can tell from the primary's reports that commits are waiting.
    waits_since: Option<Duration>,
    /// When a Raft leader last heard the primary, which can tell the next leader about an outage.
    primary_heard_at: Duration,
    unwatched: Vec<Span>,
    /// Until a new cluster has recorded that it accepts writes, it has no outage.
    new_until: Duration,
}

impl Watch {
    pub(super) fn stepped(&mut self, at: Duration, now: Moment, event: &Event, core: &Core) {
        if core.raft().leads {
            self.terms.insert(core.me(), core.raft().term);
        }
        if let Event::Proposed { applied: None, .. } = event {
            // What this leader has measured may be lost with it.
            self.unwatched.push(Span { from: self.primary_heard_at, to: at });
        }
        if let Event::HeartbeatAnswered { to, sent, answer: Some(answer) } = event
            && answer.leader == Some(*to)
            && let Some(term) = self.terms.get(to)
            && now.since(*sent) <= PROMPT
        {
            self.heard.insert(core.me(), (*term, at));
            if core.control().elected.primary == Some(core.me()) {
                self.primary_heard_at = at;
            }
        }
    }

    pub(super) fn tick(
        &mut self,
        at: Duration,
        timing: &Timing,
        voters: &BTreeSet<NodeId>,
        view: &WorldView,
    ) {
        let silence_max = Duration::from_millis(timing.heartbeat_ms) + PROMPT;
        let term = self.heard.values().map(|(term, _)| *term).max();
        let is_heard = |node: &NodeId| {
            self.heard.get(node).is_some_and(|it| Some(it.0) == term && at <= it.1 + silence_max)
        };
        let has_majority = voters.iter().filter(|it| is_heard(it)).count() * 2 > voters.len();
        let mut unheard = view.servers.iter().filter(|server| !is_heard(&server.node));
        let may_commit_unseen = unheard.any(|primary| {
            let standbys = view.servers.iter();
            let mut standbys = standbys.filter(|it| it.streaming_from == Some(primary.node));
            primary.could_acknowledge && standbys.any(|it| !is_heard(&it.node) || !it.can_recover)
        });
        let is_unobserved = view.servers.iter().any(|it| it.could_acknowledge && !it.is_intact);
        let watcher = term.filter(|_| has_majority && !may_commit_unseen && !is_unobserved);
        let is_stalled = |it: &&ServerView| it.up && it.has_lease && !it.could_acknowledge;
        let stalled = view.servers.iter().find(is_stalled);
        let is_evident = stalled.is_some_and(|it| it.has_waiting_commits && is_heard(&it.node));

        if stalled.is_some() && !is_evident {
            self.unwatched.push(Span { from: at.saturating_sub(CHECK_INTERVAL), to: at });
        }
        let waited_since = self.waits_since.take();
        if is_evident {
            self.waits_since = waited_since.or(Some(at));
        } else if let Some(from) = waited_since.filter(|it| at <= *it + silence_max + RECORD_AFTER)
        {
            self.unwatched.push(Span { from, to: at });
        }
        let previous = std::mem::replace(&mut self.watcher, watcher);
        if watcher.is_none() || watcher != previous {
            // A new watcher needs a lease period to tell whether the primary has been serving.
            let from = at.saturating_sub(silence_max + RECORD_AFTER);
            self.unwatched.push(Span { from, to: at + timing.lease().max(STALL_MIN) });
        }
    }
}

impl World {
    pub(super) fn note_watcher(&self, view: &WorldView) {
        let voters = self.oracle.raft_voters();
        let is_new = self.oracle.newest().writes == Writes::NotYet;
        let mut watch = lock(&self.watch);
        watch.tick(true_now(), &self.plan.cluster.timing, &voters, view);
        if is_new {
            watch.new_until = true_now();
        }
    }

    fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.plan.cluster.timing.heartbeat_ms)
    }

    /// Checks the history of a cluster that has recovered.
    pub(super) fn check_outages(&self) {
        let mut log = lock(&self.service);
        log.end_round(true_now());
        let distorted = log.faults.iter().find(|record| distorts_history(&record.fault));
        let until = distorted.map_or(Duration::MAX, |record| record.began);
        let mut history = outages_in(&self.oracle.history());
        history.retain(|(outage, _)| outage.to <= until);
        let acknowledged: Vec<Span> = self.clients.history(|history| {
            let commits = history.operations().iter().filter(|it| it.ended == Ended::Acknowledged);
            commits.map(|commit| Span { from: commit.invoked, to: commit.ended_at }).collect()
        });
        let prompt = acknowledged.iter().filter(|commit| commit.length() <= PROMPT);
        let prompt: Vec<Duration> = prompt.map(|commit| commit.to).collect();
        let all = acknowledged.iter().map(|commit| &commit.to);
        let luckiest: Vec<Duration> = all.merge(&log.writable).copied().collect();
        // Both ends of an outage are known only to within the interval between two reports.
        let resolution = RESOLUTION.max(self.heartbeat() * 2);
        // Service that is over within that time can fall between two reports.
        let bursts = prompt.chunk_by(|one, next| next.saturating_sub(*one) <= resolution);
        let lasting = bursts.filter(|it| it[it.len() - 1].saturating_sub(it[0]) > resolution);
        // The end of an outage is lost if it cannot be saved before the Raft leader changes.
        let bad_disks = log.faults.iter().filter(|it| matches!(it.fault, Fault::Disk { .. }));
        let is_saved = |at: &Duration| !bad_disks.clone().any(|it| it.was_active(*at));
        let ordinary: Vec<Duration> = lasting.flatten().copied().filter(is_saved).collect();
        // A full volume is noticed by a periodic check.
        let interval = self.plan.cluster.timing.unresponsive() / 3;
        let filled = log.faults.iter().filter(|record| fills_volume(&record.fault));
        let unnoticed = filled.map(|it| Span { from: it.began, to: it.began + interval });
        // On a bad link, a report tells neither when it was sent nor what the lost ones said.
        let bad_links = log.faults.iter().filter(|it| matches!(it.fault, Fault::Link { .. }));
        let blurred = bad_links.map(|it| Span {
            from: it.began,
            to: it.ended.unwrap_or_else(true_now) + RECORD_AFTER,
        });
        let unwatched = lock(&self.watch).unwatched.clone();
        let stalls = union(unwatched.into_iter().chain(unnoticed).chain(blurred));
        let commits = CommitTimes {
            ordinary: &ordinary,
            luckiest: &luckiest,
            stalls: &stalls,
            resolution,
            // While the lease lasts, a silent primary may well be committing.
            unrecorded: self.plan.cluster.timing.lease().max(RECORD_AFTER) + resolution,
        };
        let opened = lock(&self.watch).new_until;
        for round in log.rounds.iter().filter(|round| round.to <= until) {
            let round = Span { from: round.from.max(opened), ..*round };
            if history.iter().any(|(outage, _)| !round.covered_by(&[*outage]).is_zero()) {
                self.oracle.applies(Check::R7);
            }
            if let Some((at, what)) = history_error(&history, round, commits) {
                self.report_violation_at(at, "R7", what);
            }
        }
    }
}

/// The same times, as spans that do not overlap.
fn union(spans: impl Iterator<Item = Span>) -> Vec<Span> {
    let join = |one: Span, next: Span| {
        let joined = Span { to: one.to.max(next.to), ..one };
        if next.from <= one.to { Ok(joined) } else { Err((one, next)) }
    };
    spans.sorted_by_key(|span| span.from).coalesce(join).collect()
}

fn fills_volume(fault: &Fault) -> bool {
    matches!(fault, Fault::Postgres { flaw: PostgresFlaw::DataVolumeFull, .. })
}

fn distorts_history(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::ClockJump { .. }
            | Fault::ClockRate { .. }
            | Fault::Freeze { with_clock: true, .. }
            | Fault::Request { request: ClusterRequest::ForceQuorum { .. }, .. }
    )
}

fn time_of(entry: &HistoryEntry) -> Duration {
    Duration::from_millis(entry.at.0.saturating_sub(WALL_START.0))
}

/// The outages that have ended, in true time.
fn outages_in(history: &[HistoryEntry]) -> Vec<(Span, Accuracy)> {
    let mut outages = Vec::new();
    let mut open: Option<(Duration, Accuracy)> = None;
    for entry in history {
        let before = |ms: u64| time_of(entry).saturating_sub(Duration::from_millis(ms));
        let (at, end_accuracy, next) =
            if let ClusterEvent::WritesStopped { down, .. }
            | ClusterEvent::EpochEnded { down, begins_outage: true, .. } = entry.event
            {
                (before(down.ms), Accuracy::Measured, Some((before(down.ms), down.accuracy)))
            } else if let ClusterEvent::WritesResumed { up_ms, accuracy, .. } = entry.event {
                (before(up_ms), accuracy, None)
            } else {
                continue;
            };
        if let Some((from, accuracy)) = std::mem::replace(&mut open, next) {
            outages.push((Span { from, to: at.max(from) }, accuracy.and(end_accuracy)));
        }
    }
    outages
}
