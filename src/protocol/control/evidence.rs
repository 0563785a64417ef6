//! The evidence required for an election (L4, L5). It must prove two things: the former primary can
//! no longer acknowledge commits, and the new primary has every acknowledged commit.
//!
//! Suppose that n1 was the primary with `ANY 2 (n2, n3, n4, n5)`, and that n2 and n3 have detached
//! and reported their WAL positions. That proves nothing yet: n1 may still be committing with
//! confirmations from n4 and n5. A third report, say from n4, settles both questions. Only n5 is
//! left to confirm commits, so n1 is fenced. In addition, every acknowledged commit is stored on
//! two standbys, so it cannot exist on n5 alone. Of the three standbys that reported, the most
//! advanced must therefore have every acknowledged commit. In general, `ANY k (S)` requires `|S| -
//! k + 1` reports.
//!
//! While the primary holds the only copy of its commits, only its own report can settle the two
//! questions.
//!
//! A primary that steps down gracefully settles both questions itself, in every mode. It stops
//! committing and names its last commit, so any member that has that commit can be elected (I14).
//!
//! [`missing_evidence`] is evaluated twice: by the Raft leader before it proposes an election
//! (`ha::coordinator::election`), and by every member that applies the election (`apply`). The
//! second check catches changes to the control state that were committed in between.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::ids::{Epoch, Lsn, NodeId, WalPosition};
use crate::postgres::SyncStandbys;
use crate::rules::Rules;

use super::command::{EndReason, FencingProof, list};
use super::state::ControlState;
use super::sync_configs::SyncConfig;

/// What an election still needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingEvidence {
    /// L5: too few members of a synchronous set have reported.
    Reports {
        /// The synchronous set that needs more reports.
        config: SyncStandbys,
        /// Number of reports required.
        needed: usize,
        /// Number of usable reports received.
        have: usize,
        /// L6: members whose reports are disregarded because they have lost WAL.
        rolled_back: BTreeSet<NodeId>,
        /// Members that are ahead of the candidate but are tagged `no_failover`.
        ineligible: BTreeSet<NodeId>,
        /// A member of the set that is ahead of the candidate but is tagged `no_vote`.
        without_vote: Option<NodeId>,
    },
    /// L5: this member holds the only copy of some commits, and has no usable report.
    SingleCopy {
        /// The former primary.
        member: NodeId,
        /// L6: whether it has reported, but has lost WAL.
        rolled_back: bool,
    },
    /// L4: the former primary can acknowledge commits without any standby. The election must
    /// therefore wait until the lease expires or the former primary reports that PostgreSQL has
    /// stopped.
    LeaseOrStop,
}

impl fmt::Display for MissingEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reports { config, needed, have, rolled_back, ineligible, without_vote } => {
                write!(
                    f,
                    "the election needs WAL positions from {needed} of {} (synchronous standbys \
                     of epoch {}), but has {have}",
                    list(&config.standbys),
                    config.epoch.0
                )?;
                for node in rolled_back {
                    write!(f, "; {node} is ignored because it has lost WAL that it once had")?;
                }
                let tagged = ineligible.first().map(|node| (*node, "failover"));
                if let Some((node, tag)) = tagged.or(without_vote.map(|node| (node, "vote"))) {
                    return write!(
                        f,
                        "; {node} has more WAL, but is tagged no_{tag}; start the missing \
                         members, or run `pg_replica members tag {node} --no-{tag} false`"
                    );
                }
                f.write_str(
                    "; start the missing members, or run `pg_replica failover --to MEMBER \
                     --accept-data-loss` to abandon any commits that exist only on those members",
                )
            }
            Self::SingleCopy { member, rolled_back: false } => write!(
                f,
                "{member} may have the only copy of the latest commits; bring {member} back to \
                 lose nothing, or run `pg_replica failover --to MEMBER --accept-data-loss` to \
                 resume writes without those commits"
            ),
            Self::SingleCopy { member, rolled_back: true } => write!(
                f,
                "{member} had the only copy of the latest commits, and has lost WAL since; give it \
                 its current disk back, or run `pg_replica failover --to MEMBER \
                 --accept-data-loss` to resume writes without those commits"
            ),
            Self::LeaseOrStop => f.write_str("the former primary's lease may not have expired yet"),
        }
    }
}

/// The WAL position of each detached member, or `None` for a member without a database.
pub type Positions = BTreeMap<NodeId, Option<WalPosition>>;

/// Returns any evidence that is still needed before `chosen` can be elected.
///
/// The reports are assumed to be truthful. If `proof` is [`FencingProof::LeaseExpired`], the Raft
/// leader must have verified the expiry using its own clock. A result of `None` then guarantees two
/// things:
///
/// 1. **The former primary cannot acknowledge any more commits** (I1). Either its lease has
///    expired, or its node has reported that PostgreSQL has stopped, or fewer than `k` of its
///    synchronous standbys are still able to confirm a commit.
///
/// 2. **`chosen` has every synchronously replicated commit** (I3). This is established for each
///    recorded synchronous set, in one of the three ways listed in `Evidence::is_covered`.
#[must_use]
pub fn missing_evidence(
    control: &ControlState,
    chosen: NodeId,
    reports: &Positions,
    proof: &FencingProof,
    rules: Rules,
) -> Option<MissingEvidence> {
    let evidence = Evidence::new(control, chosen, reports, None, rules);
    if *proof == FencingProof::HandedOver {
        return (!control.is_handed_over_to(evidence.chosen))
            .then_some(MissingEvidence::LeaseOrStop);
    }
    for config in &control.sync.configs {
        // Unless its lease has expired or its server has stopped, the former primary is fenced only
        // when enough of its standbys have detached.
        let must_fence =
            config.epoch() == control.elected.epoch && *proof == FencingProof::StandbysDetached;
        if !evidence.is_covered(config, must_fence) {
            return Some(evidence.advice(config));
        }
    }
    let has_stopped = |node| reports.get(&node).is_some_and(Option::is_some);
    let has_stopped = control.elected.last_primary.is_some_and(has_stopped);
    (*proof == FencingProof::PrimaryStopped && !has_stopped).then_some(MissingEvidence::LeaseOrStop)
}

/// L6: whether it would still be safe to elect `chosen` if the member `suspect` had silently lost
/// WAL.
#[must_use]
pub fn holds_without(
    suspect: NodeId,
    control: &ControlState,
    chosen: NodeId,
    reports: &Positions,
    rules: Rules,
) -> bool {
    let evidence = Evidence::new(control, chosen, reports, Some(suspect), rules);
    // Only durability is in doubt here. Fencing is checked by `missing_evidence`.
    control.sync.configs.iter().all(|config| evidence.is_covered(config, false))
}

/// The reports, evaluated for one particular candidate.
struct Evidence<'a> {
    control: &'a ControlState,
    reports: &'a Positions,
    /// The candidate's WAL position.
    chosen: WalPosition,
    /// A member whose report should be ignored.
    suspect: Option<NodeId>,
    rules: Rules,
}

impl<'a> Evidence<'a> {
    fn new(
        control: &'a ControlState,
        chosen: NodeId,
        reports: &'a Positions,
        suspect: Option<NodeId>,
        rules: Rules,
    ) -> Self {
        Self {
            control,
            reports,
            chosen: position_of_chosen(chosen, reports, rules),
            suspect,
            rules,
        }
    }

    /// I3: whether the candidate has every commit that was acknowledged under `config`. If
    /// `must_fence` is true, the reports must also show that no further commit can be.
    fn is_covered(&self, config: &SyncConfig, must_fence: bool) -> bool {
        match config {
            // These commits were asynchronous, so only the limit on data loss (I4) applies.
            SyncConfig::Standbys(set) if set.confirmations == 0 => !must_fence,
            SyncConfig::Standbys(set) => self.has_confirmed_commits(set, must_fence),
            SyncConfig::SingleCopy { .. } if !self.rules.await_single_copy() => !must_fence,
            // The first two arguments below. A member that reports is no longer a primary, so this
            // needs no assumption about leases.
            SyncConfig::SingleCopy { epoch, primary } => {
                *epoch < self.chosen.epoch || self.counts(*primary)
            }
        }
    }

    /// The comments refer to `set` as `ANY k (S)`.
    fn has_confirmed_commits(&self, set: &SyncStandbys, must_fence: bool) -> bool {
        // 1. The candidate has WAL from a later epoch. The primary that wrote this WAL already had
        //    every commit from earlier epochs when it was elected.
        let has_later_wal = set.epoch < self.chosen.epoch
            || (set.epoch == self.chosen.epoch && !self.rules.require_later_epoch_as_proof());
        // 2. The candidate has caught up with the primary that used this set, and therefore has all
        //    of that primary's commits. This holds even if the old primary has since been rewound,
        //    because it was rewound to a successor that already had those commits.
        let primary = primary_of(self.control, set.epoch);
        let has_wal_of_primary = !must_fence && primary.is_some_and(|primary| self.counts(primary));
        // 3. The candidate has at least as much WAL as `|S| - k + 1` members of `S`. Each commit
        //    was confirmed by `k` members, so the two groups must overlap.
        let has_wal_of_standbys = self.counted_in(set) >= reports_needed(set, self.rules);
        has_later_wal || has_wal_of_primary || has_wal_of_standbys
    }

    fn counted_in(&self, set: &SyncStandbys) -> usize {
        set.standbys.iter().filter(|node| self.counts(**node)).count()
    }

    /// Whether a member's report is usable as evidence.
    ///
    /// The candidate must have at least as much WAL as the reporting member. Suppose that n3 is
    /// tagged `no_failover` and is ahead of the candidate, n2. The latest commits may have been
    /// confirmed only by n3, so electing n2 would lose them. A report is also unusable if the
    /// member has no data or is behind its recorded WAL position (L6). Such a member may have lost
    /// commits that it once confirmed.
    fn counts(&self, node: NodeId) -> bool {
        self.end_of(node).is_some_and(|end| end <= self.chosen)
            && !self.rolled_back(node)
            && self.suspect != Some(node)
    }

    fn end_of(&self, node: NodeId) -> Option<WalPosition> {
        *self.reports.get(&node)?
    }

    fn rolled_back(&self, node: NodeId) -> bool {
        self.end_of(node).is_some_and(|end| self.control.rolled_back_from(node, end).is_some())
            && self.rules.discount_rolled_back_member()
    }

    /// Explains to the operator why the reports from a synchronous set are insufficient. The result
    /// does not affect the election.
    fn advice(&self, config: &SyncConfig) -> MissingEvidence {
        let set = match config {
            SyncConfig::Standbys(set) if set.confirmations > 0 => set,
            &SyncConfig::SingleCopy { primary: member, .. } if self.rules.await_single_copy() => {
                return MissingEvidence::SingleCopy {
                    member,
                    rolled_back: self.rolled_back(member),
                };
            }
            SyncConfig::Standbys(_) | SyncConfig::SingleCopy { .. } => {
                return MissingEvidence::LeaseOrStop;
            }
        };
        let reported = || self.reports.keys().copied();
        let has_more = |node: &NodeId| self.end_of(*node) > Some(self.chosen);
        let mut ahead = set.standbys.iter().copied().filter(has_more);
        MissingEvidence::Reports {
            config: set.clone(),
            needed: reports_needed(set, self.rules),
            have: self.counted_in(set),
            rolled_back: reported().filter(|it| self.rolled_back(*it)).collect(),
            ineligible: reported()
                .filter(|it| has_more(it) && self.control.is_ineligible(*it))
                .collect(),
            without_vote: ahead.find(|it| self.control.has_no_vote(*it)),
        }
    }
}

impl ControlState {
    /// I14: whether a member whose WAL ends at `end` has the cluster's WAL up to `lsn`.
    ///
    /// Suppose that timeline 2 branched off timeline 1 at 0/500. A former primary that continued
    /// on timeline 1 up to 0/900 has the cluster's WAL only up to 0/500.
    #[must_use]
    pub fn has_wal_up_to(&self, end: WalPosition, lsn: Lsn) -> bool {
        let history = &self.timeline_history;
        let mut later = history.iter().filter(|origin| origin.epoch > end.epoch);
        history.iter().any(|origin| (origin.epoch, origin.timeline) == (end.epoch, end.timeline))
            && later.all(|origin| origin.start_lsn >= lsn)
            && end.flush_lsn >= lsn
    }

    /// I14: the end of the former primary's last commit, if it has stepped down gracefully.
    #[must_use]
    pub fn handed_over_lsn(&self) -> Option<Lsn> {
        let Some(EndReason::CannotServe { last_commit_lsn, .. }) = &self.elected.end_reason else {
            return None;
        };
        // The LSN means nothing unless the history includes that primary's timeline.
        self.current_timeline().and(*last_commit_lsn)
    }

    /// Whether a member whose WAL ends at `end` has that commit.
    #[must_use]
    pub fn is_handed_over_to(&self, end: WalPosition) -> bool {
        self.handed_over_lsn().is_some_and(|lsn| self.has_wal_up_to(end, lsn))
    }

    /// Whether this member could be elected if it were not tagged `no_failover`.
    #[must_use]
    pub fn is_ineligible(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.no_failover && !member.tags.no_vote)
    }
}

/// The candidate's WAL position.
///
/// Some mutants deliberately elect a less advanced member. They should break only the ranking rule,
/// so the evidence is checked as if the most advanced member had been chosen.
fn position_of_chosen(chosen: NodeId, reports: &Positions, rules: Rules) -> WalPosition {
    let ranks_correctly = rules.elect_most_advanced() && rules.rank_by_flush_lsn();
    if !ranks_correctly {
        return reports.values().flatten().max().copied().unwrap_or_default();
    }
    reports.get(&chosen).copied().flatten().unwrap_or_default()
}

/// L5: the number of reports required, which is `|S| - k + 1`. Once that many standbys have
/// detached, too few remain to confirm a new commit. In addition, every commit that was already
/// confirmed is on at least one of the reporting standbys.
fn reports_needed(config: &SyncStandbys, rules: Rules) -> usize {
    let needed = (config.standbys.len() + 1).saturating_sub(config.confirmations as usize);
    if !rules.require_enough_reports() { needed.saturating_sub(1) } else { needed }
}

/// The member that was elected in `epoch`. For past epochs, this is known only if the promotion was
/// recorded.
fn primary_of(control: &ControlState, epoch: Epoch) -> Option<NodeId> {
    if epoch == control.elected.epoch {
        return control.elected.last_primary;
    }
    control.timelines.get(&epoch).map(|record| record.primary)
}
