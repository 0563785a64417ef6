//! The members for which an election waits, and for how long.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::control::holds_without;
use crate::ids::NodeId;

use super::switchover::SUCCESSOR_GRACE;
use super::{Election, ElectionBlocker};

/// How long an election waits for members that are alive and have not detached yet. One of them may
/// be the best candidate.
const REPORT_GRACE: Duration = Duration::from_millis(600);

/// Why a member may have commits that the best candidate lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaited {
    /// It has not reported where its WAL ends.
    NotReported,
    /// It has more WAL, and is tagged `no_failover`.
    Barred,
    /// It has more WAL, and was left out because it would fail. It is tried again meanwhile.
    LeftOut,
    /// It had WAL and is empty now. Its volume may not be mounted yet.
    Emptied,
}

impl Election<'_> {
    /// Any remaining member may have the most WAL. And until a member has heard of the recovery, it
    /// may form a majority with lost members that have come back.
    pub(super) fn await_all_after_forced_quorum(&self) -> Result<(), ElectionBlocker> {
        if !self.control.is_recovering() || !self.rules.await_all_after_forced_quorum() {
            return Ok(());
        }
        let has_reported = |node: &NodeId| {
            if self.control.keeps_data(*node) {
                self.positions.contains_key(node)
            } else {
                self.alive.contains(*node)
            }
        };
        let missing = self.control.members.keys().copied().filter(|node| !has_reported(node));
        let missing: BTreeSet<NodeId> = missing.collect();
        if missing.is_empty() { Ok(()) } else { Err(ElectionBlocker::RecoveryAwaits(missing)) }
    }

    /// I1: after a power failure, a site may run again before it reaches the other sites. If it was
    /// declared lost meanwhile, only the members that went on know that.
    pub(super) fn exclude_recovery(&self) -> Result<(), ElectionBlocker> {
        let control = self.control;
        let voters = control.voters();
        let with_data: Vec<NodeId> =
            control.data_members().filter(|it| voters.contains(it)).collect();
        let reports = || with_data.iter().filter_map(|node| self.alive.get(*node));
        let restarted = reports().filter(|report| !report.has_caught_up).count();
        let is_restart = restarted * 2 > with_data.len() || restarted == reports().count();
        // A switchover may have been requested before the power failed.
        let is_requested = match self.leaving() {
            Some(former) => self.alive.get(former).is_some_and(|report| report.has_caught_up),
            None => control.switchover.is_some(),
        };
        if !is_restart || is_requested || !self.rules.await_far_zone_after_restart() {
            return Ok(());
        }
        let has_copy = |node: &NodeId| !control.joining.contains(node);
        let silent = control.data_members().filter(has_copy).filter(|it| !self.alive.contains(*it));
        let mut silent: BTreeSet<NodeId> = silent.collect();
        let mut untrusted = self.alive.reports().flat_map(|report| &report.untrusted);
        if let Some(node) = untrusted.find(|node| silent.contains(node)) {
            return Err(ElectionBlocker::Untrusted(*node));
        }
        if !control.settings.wait_for_all {
            // A zone without voters exists for a recovery, so it is awaited in any case.
            let mut far = control.zones();
            far.retain(|_, all| {
                all.iter().all(|it| !voters.contains(it) && !self.alive.contains(*it))
            });
            silent.retain(|node| far.values().any(|zone| zone.contains(node)));
        }
        if silent.is_empty() { Ok(()) } else { Err(ElectionBlocker::MayHaveRecovered(silent)) }
    }

    /// A primary that restarts is back within seconds, whereas an unfit standby may never serve.
    pub(super) fn await_last_primary(&self) -> Result<(), ElectionBlocker> {
        let control = self.control;
        let is_away =
            |node: &NodeId| control.keeps_data(*node) && !self.positions.contains_key(node);
        let Some(last) = control.elected.last_primary.filter(is_away) else { return Ok(()) };
        let others = || self.alive.reporting_standbys().filter(|report| report.node != last);
        let are_unfit = others().next().is_some() && others().all(|it| it.unfitness().is_some());
        let limit = Duration::from_millis(control.settings.timing.unresponsive_ms);
        let may_wait = control.switchover.is_none()
            && self.now.since(self.electing_since) <= limit
            && self.rules.await_primary_before_unfit_standby();
        if are_unfit && may_wait { Err(ElectionBlocker::AwaitingLastPrimary(last)) } else { Ok(()) }
    }

    pub(super) fn await_other_reports(&self) -> Result<(), ElectionBlocker> {
        let restarts =
            |node: &NodeId| self.alive.contains(*node) && !self.positions.contains_key(node);
        if let Some(last) = self.restarting().filter(restarts)
            && self.now.since(self.electing_since) <= self.control.restart_limit()
        {
            // It probably has the most WAL: in async mode, commits that no standby has.
            return Err(ElectionBlocker::AwaitingReports([last].into()));
        }
        let has_successor = self.has_successor();
        let grace = if has_successor { REPORT_GRACE } else { SUCCESSOR_GRACE };
        let late: BTreeSet<NodeId> = self
            .control
            .candidates()
            // While there is no successor, silent members count as late, too: a new Raft leader may
            // not have heard from them yet.
            .filter(|node| self.alive.contains(*node) || !has_successor)
            .filter(|node| !self.positions.contains_key(node))
            .collect();
        if late.is_empty() || self.now.since(self.electing_since) > grace {
            return Ok(());
        }
        Err(ElectionBlocker::AwaitingReports(late))
    }

    /// L6: a disk that has lost only its last seconds looks like any other. So the election does
    /// not rely on a member that has restarted and not caught up since, while other members may
    /// still come. Returns those that did not come within `election_wait_ms`.
    pub(super) fn gather(&self, primary: NodeId) -> Result<BTreeSet<NodeId>, ElectionBlocker> {
        let is_sound = |node: NodeId| {
            self.alive.get(node).is_some_and(|report| report.has_caught_up)
                || holds_without(node, self.control, primary, &self.positions, self.rules)
        };
        let is_certain = self.positions.keys().copied().all(is_sound);
        if is_certain || self.is_forced() || !self.rules.election_wait_after_restart() {
            return Ok(BTreeSet::new());
        }
        let why = |node: &NodeId| self.why_awaited(*node, primary);
        let awaited: BTreeSet<_> =
            self.control.data_members().filter(|it| why(it).is_some()).collect();
        if awaited.iter().all(|node| self.has_waited_enough_for(*node)) {
            return Ok(awaited);
        }
        let barred = awaited.iter().copied().find(|node| why(node) == Some(Awaited::Barred));
        Err(barred
            .map_or(ElectionBlocker::Gathering(awaited), ElectionBlocker::GatheringFromBarred))
    }

    fn why_awaited(&self, node: NodeId, primary: NodeId) -> Option<Awaited> {
        let control = self.control;
        if control.has_no_vote(node) && !control.is_in_sync_sets(node) {
            // It has confirmed no commit.
            return None;
        }
        let Some(end) = self.positions.get(&node) else { return Some(Awaited::NotReported) };
        if Some(end) > self.positions.get(&primary) {
            return Some(if control.is_barred(node) { Awaited::Barred } else { Awaited::LeftOut });
        }
        let is_empty = self.alive.get(node).is_some_and(|report| !report.has_data());
        (is_empty && control.known_wal.contains_key(&node)).then_some(Awaited::Emptied)
    }

    pub(super) fn has_waited_enough_for(&self, node: NodeId) -> bool {
        // Raft may have waited for the same member, and the two waits must not add up.
        let raft_has_waited = !self.alive.contains(node)
            && self.alive.reports().any(|report| report.awaited_voters.contains(&node));
        // A member whose crash recovery advances is on its way, however long that takes.
        let progressed =
            if self.rules.await_recovery() { self.recovering.get(&node) } else { None };
        let since = progressed.copied().unwrap_or_default().max(self.unpromoted_since);
        let limit = Duration::from_millis(self.control.settings.timing.election_wait_ms);
        raft_has_waited || self.now.since(since) > limit
    }
}
