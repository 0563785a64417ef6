//! A member's PostgreSQL roles, and the legal transitions between them.

use strum::{Display, VariantArray};

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// The node has not joined a cluster yet, or the cluster has never had a primary.
    #[default]
    Idle,
    /// The member votes but stores no data.
    Witness,
    /// The member is following the primary, or is about to.
    Standby,
    /// There is no elected primary, so the member has stopped receiving WAL and is waiting for the
    /// election.
    Detached,
    /// The data directory is being rewound or replaced.
    Rejoining,
    /// The member has been elected but not yet promoted.
    Preparing,
    /// The member is the primary and holds a lease.
    Primary,
    /// PostgreSQL must not accept writes. The server is either waiting for a lease or being killed.
    Fencing,
    /// The member has been removed from the cluster.
    Removed,
}

impl Role {
    /// Whether the transition to `next` is legal.
    pub(super) fn may_become(self, next: Self) -> bool {
        match next {
            // A member normally goes through `Preparing`, where it obtains a lease, arms the guard
            // and sets the synchronous standbys. The transition from `Idle` happens when the node
            // restarts while PostgreSQL is running and the lease is still valid. The transition
            // from `Fencing` happens when an expired lease is renewed.
            Self::Primary => matches!(self, Self::Preparing | Self::Idle | Self::Fencing),
            Self::Witness => self == Self::Idle,
            // A primary must be fenced first.
            Self::Rejoining => !matches!(self, Self::Witness | Self::Removed | Self::Primary),
            Self::Standby | Self::Detached | Self::Preparing => {
                !matches!(self, Self::Witness | Self::Removed)
            }
            Self::Fencing => self != Self::Witness,
            Self::Idle | Self::Removed => true,
        }
    }
}
