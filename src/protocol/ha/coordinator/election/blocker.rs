//! Why no primary can be elected, and what an operator can do about it.

use std::collections::BTreeSet;

use derive_more::Display;
use itertools::Itertools;

use crate::control::MissingEvidence;
use crate::ids::{Moment, NodeId, SystemId};

/// Why no primary can be elected now.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
pub enum ElectionBlocker {
    /// The reports so far do not prove that the election is safe.
    #[display("no primary can be elected yet: {_0}")]
    Evidence(MissingEvidence),
    /// The former primary may accept writes until this time.
    #[display(
        "waiting for the former primary's lease to expire, because that member may still be \
         accepting writes"
    )]
    LeaseUntil(Moment),
    /// These members are alive but have not detached yet.
    #[display("waiting for the WAL position of {}", _0.iter().join(", "))]
    AwaitingReports(BTreeSet<NodeId>),
    /// Every standby is unfit, and the former primary may still come back.
    #[display(
        "all standbys are unfit to be primary, so the election is waiting for {_0} to return (up \
         to unresponsive_ms); to promote an unfit standby now, run `pg_replica failover`"
    )]
    AwaitingLastPrimary(NodeId),
    /// This many primaries in a row have failed straight after their election.
    #[display(
        "the last {_0} primaries failed within seconds, so the next election is delayed; check the \
         members' disks and PostgreSQL's log"
    )]
    Backoff(u32),
    /// The old primary has not reported since a switchover or graceful step-down in async mode.
    #[display(
        "waiting for the former primary, {_0}, to recover, because it may have commits that no \
         standby has; to continue without those commits, run `pg_replica failover`"
    )]
    AwaitingOldPrimary(NodeId),
    /// L6: a restarted member may have lost commits. Reports from the listed members are needed to
    /// rule that out.
    #[display(
        "waiting for {} to boot (up to election_wait_ms) and finish crash recovery; other members \
         have restarted, and their disks may have lost recent commits",
        _0.iter().join(", ")
    )]
    AwaitingMembers(BTreeSet<NodeId>),
    /// L6: like `AwaitingMembers`, except that the awaited member has reported. It has the most WAL
    /// but is tagged `no_failover`.
    #[display(
        "{_0} has more WAL than the restarted members, but is tagged no_failover; run `pg_replica \
         members tag {_0} --no-failover false` now. Otherwise, another member will be elected \
         after election_wait_ms, and commits that exist only on {_0} will be lost"
    )]
    AwaitingIneligible(NodeId),
    /// No electable member has reported.
    #[display(
        "no member that is eligible for promotion has reported its WAL position; start an eligible \
         member, or remove the no_failover tag from a running member"
    )]
    NoCandidate,
    /// An operator has chosen this member as the next primary, but the member has not reported yet.
    #[display(
        "the requested candidate, {_0}, has not reported its WAL position; start it, or run \
         `pg_replica failover` with another member"
    )]
    RequestedIsSilent(NodeId),
    /// I4: electing the best candidate would lose too much WAL.
    #[display(
        "the best candidate, {best}, is {behind_bytes} bytes behind the former primary, and \
         max_lag_bytes is {max_lag_bytes}; restart the former primary, or run `pg_replica failover \
         --accept-data-loss`"
    )]
    TooFarBehind {
        /// The best candidate.
        best: NodeId,
        /// How much WAL the candidate is missing.
        behind_bytes: u64,
        /// The configured limit.
        max_lag_bytes: u64,
    },
    /// I4: these voters may have received a later WAL position from the former primary.
    #[display(
        "no primary can be elected yet: the Raft leader has not heard from {} since the primary \
         failed, so it cannot tell how much WAL would be lost; check pg_replica and the network on \
         those members, or run `pg_replica failover --to MEMBER --accept-data-loss`",
        _0.iter().join(", ")
    )]
    UnheardVoters(BTreeSet<NodeId>),
    /// A major upgrade is still in progress.
    #[display("a major upgrade is in progress; to abort it, run `pg_replica upgrade --cancel`")]
    Upgrade,
    /// An operator has paused automatic failover.
    #[display("automatic failover is paused; run `pg_replica resume` or `pg_replica failover`")]
    Paused,
    /// Bootstrap: these data members have not reported yet.
    #[display(
        "the cluster cannot bootstrap until every data directory has been inspected; start \
         pg_replica on {}, or check the log if pg_replica is already running",
        _0.iter().join(", ")
    )]
    BootstrapAwaits(BTreeSet<NodeId>),
    /// Bootstrap: this member has a database that does not belong to the cluster.
    #[display(
        "{_0} has a database that does not belong to this cluster; adopt that database \
         (`pg_replica adopt`), or empty the data directory"
    )]
    BootstrapOverData(NodeId),
    /// Bootstrap: no live member has the database that the cluster is adopting or restoring.
    #[display(
        "the cluster is adopting the database with system identifier {}, but no running member has \
         a complete copy prepared by `pg_replica adopt`. Start the member that has the prepared \
         copy. Alternatively, stop pg_replica on the member with the best copy and run `pg_replica \
         adopt` there. If a restore did not finish, stop all members, move their state \
         directories out of the way, and run `pg_replica restore` again",
        _0.0
    )]
    NothingToAdopt(SystemId),
    /// These surviving members have not reported since the quorum was forced.
    #[display(
        "waiting for {} to report after the forced quorum; if a member cannot be started, power \
         off its host and run `pg_replica force-quorum --lost` again for that member",
        _0.iter().join(", ")
    )]
    AwaitingRemainingMembers(BTreeSet<NodeId>),
    /// Most voters have restarted. While they were down, an operator may have run `force-quorum` on
    /// these members.
    #[display(
        "most voters have restarted, and there is no response from {}. Someone may have run \
         `pg_replica force-quorum` there. Restore the network link, or run `pg_replica failover` \
         if you are sure that no quorum was forced",
        _0.iter().join(", ")
    )]
    MayHaveForcedQuorum(BTreeSet<NodeId>),
    /// Most voters have restarted. While they were down, an operator may have run `force-quorum` on
    /// this member. A TLS failure makes it impossible to check.
    #[display(
        "most voters have restarted, and TLS connections to {_0} are failing. Someone may have run \
         `pg_replica force-quorum` there and replaced the CA. Fix the certificates, or run \
         `pg_replica failover` if you are sure that no quorum was forced"
    )]
    Untrusted(NodeId),
}
