//! The end of the requests that stay pending: an overdue switchover, an update, and a removal.
//!
//! A removed member reports to no election and cannot come back. So the removal of a synchronous
//! standby, or its tag `no_vote`, stays pending until a change of the synchronous standbys has
//! shown that the others have every commit (I9).

use std::time::Duration;

use crate::control::{Command, Release, RequestOutcome, RequestRecord, SwitchoverKind};
use crate::ids::{Moment, NodeId};
use crate::postgres::Process;

use super::Coordinator;
use crate::ha::report::report_limit;

/// How long a switchover may take without progress of the primary before its request is refused, in
/// addition to the planned stop.
const SWITCHOVER_LIMIT: Duration = Duration::from_secs(8);
/// How long a failover that an operator requested may wait for evidence before it is refused.
const FAILOVER_LIMIT: Duration = Duration::from_secs(30);
/// How long the other standbys have to catch up, beyond the time for their reports. It is short,
/// because commits wait for them meanwhile.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(4);

impl Coordinator {
    /// A switchover that takes too long is refused with its reason.
    pub(super) fn refuse_overdue_switchover(&self, now: Moment) -> Option<Command> {
        let switchover = self.control.switchover.as_ref()?;
        let stop = Duration::from_millis(self.control.settings.timing.stop_ms);
        let primary = self.control.elected.primary.filter(|_| !switchover.begun);
        let report = primary.and_then(|primary| self.last_reports.get(&primary));
        let is_stopping = report.is_some_and(|last| last.report.process != Process::Up);
        let limit = match switchover.kind {
            // A refusal cannot undo the shutdown, and the primary's own node limits that.
            SwitchoverKind::Switchover if is_stopping => stop + FAILOVER_LIMIT,
            SwitchoverKind::Switchover => stop + SWITCHOVER_LIMIT,
            SwitchoverKind::Failover { .. } => FAILOVER_LIMIT,
        };
        (now.since(self.switchover_since?) > limit).then(|| Command::EndSwitchover {
            id: switchover.id,
            outcome: RequestOutcome::refused(self.why_not_handed_over(now, switchover.to)),
        })
    }

    fn why_not_handed_over(&self, now: Moment, to: Option<NodeId>) -> String {
        if let Some(blocker) = &self.blocker {
            return blocker.to_string();
        }
        let Some(to) = to else {
            return "no standby was close enough behind the primary in time".into();
        };
        let Some(report) = self.recent_report(to, now) else {
            return format!("{to} does not answer");
        };
        if let Some(blocker) = report.blocker() {
            return format!("{to} cannot take over: {}", blocker.detail);
        }
        match (self.current.primary_position, report.position) {
            (Some(primary), Some(own)) => format!(
                "{to} is {} bytes behind the primary, and max_lag_bytes is {}",
                primary.flush_lsn.ahead_of(own.flush_lsn),
                self.control.settings.max_lag_bytes
            ),
            _ => format!("{to} was not ready in time"),
        }
    }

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

    fn common_release(&self, now: Moment) -> Result<Release, String> {
        let mut first = None;
        for node in self.control.members.keys() {
            let silent = || format!("{node} does not report; start its node, or remove the member");
            let release = &self.recent_report(*node, now).ok_or_else(silent)?.release;
            let (other, its_release) = *first.get_or_insert((node, release));
            if release != its_release {
                return Err(format!(
                    "{other} runs {its_release}, but {node} runs {release}; update all members"
                ));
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
