//! Defines two of the oracle's inputs: the current state of all servers, and the scope of the
//! guarantee.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use pg_replica_protocol::control::{Refusal, RequestOutcome};
use pg_replica_protocol::ids::{Epoch, NodeId, WalPosition};
use pg_replica_protocol::postgres::ServerRole;

/// The state of one server at this time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerView {
    pub node: NodeId,
    /// Whether a commit that a client requested now would be acknowledged: the server runs as a
    /// primary and accepts clients, its commit fence does not refuse, and enough synchronous
    /// standbys are connected under the current epoch and can be reached.
    pub could_acknowledge: bool,
    /// Whether it runs as a primary, accepts clients, and its commit fence does not refuse.
    pub has_lease: bool,
    /// Whether a commit is waiting for the disk or for standbys.
    pub has_waiting_commits: bool,
    /// The epoch in which it runs as primary; `None` if it does not.
    pub primary_epoch: Option<Epoch>,
    /// Whether it is fenced without regard to clocks. That holds in `quorum-sync` mode, unless it
    /// was replaced by a failover that accepted data loss, which waits only for the lease.
    pub synchronous: bool,
    /// Whether it is a primary or a standby.
    pub role: ServerRole,
    /// Whether its process answers.
    pub up: bool,
    /// Whether it runs as a primary, responds to its node, and can read its WAL.
    pub is_intact: bool,
    /// Whether it has no fault that could keep PostgreSQL from starting.
    pub can_recover: bool,
    /// Whether it was the last to be elected, and its node can call a majority of the voters.
    pub is_reachable_primary: bool,
    /// The newest timeline and the flush LSN of its directory; `None` if that is empty.
    pub position: Option<WalPosition>,
    pub streaming_from: Option<NodeId>,
    /// How many bytes of its upstream's WAL it has not replayed.
    pub lag_bytes: u64,
    /// Whether it has the parameters from the cluster's settings.
    pub configured: bool,
}

/// The state of all servers at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorldView {
    /// The servers, ordered by member.
    pub servers: Vec<ServerView>,
}

/// A fault that the guarantee does not cover in `async` mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// The whole host was frozen together with its clock.
    HostFrozenWithClock,
    /// Two clocks differed by more than `clock_rate_ppm`. This concerns every member, because the
    /// primary measures the lease with one clock and the others wait for its end with another.
    ClockBeyondRate,
}

/// A time during which the guarantee does not cover a fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) node: Option<NodeId>,
    pub(super) exemption: Exemption,
    pub(super) from: Duration,
    pub(super) until: Duration,
}

/// All such times of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct Exemptions {
    pub(super) windows: Vec<Window>,
}

impl Exemptions {
    /// Whether the guarantee allows `node` to acknowledge commits at `at` that wait for no standby,
    /// although it may not do so any more.
    pub(super) fn covers(&self, node: NodeId, at: Duration) -> bool {
        self.windows.iter().any(|window| {
            let concerns = window.node.is_none_or(|n| n == node);
            let is_within = window.from <= at && at <= window.until;
            concerns && is_within
        })
    }
}

/// Faults have ended for some members, which have to recover now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Healed {
    /// The true time.
    pub at: Duration,
    /// How long the recovery may take.
    pub within: Duration,
    /// The data members that run and reach each other.
    pub servers: BTreeSet<NodeId>,
}

/// What an operator was told about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestAnswer {
    /// Its outcome, or that it is pending.
    Known(RequestOutcome),
    /// A member refused this attempt without submitting it. Other attempts may have other answers.
    Declined(Refusal),
    /// No member could tell.
    Unknown,
}

impl fmt::Display for RequestAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known(outcome) => outcome.fmt(f),
            Self::Declined(why) => RequestOutcome::Refused(why.clone()).fmt(f),
            Self::Unknown => f.write_str("no answer"),
        }
    }
}
