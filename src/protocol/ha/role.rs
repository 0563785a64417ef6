//! The roles of a member, as far as its PostgreSQL is concerned, and which changes between them are
//! legal.

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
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
    /// Whether this role may change to `next`. A member becomes primary only after it has been
    /// preparing, because that is when it gets its lease, arms its guard and sets the synchronous
    /// standbys.
    #[must_use]
    pub const fn may_become(self, next: Self) -> bool {
        use Role::{
            Detached, Fencing, Idle, Preparing, Primary, Rejoining, Removed, Standby, Witness,
        };
        match (self, next) {
            // The node was restarted while its PostgreSQL and its lease lived on.
            (Idle, Primary) => true,
            // A hung PostgreSQL could not be stopped, and answers again before its lease ends.
            (Fencing, Primary) => true,
            (Standby | Detached | Rejoining | Witness | Removed, Primary) => false,
            (Removed, Standby | Detached | Rejoining | Preparing) => false,
            (Witness, Standby | Detached | Rejoining | Preparing | Fencing) => false,
            (Standby | Detached | Rejoining | Preparing | Primary | Fencing | Removed, Witness) => {
                false
            }
            (Primary, Rejoining) => false, // It is fenced before.
            (
                Idle | Witness | Standby | Detached | Rejoining | Preparing | Primary | Fencing
                | Removed,
                Idle | Witness | Standby | Detached | Rejoining | Preparing | Primary | Fencing
                | Removed,
            ) => true,
        }
    }
}
