//! Why no primary can be elected, and what an operator can do about it.

use std::collections::BTreeSet;
use std::fmt;

use itertools::Itertools;

use crate::control::MissingEvidence;
use crate::ids::{Moment, NodeId, SystemId};

const LEASE_IS_RUNNING: &str =
    "waiting until the lease of the last primary has expired: it may still accept writes";
const NO_CANDIDATE: &str = "no member that may become primary has reported its WAL position; start \
                            one, or remove the no_failover tag from a running one";
const PAUSED: &str =
    "automatic failover is paused; run `pg_replica resume` or `pg_replica failover`";

/// Why no primary can be elected now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Reports are missing.
    Evidence(MissingEvidence),
    /// The last primary may accept writes until then.
    LeaseUntil(Moment),
    /// These members are alive and have not detached yet.
    AwaitingReports(BTreeSet<NodeId>),
    /// L6: only these members can show that no disk has lost commits in a restart.
    Gathering(BTreeSet<NodeId>),
    /// L6: the same, but this member has reported the most WAL, and is tagged `no_failover`.
    GatheringFromBarred(NodeId),
    /// No member that may become primary has reported.
    NoCandidate,
    /// An operator wants this member as the next primary, and it has not reported.
    RequestedIsSilent(NodeId),
    /// I4: the best candidate would lose too much.
    TooFarBehind {
        /// The best candidate.
        best: NodeId,
        /// How many bytes of WAL it lacks.
        behind_bytes: u64,
        /// How many it may lack.
        max_lag_bytes: u64,
    },
    /// I4: these voters may know a later WAL position of the last primary.
    UnheardVoters(BTreeSet<NodeId>),
    /// An operator has paused automatic failover.
    Paused,
    /// Bootstrap: these data members have not reported yet.
    BootstrapAwaits(BTreeSet<NodeId>),
    /// Bootstrap: this member has a database that is not the cluster's.
    BootstrapOverData(NodeId),
    /// Bootstrap: no member that is alive has the database that the cluster takes over.
    NothingToAdopt(SystemId),
    /// These members have yet to take part in a recovery.
    RecoveryAwaits(BTreeSet<NodeId>),
    /// Most voters have restarted, and this zone may have gone on without them.
    FarZoneIsSilent(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Evidence(missing) => write!(f, "no primary can be elected yet: {missing}"),
            Self::LeaseUntil(_) => f.write_str(LEASE_IS_RUNNING),
            Self::AwaitingReports(nodes) => {
                write!(f, "waiting for the WAL position of {}", list(nodes))
            }
            Self::Gathering(nodes) => write!(
                f,
                "waiting for {} to boot (up to gather_ms) and to finish crash recovery: other \
                 members have restarted, and their disks may have lost the last commits",
                list(nodes)
            ),
            Self::GatheringFromBarred(node) => write!(
                f,
                "{node} has more WAL than the restarted members, but is tagged no_failover; run \
                 `pg_replica members tag {node} --no-failover false` now; otherwise another member \
                 is elected after gather_ms, and the commits that only {node} has are lost"
            ),
            Self::NoCandidate => f.write_str(NO_CANDIDATE),
            Self::RequestedIsSilent(node) => write!(
                f,
                "{node}, which was requested as the new primary, has not reported its WAL \
                 position; start it, or run `pg_replica failover` with another member"
            ),
            Self::TooFarBehind { best, behind_bytes, max_lag_bytes } => write!(
                f,
                "the best candidate, {best}, is {behind_bytes} bytes behind the last primary, and \
                 max_lag_bytes is {max_lag_bytes}; start the last primary again, or run \
                 `pg_replica failover --accept-data-loss`"
            ),
            Self::UnheardVoters(nodes) => write!(
                f,
                "no primary can be elected yet: the Raft leader has not heard from {} since the \
                 last primary failed, so it cannot tell how much WAL would be lost; check their \
                 nodes and network, or run `pg_replica failover --accept-data-loss`",
                list(nodes)
            ),
            Self::Paused => f.write_str(PAUSED),
            Self::BootstrapAwaits(nodes) => write!(
                f,
                "the first start of the cluster has to look at every data directory; start {}, or \
                 read there in the node's log why PostgreSQL cannot be observed",
                list(nodes)
            ),
            Self::BootstrapOverData(node) => write!(
                f,
                "{node} has a database of another origin; create the cluster from it (`pg_replica \
                 adopt`), or empty its data directory"
            ),
            Self::NothingToAdopt(system_id) => write!(
                f,
                "the cluster takes over the database with system identifier {}, and no running \
                 member has a copy with all commits that `pg_replica adopt` has prepared; start \
                 that member, or stop the node on the best copy and run that command there",
                system_id.0
            ),
            Self::RecoveryAwaits(nodes) => write!(
                f,
                "the recovery waits for {} to report; if that is not possible, switch the host off \
                 and name it in another `pg_replica recover --lost`",
                list(nodes)
            ),
            Self::FarZoneIsSilent(zone) => write!(
                f,
                "most voters have restarted, and no member of zone {zone} answers: somebody may \
                 have run `pg_replica recover` there; restore the link, or run `pg_replica \
                 failover` if you know that nobody has"
            ),
        }
    }
}

fn list(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().join(", ")
}
