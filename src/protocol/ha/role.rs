//! The roles of a member, as far as its PostgreSQL is concerned, and which changes between them are
//! legal.

use strum::{Display, VariantArray};

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// It is not a member yet, or the cluster has had no primary yet.
    #[default]
    Idle,
    /// It votes and stores no data.
    Witness,
    /// It follows the primary, or will.
    Standby,
    /// No primary is elected: it receives no WAL and waits for the election.
    Detached,
    /// Its data directory is being rewound or replaced.
    Rejoining,
    /// It is the elected primary and was not promoted yet.
    Preparing,
    /// It is the primary and has a lease.
    Primary,
    /// It is stopping a PostgreSQL that may no longer accept writes.
    Fencing,
    /// It was removed from the cluster.
    Removed,
}

impl Role {
    /// Whether this role may change to another one.
    pub(super) fn may_become(self, next: Self) -> bool {
        match next {
            // While it prepares, it gets its lease, arms its guard and sets the synchronous
            // standbys. But the node may have been restarted while its PostgreSQL and its lease
            // lived on. Or a hung PostgreSQL could not be stopped, and answers again in time.
            Self::Primary => matches!(self, Self::Preparing | Self::Idle | Self::Fencing),
            Self::Witness => self == Self::Idle,
            // A primary is fenced before.
            Self::Rejoining => !matches!(self, Self::Witness | Self::Removed | Self::Primary),
            Self::Standby | Self::Detached | Self::Preparing => {
                !matches!(self, Self::Witness | Self::Removed)
            }
            Self::Fencing => self != Self::Witness,
            Self::Idle | Self::Removed => true,
        }
    }
}
