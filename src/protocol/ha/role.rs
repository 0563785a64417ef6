//! The roles of a member, as far as its PostgreSQL is concerned, and which changes between them are
//! legal.

use std::fmt;

use crate::control::MemberKind;
use crate::ids::Epoch;
use crate::postgres::{Observation, StopMode};

use super::action::{Action, Operation};
use super::agent::must_fence;
use super::core::Core;

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// It is not a member yet, or the cluster has had no primary yet.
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

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Idle => "idle",
            Self::Witness => "witness",
            Self::Standby => "standby",
            Self::Detached => "detached",
            Self::Rejoining => "rejoining",
            Self::Preparing => "preparing",
            Self::Primary => "primary",
            Self::Fencing => "fencing",
            Self::Removed => "removed",
        })
    }
}

impl Core {
    /// Computes the role from the facts, and logs a change.
    pub(super) fn update_role(&mut self, actions: &mut Vec<Action>) {
        let next = self.current_role();
        let role = self.agent.role;
        if next == role {
            return;
        }
        assert!(role.may_become(next), "a {role} may not become {next}");
        let epoch = self.control.elected.epoch;
        actions.push(Action::Log(format!("role: {role} -> {next} (epoch {})", epoch.0)));
        self.agent.role = next;
    }

    fn current_role(&self) -> Role {
        let Some(member) = self.control.members.get(&self.me) else {
            let was_removed = self.control.removed_members.contains(&self.me);
            return if was_removed { Role::Removed } else { Role::Idle };
        };
        if member.kind == MemberKind::Witness {
            return Role::Witness;
        }
        let seen = self.agent.postgres.last();
        let may_write = seen.is_some_and(Observation::may_write);
        if (may_write || self.agent.may_be_promoted()) && self.is_fencing() {
            return Role::Fencing;
        }
        let operation = self.agent.operation();
        if matches!(operation, Some(Operation::BaseBackup(_) | Operation::Rewind(_))) {
            return Role::Rejoining;
        }
        let is_promoted = may_write && seen.is_some_and(|seen| seen.promoting.is_none());
        let elected = &self.control.elected;
        match elected.primary {
            Some(primary) if primary == self.me && is_promoted => Role::Primary,
            Some(primary) if primary == self.me => Role::Preparing,
            Some(_) => Role::Standby,
            None if elected.epoch == Epoch::default() => Role::Idle,
            None => Role::Detached,
        }
    }

    /// Whether an immediate stop is in progress, or must be tried again.
    fn is_fencing(&self) -> bool {
        self.agent.operation() == Some(&Operation::Stop(StopMode::Immediate))
            || must_fence(&self.agent, self.me, &self.control, self.now, self.rules).is_some()
    }
}
