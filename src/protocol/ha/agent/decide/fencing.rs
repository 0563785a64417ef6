//! I5: whether this member's PostgreSQL may still accept writes. If not, it is stopped at once,
//! whatever else is in progress.
//!
//! The decision uses the last observation, however old: PostgreSQL must not stay writable because
//! it can no longer be observed. The guard enforces the same deadline if the node itself fails.

use crate::control::ControlState;
use crate::ids::{Epoch, Moment, NodeId, SystemId};
use crate::postgres::{StartMode, StopMode};
use crate::rules::Rules;

use crate::ha::action::Operation;
use crate::ha::agent::Agent;

/// Why PostgreSQL must be stopped now, if it must.
pub(crate) fn must_fence(
    agent: &Agent,
    me: NodeId,
    control: &ControlState,
    now: Moment,
    rules: Rules,
) -> Option<String> {
    if !rules.node_fences() {
        return None;
    }
    let epoch = writable_epoch(agent, control)?;
    let elected = &control.elected;
    if elected.epoch != epoch {
        return Some(format!(
            "it was primary of epoch {}, and the current epoch is {}",
            epoch.0, elected.epoch.0
        ));
    }
    match elected.primary {
        None => return Some(format!("epoch {} has ended", epoch.0)),
        Some(primary) if primary != me => {
            return Some(format!("{primary} is the elected primary of epoch {}", epoch.0));
        }
        Some(_) => {}
    }
    if !rules.require_lease_to_write() {
        return None;
    }
    let timing = &control.settings.timing;
    match &agent.lease {
        Some(lease) if lease.covers(epoch, now, timing) => None,
        Some(lease) if lease.epoch == epoch && now < lease.until => Some(format!(
            "its lease ends in {} ms and was not renewed",
            lease.until.since(now).as_millis()
        )),
        Some(lease) if lease.epoch == epoch => Some(format!(
            "its lease ended {} ms ago and was not renewed",
            now.since(lease.until).as_millis()
        )),
        _ => Some(format!("it has no lease for epoch {}", epoch.0)),
    }
}

/// Whether the data directory belongs to another cluster. Such a database is neither used nor
/// stopped.
///
/// The control state names the cluster's database once a primary was promoted, or since the cluster
/// was created from an existing database. A database that the cluster has created is its own in any
/// case. If a failed first start left it behind, it may be replaced.
pub(crate) fn is_of_other_cluster(agent: &Agent, control: &ControlState) -> bool {
    let Some(seen) = agent.postgres.last() else { return false };
    if seen.damage().is_some() {
        let known = seen.system_id.filter(|id| *id != SystemId::default());
        return known.zip(control.system_id).is_some_and(|(own, of_cluster)| own != of_cluster);
    }
    let is_own = seen.system_id == control.system_id || control.has_created(seen.created_by);
    seen.system_id.is_some() && !is_own
}

/// The epoch for which PostgreSQL accepts writes, or is about to. `None` if it does not, or is
/// being stopped immediately.
pub(crate) fn writable_epoch(agent: &Agent, control: &ControlState) -> Option<Epoch> {
    if let Some(running) = &agent.running {
        match &running.operation {
            Operation::Promote(_) | Operation::Start(StartMode::Primary { .. }) => {
                return Some(running.epoch);
            }
            Operation::Stop(StopMode::Immediate) => return None,
            Operation::Initdb(_)
            | Operation::BaseBackup(_)
            | Operation::Rewind(_)
            | Operation::Start(StartMode::Standby { .. })
            | Operation::Follow(_)
            | Operation::Detach
            | Operation::SetSyncStandbys(_)
            | Operation::Checkpoint
            | Operation::ReleaseReplay
            | Operation::AcceptClients
            | Operation::SetParameters(_)
            | Operation::Purge
            | Operation::Stop(StopMode::Fast) => {}
        }
    }
    if let Some(promotion) = agent.instructions.promotion {
        return Some(promotion.epoch);
    }
    let seen = agent.postgres.last()?;
    let writes = seen.may_write() && !is_of_other_cluster(agent, control);
    let epoch = || seen.promoting.or_else(|| agent.newest_epoch()).unwrap_or_default();
    writes.then(epoch)
}
