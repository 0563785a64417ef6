//! The evidence that an election needs (L4, L5): can the former primary still acknowledge a commit,
//! and does the new one have every commit that was acknowledged?
//!
//! [`missing_evidence`] runs twice for each election: on the Raft leader, which proposes it
//! (`ha::coordinator::election`), and on every member that applies it (`apply`). The second run
//! refuses an election for which the synchronous standbys have changed since the first one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::ids::{Epoch, NodeId, WalPosition};
use crate::postgres::SyncStandbys;
use crate::rules::Rules;

use super::command::{FencingProof, list};
use super::state::ControlState;

/// What an election still needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingEvidence {
    /// L5: reports of more members of a synchronous set.
    Reports {
        /// The synchronous set.
        config: SyncStandbys,
        /// How many of its members have to report.
        needed: usize,
        /// How many have reported.
        have: usize,
        /// L6: the members whose reports do not count, because they have less WAL than they had.
        went_back: BTreeSet<NodeId>,
        /// The members that have more WAL than the candidate, and are tagged `no_failover`.
        barred: BTreeSet<NodeId>,
        /// A member of the set that has more WAL than the candidate, and is tagged `no_vote`.
        without_vote: Option<NodeId>,
    },
    /// L4: the former primary can acknowledge commits without any standby, so the election needs
    /// the end of its lease, or a report that its PostgreSQL has stopped.
    LeaseOrStop,
}

impl fmt::Display for MissingEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reports { config, needed, have, went_back, barred, without_vote } => {
                write!(
                    f,
                    "the election needs WAL positions from {needed} of {} (synchronous standbys \
                     of epoch {}) and has {have}",
                    list(&config.standbys),
                    config.epoch.0
                )?;
                for node in went_back {
                    write!(f, "; {node} does not count: its data directory is older than it was")?;
                }
                let tagged = barred.first().map(|node| (*node, "failover"));
                if let Some((node, tag)) = tagged.or(without_vote.map(|node| (node, "vote"))) {
                    return write!(
                        f,
                        "; {node} has more WAL, but is tagged no_{tag}; start the missing \
                         members, or run `pg_replica members tag {node} --no-{tag} false`"
                    );
                }
                f.write_str(
                    "; start the missing members, or give up the commits that only they have with \
                     `pg_replica failover --accept-data-loss`",
                )
            }
            Self::LeaseOrStop => {
                f.write_str("the lease of the former primary may not have expired yet")
            }
        }
    }
}

/// Each member that has stopped receiving WAL, and the end of its WAL. `None`: it has no database.
pub type Positions = BTreeMap<NodeId, Option<WalPosition>>;

/// What is missing for the election of `chosen` after the last epoch; `None` if nothing is.
///
/// `reports` holds the end of the WAL of each member that has stopped receiving WAL. `None`
/// guarantees two things, under the assumption that the reports are true and that `proof`, if it is
/// [`FencingProof::LeaseExpired`], was checked by the Raft leader, which has a clock:
///
/// 1. **The former primary acknowledges no more commits** (I1), because its lease has expired, or
///    its own node has reported that it stopped, or so many members of its synchronous set have
///    reported that fewer than the `k` confirmations which a commit needs can still arrive.
/// 2. **`chosen` has every commit that standbys had to confirm** (I3). This is shown for each
///    recorded synchronous set, in one of the three ways of `Evidence::is_covered`.
#[must_use]
pub fn missing_evidence(
    control: &ControlState,
    chosen: NodeId,
    reports: &Positions,
    proof: &FencingProof,
    rules: Rules,
) -> Option<MissingEvidence> {
    let evidence = Evidence::new(control, chosen, reports, None, rules);
    for set in &control.sync.configs {
        // Only the reports of this set show that the former primary cannot acknowledge any more.
        let must_fence =
            set.epoch == control.elected.epoch && *proof == FencingProof::StandbysDetached;
        if must_fence && set.confirmations == 0 {
            return Some(MissingEvidence::LeaseOrStop);
        }
        if !evidence.is_covered(set, must_fence) {
            return Some(evidence.advice(set));
        }
    }
    let has_stopped = |node| reports.get(&node).is_some_and(Option::is_some);
    let has_stopped = control.elected.last_primary.is_some_and(has_stopped);
    (*proof == FencingProof::PrimaryStopped && !has_stopped).then_some(MissingEvidence::LeaseOrStop)
}

/// L6: whether `chosen` has every confirmed commit even if `doubted` has lost WAL unnoticed.
#[must_use]
pub fn holds_without(
    doubted: NodeId,
    control: &ControlState,
    chosen: NodeId,
    reports: &Positions,
    rules: Rules,
) -> bool {
    let evidence = Evidence::new(control, chosen, reports, Some(doubted), rules);
    // Whether the former primary is fenced is another question.
    control.sync.configs.iter().all(|set| evidence.is_covered(set, false))
}

/// The reports, seen from the member that is to be elected.
struct Evidence<'a> {
    control: &'a ControlState,
    reports: &'a Positions,
    /// The end of the WAL of the chosen member.
    chosen: WalPosition,
    /// A member whose report is not to count.
    doubted: Option<NodeId>,
    rules: Rules,
}

impl<'a> Evidence<'a> {
    fn new(
        control: &'a ControlState,
        chosen: NodeId,
        reports: &'a Positions,
        doubted: Option<NodeId>,
        rules: Rules,
    ) -> Self {
        Self {
            control,
            reports,
            chosen: position_of_chosen(chosen, reports, rules),
            doubted,
            rules,
        }
    }

    /// I3: whether the chosen member has every commit that was confirmed under `set`, which is
    /// `ANY k` of `S`. With `must_fence`, the standbys also have to show that they confirm no more.
    fn is_covered(&self, set: &SyncStandbys, must_fence: bool) -> bool {
        if set.confirmations == 0 {
            // No standby had to confirm these commits. I4 limits their loss.
            return true;
        }
        // 1. It has WAL of a later epoch. The primary that wrote it was elected with every commit
        //    of the earlier epochs.
        let has_later_wal = set.epoch < self.chosen.epoch
            || (set.epoch == self.chosen.epoch && !self.rules.require_later_epoch_as_proof());
        // 2. It has all WAL of the member that was primary with this set, and so every commit that
        //    this member acknowledged. (If that member was rewound since, it has the WAL of its
        //    successor, which was elected with all of these commits.)
        let primary = primary_of(self.control, set.epoch);
        let has_wal_of_primary = !must_fence && primary.is_some_and(|primary| self.counts(primary));
        // 3. It has all WAL of `|S| - k + 1` members of `S`. Any `k` members that confirmed a
        //    commit include one of them.
        let has_wal_of_standbys = self.counted_in(set) >= reports_needed(set, self.rules);
        has_later_wal || has_wal_of_primary || has_wal_of_standbys
    }

    fn counted_in(&self, set: &SyncStandbys) -> usize {
        set.standbys.iter().filter(|node| self.counts(**node)).count()
    }

    /// A report counts only if the chosen member has all of the reported WAL. A member that must
    /// not become primary can have more; its commits would be lost. And if a member has no data,
    /// or less than it is known to have had (L6), the commits that it confirmed may be gone.
    fn counts(&self, node: NodeId) -> bool {
        self.end_of(node).is_some_and(|end| end <= self.chosen)
            && !self.went_back(node)
            && self.doubted != Some(node)
    }

    fn end_of(&self, node: NodeId) -> Option<WalPosition> {
        *self.reports.get(&node)?
    }

    fn went_back(&self, node: NodeId) -> bool {
        self.end_of(node).is_some_and(|end| self.control.went_back_from(node, end).is_some())
            && self.rules.discount_member_that_went_back()
    }

    /// What an operator has to know about a set that is not covered. It decides nothing.
    fn advice(&self, set: &SyncStandbys) -> MissingEvidence {
        let reported = || self.reports.keys().copied();
        let has_more = |node: &NodeId| self.end_of(*node) > Some(self.chosen);
        let mut ahead = set.standbys.iter().copied().filter(has_more);
        MissingEvidence::Reports {
            config: set.clone(),
            needed: reports_needed(set, self.rules),
            have: self.counted_in(set),
            went_back: reported().filter(|it| self.went_back(*it)).collect(),
            barred: reported().filter(|it| has_more(it) && self.control.is_barred(*it)).collect(),
            without_vote: ahead.find(|it| self.control.has_no_vote(*it)),
        }
    }
}

impl ControlState {
    /// Whether only the tag `no_failover` keeps this member from being elected.
    #[must_use]
    pub fn is_barred(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.no_failover && !member.tags.no_vote)
    }
}

/// The end of the WAL of the elected member.
///
/// A mutant that elects another member than the most advanced one breaks only the ranking: the
/// evidence is checked as if the most advanced member had been elected.
fn position_of_chosen(chosen: NodeId, reports: &Positions, rules: Rules) -> WalPosition {
    let ranks_correctly = rules.elect_most_advanced() && rules.rank_by_flush_lsn();
    if !ranks_correctly {
        return reports.values().flatten().max().copied().unwrap_or_default();
    }
    reports.get(&chosen).copied().flatten().unwrap_or_default()
}

/// L5: `|S| - k + 1`. If so many members of `S` have stopped receiving WAL, at most `k - 1` can
/// still confirm a commit, and at least one of the reports has each commit that `k` members
/// confirmed.
fn reports_needed(config: &SyncStandbys, rules: Rules) -> usize {
    let needed = (config.standbys.len() + 1).saturating_sub(config.confirmations as usize);
    if !rules.require_enough_reports() { needed.saturating_sub(1) } else { needed }
}

/// The member that was elected in `epoch`. For an earlier epoch it is known only if the member was
/// promoted.
fn primary_of(control: &ControlState, epoch: Epoch) -> Option<NodeId> {
    if epoch == control.elected.epoch {
        return control.elected.last_primary;
    }
    control.timelines.get(&epoch).map(|record| record.primary)
}
