//! The rare states that a sweep should reach. If a sweep never reaches one of these states,
//! pg_replica's behavior in that state is untested.
//!
//! Each state is reported by the code that detects it. This file only defines the states and counts
//! their occurrences.

use std::collections::BTreeMap;
use std::str::FromStr;

use itertools::Itertools;
use strum::{Display, IntoStaticStr, VariantArray};

/// A rare state of a cluster.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, IntoStaticStr, VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
pub enum RareState {
    /// Another primary was promoted while a member's node or host was frozen.
    FailoverDuringFreeze,
    /// A primary lost its lease because a partition separated it from the quorum.
    LeaseExpiredInPartition,
    /// A new primary was promoted while the old primary's PostgreSQL process still ran.
    PromotionBeforeOldPrimaryStopped,
    /// A former primary had diverged and was rewound.
    FormerPrimaryRewound,
    /// A member could not be rewound and got a new base backup. The bootstrap does not count.
    MemberReplacedByBaseBackup,
    /// A synchronous standby failed while a commit waited for it.
    SyncStandbyLostDuringCommit,
    /// Two members were down or frozen at the same time.
    TwoMembersFailedAtOnce,
    /// A member was added or removed while the cluster had no primary.
    MembershipChangeDuringFailover,
    /// A primary's PostgreSQL stopped, and the same member became primary of the next epoch.
    PrimaryElectedAgain,
    /// A primary's PostgreSQL shut down and restarted as primary in the same epoch.
    PrimaryRestartedInItsEpoch,
    GuardKilledPostgres,
    SessionWaitedForLease,
    /// A node restarted within the lease and found its PostgreSQL still running.
    NodeRestartedWhilePostgresRan,
    /// A client kept its connection to a former primary although there was a new one.
    ClientStayedWithFormerPrimary,
    /// No primary could be elected, because too few members had reported their WAL position.
    ElectionRefusedTooFewReports,
    /// No primary could be elected, because the best candidate lacked too much WAL.
    ElectionRefusedTooMuchLag,
    /// The primary failed while a change of the synchronous standbys was pending.
    FailoverDuringSyncStandbyChange,
    /// An epoch ended while its primary held the only copy of some commits.
    SingleCopyDeposed,
    /// A standby caught up with a primary that had been the only copy.
    SingleCopyEnded,
    /// Raft leadership was moved away from the primary's host.
    RaftLeaderMovedOffPrimary,
    /// A lease renewal reached the Raft leader through another member.
    LeaseRenewedThroughOtherMember,
    /// A majority of the voters promised a lease, because no Raft leader renewed it.
    LeasePromisedByVoters,
    /// An operator's request arrived twice and was carried out once.
    RepeatedRequestRecognized,
    /// An operator forced a failover and accepted data loss.
    ForcedFailover,
    SwitchoverCompleted,
    /// An elected primary was replaced by another one before it was promoted.
    ElectedButNeverPromoted,
    /// A commit waited for standbys when its connection broke, so its client cannot know its
    /// outcome.
    CommitOutcomeUnknown,
    /// A host lost power with writes that had not been synced.
    PowerLossDroppedWrites,
    /// A frozen or partitioned primary acknowledged a commit late, and no later primary lacks it.
    CommitAcknowledgedLate,
    /// A member received a Raft snapshot, because the log entries that it needed were deleted.
    RaftSnapshotInstalled,
    /// I13: the core had to wait, so the operator followed the advice of `status`.
    CoreWaitedForOperator,
    /// I13: `status` promised a failover under a lasting fault, so the primary was crashed.
    ForecastTestedUnderLastingFault,
}

impl RareState {
    pub const ALL: &[Self] = Self::VARIANTS;

    /// Its name in reports and scenario files.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether only a plan with a `[core]` can reach this state.
    #[must_use]
    pub fn needs_core(self) -> bool {
        matches!(self, Self::CoreWaitedForOperator | Self::ForecastTestedUnderLastingFault)
    }
}

impl FromStr for RareState {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL.iter().copied().find(|state| state.name() == text).ok_or_else(|| {
            format!("unknown rare state {text:?}; expected one of {}", Self::ALL.iter().join(", "))
        })
    }
}

/// The rare states that were reached, and how often.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reached {
    counts: BTreeMap<RareState, u64>,
}

impl Reached {
    /// Counts a state once more.
    pub fn mark(&mut self, state: RareState) {
        *self.counts.entry(state).or_default() += 1;
    }

    #[must_use]
    pub fn count(&self, state: RareState) -> u64 {
        self.counts.get(&state).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (state, count) in &other.counts {
            *self.counts.entry(*state).or_default() += count;
        }
    }

    /// The states that were reached, with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (RareState, u64)> + '_ {
        self.counts.iter().map(|(state, count)| (*state, *count))
    }

    pub fn never(&self) -> impl Iterator<Item = RareState> + '_ {
        RareState::ALL.iter().copied().filter(|state| self.count(*state) == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rare_state_is_found_by_its_name() {
        for state in RareState::ALL {
            assert_eq!(state.to_string().parse(), Ok(*state));
        }
    }

    #[test]
    fn an_unknown_rare_state_is_an_error_with_all_names() {
        let error = "failover".parse::<RareState>().expect_err("no such state");
        assert!(error.starts_with("unknown rare state \"failover\"; expected one of "));
    }

    #[test]
    fn merged_counts_list_the_states_that_no_run_reached() {
        let (mut sweep, mut run) = (Reached::default(), Reached::default());
        run.mark(RareState::GuardKilledPostgres);
        run.mark(RareState::GuardKilledPostgres);
        sweep.merge(&run);
        sweep.merge(&run);
        assert_eq!(sweep.count(RareState::GuardKilledPostgres), 4);
        assert_eq!(sweep.never().count(), RareState::ALL.len() - 1);
        assert!(sweep.never().all(|state| state != RareState::GuardKilledPostgres));
    }
}
