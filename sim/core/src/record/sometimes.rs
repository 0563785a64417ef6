//! The rare states that a sweep should reach. A sweep that never reached such a state has not
//! tested how pg_replica behaves in it.
//!
//! The code that observes a state marks it; this file only names and counts them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

macro_rules! rare_states {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// A rare state of a cluster.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum RareState {
            $($(#[$doc])* $name,)*
        }

        impl RareState {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Its name in reports and scenario files.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

rare_states! {
    /// Another primary was promoted while a member's node or host was frozen.
    FailoverDuringFreeze = "failover-during-freeze",
    /// A primary lost its lease because a partition separated it from the quorum.
    LeaseExpiredInPartition = "lease-expired-in-partition",
    /// A new primary was promoted while the old primary's PostgreSQL process still ran.
    PromotionBeforeOldPrimaryStopped = "promotion-before-old-primary-stopped",
    /// A former primary had diverged and was rewound.
    FormerPrimaryRewound = "former-primary-rewound",
    /// A member could not be rewound and got a new base backup. The bootstrap does not count.
    MemberReplacedByBaseBackup = "member-replaced-by-base-backup",
    /// A synchronous standby failed while a commit waited for it.
    SyncStandbyLostDuringCommit = "sync-standby-lost-during-commit",
    /// Two members were down or frozen at the same time.
    TwoMembersFailedAtOnce = "two-members-failed-at-once",
    /// A member was added or removed while the cluster had no primary.
    MembershipChangeDuringFailover = "membership-change-during-failover",
    /// A primary's PostgreSQL stopped, and the same member became primary of the next epoch.
    PrimaryElectedAgain = "primary-elected-again",
    /// A primary's PostgreSQL shut down and restarted as primary in the same epoch.
    PrimaryRestartedInItsEpoch = "primary-restarted-in-its-epoch",
    /// A guard killed PostgreSQL.
    GuardKilledPostgres = "guard-killed-postgres",
    /// The commit fence refused a commit.
    CommitFenceRefusedCommit = "commit-fence-refused-commit",
    /// A node restarted within the lease and found its PostgreSQL still running.
    NodeRestartedWhilePostgresRan = "node-restarted-while-postgres-ran",
    /// A client kept its connection to a former primary although there was a new one.
    ClientStayedWithFormerPrimary = "client-stayed-with-former-primary",
    /// No primary could be elected, because too few members had reported their WAL position.
    ElectionRefusedTooFewReports = "election-refused-too-few-reports",
    /// No primary could be elected, because the best candidate lacked too much WAL.
    ElectionRefusedTooMuchLag = "election-refused-too-much-lag",
    /// The primary failed while a change of the synchronous standbys was pending.
    FailoverDuringSyncStandbyChange = "failover-during-sync-standby-change",
    /// Raft leadership was moved away from the primary's host.
    RaftLeaderMovedOffPrimary = "raft-leader-moved-off-primary",
    /// A lease renewal reached the Raft leader through another member.
    LeaseRenewedThroughOtherMember = "lease-renewed-through-other-member",
    /// A majority of the voters promised a lease, because no Raft leader renewed it.
    LeasePromisedByVoters = "lease-promised-by-voters",
    /// An operator's order arrived twice and was carried out once.
    RepeatedOrderRecognised = "repeated-order-recognised",
    /// An operator forced a failover and accepted data loss.
    ForcedFailover = "forced-failover",
    /// A switchover was completed.
    SwitchoverCompleted = "switchover-completed",
    /// An elected primary was replaced by another one before it was promoted.
    ElectedButNeverPromoted = "elected-but-never-promoted",
    /// A commit waited for standbys when its connection broke, so its client cannot know its
    /// outcome.
    CommitOutcomeUnknown = "commit-outcome-unknown",
    /// A host lost power with writes that had not been synced.
    PowerLossDroppedWrites = "power-loss-dropped-writes",
    /// A frozen or partitioned primary acknowledged a commit late, and no later primary lacks it.
    CommitAcknowledgedLate = "commit-acknowledged-late",
    /// A member received a Raft snapshot, because the log entries that it needed were deleted.
    RaftSnapshotInstalled = "raft-snapshot-installed",
}

impl fmt::Display for RareState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The text is not the name of a rare state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown rare state {0:?}; expected one of {names}", names = all_names())]
pub struct UnknownState(String);

fn all_names() -> String {
    RareState::ALL.iter().map(|state| state.name()).collect::<Vec<_>>().join(", ")
}

impl FromStr for RareState {
    type Err = UnknownState;
    fn from_str(text: &str) -> Result<Self, UnknownState> {
        Self::ALL
            .iter()
            .copied()
            .find(|state| state.name() == text)
            .ok_or_else(|| UnknownState(text.to_owned()))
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

    /// How often a state was reached.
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

    /// The states that were never reached.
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
        assert!(error.to_string().starts_with("unknown rare state \"failover\"; expected one of "));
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
