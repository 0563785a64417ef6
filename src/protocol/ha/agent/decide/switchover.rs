//! The old primary's part in a switchover: wait for a successor, shut down, and end the epoch.
//! `control/switchover.rs` describes the whole procedure.

use std::time::Duration;

use crate::control::EndReason;
use crate::ids::NodeId;
use crate::postgres::Process;

use super::reconcile::{NextStep, OBSERVE_SOON, Situation};
use super::stop::StopReason;
use crate::ha::agent::Agent;
use crate::ha::context::Context;

/// How long the old primary delays its restart as a standby. Its connections would otherwise slow
/// down the new primary. The delay is short because the new primary may turn out to need this
/// member to confirm its first commits.
pub(super) const RESTART_POSTPONED: Duration = Duration::from_millis(400);

impl Situation<'_> {
    /// Returns the next step of a pending switchover while PostgreSQL is still running. Clients can
    /// keep writing until a successor has nearly caught up, so a lagging standby causes no outage.
    pub(super) fn shut_down_for_switchover(&self) -> Option<NextStep> {
        let switchover = self.cx.control.planned_switchover()?;
        if !self.is_successor_ready(switchover.to) {
            return Some(OBSERVE_SOON);
        }
        Some(self.shut_down_after_checkpoint(StopReason::Switchover))
    }

    /// Ends the epoch once PostgreSQL has been stopped for a switchover.
    ///
    /// A switchover must not lose commits in either mode. In async mode, that requires a clean
    /// shutdown, which sends all WAL to the connected standbys. If the server was killed instead,
    /// this function returns `None`, and the member steps down as it would after any crash.
    pub(super) fn step_down_for_switchover(&self) -> Option<NextStep> {
        self.cx.control.planned_switchover()?;
        let is_clean = self.seen.process == Process::Down { clean: true };
        if !is_clean && !self.cx.control.sync.relies_on_standbys() {
            return None;
        }
        Some(self.end_epoch(EndReason::Operator))
    }

    /// Whether the switchover target is within `max_lag_bytes` of the primary. If the operator did
    /// not name a target, any candidate qualifies.
    fn is_successor_ready(&self, requested: Option<NodeId>) -> bool {
        let Some(end) = self.seen.flush_lsn else { return false };
        let max_lag = self.cx.control.settings.max_lag_bytes;
        self.seen.attached_standbys.iter().any(|standby| {
            standby.epoch == self.cx.epoch()
                && requested.is_none_or(|to| to == standby.node)
                && self.cx.control.is_candidate(standby.node)
                && end.ahead_of(standby.flush_lsn) <= max_lag
        })
    }
}

impl Agent {
    /// Whether this member has just stepped down in a switchover, and the new primary has enough
    /// other standbys to confirm commits.
    pub(super) fn is_spare_old_primary(&self, cx: &Context) -> bool {
        let has_enough = cx.control.sync.setting().is_some_and(|sync| {
            let others = sync.standbys.iter().filter(|standby| **standby != cx.me);
            others.count() >= sync.confirmations as usize
        });
        has_enough && cx.should_stream() && self.continuity.may_resume()
    }
}
