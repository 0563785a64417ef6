//! Resolves two kinds of pending request: finalizing a release, and removing a member.
//!
//! A removed member can never take part in an election again. Before a synchronous standby is
//! removed or tagged `no_vote`, the remaining standbys must therefore have every commit (I9). The
//! request stays pending until the member has safely left the synchronous set.

use std::time::Duration;

use crate::control::{Command, Release, RequestRecord};
use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::{Moment, NodeId};
use crate::postgres::Process;

use super::Coordinator;
use crate::ha::report::report_limit;

/// How long to wait for the other standbys to catch up. Extra time is allowed for their reports to
/// arrive. The limit is short because commits wait for those standbys in the meantime.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(4);

impl Coordinator {
    /// Resolves a `release finalize` request. Reports from before the request are not trusted,
    /// because a member may have been stopped for a rollback since then. The leader waits until
    /// each member has either reported again or timed out.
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
            let silent = || {
                diagnostic!(
                    "{} is not responding; start pg_replica there, or remove the member",
                    node
                )
            };
            let release = &self.recent_report(*node, now).ok_or_else(silent)?.release;
            let (other, its_release) = *first.get_or_insert((node, release));
            if release != its_release {
                return Err(Diagnostic::public(format!(
                    "{other} is running {its_release}, but {node} is running {release}; update all \
                     members"
                )));
            }
        }
        Ok(first.map_or(&self.control.needs, |(_, release)| release).clone())
    }

    /// Resolves the pending removal, if it has completed or timed out.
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
        // It must be possible to remove a disconnected member, because commits may be blocked until
        // it is gone.
        let is_gone = self.recent_report(primary, now).is_some_and(|it| {
            it.process == Process::Up && it.attached_standbys.iter().all(|it| it.node != node)
        });
        Some(Command::EndRemoval { id, is_needed: !is_gone })
    }
}
