//! Ranks the candidates (I3, I4), and explains the choice for the log.

use std::cmp::Reverse;

use crate::control::{FencingProof, Positions};
use crate::ids::{NodeId, WalPosition};

use super::{Election, ElectionBlocker};

/// A replay backlog of this size noticeably delays a promotion.
const MUCH_WAL: u64 = 64 << 20;

/// A candidate's rank. The fields are compared in order, so everything after `position` only breaks
/// ties between candidates with the same WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// I3, I4: the candidate with the most WAL wins.
    position: WalPosition,
    /// While failover is paused, only the former primary can be elected.
    may_return_in_pause: bool,
    is_requested: bool,
    /// `false` for the outgoing primary in a switchover.
    is_not_leaving: bool,
    is_candidate: bool,
    has_not_failed: bool,
    /// None of the candidate's disks is full. A primary with a full disk often crashes during its
    /// shutdown checkpoint. This field precedes `has_restarted` so that such a primary is not
    /// re-elected.
    has_room: bool,
    /// The candidate was the primary until PostgreSQL exited, so re-electing it avoids a rewind.
    /// This outranks the checks below, which may be failing only because the server was just down.
    has_restarted: bool,
    /// There is no known problem that would prevent the candidate from serving as primary.
    is_fit: bool,
    passes_checks: bool,
    /// The candidate has copies of all user-created replication slots.
    has_slots: bool,
    /// The candidate does not have a large replay backlog.
    has_replayed: bool,
    /// The candidate is in the former primary's zone, where the applications probably run.
    is_near: bool,
    priority: u32,
    node: Reverse<NodeId>,
}

impl Election<'_> {
    /// The highest-ranked candidate. If an operator has named a member and accepted data loss, no
    /// other member is considered.
    pub(super) fn best(&self, positions: &Positions) -> Result<NodeId, ElectionBlocker> {
        let only = if self.is_forced() { self.requested() } else { None };
        let ranks = positions
            .iter()
            .filter(|(node, _)| self.may_be_elected(**node) && only.is_none_or(|it| it == **node))
            .filter_map(|(node, position)| Some(self.rank(*node, (*position)?)));
        let best = if self.rules.elect_most_advanced() { ranks.max() } else { ranks.min() };
        let nobody = only.map_or(ElectionBlocker::NoCandidate, ElectionBlocker::RequestedIsSilent);
        best.map(|rank| rank.node.0).ok_or(nobody)
    }

    /// Members tagged `no_failover` are not electable. The former primary is an exception, because
    /// it may be the only member that has every acknowledged commit.
    fn may_be_elected(&self, node: NodeId) -> bool {
        self.control.is_candidate(node)
            || (self.control.elected.last_primary == Some(node) && self.control.keeps_data(node))
    }

    fn rank(&self, node: NodeId, position: WalPosition) -> Rank {
        let replayed = || self.alive.get(node).and_then(|report| report.replay_lsn);
        let position =
            if self.rules.rank_by_flush_lsn() { position } else { replayed().unwrap_or(position) };
        Rank {
            position,
            may_return_in_pause: self.control.settings.paused
                && self.control.switchover.is_none()
                && self.control.elected.last_primary == Some(node),
            is_requested: self.requested() == Some(node),
            is_not_leaving: self.leaving() != Some(node),
            is_candidate: self.control.is_candidate(node),
            has_not_failed: !self.failed.contains_key(&node),
            has_room: (self.alive.get(node))
                .is_none_or(|report| !report.disks.values().any(|disk| disk.is_full())),
            has_restarted: self.restarting() == Some(node),
            is_fit: self.alive.get(node).is_none_or(|report| report.unfitness().is_none()),
            passes_checks: self.alive.impairment(node).is_none(),
            has_slots: (self.alive.get(node))
                .is_some_and(|report| report.user_slots.is_superset(self.user_slots)),
            has_replayed: replayed()
                .is_none_or(|replayed| position.flush_lsn.ahead_of(replayed.flush_lsn) < MUCH_WAL),
            is_near: (self.control.elected.last_primary)
                .is_some_and(|last| self.control.share_zone(last, node)),
            priority: self.priority(node),
            node: Reverse(node),
        }
    }

    pub(super) fn priority(&self, node: NodeId) -> u32 {
        self.control.members.get(&node).map_or(0, |member| member.priority)
    }

    /// Builds a log message explaining why this member was chosen over the others.
    pub(super) fn explain(
        &self,
        primary: NodeId,
        positions: &Positions,
        proof: &FencingProof,
    ) -> String {
        let epoch = self.control.elected.epoch.next();
        let mut reasons = Vec::new();
        if let Some(own) = positions.get(&primary).copied().flatten() {
            reasons
                .push(format!("its WAL ends at {} on timeline {}", own.flush_lsn, own.timeline.0));
            let own = self.rank(primary, own);
            for (node, position) in positions {
                match position {
                    _ if *node == primary => {}
                    None => reasons.push(format!("{node} has no database")),
                    Some(_) if !self.may_be_elected(*node) => {
                        reasons.push(format!("{node} is not eligible for promotion"));
                    }
                    Some(other) => reasons.push(own.why_better_than(&self.rank(*node, *other))),
                }
            }
        }
        if let Some(last) = self.control.elected.last_primary.filter(|last| *last != primary) {
            let why = match proof {
                FencingProof::StandbysDetached => "its synchronous standbys no longer follow it",
                FencingProof::LeaseExpired => "its lease has expired",
                FencingProof::PrimaryStopped => "its PostgreSQL server has stopped",
                FencingProof::HandedOver => "it has stepped down",
            };
            reasons.push(format!(
                "the former primary, {last}, cannot acknowledge commits because {why}"
            ));
        }
        format!("electing {primary} as primary for epoch {}: {}", epoch.0, reasons.join("; "))
    }
}

impl Rank {
    /// Explains why this candidate was preferred to `other`.
    fn why_better_than(&self, other: &Self) -> String {
        let name = other.node.0;
        if self.position.epoch > other.position.epoch {
            return format!("{name} only has WAL up to epoch {}", other.position.epoch.0);
        }
        if self.position > other.position {
            let bytes = self.position.flush_lsn.ahead_of(other.position.flush_lsn);
            return format!("{name} has {bytes} bytes less WAL");
        }
        if self.position < other.position {
            return format!("{name} has more WAL, but an operator accepted the data loss");
        }
        let in_pause = "cannot take over while failover is paused";
        let differences = [
            (self.may_return_in_pause != other.may_return_in_pause, in_pause),
            (self.is_requested != other.is_requested, "is not the requested candidate"),
            (self.is_not_leaving != other.is_not_leaving, "is stepping down"),
            (self.is_candidate != other.is_candidate, "is tagged no_failover"),
            (self.has_not_failed != other.has_not_failed, "failed within the last minute"),
            (self.has_room != other.has_room, "is out of disk space"),
            (self.has_restarted != other.has_restarted, "was not the primary"),
            (self.is_fit != other.is_fit, "cannot serve as primary"),
            (self.passes_checks != other.passes_checks, "cannot serve clients"),
            (self.has_slots != other.has_slots, "is missing a replication slot"),
            (self.has_replayed != other.has_replayed, "has a large replay backlog"),
            (self.is_near != other.is_near, "is not in the former primary's zone"),
            (self.priority != other.priority, "has a lower priority"),
        ];
        let tie = format!("{} has the lower member ID", self.node.0);
        let why = differences.iter().find(|(differs, _)| *differs).map_or(&*tie, |(_, why)| why);
        format!("{name} has the same WAL, but {why}")
    }
}
