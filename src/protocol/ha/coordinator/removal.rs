//! When a synchronous standby may be removed, or tagged `no_vote`.
//!
//! A removed member reports to no election and cannot come back. So its removal stays pending until
//! a change of the synchronous standbys has shown that the others have every commit (I9).

use std::time::Duration;

use crate::control::{Command, ControlState, OrderRecord};
use crate::ids::{Moment, NodeId};
use crate::postgres::Process;

use super::Coordinator;
use crate::ha::report::report_limit;

/// How long the other standbys have to catch up, beyond the time for their reports. It is short,
/// because commits wait for them meanwhile.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(4);

impl Coordinator {
    /// The end of the pending removal, if it is due.
    pub(super) fn end_removal(
        &mut self,
        now: Moment,
        control: &ControlState,
        primary: NodeId,
    ) -> Option<Command> {
        let (&OrderRecord { id, .. }, node) = control.pending_removal()?;
        if !control.is_in_sync_sets(node) {
            return Some(Command::EndRemoval { id, is_needed: false });
        }
        self.current.removal_since.take_if(|(earlier, _)| *earlier != id);
        let (_, since) = *self.current.removal_since.get_or_insert((id, now));
        if now.since(since) <= CATCH_UP_LIMIT + report_limit(&control.settings.timing) {
            return None;
        }
        // A member that is gone must be removable, because commits may wait for it until then.
        let is_gone = self.last_reports.get(&primary).is_some_and(|last| {
            last.is_recent(now, control)
                && last.report.process == Process::Up
                && last.report.attached_standbys.iter().all(|standby| standby.node != node)
        });
        Some(Command::EndRemoval { id, is_needed: !is_gone })
    }
}
