//! Elects the next primary after an epoch has ended. [`Election::decide`] lists the steps. A
//! cluster's first election is handled by `first`.
//!
//! # How the candidates are narrowed down
//!
//! 1. No election takes place during an upgrade, or while required reports are outstanding
//!    (`waits`).
//! 2. Only live members that have detached take part, because only their WAL positions are final
//!    (`Alive::detached`).
//! 3. A member that would probably fail as primary is left out, provided that the others do not
//!    need its WAL (`Election::is_likely_to_fail`).
//! 4. A candidate must have a database. Members tagged `no_failover` or `no_vote` are excluded,
//!    except for the last primary. A forced failover to a named member considers only that member.
//! 5. The candidate with the highest `Rank` is chosen. WAL position is compared first (`rank`).
//! 6. `Election::choose` rejects that candidate, without falling back to the runner-up, if
//!    * failover is paused;
//!    * the former primary may still acknowledge commits, or the reports do not prove that the
//!      candidate has every confirmed commit (`control::evidence`);
//!    * it lacks the last commit of a former primary that has stepped down (`lag`);
//!    * more than `max_lag_bytes` of WAL would be lost (`lag`); or
//!    * the proof relies on a restarted member while other members may still report (`waits`).
//!
//!    A candidate that has that last commit needs no other evidence.
//!
//! Whenever the election cannot proceed, it returns an [`ElectionBlocker`] for `status` to display.

mod blocker;
mod crash_recovery;
mod first;
mod known_wal;
mod lag;
mod rank;
mod switchover;
mod waits;

use std::collections::{BTreeMap, BTreeSet};

use crate::control::{
    Command, ControlState, EndReason, FencingProof, MissingEvidence, Positions, missing_evidence,
};
use crate::ids::{Epoch, Moment, NodeId, WalPosition};
use crate::postgres::SyncStandbys;
use crate::rules::Rules;

use self::switchover::SUCCESSOR_GRACE;
use super::{Alive, Coordinator, Decision};

pub use blocker::ElectionBlocker;
pub(super) use crash_recovery::CrashRecovery;
pub(super) use lag::excess_lag;

/// The inputs to an election.
#[derive(Debug)]
pub(in crate::ha) struct Election<'a> {
    pub(in crate::ha) now: Moment,
    /// The control state, in which the last epoch has ended.
    pub(in crate::ha) control: &'a ControlState,
    pub(in crate::ha) alive: &'a Alive<'a>,
    /// The WAL positions of the live members that have detached.
    pub(in crate::ha) positions: Positions,
    /// When the last epoch ended.
    pub(in crate::ha) electing_since: Moment,
    /// When the cluster last had a promoted primary.
    pub(in crate::ha) unpromoted_since: Moment,
    /// For each member in crash recovery, the last time that it made progress.
    pub(in crate::ha) recovering: &'a BTreeMap<NodeId, Moment>,
    /// L4: all leases granted by Raft leaders in the last epoch will have expired by this time.
    pub(in crate::ha) leases_end: Moment,
    /// The newest WAL position that the last primary has reported to this leader.
    pub(in crate::ha) primary_position: Option<WalPosition>,
    /// The voters that have not reported since the last epoch ended. This is set only if they form
    /// a majority.
    pub(in crate::ha) unheard_majority: Option<BTreeSet<NodeId>>,
    /// Former primaries that were recently deposed because of a local failure.
    pub(in crate::ha) failed: &'a BTreeMap<NodeId, LostEpoch>,
    /// The user-created replication slots on the former primary.
    pub(in crate::ha) user_slots: &'a BTreeSet<String>,
    pub(in crate::ha) rules: Rules,
}

/// Records that a primary was deposed because of a local failure.
#[derive(Clone, Copy, Debug)]
pub(in crate::ha) struct LostEpoch {
    /// When the coordinator saw the epoch end.
    pub(in crate::ha) at: Moment,
    /// Whether the member is likely to fail again. This is true if its promotion never completed,
    /// if it could not serve clients, or if it keeps losing contact with the others.
    pub(in crate::ha) would_fail_again: bool,
}

impl Election<'_> {
    /// Elects the next primary, or returns what is blocking the election.
    pub(in crate::ha) fn decide(&self) -> Result<Decision, ElectionBlocker> {
        if !self.control.has_had_primary() {
            return self.bootstrap();
        }
        if self.control.upgrade.is_some() {
            return Err(ElectionBlocker::Upgrade);
        }
        self.await_all_after_forced_quorum()?;
        self.rule_out_forced_quorum()?;
        self.await_other_reports()?;
        self.await_primary_of_switchover()?;
        self.await_last_primary()?;
        self.back_off()?;
        // Leave out fewer members at each attempt. The one that has just failed is the last resort.
        for is_avoided in [Self::is_likely_to_fail, Self::has_failed, Self::has_just_failed] {
            let mut others = self.positions.clone();
            others.retain(|node, _| !(is_avoided(self, *node) && self.may_leave_out(*node)));
            if others.len() == self.positions.len() {
                break;
            }
            // If that election is blocked only by the old lease, wait for the lease to expire
            // instead of falling back to those members.
            let elected = self.choose(others);
            if matches!(elected, Ok(_) | Err(ElectionBlocker::LeaseUntil(_))) {
                return elected;
            }
            // A member that is late with its report may be all that the others are missing.
            self.await_late_reports(SUCCESSOR_GRACE, |node| self.alive.contains(node))?;
        }
        self.choose(self.positions.clone())
    }

    /// Picks the best of these members and checks that electing it is safe.
    fn choose(&self, positions: Positions) -> Result<Decision, ElectionBlocker> {
        let primary = self.best(&positions)?;
        let proof = self.fencing_proof(primary, &positions)?;
        self.check_pause(primary)?;
        let mut absent = BTreeSet::new();
        if proof != FencingProof::HandedOver {
            self.check_step_down(primary)?;
            self.check_lag(primary)?;
            absent = self.await_members(primary)?;
        }
        let reason = Some(self.explain(primary, &positions, &proof));
        Ok(Decision { command: self.elect(primary, positions, proof, absent), reason })
    }

    /// After a forced quorum, the evidence check is skipped. Leaving a member out could then lose
    /// commits that exist nowhere else.
    fn may_leave_out(&self, node: NodeId) -> bool {
        let ranks_all =
            self.control.is_forcing_quorum() && self.rules.rank_all_after_forced_quorum();
        !ranks_all && self.requested() != Some(node)
    }

    /// Whether this member recently could not be promoted, or could not serve clients.
    fn has_failed(&self, node: NodeId) -> bool {
        self.failed.get(&node).is_some_and(|lost| lost.would_fail_again)
    }

    fn has_just_failed(&self, node: NodeId) -> bool {
        self.has_failed(node) && self.control.elected.last_primary == Some(node)
    }

    fn is_likely_to_fail(&self, node: NodeId) -> bool {
        // Logins to a primary that is restarting were bound to fail until a moment ago.
        let is_restarting = self.restarting() == Some(node);
        self.has_failed(node) || (self.alive.should_pass_over(node, self.rules) && !is_restarting)
    }

    /// L4, L5: finds a proof that the former primary can no longer acknowledge commits.
    ///
    /// `StandbysDetached` is preferred even if the leases granted by this leader have expired. The
    /// voters may have promised a later lease. If so, they would delay an election based on
    /// `LeaseExpired`.
    fn fencing_proof(
        &self,
        primary: NodeId,
        positions: &Positions,
    ) -> Result<FencingProof, ElectionBlocker> {
        let missing = |proof| missing_evidence(self.control, primary, positions, proof, self.rules);
        // A member never reports itself as detached while it is still running as a primary.
        let has_stopped = |last| positions.get(&last).is_some_and(Option::is_some);
        let lease_runs = self.now < self.leases_end;
        let proof = if missing(&FencingProof::HandedOver).is_none() {
            FencingProof::HandedOver
        } else if self.control.elected.last_primary.is_some_and(has_stopped) {
            FencingProof::PrimaryStopped
        } else if !self.is_forced()
            && (lease_runs || missing(&FencingProof::StandbysDetached).is_none())
        {
            FencingProof::StandbysDetached
        } else if lease_runs {
            return Err(ElectionBlocker::LeaseUntil(self.leases_end));
        } else {
            FencingProof::LeaseExpired
        };
        if self.is_forced() {
            return Ok(proof);
        }
        match missing(&proof) {
            None => Ok(proof),
            Some(MissingEvidence::LeaseOrStop) => Err(ElectionBlocker::LeaseUntil(self.leases_end)),
            Some(missing) => Err(ElectionBlocker::Evidence(missing)),
        }
    }

    /// While failover is paused, only the former primary can be re-elected, unless an operator
    /// asked for the change.
    fn check_pause(&self, primary: NodeId) -> Result<(), ElectionBlocker> {
        let is_allowed = self.control.switchover.is_some()
            || self.control.elected.end_reason == Some(EndReason::Operator)
            || self.control.is_forcing_quorum()
            || self.control.elected.last_primary == Some(primary);
        if self.control.settings.paused && !is_allowed {
            Err(ElectionBlocker::Paused)
        } else {
            Ok(())
        }
    }

    fn elect(
        &self,
        primary: NodeId,
        positions: Positions,
        proof: FencingProof,
        absent: BTreeSet<NodeId>,
    ) -> Command {
        let after = self.control.elected.epoch;
        let reuses_epoch = !self.rules.new_epoch_per_election() && self.control.has_had_primary();
        let epoch = if reuses_epoch { after } else { after.next() };
        Command::Elect {
            after,
            primary,
            sync: self.first_sync_standbys(primary, epoch),
            sync_version: self.control.sync.version,
            reports: positions,
            proof,
            absent,
        }
    }

    /// Chooses the initial synchronous standbys for a new epoch. Normally these are the other live
    /// candidates. If too few of them can stream immediately, members tagged `no_sync` are added.
    /// Members that are down are added as a last resort.
    fn first_sync_standbys(&self, primary: NodeId, epoch: Epoch) -> SyncStandbys {
        let control = self.control;
        if control.confirmations() == 0 {
            return SyncStandbys { epoch, confirmations: 0, standbys: BTreeSet::new() };
        }
        let eligible = || control.joined_candidates().filter(move |node| *node != primary);
        let can_stream = |node: &NodeId| {
            self.alive.get(*node).is_some_and(|it| !control.is_former_version(it.system_id))
        };
        let alive = || eligible().filter(can_stream);
        let confirmations = control.confirmations_with(alive().count(), self.rules);
        let mut standbys: BTreeSet<NodeId> =
            alive().filter(|node| control.is_sync_candidate(*node)).collect();
        // The former primary is not ready, because it has to restart and may need a rewind.
        let is_ready = |node: &NodeId| {
            control.elected.last_primary != Some(*node)
                && self.positions.get(node).is_some_and(Option::is_some)
        };
        let lacking = (confirmations as usize)
            .saturating_sub(standbys.iter().copied().filter(is_ready).count());
        if self.rules.confirm_by_tagged_standbys_at_first() {
            let tagged = alive().filter(|node| !control.is_sync_candidate(*node));
            standbys.extend(tagged.filter(is_ready).take(lacking));
        }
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

    /// Whether an operator has accepted that this election may lose commits.
    fn is_forced(&self) -> bool {
        self.control.accepts_data_loss(self.control.elected.epoch)
    }

    /// Returns the last primary if the epoch ended only because PostgreSQL had to restart.
    fn restarting(&self) -> Option<NodeId> {
        let elected = &self.control.elected;
        let has_crashed = elected.end_reason == Some(EndReason::PostgresStopped);
        if has_crashed || elected.shut_down_at.is_some() { elected.last_primary } else { None }
    }
}

impl Coordinator {
    /// Runs the election. If it is blocked, saves the reason for `status`.
    pub(super) fn elect(&mut self, now: Moment) -> Option<Decision> {
        let control = &self.control;
        let rules = self.rules;
        if !rules.elect_successor() && control.has_had_primary() {
            return None;
        }
        let (electing_since, version) = self.electing_since.unzip();
        // A primary that was deposed for not responding is considered dead until it reports again.
        let is_given_up = |node: NodeId| {
            matches!(control.elected.end_reason, Some(EndReason::Silent | EndReason::Refused))
                && control.elected.last_primary == Some(node)
                && self.last_reports.get(&node).map(|last| last.at) <= electing_since
        };
        let alive = self.recent_reports(now).filter(|report| !is_given_up(report.node));
        let alive = Alive::new(control, alive);
        let reports = self.last_reports.iter();
        let recovering = reports.filter_map(|(node, it)| Some((*node, it.recovery.progressed_at?)));
        let longest = control.longest_lease_wait();
        let election = Election {
            now,
            control,
            alive: &alive,
            positions: alive.detached(),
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
        if matches!(elected, Err(ElectionBlocker::AwaitingRemainingMembers(_))) {
            // L4: until a surviving member has reported, we must assume that it is still helping
            // the lost members to renew leases.
            self.leases.note_renewal(now + longest);
        }
        self.blocker = elected.as_ref().err().cloned();
        elected.ok()
    }

    /// I4: returns the voters that have not reported since the epoch ended. Returns `None` if they
    /// are not a majority. `version` is the control state version that ended the epoch.
    ///
    /// Such a majority could have renewed the lease without this leader, so the primary may be
    /// further ahead than the leader has seen. A voter stops promising leases once it has applied
    /// `version`. Any later report from that voter therefore includes the last position that it
    /// received from the primary.
    fn unheard_majority(&self, version: Option<u64>) -> Option<BTreeSet<NodeId>> {
        let version_of = |node: &NodeId| self.last_reports.get(node).map(|it| it.report.version);
        let unheard = self.voters.iter().filter(|node| version_of(node) < version);
        let unheard: BTreeSet<_> = unheard.copied().collect();
        (unheard.len() > self.voters.len() / 2).then_some(unheard)
    }
}

impl LostEpoch {
    /// Returns `Some` if the former primary failed while the rest of the cluster was healthy. The
    /// election then prefers any other candidate with the same WAL. `is_repeated` means that the
    /// member had lost the previous epoch as well, only a short time ago.
    pub(super) fn of(control: &ControlState, is_repeated: bool, at: Moment) -> Option<Self> {
        let would_fail_again = match control.elected.end_reason.as_ref()? {
            EndReason::CannotServe { .. } => true,
            // I13: a member behind a lossy link would otherwise keep winning with its extra WAL.
            EndReason::Silent | EndReason::Refused | EndReason::CannotRenew if is_repeated => true,
            EndReason::NotPromoted | EndReason::CannotRenew | EndReason::PostgresFailed(_) => {
                control.current_timeline().is_none()
            }
            EndReason::Silent
            | EndReason::Refused
            | EndReason::PostgresStopped
            | EndReason::MajorityLost
            | EndReason::Operator => return None,
        };
        Some(Self { at, would_fail_again })
    }
}
