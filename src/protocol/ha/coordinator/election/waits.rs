//! Which members an election waits for, and for how long.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::control::{EndReason, holds_without};
use crate::ids::NodeId;

use super::switchover::SUCCESSOR_GRACE;
use super::{Election, ElectionBlocker};

/// How long an election waits for live members that have not detached yet, since one of them may be
/// the best candidate.
const REPORT_GRACE: Duration = Duration::from_millis(600);

/// Elections are delayed once this many primaries in a row have failed straight away.
const QUICK_ELECTIONS: u32 = 3;
/// The longest such delay. It adds to the outage once the cause has been fixed.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Why a member may have commits that the best candidate is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaited {
    /// The member has not reported its WAL position.
    NotReported,
    /// The member has more WAL but is tagged `no_failover`.
    Ineligible,
    /// The member has more WAL but was left out as likely to fail. It may still be elected if it
    /// recovers during the wait.
    LeftOut,
    /// The member used to have WAL, but its data directory is now empty. Its volume may not be
    /// mounted yet.
    Emptied,
}

impl Election<'_> {
    /// After a forced quorum, waits for every surviving member. Any of them may have the most WAL.
    /// In addition, a survivor that is still in the old Raft group could form a majority with the
    /// lost members if they came back.
    pub(super) fn await_all_after_forced_quorum(&self) -> Result<(), ElectionBlocker> {
        if !self.control.is_forcing_quorum() || !self.rules.await_all_after_forced_quorum() {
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
        if missing.is_empty() {
            Ok(())
        } else {
            Err(ElectionBlocker::AwaitingRemainingMembers(missing))
        }
    }

    /// I1: if most voters have restarted, an operator may have forced a quorum elsewhere while they
    /// were down. This function waits for every member that could have been part of such a quorum.
    ///
    /// Suppose that the voters n1, n2 and n3 lose power, and an operator runs `force-quorum` on n4
    /// at the disaster recovery site. Power then returns before the link between the sites does.
    /// The three voters still form a majority and have no record of being declared lost, so they
    /// would elect a second primary. They must wait until n4 responds or an operator requests a
    /// failover.
    pub(super) fn rule_out_forced_quorum(&self) -> Result<(), ElectionBlocker> {
        let control = self.control;
        let voters = control.voters();
        let with_data: Vec<NodeId> =
            control.data_members().filter(|it| voters.contains(it)).collect();
        let reports = || with_data.iter().filter_map(|node| self.alive.get(*node));
        let restarted = reports().filter(|report| !report.has_caught_up).count();
        let is_restart = restarted * 2 > with_data.len() || restarted == reports().count();
        // An operator's request overrides the wait. The exception is a switchover that may have
        // been requested before the power failure.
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
            // A zone without voters is assumed to be a disaster recovery site, so always wait for
            // it.
            let mut far = control.zones();
            far.retain(|_, all| {
                all.iter().all(|it| !voters.contains(it) && !self.alive.contains(*it))
            });
            silent.retain(|node| far.values().any(|zone| zone.contains(node)));
        }
        if silent.is_empty() { Ok(()) } else { Err(ElectionBlocker::MayHaveForcedQuorum(silent)) }
    }

    /// If every standby is unfit, gives the former primary time to come back. A restart takes
    /// seconds, whereas an unfit standby may never be able to serve clients.
    pub(super) fn await_last_primary(&self) -> Result<(), ElectionBlocker> {
        let control = self.control;
        let is_away =
            |node: &NodeId| control.keeps_data(*node) && !self.positions.contains_key(node);
        let Some(last) = control.elected.last_primary.filter(is_away) else { return Ok(()) };
        let others = || self.alive.reporting_standbys().filter(|report| report.node != last);
        let are_unfit = others().next().is_some() && others().all(|it| it.unfitness().is_some());
        let limit = control.settings.timing.unresponsive();
        let may_wait = control.switchover.is_none()
            && self.now.since(self.electing_since) <= limit
            && self.rules.await_primary_before_unfit_standby();
        if are_unfit && may_wait { Err(ElectionBlocker::AwaitingLastPrimary(last)) } else { Ok(()) }
    }

    /// If every new primary fails straight away, the cause is probably on all members, such as full
    /// WAL disks. Each attempt uses up a timeline and fills the history, so the delay doubles.
    pub(super) fn back_off(&self) -> Result<(), ElectionBlocker> {
        let control = self.control;
        let has_failed = matches!(
            control.elected.end_reason,
            Some(EndReason::PostgresStopped | EndReason::PostgresFailed(_))
        );
        if !has_failed || control.switchover.is_some() {
            return Ok(());
        }
        let failures = control.short_epochs();
        let Some(doublings) = failures.checked_sub(QUICK_ELECTIONS) else { return Ok(()) };
        let delay = Duration::from_secs(2u64.saturating_pow(doublings)).min(BACKOFF_MAX);
        if self.now.since(self.electing_since) < delay {
            return Err(ElectionBlocker::Backoff(failures));
        }
        Ok(())
    }

    pub(super) fn await_other_reports(&self) -> Result<(), ElectionBlocker> {
        let restarts =
            |node: &NodeId| self.alive.contains(*node) && !self.positions.contains_key(node);
        if let Some(last) = self.restarting().filter(restarts)
            && self.now.since(self.electing_since) <= self.control.restart_limit()
        {
            // The restarting primary probably has the most WAL. In async mode, it may have commits
            // that no standby received.
            return Err(ElectionBlocker::AwaitingReports([last].into()));
        }
        let has_successor = self.has_successor();
        let grace = if has_successor { REPORT_GRACE } else { SUCCESSOR_GRACE };
        // A member that has just failed is elected only if the others cannot be, so it can wait.
        // Until there is a successor, wait for unresponsive members as well, because a new Raft
        // leader may not have received their reports yet.
        self.await_late_reports(grace, |node| {
            (self.alive.contains(node) && !self.has_just_failed(node)) || !has_successor
        })
    }

    /// Waits up to `grace` for the expected candidates to report their WAL positions.
    pub(super) fn await_late_reports(
        &self,
        grace: Duration,
        is_expected: impl Fn(NodeId) -> bool,
    ) -> Result<(), ElectionBlocker> {
        let is_late = |node: &NodeId| is_expected(*node) && !self.positions.contains_key(node);
        let late: BTreeSet<NodeId> = self.control.candidates().filter(is_late).collect();
        if late.is_empty() || self.now.since(self.electing_since) > grace {
            return Ok(());
        }
        Err(ElectionBlocker::AwaitingReports(late))
    }

    /// L6: a member that has restarted may have lost WAL, and is not trusted until it has caught
    /// up. If the election depends on such a member, this function waits for the other members to
    /// report. Returns the members that had still not reported when the wait timed out.
    ///
    /// Suppose that the primary n1 uses `ANY 1 (n2, n3)`, and that only n2 has confirmed the latest
    /// commit. All three hosts then lose power. n2's disk cache drops that commit, which was too
    /// recent to be in `known_wal`. n2 and n3 boot first, and their reports satisfy L5, yet neither
    /// has the commit. The election therefore waits up to `election_wait_ms` for n1. Once n1 has
    /// reported, its report and the standbys' reports provide two independent proofs. A single
    /// faulty disk cannot invalidate both.
    pub(super) fn await_members(
        &self,
        primary: NodeId,
    ) -> Result<BTreeSet<NodeId>, ElectionBlocker> {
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
        let ineligible =
            awaited.iter().copied().find(|node| why(node) == Some(Awaited::Ineligible));
        Err(ineligible
            .map_or(ElectionBlocker::AwaitingMembers(awaited), ElectionBlocker::AwaitingIneligible))
    }

    fn why_awaited(&self, node: NodeId, primary: NodeId) -> Option<Awaited> {
        let control = self.control;
        let is_left_behind = control.sync.settled_single_copy().is_some_and(|it| it != node)
            && self.rules.await_no_standby_of_single_copy();
        if is_left_behind || (control.has_no_vote(node) && !control.is_in_sync_sets(node)) {
            // No commit depends on this member's confirmation.
            return None;
        }
        let Some(end) = self.positions.get(&node) else { return Some(Awaited::NotReported) };
        if Some(end) > self.positions.get(&primary) {
            return Some(if control.is_ineligible(node) {
                Awaited::Ineligible
            } else {
                Awaited::LeftOut
            });
        }
        let is_empty = self.alive.get(node).is_some_and(|report| !report.has_data());
        (is_empty && control.known_wal.contains_key(&node)).then_some(Awaited::Emptied)
    }

    pub(super) fn has_waited_enough_for(&self, node: NodeId) -> bool {
        // Raft may already have waited for this member at startup. Do not wait a second time.
        let raft_has_waited = !self.alive.contains(node)
            && self.alive.reports().any(|report| report.awaited_voters.contains(&node));
        // The timeout restarts whenever the member's crash recovery makes progress.
        let progressed =
            if self.rules.await_recovery() { self.recovering.get(&node) } else { None };
        let since = progressed.copied().unwrap_or_default().max(self.unpromoted_since);
        let limit = Duration::from_millis(self.control.settings.timing.election_wait_ms);
        raft_has_waited || self.now.since(since) > limit
    }
}
