//! How a switchover influences the election. `control/switchover.rs` describes the whole procedure.
//!
//! The operator's choice overrides WAL positions only in a failover with `--accept-data-loss`.
//! Among the members with the most WAL, the requested member ranks first and the old primary ranks
//! last. Since the old primary always has all the WAL, it is re-elected if no standby has received
//! the final WAL record.

use std::time::Duration;

use crate::control::SwitchoverKind;
use crate::ids::NodeId;

use super::{Election, ElectionBlocker};

/// How long the election waits for a successor to report its WAL position. After this timeout, the
/// old primary may be re-elected.
pub(super) const SUCCESSOR_GRACE: Duration = Duration::from_secs(2);

impl Election<'_> {
    /// The member that the operator has named as the next primary.
    pub(super) fn requested(&self) -> Option<NodeId> {
        self.control.switchover.as_ref()?.to
    }

    /// The primary that a planned switchover is replacing.
    pub(super) fn leaving(&self) -> Option<NodeId> {
        let switchover = self.control.switchover.as_ref()?;
        match switchover.kind {
            SwitchoverKind::Planned => switchover.former,
            SwitchoverKind::ManualFailover { .. } => None,
        }
    }

    /// Returns false while a planned switchover is waiting for a successor to report its WAL
    /// position. If a successor has already been elected and has failed, the next election does not
    /// wait again.
    pub(super) fn has_successor(&self) -> bool {
        let Some(switchover) = self.control.planned_switchover() else { return true };
        let Some(old_primary) = switchover.former else { return true };
        self.positions.iter().any(|(node, position)| {
            position.is_some()
                && *node != old_primary
                && switchover.to.is_none_or(|requested| requested == *node)
                && self.control.is_candidate(*node)
        })
    }

    /// Returns the outgoing primary if it may have acknowledged commits that never reached a
    /// standby. This applies only to switchovers.
    fn primary_of_async_switchover(&self) -> Option<NodeId> {
        let control = self.control;
        let is_needed = if control.switchover.is_some() {
            // An operator who runs `pg_replica failover` has chosen not to wait.
            control.planned_switchover().is_some_and(|switchover| switchover.former.is_some())
        } else {
            control.elected.interrupted_switchover
        };
        if !is_needed || control.sync.relies_on_standbys() {
            return None;
        }
        control.elected.last_primary.filter(|last| control.keeps_data(*last))
    }

    /// A planned switchover must not lose commits, even if the primary fails to shut down cleanly.
    ///
    /// Suppose that n1 is killed during its shutdown, while n2 is 100 kB behind. An ordinary
    /// failover would give n1 only `restart_ms` to recover, and then elect n2. In a switchover, the
    /// election waits for as long as n1 is recovering, and n1 then wins because it has the most
    /// WAL. If n1 is silent or reports that it cannot recover, the wait ends after
    /// `election_wait_ms`.
    pub(super) fn await_primary_of_switchover(&self) -> Result<(), ElectionBlocker> {
        let Some(old) = self.primary_of_async_switchover() else { return Ok(()) };
        if self.positions.contains_key(&old) || !self.rules.await_primary_of_switchover() {
            return Ok(());
        }
        if self.may_recover(old) {
            return Err(ElectionBlocker::AwaitingOldPrimary(old));
        }
        Ok(())
    }

    /// Whether a former primary is worth waiting for, because it has commits that no standby has.
    pub(super) fn may_recover(&self, former: NodeId) -> bool {
        let is_recovering = self.alive.get(former).is_some_and(|report| report.blocker().is_none());
        is_recovering || !self.has_waited_enough_for(former)
    }
}
