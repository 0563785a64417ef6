//! Role changes and the explanations that accompany them.

use pg_replica_protocol::ha::{Core, Role};
use pg_replica_protocol::ids::Epoch;

/// A role change, as written to the log and passed to the hooks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleChange {
    /// The name of the member whose role changed.
    pub name: String,
    /// The cluster's name.
    pub cluster: String,
    /// The previous role.
    pub from: Role,
    /// The new role.
    pub to: Role,
    /// The epoch in which the role changed.
    pub epoch: Epoch,
    /// Why the role changed, in one sentence.
    pub reason: String,
}

/// Explains why the role changed and what the node will do next. `from` is the previous role.
pub(super) fn reason(from: Role, core: &Core) -> String {
    let me = core.me();
    let elected = &core.control().elected;
    let epoch = elected.epoch.0;
    match core.role() {
        Role::Idle if core.control().members.contains_key(&me) => {
            format!("the cluster has no primary yet; {me} is waiting for the first election")
        }
        Role::Idle => format!("{me} is not a member of the cluster yet and is waiting to be added"),
        Role::Witness => format!("{me} is a witness, which votes but stores no data"),
        Role::Removed => {
            format!("{me} was removed from the cluster and is shutting down PostgreSQL")
        }
        Role::Standby => match elected.primary {
            Some(primary) => {
                format!("{me} is following {primary}, which was elected primary for epoch {epoch}")
            }
            None => format!("epoch {epoch} has ended; {me} is waiting for a new primary"),
        },
        Role::Detached => {
            let ended = match (elected.last_primary, &elected.end_reason) {
                (Some(primary), Some(why)) => {
                    format!(
                        "epoch {epoch} has ended, and {primary} is no longer the primary ({why})"
                    )
                }
                _ => format!("epoch {epoch} has ended"),
            };
            format!("{ended}; {me} is waiting for a new primary to be elected")
        }
        Role::Rejoining => {
            let how = core.current_operation().map(ToString::to_string);
            let how = how.map(|how| format!(" ({how})")).unwrap_or_default();
            format!("{me} needs a rewind or a base backup before it can follow the primary{how}")
        }
        Role::Preparing if from == Role::Primary || from == Role::Fencing => format!(
            "PostgreSQL on {me} is no longer running as the primary; {me} is still the elected \
             primary for epoch {epoch} and is bringing PostgreSQL back up"
        ),
        Role::Preparing => format!(
            "according to its local state, {me} is the elected primary for epoch {epoch}; it \
             will not accept writes until a majority grants it a lease"
        ),
        Role::Primary => {
            format!(
                "PostgreSQL on {me} is running as the primary for epoch {epoch}, with a valid lease"
            )
        }
        Role::Fencing => match core.why_killed() {
            Some(why) => format!("{me} is killing PostgreSQL: {why}"),
            None => format!("{me} has no valid lease, so its clients are waiting for a renewal"),
        },
    }
}
