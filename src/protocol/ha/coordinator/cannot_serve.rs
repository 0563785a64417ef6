//! Replaces a primary that is running but has been unable to serve clients for `unresponsive_ms`,
//! provided that a standby passes the same checks.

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

/// Once a primary has served for this long, it is assumed not to share its predecessor's problem,
/// and the backoff is reset.
const PROVEN_AFTER: Duration = Duration::from_mins(10);
/// Maximum number of doublings of a failover timeout, which caps the default `unresponsive_ms` at
/// 16 minutes.
pub(super) const DOUBLINGS_MAX: u32 = 6;

impl Coordinator {
    /// Ends the epoch if the primary has been unable to serve for too long and a standby could do
    /// better.
    pub(super) fn replace_primary(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let may_replace =
            !self.control.settings.paused && self.rules.replace_primary_that_cannot_serve();
        let trouble = if may_replace { self.trouble_of_primary(now, primary) } else { None };
        note_since(&mut self.current.replaceable_since, trouble.is_some(), now);
        let (Trouble { why, lasts }, since) = trouble.zip(self.current.replaceable_since)?;
        let (limit, earlier_failovers) = self.timeout_with_backoff(now.before(lasts));
        // A fault that affected every member may have just cleared, with a standby being the first
        // to notice. Give the primary time to repeat its own checks.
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

    /// Returns the timeout for a problem that started at `began`, and the number of consecutive
    /// primaries that have already been replaced for this reason.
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

    /// Evidence that the running primary cannot serve clients, but only if a failover would help.
    fn trouble_of_primary(&self, now: Moment, primary: NodeId) -> Option<Trouble> {
        let outages = &self.current.outages;
        let mut longest = now.since(outages.runs_since?);
        let alive = Alive::new(&self.control, self.recent_reports(now));
        if alive.is_cut_off(primary) {
            // The fault may be limited to the links between members. If commits are still
            // completing, clients can reach the primary, and a failover would lose their commits.
            longest = longest.min(now.since(outages.advanced_at));
        }
        let successors = || alive.reporting_standbys().filter(|it| self.could_succeed(it, &alive));
        // A full disk is handled by a switchover, which loses no commits in either mode
        // (`full_disk`).
        let outage = outages.ongoing().filter(|outage| outage.why != OutageCause::DiskFull);
        let stalled = outage.filter(|outage| {
            // If too few standbys are healthy, commits would stall on the next primary as well.
            let healthy = successors().filter(|report| too_much_to_replay(report).is_none());
            outage.why == OutageCause::WaitsForDisk
                || healthy.count() >= self.control.confirmations() as usize
        });
        let lasts = now.since(outages.unblocked_at);
        let stalled = stalled.map(|outage| Trouble { why: Diagnostic::public(outage.why), lasts });
        // Prefer a failed check, which identifies the cause. Stalled commits are only a symptom.
        let Trouble { why, lasts } = alive.trouble(primary).or(stalled)?;
        successors().next().map(|_| Trouble { why, lasts: lasts.min(longest) })
    }

    /// Whether this standby passes the checks that the primary fails, and could be elected without
    /// the primary's report.
    fn could_succeed(&self, standby: &Report, alive: &Alive<'_>) -> bool {
        let control = &self.control;
        let rules = Rules::ALL_KEPT;
        // Lag is ignored during a change to quorum-sync, when commits are already waiting for the
        // lagging standbys. Ending the epoch cannot make that worse, and it restarts the primary,
        // which may be the cause.
        let lags = control.settings.mode == Mode::Async
            && excess_lag(control, self.current.primary_position, standby, rules).is_some();
        // The standbys' final positions are not known yet, so assume that they all have all the
        // WAL.
        let end = standby.position.map(|own| WalPosition { flush_lsn: Lsn(u64::MAX), ..own });
        let positions = alive.reporting_standbys().map(|it| (it.node, end)).collect();
        let proof = FencingProof::LeaseExpired;
        let missing = missing_evidence(control, standby.node, &positions, &proof, rules);
        alive.passes_checks(standby) && !lags && missing.is_none()
    }
}
