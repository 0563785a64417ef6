//! Changes of a node's role, and their reasons.

use pg_replica_protocol::ha::{Core, Role};
use pg_replica_protocol::ids::Epoch;

/// A change of a node's role, as the log and the hooks get it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleChange {
    /// The name of the member whose role changed.
    pub name: String,
    /// The cluster's name.
    pub cluster: String,
    /// The role before.
    pub from: Role,
    /// The role now.
    pub to: Role,
    /// The epoch in which the role changed.
    pub epoch: Epoch,
    /// Why the role changed, in one sentence.
    pub reason: String,
}

/// Why the role changed and what the node does next. `from` is the role before the change.
pub(super) fn reason(from: Role, core: &Core) -> String {
    let me = core.me();
    let elected = &core.control().elected;
    let epoch = elected.epoch.0;
    match core.role() {
        Role::Idle if core.control().members.contains_key(&me) => {
            format!("the cluster has no primary yet; {me} waits for the first election")
        }
        Role::Idle => format!("{me} is not a member of the cluster yet; it waits to be added"),
        Role::Witness => format!("{me} is a witness: it votes and stores no data"),
        Role::Removed => {
            format!("{me} was removed from the cluster; it shuts down its PostgreSQL")
        }
        Role::Standby => match elected.primary {
            Some(primary) => {
                format!("{primary} was elected primary of epoch {epoch}; {me} follows it")
            }
            None => format!("epoch {epoch} has ended; {me} waits for a new primary"),
        },
        Role::Detached => {
            let ended = match (elected.last_primary, &elected.end_reason) {
                (Some(primary), Some(why)) => {
                    format!("epoch {epoch} of primary {primary} has ended: {why}")
                }
                _ => format!("epoch {epoch} has ended"),
            };
            format!("{ended}; {me} waits for the election of a new primary")
        }
        Role::Rejoining => {
            let how = core.current_operation().map(ToString::to_string);
            let how = how.map(|how| format!(": {how}")).unwrap_or_default();
            format!("{me} has to copy or rewind data before it can follow the primary{how}")
        }
        Role::Preparing if from == Role::Primary || from == Role::Fencing => format!(
            "PostgreSQL of {me} stopped running as primary; {me} is still elected for epoch \
             {epoch} and brings it back"
        ),
        Role::Preparing => format!(
            "as far as {me} knows, it is the elected primary of epoch {epoch}; it accepts writes \
             only after a majority has granted it a lease"
        ),
        Role::Primary => {
            format!("PostgreSQL of {me} runs as the primary of epoch {epoch}, with a valid lease")
        }
        Role::Fencing => {
            let why = core.why_killed().map(|why| format!(": {why}"));
            format!("{me} kills its PostgreSQL{}", why.unwrap_or_default())
        }
    }
}
