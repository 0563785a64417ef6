//! The end of the requests that stay pending: a release finalization and a removal.
//!
//! A removed member reports to no election and cannot come back. So the removal of a synchronous
//! standby, or its tag `no_vote`, stays pending until a change of the synchronous standbys has
//! shown that the others have every commit (I9).

use std::time::Duration;

use crate::control::{Command, Release, RequestRecord};
use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::{Moment, NodeId};
use crate::postgres::Process;

use super::Coordinator;
use crate::ha::report::report_limit;

/// How long the other standbys have to catch up, beyond the time for their reports. It is short,
/// because commits wait for them meanwhile.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(4);

impl Coordinator {
    /// The answer to a request to finish an update. Earlier reports do not count: a member may have
    /// stopped since, to go back. It is waited for until it counts as dead.
    pub(super) fn end_finalization(&self, now: Moment) -> Option<Command> {
        let (id, since) = self.control.pending_finalization().zip(self.finalization_since)?;
        let all_have_reported = self
            .control
            .members
            .keys()
            .all(|node| self.last_reports.get(node).is_some_and(|last| last.at > since));
        let is_overdue = now.since(since) > report_limit(&self.control.settings.timing);
        (all_have_reported || is_overdue)
            .then(|| Command::EndFinalization { id, release: self.common_release(now) })
    }

    fn common_release(&self, now: Moment) -> Result<Release, Diagnostic> {
        let mut first = None;
        for node in self.control.members.keys() {
            let silent =
                || diagnostic!("{} does not report; start its node, or remove the member", node);
            let release = &self.recent_report(*node, now).ok_or_else(silent)?.release;
            let (other, its_release) = *first.get_or_insert((node, release));
            if release != its_release {
                return Err(Diagnostic::public(format!(
                    "{other} runs {its_release}, but {node} runs {release}; update all members"
                )));
            }
        }
        Ok(first.map_or(&self.control.needs, |(_, release)| release).clone())
    }

    /// The end of the pending removal, if it is due.
    pub(super) fn end_removal(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let control = &self.control;
        let (&RequestRecord { id, .. }, node) = control.pending_removal()?;
        if !control.is_in_sync_sets(node) {
            return Some(Command::EndRemoval { id, is_needed: false });
        }
        self.current.removal_since.take_if(|(earlier, _)| *earlier != id);
        let (_, since) = *self.current.removal_since.get_or_insert((id, now));
        if now.since(since) <= CATCH_UP_LIMIT + report_limit(&control.settings.timing) {
            return None;
        }
        // A member that is gone must be removable, because commits may wait for it until then.
        let is_gone = self.recent_report(primary, now).is_some_and(|it| {
            it.process == Process::Up && it.attached_standbys.iter().all(|it| it.node != node)
        });
        Some(Command::EndRemoval { id, is_needed: !is_gone })
    }
}
