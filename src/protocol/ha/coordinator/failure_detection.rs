//! Failure detection: when the epoch of the elected primary ends although the primary has not
//! stepped down.
//!
//! For a silent primary two signals are needed until its lease has expired: its node is silent, and
//! no standby receives anything from its PostgreSQL either. So neither a restarted node nor a cut
//! connection between two members causes a failover (heartbeats then go through other members).
//!
//! If the processes have died and the host still runs, its kernel gives both signals at once: it
//! refuses connections to the node, and closes the replication stream.

use std::time::Duration;

use crate::control::{ControlState, EndReason, HandoverKind};
use crate::ids::{Epoch, Moment, NodeId};
use crate::rules::Rules;

use super::{Coordinator, LastReport};
use crate::ha::report::Report;

/// The first primary has at least this long to begin `initdb`, and again to start the database.
const BOOTSTRAP_LIMIT: Duration = Duration::from_secs(20);

/// Whether the elected primary runs `initdb`, which has not failed yet. That may take any time:
/// its own node watches the progress, and steps down if there is none.
pub(super) fn is_creating_database(report: &Report) -> bool {
    !report.has_data() && report.activity.is_some() && report.problem.is_none()
}

impl Coordinator {
    /// Why the current epoch must end, if it must.
    pub(super) fn why_end_epoch(
        &self,
        now: Moment,
        control: &ControlState,
        primary: NodeId,
        rules: Rules,
    ) -> Option<EndReason> {
        let epoch = control.elected.epoch;
        let is_forced = control.handover.as_ref().is_some_and(|handover| {
            handover.from == epoch && matches!(handover.kind, HandoverKind::Failover { .. })
        });
        if is_forced {
            return Some(EndReason::Operator);
        }
        if control.settings.paused || !self.has_successor(now, control, primary) {
            return None;
        }
        let timing = &control.settings.timing;
        let promotion = Duration::from_millis(timing.promote_ms);
        let is_bootstrap = !control.has_had_primary();
        let promotion_limit = if is_bootstrap { promotion.max(BOOTSTRAP_LIMIT) } else { promotion };
        let is_promoted = control.timelines.contains_key(&epoch);
        if !is_promoted && now.since(self.current.replayed.1) > promotion_limit {
            return Some(EndReason::NotPromoted);
        }
        let suspect = Duration::from_millis(timing.suspect_ms);
        let long_wait = suspect + Duration::from_millis(control.lease_ms()) / 2;
        // Until a standby has heard this primary, the second signal says nothing.
        let silence_limit =
            if is_promoted && self.current.is_unheard { long_wait } else { suspect };
        let silence = now.since(self.last_heard(primary));
        // Without standbys that confirm every commit, the election waits for the lease in any case.
        let can_be_quick = is_promoted && control.sync.relies_on_standbys();
        if can_be_quick && self.has_died(epoch, primary, rules) {
            return Some(EndReason::Silent);
        }
        if silence <= silence_limit {
            // Its heartbeats arrive, but it has no lease. For example, the answers do not reach it.
            let no_lease_since = self.current.no_lease_since;
            let cannot_renew = no_lease_since.is_some_and(|since| now.since(since) > long_wait);
            return cannot_renew.then_some(EndReason::CannotRenew);
        }
        let lease_wait = control.longest_lease_wait();
        // If the node is silent for this long, the epoch ends even if a standby hears PostgreSQL.
        let is_overdue = silence > lease_wait + suspect;
        let is_received = self.is_received_by_standby(now, epoch, primary, suspect);
        let has_second_signal = !is_received || is_overdue;
        (has_second_signal || !rules.require_second_failure_signal()).then_some(EndReason::Silent)
    }

    /// When the elected primary was last heard. A new leader or a new epoch begins with a full
    /// wait.
    pub(super) fn last_heard(&self, primary: NodeId) -> Moment {
        let reported = self.last_reports.get(&primary).map_or(self.leads_since, |last| last.at);
        reported.max(self.current.since).max(self.leads_since)
    }

    fn has_successor(&self, now: Moment, control: &ControlState, primary: NodeId) -> bool {
        self.last_reports.iter().any(|(node, last)| {
            *node != primary
                && last.is_recent(now, control)
                && control.is_candidate(*node)
                && (last.report.has_data() || control.system_id.is_none())
        })
    }

    /// Whether nothing listens on the primary's host any more: Raft cannot connect to its node, and
    /// since then a standby has lost its replication stream, and none has received anything.
    fn has_died(&self, epoch: Epoch, primary: NodeId, rules: Rules) -> bool {
        let Some(since) = self.current.refuses_since else { return false };
        if self.last_reports.get(&primary).is_some_and(|last| last.at > since) {
            return false;
        }
        let receives = |last: &LastReport| {
            last.report.receiver.is_some_and(|it| (it.upstream, it.epoch) == (primary, epoch))
                && last.stream_heard_at() > Some(since)
        };
        let has_lost = |last: &LastReport| last.at >= since && last.lost_stream == Some(epoch);
        let has_second_signal =
            self.last_reports.values().any(has_lost) && !self.last_reports.values().any(receives);
        has_second_signal || !rules.require_second_failure_signal()
    }

    /// Whether a standby has received something from this epoch's primary a moment ago.
    fn is_received_by_standby(
        &self,
        now: Moment,
        epoch: Epoch,
        primary: NodeId,
        limit: Duration,
    ) -> bool {
        self.last_reports.values().any(|last| {
            last.stream_heard_at().is_some_and(|heard| now.since(heard) <= limit)
                && last
                    .report
                    .receiver
                    .is_some_and(|receiver| receiver.upstream == primary && receiver.epoch == epoch)
        })
    }
}
