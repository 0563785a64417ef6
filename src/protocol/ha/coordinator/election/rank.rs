//! Which candidate is the best one (I3, I4), and why, for the log.

use std::cmp::Reverse;

use crate::control::{FencingProof, Positions};
use crate::ids::{NodeId, WalPosition};

use super::{Election, ElectionBlocker};

/// So many bytes of WAL delay a promotion noticeably.
const MUCH_WAL: u64 = 64 << 20;

/// The order in which candidates are preferred: the first field that differs decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// I3, I4: the most WAL, by the epoch of its newest timeline first.
    position: WalPosition,
    /// While failover is paused, only the last primary may return.
    may_return_in_pause: bool,
    is_requested: bool,
    /// `false` for the primary that a switchover replaces.
    is_not_leaving: bool,
    is_candidate: bool,
    has_not_failed: bool,
    /// None of its disks is full. A primary with a full disk often crashes in its shutdown
    /// checkpoint, and must not then win the election as the member that has restarted.
    has_room: bool,
    /// It was the primary until its PostgreSQL stopped. If it stays, nobody has to be rewound. The
    /// logins to it fail only because it has just been down.
    has_restarted: bool,
    /// Nothing is known that would keep it from serving as primary.
    is_fit: bool,
    passes_checks: bool,
    /// It has copies of all replication slots of users.
    has_slots: bool,
    /// Its promotion does not have to wait for the replay of much WAL.
    has_replayed: bool,
    /// It is in the zone of the last primary, where the applications probably are.
    is_near: bool,
    priority: u32,
    node: Reverse<NodeId>,
}

impl Election<'_> {
    /// The candidate with the highest rank. An operator who accepts data loss and names a member
    /// gets that one or none.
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

    /// A member that is tagged `no_failover` is not elected. The last primary is an exception: it
    /// may be the only member that has every acknowledged commit.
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
            passes_checks: self.alive.trouble(node).is_none(),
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

    /// Why this member is elected and no other one, for the log.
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
                        reasons.push(format!("{node} may not become primary"));
                    }
                    Some(other) => reasons.push(own.why_better_than(&self.rank(*node, *other))),
                }
            }
        }
        if let Some(last) = self.control.elected.last_primary.filter(|last| *last != primary) {
            let why = match proof {
                FencingProof::StandbysDetached => "its synchronous standbys no longer follow it",
                FencingProof::LeaseExpired => "its lease has expired",
                FencingProof::PrimaryStopped => "its PostgreSQL has stopped",
            };
            reasons.push(format!("the last primary, {last}, cannot acknowledge commits: {why}"));
        }
        format!("electing {primary} as primary of epoch {}: {}", epoch.0, reasons.join("; "))
    }
}

impl Rank {
    /// Why this candidate was preferred to `other`, for the log.
    fn why_better_than(&self, other: &Self) -> String {
        let name = other.node.0;
        if self.position.epoch > other.position.epoch {
            return format!("{name} has WAL up to epoch {} only", other.position.epoch.0);
        }
        if self.position > other.position {
            let bytes = self.position.flush_lsn.ahead_of(other.position.flush_lsn);
            return format!("{name} has {bytes} bytes less WAL");
        }
        if self.position < other.position {
            return format!("{name} has more WAL, but an operator accepted its loss");
        }
        let in_pause = "may not take over while failover is paused";
        let differences = [
            (self.may_return_in_pause != other.may_return_in_pause, in_pause),
            (self.is_requested != other.is_requested, "was not requested"),
            (self.is_not_leaving != other.is_not_leaving, "hands over"),
            (self.is_candidate != other.is_candidate, "is tagged no_failover"),
            (self.has_not_failed != other.has_not_failed, "failed within the last minute"),
            (self.has_room != other.has_room, "is out of disk space"),
            (self.has_restarted != other.has_restarted, "was not the primary"),
            (self.is_fit != other.is_fit, "cannot serve as primary"),
            (self.passes_checks != other.passes_checks, "cannot serve clients"),
            (self.has_slots != other.has_slots, "lacks a replication slot"),
            (self.has_replayed != other.has_replayed, "has more of it to replay"),
            (self.is_near != other.is_near, "is not in the zone of the last primary"),
            (self.priority != other.priority, "has a lower priority"),
        ];
        let tie = format!("{} has the lower number", self.node.0);
        let why = differences.iter().find(|(differs, _)| *differs).map_or(&*tie, |(_, why)| why);
        format!("{name} has the same WAL, but {why}")
    }
}
