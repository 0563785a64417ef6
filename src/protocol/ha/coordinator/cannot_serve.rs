//! Replaces a primary that is running but has been unable to serve clients for `unresponsive_ms`.
//! The failover happens only if a standby is passing its own checks.

use std::time::Duration;

use crate::control::{Command, EndReason, FencingProof, Mode, missing_evidence};
use crate::diagnostic::Diagnostic;
use crate::ids::{Lsn, Moment, NodeId, WalPosition, millis};
use crate::rules::Rules;

use super::alive::{Alive, Trouble, too_much_to_replay};
use super::election::excess_lag;
use super::outage::OutageCause;
use super::{Coordinator, note_since};
use crate::ha::agent::CheckPace;
use crate::ha::report::Report;

/// The failover backoff is reset once a primary has served for this long. By then, we assume that
/// it does not have the same problem as its predecessor.
const PROVEN_AFTER: Duration = Duration::from_mins(10);
/// A failover timeout doubles at most this many times. With the default `unresponsive_ms`, the
/// maximum is 16 minutes.
pub(super) const DOUBLINGS_MAX: u32 = 6;

impl Coordinator {
    /// Ends the epoch if the primary has been failing for too long and a healthy standby can take
    /// over.
    pub(super) fn replace_primary(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        if Alive::new(&self.control, self.recent_reports(now)).is_cut_off(primary) {
            self.current.cut_off_at = Some(now);
        }
        let may_replace =
            !self.control.settings.paused && self.rules.replace_primary_that_cannot_serve();
        let trouble = if may_replace { self.trouble_of_primary(now, primary) } else { None };
        note_since(&mut self.current.replaceable_since, trouble.is_some(), now);
        let (Trouble { why, lasts }, since) = trouble.zip(self.current.replaceable_since)?;
        let (limit, earlier_failovers) = self.timeout_with_backoff(now.before(lasts));
        // A cluster-wide fault may have just cleared, and the standby may simply have rerun its
        // checks first. Give the primary time to repeat its own checks.
        let is_certain =
            now.since(since) >= CheckPace::of(&self.control.settings.timing).recovery();
        // As long as commits complete and other members can log in, clients are not affected.
        let alive = Alive::new(&self.control, self.recent_reports(now));
        let noticed = if alive.failed_logins_to(primary).is_empty() {
            lasts.min(now.since(self.current.outages.busy_at))
        } else {
            lasts
        };
        (lasts >= limit && is_certain).then(|| Command::EndEpoch {
            epoch: self.control.elected.epoch,
            why: EndReason::CannotServe {
                why: why.to_string(),
                in_a_row: earlier_failovers.saturating_add(1),
            },
            down_ms: millis(self.current.outages.down_for(noticed, now, &self.control)),
        })
    }

    /// Returns the failover timeout for a problem that started at `began`. Also returns how many
    /// consecutive primaries have been replaced because they could not serve clients.
    ///
    /// A problem caused by the workload follows the clients to each new primary. The timeout
    /// therefore doubles each time (15 s, 30 s, 60 s, ...), so that the cluster does not keep
    /// failing over.
    fn timeout_with_backoff(&self, began: Moment) -> (Duration, u32) {
        let is_proven = began.since(self.current.since) >= PROVEN_AFTER;
        let before = if is_proven { 0 } else { self.control.unserved_epochs };
        let limit_ms = self.control.settings.timing.unresponsive_ms << before.min(DOUBLINGS_MAX);
        (Duration::from_millis(limit_ms), before)
    }

    /// Returns evidence that the running primary cannot serve clients. Returns `None` if a failover
    /// would not help.
    fn trouble_of_primary(&self, now: Moment, primary: NodeId) -> Option<Trouble> {
        let outages = &self.current.outages;
        let mut longest = now.since(outages.runs_since?);
        let alive = Alive::new(&self.control, self.recent_reports(now));
        if self.was_recently_cut_off(now) {
            // The fault may be limited to the links between members. If commits are still
            // completing, clients can reach the primary, and a failover would lose their commits.
            longest = longest.min(now.since(outages.advanced_at));
        }
        // A full disk is handled in `full_disk`. That module uses a switchover, so no commits are
        // lost in either mode.
        let outage = outages.ongoing().filter(|outage| outage.why != OutageCause::DiskFull);
        let stalled = outage.filter(|outage| {
            // If too few standbys are healthy, commits would stall on the next primary as well.
            // A standby can confirm commits even if it could not be elected itself.
            let healthy = (alive.reporting_standbys()).filter(|report| {
                alive.passes_checks(report) && too_much_to_replay(report).is_none()
            });
            outage.why == OutageCause::WaitsForDisk
                || healthy.count() >= self.control.confirmations() as usize
        });
        let lasts = now.since(outages.unblocked_at);
        let stalled = stalled.map(|outage| Trouble { why: Diagnostic::public(outage.why), lasts });
        // Prefer a failed check, which identifies the cause. Stalled commits are only a symptom.
        let Trouble { why, lasts } = alive.trouble(primary).or(stalled)?;
        let has_successor = alive.reporting_standbys().any(|it| self.could_succeed(it, &alive));
        has_successor.then(|| Trouble { why, lasts: lasts.min(longest) })
    }

    /// Whether the primary is cut off from the other servers, or was until a moment ago.
    ///
    /// When a partition heals, the primary's logins may succeed a few seconds before the standbys
    /// have retried theirs. In between, it looks as if only the primary's port had been blocked.
    fn was_recently_cut_off(&self, now: Moment) -> bool {
        let grace = if self.rules.wait_for_checks_after_partition() {
            // Doubled to leave time for the logins to complete and be reported.
            2 * CheckPace::of(&self.control.settings.timing).recovery()
        } else {
            Duration::ZERO
        };
        self.current.cut_off_at.is_some_and(|at| now.since(at) <= grace)
    }

    /// Whether this standby is healthy and could be elected without a report from the primary.
    fn could_succeed(&self, standby: &Report, alive: &Alive<'_>) -> bool {
        let control = &self.control;
        let rules = Rules::ALL_KEPT;
        // Ignore lag while the cluster is switching to quorum-sync mode. Commits are already
        // waiting for the lagging standbys, so ending the epoch cannot make matters worse. It may
        // even help, because the primary could be causing the lag and will be restarted.
        let lags = control.settings.mode == Mode::Async
            && excess_lag(control, self.current.primary_position, standby, rules).is_some();
        // The standbys' final positions are not known yet, so assume that every standby is fully
        // caught up.
        let end = standby.position.map(|own| WalPosition { flush_lsn: Lsn(u64::MAX), ..own });
        let positions = alive.reporting_standbys().map(|it| (it.node, end)).collect();
        let proof = FencingProof::LeaseExpired;
        let missing = missing_evidence(control, standby.node, &positions, &proof, rules);
        alive.passes_checks(standby) && !lags && missing.is_none()
    }
}
