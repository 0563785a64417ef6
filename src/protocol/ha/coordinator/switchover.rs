//! Times out a switchover that has stalled, so that the operator always gets an answer (I10).
//! `control/switchover.rs` describes the whole procedure.

use std::time::Duration;

use crate::control::{Command, PendingSwitchover, RequestOutcome, SwitchoverKind};
use crate::ids::{Moment, NodeId};
use crate::postgres::Process;

use super::Coordinator;

/// A switchover times out if the primary stops making progress. The timeout is `stop_ms` plus this
/// value.
const SWITCHOVER_LIMIT: Duration = Duration::from_secs(8);
/// How long a manual failover may wait for proof that an election is safe.
const FAILOVER_LIMIT: Duration = Duration::from_secs(30);

impl Coordinator {
    pub(super) fn refuse_overdue_switchover(&self, now: Moment) -> Option<Command> {
        let switchover = self.control.switchover.as_ref()?;
        if now.since(self.switchover_since?) <= self.switchover_limit(switchover) {
            return None;
        }
        let outcome = RequestOutcome::refused(self.why_switchover_stalled(now, switchover.to));
        Some(Command::EndSwitchover { id: switchover.id, outcome })
    }

    /// Restarts the timeout when the primary reports progress, because the checkpoint of a large
    /// database can take many minutes.
    pub(super) fn extend_switchover(&mut self, now: Moment) {
        if let Some(since) = &mut self.switchover_since {
            *since = now;
        }
    }

    fn switchover_limit(&self, switchover: &PendingSwitchover) -> Duration {
        let stop = Duration::from_millis(self.control.settings.timing.stop_ms);
        match switchover.kind {
            // Allow more time once the shutdown has begun, because refusing the request would not
            // bring the server back. The primary's agent enforces its own shutdown timeout.
            SwitchoverKind::Planned if !switchover.begun && self.is_primary_stopping() => {
                stop + FAILOVER_LIMIT
            }
            SwitchoverKind::Planned => stop + SWITCHOVER_LIMIT,
            SwitchoverKind::ManualFailover { .. } => FAILOVER_LIMIT,
        }
    }

    fn is_primary_stopping(&self) -> bool {
        let Some(primary) = self.control.elected.primary else { return false };
        self.last_reports.get(&primary).is_some_and(|last| last.report.process != Process::Up)
    }

    fn why_switchover_stalled(&self, now: Moment, to: Option<NodeId>) -> String {
        if let Some(blocker) = &self.blocker {
            return blocker.to_string();
        }
        let Some(to) = to else {
            return "no standby caught up with the primary in time".into();
        };
        let Some(report) = self.recent_report(to, now) else {
            return format!("{to} is not responding");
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
}
