//! The evidence that an election needs (L4, L5): can the former primary still acknowledge a commit,
//! and does the new one have every commit that was acknowledged?
//!
//! [`missing_evidence`] runs twice for each election: on the Raft leader, which proposes it
//! (`ha::election`), and on every member that applies it (`apply`). The second run refuses an
//! election for which the synchronous standbys have changed since the first one.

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
                    "; start the missing members, or run `pg_replica failover --accept-data-loss`",
                )
            }
            Self::LeaseOrStop => {
                f.write_str("the lease of the former primary may not have expired yet")
            }
        }
    }
}

type Reports = BTreeMap<NodeId, Option<WalPosition>>;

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
///    recorded synchronous set, `ANY k` of `S`, in one of three ways:
///    * `chosen` has WAL of a later epoch. The primary that wrote it was elected with every commit
///      of the earlier epochs.
///    * The member that was primary with this set has reported, and `chosen` has all of its WAL.
///      That includes every commit that this member acknowledged. (If it was rewound since, it has
///      the WAL of its successor, which was elected with all of these commits.)
///    * `|S| - k + 1` members of `S` have reported, and `chosen` has all of their WAL. Any `k`
///      members that confirmed a commit include one of them.
///
/// A report counts only if `chosen` has all of the reported WAL. A member that must not become
/// primary can have more; its commits would be lost. Nor does a report count that is below what its
/// member is known to have had (L6): the commits that this member confirmed may be gone.
#[must_use]
pub fn missing_evidence(
    control: &ControlState,
    chosen: NodeId,
    reports: &Reports,
    proof: &FencingProof,
    rules: Rules,
) -> Option<MissingEvidence> {
    missing_without(None, control, chosen, reports, proof, rules)
}

/// L6: whether `chosen` has every confirmed commit even if `doubted` has lost WAL unnoticed.
#[must_use]
pub fn holds_without(
    doubted: NodeId,
    control: &ControlState,
    chosen: NodeId,
    reports: &Reports,
    rules: Rules,
) -> bool {
    // Whether the former primary is fenced is another question.
    let proof = FencingProof::LeaseExpired;
    missing_without(Some(doubted), control, chosen, reports, &proof, rules).is_none()
}

fn missing_without(
    doubted: Option<NodeId>,
    control: &ControlState,
    chosen: NodeId,
    reports: &Reports,
    proof: &FencingProof,
    rules: Rules,
) -> Option<MissingEvidence> {
    let went_back = |node: &NodeId| {
        let end = reports.get(node).copied().flatten();
        end.is_some_and(|end| control.went_back_from(*node, end).is_some())
            && rules.discount_member_that_went_back()
    };
    let last_epoch = control.elected.epoch;
    let chosen_position = position_of_chosen(chosen, reports, rules);
    for config in &control.sync.configs {
        // Only the reports of this set show that the former primary cannot acknowledge any more.
        let is_fencing_proof =
            config.epoch == last_epoch && *proof == FencingProof::StandbysDetached;
        if config.confirmations == 0 {
            if is_fencing_proof {
                return Some(MissingEvidence::LeaseOrStop);
            }
            // No standby had to confirm these commits. I4 limits their loss (`ha::election`).
            continue;
        }
        let same_epoch_suffices =
            !rules.require_later_epoch_as_proof() && config.epoch == chosen_position.epoch;
        if config.epoch < chosen_position.epoch || same_epoch_suffices {
            continue;
        }
        // `None` is a member without data: whatever it confirmed is gone.
        let is_covered = |node: NodeId| {
            reports.get(&node).is_some_and(|end| end.is_some_and(|end| end <= chosen_position))
                && !went_back(&node)
                && doubted != Some(node)
        };
        if !is_fencing_proof && primary_of(control, config.epoch).is_some_and(is_covered) {
            continue;
        }
        let have = config.standbys.iter().filter(|node| is_covered(**node)).count();
        let needed = reports_needed(config, rules);
        if have < needed {
            let (config, went_back) =
                (config.clone(), reports.keys().copied().filter(went_back).collect());
            let is_barred = |node: &NodeId| {
                control
                    .members
                    .get(node)
                    .is_some_and(|member| member.no_failover && !member.tags.no_vote)
                    && reports[node] > Some(chosen_position)
            };
            let barred = reports.keys().copied().filter(is_barred).collect();
            let without_vote = config.standbys.iter().copied().find(|node| {
                control.has_no_vote(*node) && reports.get(node) > Some(&Some(chosen_position))
            });
            return Some(MissingEvidence::Reports {
                config,
                needed,
                have,
                went_back,
                barred,
                without_vote,
            });
        }
    }
    let has_stopped = control
        .elected
        .last_primary
        .is_some_and(|node| reports.get(&node).is_some_and(Option::is_some));
    (*proof == FencingProof::PrimaryStopped && !has_stopped).then_some(MissingEvidence::LeaseOrStop)
}

/// The end of the WAL of the elected member.
///
/// A mutant that elects another member than the most advanced one breaks only the ranking: the
/// evidence is checked as if the most advanced member had been elected.
fn position_of_chosen(chosen: NodeId, reports: &Reports, rules: Rules) -> WalPosition {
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
