//! The election of the next primary.
//!
//! The last epoch has ended already. Only reports of detached members count, because their WAL
//! position does not change any more. The election needs evidence that the last primary cannot
//! acknowledge commits (L4, L5), and chooses the member with the most WAL (I3, I4).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{
    Command, ControlState, EndReason, FencingProof, HandoverKind, MissingEvidence, Positions,
    holds_without, missing_evidence,
};
use crate::ids::{Epoch, Moment, NodeId, WalPosition};
use crate::postgres::SyncStandbys;
use crate::rules::Rules;

use super::{Coordinator, Decision, Obstacle, Takeover};
use crate::ha::report::Report;

/// How long an election waits for members that are alive and have not detached yet. One of them may
/// be the best candidate.
const REPORT_GRACE: Duration = Duration::from_millis(600);
/// How long a switchover waits for the WAL position of a member that could take over. After that
/// the former primary is elected again.
const SUCCESSOR_GRACE: Duration = Duration::from_secs(2);

/// So many bytes of WAL delay a promotion noticeably.
const MUCH_WAL: u64 = 64 << 20;

/// A primary whose epoch ended because it failed itself.
#[derive(Clone, Copy, Debug)]
pub(in crate::ha) struct LostEpoch {
    /// When that was noticed.
    pub(in crate::ha) at: Moment,
    /// Whether it would probably fail again: it was not promoted, or ran and could not serve.
    pub(in crate::ha) is_unfit: bool,
}

impl LostEpoch {
    /// `None` unless the last primary failed although the rest of the cluster was well. Among equal
    /// candidates another one is elected then.
    pub(super) fn of(control: &ControlState, at: Moment) -> Option<Self> {
        let is_unfit = match control.elected.end_reason.as_ref()? {
            EndReason::CannotServe { .. } => true,
            EndReason::NotPromoted | EndReason::CannotRenew | EndReason::PostgresFailed(_) => {
                control.current_timeline().is_none()
            }
            EndReason::Silent
            | EndReason::PostgresStopped
            | EndReason::MajorityLost
            | EndReason::Operator => return None,
        };
        Some(Self { at, is_unfit })
    }
}

impl Coordinator {
    /// The election of the next primary. If something prevents it, that is kept as the obstacle.
    pub(super) fn elect(&mut self, now: Moment) -> Option<Decision> {
        let (control, rules) = (&self.control, self.rules);
        if !rules.elect_successor() && control.has_had_primary() {
            return None;
        }
        let (electing_since, version) = self.electing_since.unzip();
        // A primary whose silence has ended its epoch counts only after it was heard again.
        let is_given_up = |node: NodeId| {
            control.elected.end_reason == Some(EndReason::Silent)
                && control.elected.last_primary == Some(node)
                && self.last_reports.get(&node).map(|last| last.at) <= electing_since
        };
        let alive = self.recent_reports(now).filter(|report| !is_given_up(report.node));
        let alive = alive.map(|report| (report.node, report.clone())).collect();
        let reports = self.last_reports.iter();
        let recovering = reports.filter_map(|(node, it)| Some((*node, it.recovery.progressed_at?)));
        let longest = control.longest_lease_wait();
        let election = Election {
            now,
            control,
            alive: &alive,
            electing_since: electing_since.unwrap_or(self.leads_since),
            unpromoted_since: self.unpromoted_since.unwrap_or(self.leads_since),
            recovering: &recovering.collect(),
            leases_end: self.leases.expired_at(control.elected.epoch, longest, rules),
            primary_position: self.current.primary_position,
            unheard_majority: self.unheard_majority(version),
            failed: &self.failed,
            user_slots: &self.current.user_slots,
            rules,
        };
        let elected = election.decide();
        if matches!(elected, Err(Obstacle::RecoveryAwaits(_))) {
            // L4: such a member may still renew leases together with the lost ones.
            self.leases.note_renewal(now + longest);
        }
        self.obstacle = elected.as_ref().err().cloned();
        elected.ok()
    }

    /// I4: a voter promises no lease after the end of the epoch. So a report from that `version` of
    /// the control state on has the last WAL position that the primary has sent to this voter.
    fn unheard_majority(&self, version: Option<u64>) -> Option<BTreeSet<NodeId>> {
        let version_of = |node: &NodeId| self.last_reports.get(node).map(|it| it.report.version);
        let unheard = self.voters.iter().filter(|node| version_of(node) < version);
        Some(unheard.copied().collect::<BTreeSet<_>>())
            .filter(|unheard| unheard.len() > self.voters.len() / 2)
    }
}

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
    /// It was the primary until its PostgreSQL stopped. If it stays, nobody has to be rewound. The
    /// logins to it fail only because it has just been down.
    has_restarted: bool,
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
        let tie = format!("{} has the lower number", self.node.0);
        let why = if self.may_return_in_pause != other.may_return_in_pause {
            "may not take over while failover is paused"
        } else if self.is_requested != other.is_requested {
            "was not requested"
        } else if self.is_not_leaving != other.is_not_leaving {
            "hands over"
        } else if self.is_candidate != other.is_candidate {
            "is tagged no_failover"
        } else if self.has_not_failed != other.has_not_failed {
            "failed within the last minute"
        } else if self.has_restarted != other.has_restarted {
            "was not the primary"
        } else if self.passes_checks != other.passes_checks {
            "cannot serve clients"
        } else if self.has_slots != other.has_slots {
            "lacks a replication slot"
        } else if self.has_replayed != other.has_replayed {
            "has more of it to replay"
        } else if self.is_near != other.is_near {
            "is not in the zone of the last primary"
        } else if self.priority != other.priority {
            "has a lower priority"
        } else {
            &tie
        };
        format!("{name} has the same WAL, but {why}")
    }
}

/// What an election is decided from.
#[derive(Debug)]
pub(in crate::ha) struct Election<'a> {
    pub(in crate::ha) now: Moment,
    /// The control state. It has no elected primary.
    pub(in crate::ha) control: &'a ControlState,
    /// The reports of the members that are alive.
    pub(in crate::ha) alive: &'a BTreeMap<NodeId, Report>,
    /// Since when there is no elected primary.
    pub(in crate::ha) electing_since: Moment,
    /// Since when no primary has been promoted.
    pub(in crate::ha) unpromoted_since: Moment,
    /// When each member that is in crash recovery last made progress with it.
    pub(in crate::ha) recovering: &'a BTreeMap<NodeId, Moment>,
    /// L4: when the leases of the last epoch that Raft leaders have renewed are over.
    pub(in crate::ha) leases_end: Moment,
    /// The newest WAL position that the last primary has reported to this leader.
    pub(in crate::ha) primary_position: Option<WalPosition>,
    /// The voters that have not reported since the last epoch ended, if they are a majority.
    pub(in crate::ha) unheard_majority: Option<BTreeSet<NodeId>>,
    /// Who lost an epoch lately by a failure of its own.
    pub(in crate::ha) failed: &'a BTreeMap<NodeId, LostEpoch>,
    /// The users' replication slots on the last primary.
    pub(in crate::ha) user_slots: &'a BTreeSet<String>,
    pub(in crate::ha) rules: Rules,
}

impl Election<'_> {
    /// The election of the next primary, or what prevents it.
    pub(in crate::ha) fn decide(&self) -> Result<Decision, Obstacle> {
        if !self.control.has_had_primary() {
            return self.bootstrap();
        }
        let positions = self.positions();
        self.await_all_after_recovery(&positions)?;
        self.await_far_zones()?;
        self.await_other_reports(&positions)?;
        let requested = self.requested();
        let is_unfit = |node: &NodeId| {
            let has_failed = self.failed.get(node).is_some_and(|lost| lost.is_unfit);
            requested != Some(*node) && (has_failed || self.takeover().is_unresponsive(*node))
        };
        // A recovery accepts data loss, so nothing below would protect an unfit member's WAL.
        let ranks_all = self.control.is_recovering() && self.rules.rank_all_after_recovery();
        if !ranks_all && positions.keys().any(is_unfit) {
            // A member that could not be promoted or cannot serve is left out, if the others can do
            // without its WAL. If the others only have to wait for the end of the lease, the
            // election waits.
            let others = positions.clone().into_iter().filter(|(node, _)| !is_unfit(node));
            let elected = self.choose(others.collect());
            if matches!(elected, Ok(_) | Err(Obstacle::LeaseUntil(_))) {
                return elected;
            }
        }
        self.choose(positions)
    }

    fn takeover(&self) -> Takeover<'_> {
        Takeover::new(self.control, self.alive.values(), None)
    }

    fn choose(&self, positions: Positions) -> Result<Decision, Obstacle> {
        let primary = self.best(&positions).ok_or_else(|| self.no_candidate())?;
        let proof = self.fencing_proof(primary, &positions)?;
        self.check_pause(primary)?;
        self.check_lag(primary, &positions)?;
        let not_gathered = self.gather(primary)?;
        let reason = Some(self.explain(primary, &positions, &proof));
        Ok(Decision { command: self.elect(primary, positions, proof, not_gathered), reason })
    }

    /// L6: a disk that has lost only its last seconds looks like any other. So the election does
    /// not rely on a member that has restarted and not caught up since, while other members may
    /// still come. Returns those that did not come within `gather_ms`.
    fn gather(&self, primary: NodeId) -> Result<BTreeSet<NodeId>, Obstacle> {
        let positions = self.positions();
        let mut restarted = positions.keys().filter(|node| !self.alive[node].is_vouched_for);
        let is_certain = restarted
            .all(|node| holds_without(*node, self.control, primary, &positions, self.rules));
        let is_forced = self.control.accepts_data_loss(self.control.elected.epoch);
        if is_certain || is_forced || !self.rules.gather_after_restart() {
            return Ok(BTreeSet::new());
        }
        // A member with more WAL was left out because it is unfit. It is tried again meanwhile.
        // If a member had WAL and is empty now, its volume may not be mounted yet.
        let is_emptied = |node: NodeId| {
            self.control.known_wal.contains_key(&node)
                && self.alive.get(&node).is_some_and(|report| !report.has_data())
        };
        let is_missing = |node: &NodeId| {
            positions.get(node).is_none_or(|end| Some(end) > positions.get(&primary))
                || is_emptied(*node)
        };
        let may_have_confirmed = |node: &NodeId| {
            !self.control.has_no_vote(*node)
                || self.control.sync.configs.iter().any(|set| set.standbys.contains(node))
        };
        let missing = self.control.data_members().filter(may_have_confirmed).filter(is_missing);
        let missing: BTreeSet<NodeId> = missing.collect();
        let limit = Duration::from_millis(self.control.settings.timing.gather_ms);
        // Raft may have waited for the same members, and the two waits must not add up.
        let was_awaited = |node: &NodeId| {
            !self.alive.contains_key(node)
                && self.alive.values().any(|report| report.awaited_voters.contains(node))
        };
        // A member whose crash recovery advances is on its way, however long that takes.
        let is_overdue = |node: &NodeId| {
            let progressed = self.recovering.get(node).filter(|_| self.rules.await_recovery());
            let since = progressed.copied().unwrap_or_default().max(self.unpromoted_since);
            self.now.since(since) > limit
        };
        if missing.iter().all(|node| was_awaited(node) || is_overdue(node)) {
            return Ok(missing);
        }
        let is_barred = |node: &&NodeId| {
            self.control.members.get(node).is_some_and(|it| it.no_failover && !it.tags.no_vote)
                && positions.get(node) > positions.get(&primary)
        };
        Err(match missing.iter().find(is_barred) {
            Some(node) => Obstacle::GatheringFromBarred(*node),
            None => Obstacle::Gathering(missing),
        })
    }

    /// Why this member is elected and no other one, for the log.
    fn explain(&self, primary: NodeId, positions: &Positions, proof: &FencingProof) -> String {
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

    fn no_candidate(&self) -> Obstacle {
        let is_forced = self.control.accepts_data_loss(self.control.elected.epoch);
        let requested = self.requested().filter(|_| is_forced);
        requested.map_or(Obstacle::NoCandidate, Obstacle::RequestedIsSilent)
    }

    /// The members that are detached since the last epoch, and where their WAL ends.
    fn positions(&self) -> Positions {
        let epoch = self.control.elected.epoch;
        let detached = self.alive.values().filter(|report| report.detached == Some(epoch));
        detached.map(|report| (report.node, report.position)).collect()
    }

    /// Any remaining member may have the most WAL. And until a member has heard of the recovery, it
    /// may form a majority with lost members that have come back.
    fn await_all_after_recovery(&self, positions: &Positions) -> Result<(), Obstacle> {
        if !self.control.is_recovering() || !self.rules.await_all_after_recovery() {
            return Ok(());
        }
        let has_reported = |node: &NodeId| match self.control.keeps_data(*node) {
            true => positions.contains_key(node),
            false => self.alive.contains_key(node),
        };
        let missing = self.control.members.keys().copied().filter(|node| !has_reported(node));
        let missing: BTreeSet<NodeId> = missing.collect();
        if missing.is_empty() { Ok(()) } else { Err(Obstacle::RecoveryAwaits(missing)) }
    }

    /// I1: a site may get its power back before its long link. If it was declared lost meanwhile,
    /// only the far zone knows that.
    fn await_far_zones(&self) -> Result<(), Obstacle> {
        let control = self.control;
        let voters = control.voters();
        let with_data: Vec<NodeId> =
            control.data_members().filter(|it| voters.contains(it)).collect();
        let reports = || with_data.iter().filter_map(|node| self.alive.get(node));
        let restarted = reports().filter(|report| !report.is_vouched_for).count();
        let is_restart = restarted * 2 > with_data.len() || restarted == reports().count();
        if !is_restart || control.handover.is_some() || !self.rules.await_far_zone_after_restart() {
            return Ok(());
        }
        let is_silent = |node: &NodeId| !voters.contains(node) && !self.alive.contains_key(node);
        let has_copy = |node: &NodeId| control.keeps_data(*node) && !control.joining.contains(node);
        let mut zones = control.zones().into_iter();
        let far = zones.find(|(_, all)| all.iter().all(is_silent) && all.iter().any(has_copy));
        far.map_or(Ok(()), |(zone, _)| Err(Obstacle::FarZoneIsSilent(zone.to_owned())))
    }

    fn await_other_reports(&self, positions: &Positions) -> Result<(), Obstacle> {
        let restarts =
            |node: &NodeId| self.alive.contains_key(node) && !positions.contains_key(node);
        if let Some(last) = self.restarting().filter(restarts)
            && self.now.since(self.electing_since) <= self.control.restart_limit()
        {
            // It probably has the most WAL: in async mode, commits that no standby has.
            return Err(Obstacle::AwaitingReports([last].into()));
        }
        let has_successor = self.has_successor(positions);
        let grace = if has_successor { REPORT_GRACE } else { SUCCESSOR_GRACE };
        let late: BTreeSet<NodeId> = self
            .control
            .candidates()
            // While there is no successor, silent members count as late, too: a new Raft leader may
            // not have heard from them yet.
            .filter(|node| self.alive.contains_key(node) || !has_successor)
            .filter(|node| !positions.contains_key(node))
            .collect();
        if late.is_empty() || self.now.since(self.electing_since) > grace {
            return Ok(());
        }
        Err(Obstacle::AwaitingReports(late))
    }

    /// `false` if a switchover has stopped the primary, and no member that could replace it has
    /// reported its WAL position.
    fn has_successor(&self, positions: &Positions) -> bool {
        let Some(leaving) = self.leaving() else { return true };
        if self.control.handover.as_ref().is_some_and(|o| o.from != self.control.elected.epoch) {
            // A successor was elected and failed. The next election does not wait for it again.
            return true;
        }
        let requested = self.requested();
        positions.iter().any(|(node, position)| {
            position.is_some()
                && *node != leaving
                && requested.is_none_or(|requested| requested == *node)
                && self.control.is_candidate(*node)
        })
    }

    /// The last primary, if its epoch has ended only because its PostgreSQL has to restart.
    fn restarting(&self) -> Option<NodeId> {
        let elected = &self.control.elected;
        elected.last_primary.filter(|_| elected.end_reason == Some(EndReason::PostgresStopped))
    }

    /// The primary that a switchover replaces.
    fn leaving(&self) -> Option<NodeId> {
        let handover = self.control.handover.as_ref()?;
        handover.former.filter(|_| handover.kind == HandoverKind::Switchover)
    }

    /// L4, L5: why the last primary cannot acknowledge commits any more. One proof is enough.
    fn fencing_proof(
        &self,
        primary: NodeId,
        positions: &Positions,
    ) -> Result<FencingProof, Obstacle> {
        let elected = &self.control.elected;
        // A detached member runs no primary.
        let has_stopped = elected
            .last_primary
            .is_some_and(|last| positions.get(&last).is_some_and(Option::is_some));
        let is_forced = self.control.accepts_data_loss(elected.epoch);
        let missing = |proof| missing_evidence(self.control, primary, positions, proof, self.rules);
        let proof = if has_stopped {
            FencingProof::PrimaryStopped
        } else if !is_forced
            && (self.now < self.leases_end || missing(&FencingProof::StandbysDetached).is_none())
        {
            FencingProof::StandbysDetached
        } else if self.now >= self.leases_end {
            FencingProof::LeaseExpired
        } else {
            return Err(Obstacle::LeaseUntil(self.leases_end));
        };
        if is_forced {
            return Ok(proof);
        }
        match missing(&proof) {
            None => Ok(proof),
            Some(MissingEvidence::LeaseOrStop) => Err(Obstacle::LeaseUntil(self.leases_end)),
            Some(missing) => Err(Obstacle::Evidence(missing)),
        }
    }

    /// The member that an operator wants as the next primary.
    fn requested(&self) -> Option<NodeId> {
        self.control.handover.as_ref().and_then(|handover| handover.to)
    }

    fn best(&self, positions: &Positions) -> Option<NodeId> {
        let mut candidates: Vec<(NodeId, WalPosition)> = positions
            .iter()
            .filter(|(node, _)| self.may_be_elected(**node))
            .filter_map(|(node, position)| Some((*node, (*position)?)))
            .collect();
        if self.control.accepts_data_loss(self.control.elected.epoch)
            && let Some(requested) = self.requested()
        {
            candidates.retain(|(node, _)| *node == requested);
        }
        let ranks = candidates.into_iter().map(|(node, position)| self.rank(node, position));
        let best = if self.rules.elect_most_advanced() { ranks.max() } else { ranks.min() };
        best.map(|rank| rank.node.0)
    }

    fn rank(&self, node: NodeId, position: WalPosition) -> Rank {
        let replayed = || self.alive.get(&node).and_then(|report| report.replay_lsn);
        let position =
            if self.rules.rank_by_flush_lsn() { position } else { replayed().unwrap_or(position) };
        Rank {
            position,
            may_return_in_pause: self.control.settings.paused
                && self.control.handover.is_none()
                && self.control.elected.last_primary == Some(node),
            is_requested: self.requested() == Some(node),
            is_not_leaving: self.leaving() != Some(node),
            is_candidate: self.control.is_candidate(node),
            has_not_failed: !self.failed.contains_key(&node),
            has_restarted: self.restarting() == Some(node),
            passes_checks: self.takeover().trouble(node).is_none(),
            has_slots: (self.alive.get(&node))
                .is_some_and(|report| report.user_slots.is_superset(self.user_slots)),
            has_replayed: replayed()
                .is_none_or(|replayed| position.flush_lsn.ahead_of(replayed.flush_lsn) < MUCH_WAL),
            is_near: (self.control.elected.last_primary)
                .is_some_and(|last| self.control.share_zone(last, node)),
            priority: self.priority(node),
            node: Reverse(node),
        }
    }

    /// A member that is tagged `no_failover` is not elected. The last primary is an exception: it
    /// may be the only member that has every acknowledged commit.
    fn may_be_elected(&self, node: NodeId) -> bool {
        self.control.is_candidate(node)
            || (self.control.elected.last_primary == Some(node) && self.control.keeps_data(node))
    }

    /// While failover is paused, an election ends only by an operator's order or with the return of
    /// the last primary.
    fn check_pause(&self, primary: NodeId) -> Result<(), Obstacle> {
        let is_allowed = self.control.handover.is_some()
            || self.control.elected.end_reason == Some(EndReason::Operator)
            || self.control.is_recovering()
            || self.control.elected.last_primary == Some(primary);
        if self.control.settings.paused && !is_allowed { Err(Obstacle::Paused) } else { Ok(()) }
    }

    /// I4: in async mode the new primary may lack at most `max_lag_bytes`, unless an operator
    /// accepts the loss.
    fn check_lag(&self, best: NodeId, positions: &Positions) -> Result<(), Obstacle> {
        if self.control.sync.relies_on_standbys()
            || self.control.accepts_data_loss(self.control.elected.epoch)
            || !self.rules.enforce_max_lag()
        {
            return Ok(());
        }
        // These voters may have renewed the lease without this leader, and know a later position.
        if let Some(voters) = self.unheard_majority.as_ref()
            && self.rules.hear_voters_before_election()
        {
            return Err(Obstacle::UnheardVoters(voters.clone()));
        }
        let last_known = self.primary_position.max(self.control.recorded_position);
        let (Some(last_known), Some(Some(own))) = (last_known, positions.get(&best)) else {
            return Ok(());
        };
        let behind_bytes = self.bytes_behind(last_known, best, *own);
        let max_lag_bytes = self.control.settings.max_lag_bytes;
        if behind_bytes > max_lag_bytes {
            return Err(Obstacle::TooFarBehind { best, behind_bytes, max_lag_bytes });
        }
        Ok(())
    }

    /// How many bytes of the cluster's history, up to `last_known`, the candidate lacks.
    ///
    /// LSNs are comparable on common history only. So each of the two positions counts up to the
    /// point where its timeline left that history: WAL beyond it counts neither as loss nor as
    /// lead.
    fn bytes_behind(&self, last_known: WalPosition, node: NodeId, own: WalPosition) -> u64 {
        if !self.rules.measure_lag_on_common_history() {
            return last_known.flush_lsn.ahead_of(own.flush_lsn);
        }
        let history = &self.control.timeline_history;
        let is_in_history = |epoch: Epoch| history.iter().any(|origin| origin.epoch == epoch);
        let end_of = |epoch: Epoch| history.iter().find(|o| o.epoch > epoch).map(|o| o.start_lsn);
        let on_history = |position: WalPosition| {
            end_of(position.epoch).map_or(position.flush_lsn, |end| position.flush_lsn.min(end))
        };
        let own_end = if own.epoch == last_known.epoch || is_in_history(own.epoch) {
            on_history(own)
        } else {
            // Its timeline is not part of the history, and its ancestors are not known. So the
            // earliest start among all timelines that it may descend from is the end of the common
            // history.
            let others = self.control.timelines.values().map(|record| record.origin);
            let others = others.filter(|o| o.epoch <= own.epoch && !is_in_history(o.epoch));
            let newest = self.alive.get(&node).and_then(|report| report.origin);
            let first = others.chain(newest).map(|origin| origin.start_lsn).min();
            first.map_or(on_history(own), |start| on_history(own).min(start))
        };
        on_history(last_known).ahead_of(own_end)
    }

    pub(super) fn elect(
        &self,
        primary: NodeId,
        positions: Positions,
        proof: FencingProof,
        not_gathered: BTreeSet<NodeId>,
    ) -> Command {
        let after = self.control.elected.epoch;
        let reuses_epoch = !self.rules.new_epoch_per_election() && self.control.has_had_primary();
        let epoch = if reuses_epoch { after } else { after.next() };
        Command::Elect {
            after,
            primary,
            sync: first_sync_standbys(self.control, primary, epoch, self.alive, self.rules),
            sync_version: self.control.sync.version,
            reports: positions,
            proof,
            not_gathered,
        }
    }

    pub(super) fn priority(&self, node: NodeId) -> u32 {
        self.control.members.get(&node).map_or(0, |member| member.priority)
    }
}

/// The synchronous standbys of a new epoch: the members that are alive, and others only if those
/// are too few.
fn first_sync_standbys(
    control: &ControlState,
    primary: NodeId,
    epoch: Epoch,
    alive: &BTreeMap<NodeId, Report>,
    rules: Rules,
) -> SyncStandbys {
    if control.confirmations() == 0 {
        return SyncStandbys { epoch, confirmations: 0, standbys: BTreeSet::new() };
    }
    let eligible = || control.joined_candidates().filter(move |node| *node != primary);
    let alive = || eligible().filter(|node| alive.contains_key(node));
    let confirmations = control.confirmations_with(alive().count(), rules);
    let mut standbys: BTreeSet<NodeId> =
        alive().filter(|node| control.is_sync_candidate(*node)).collect();
    // A member that is still joining cannot confirm anything yet, so it comes last.
    let joining = control.candidates().filter(|node| *node != primary);
    for node in alive().chain(eligible()).chain(joining) {
        if standbys.len() >= confirmations as usize {
            break;
        }
        standbys.insert(node);
    }
    SyncStandbys { epoch, confirmations, standbys }
}
