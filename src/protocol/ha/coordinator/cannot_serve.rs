//! A primary that runs, but has not served clients for `unresponsive_ms`, is replaced if a standby
//! passes the same checks.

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

/// A primary that has served for this long does not have the trouble of its predecessor.
const PROVEN_AFTER: Duration = Duration::from_mins(10);
/// A limit that ends an epoch doubles at most this often: `unresponsive_ms` to 16 minutes.
pub(super) const DOUBLINGS_MAX: u32 = 6;

impl Coordinator {
    /// The end of the epoch, if its primary has been unable to serve for too long and a standby
    /// could do better.
    pub(super) fn replace_primary(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let may_replace =
            !self.control.settings.paused && self.rules.replace_primary_that_cannot_serve();
        let trouble = if may_replace { self.trouble_of_primary(now, primary) } else { None };
        note_since(&mut self.current.replaceable_since, trouble.is_some(), now);
        let (Trouble { why, lasts }, since) = trouble.zip(self.current.replaceable_since)?;
        let (limit, earlier_failovers) = self.timeout_with_backoff(now.before(lasts));
        // A fault of all members may just have ended, and a standby was the first to notice.
        let is_certain =
            now.since(since) >= CheckPace::of(&self.control.settings.timing).recovery();
        // While commits go on and the others can log in, clients have not noticed anything yet.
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

    /// How long trouble that `began` then may last, and how many primaries in a row had it before.
    /// If clients cause the trouble, they cause it on every primary. The wait then grows.
    fn timeout_with_backoff(&self, began: Moment) -> (Duration, u32) {
        let is_proven = began.since(self.current.since) >= PROVEN_AFTER;
        let before = if is_proven { 0 } else { self.control.unserved_epochs };
        let limit_ms = self.control.settings.timing.unresponsive_ms << before.min(DOUBLINGS_MAX);
        (Duration::from_millis(limit_ms), before)
    }

    /// The evidence against a primary that runs, if a failover would help.
    fn trouble_of_primary(&self, now: Moment, primary: NodeId) -> Option<Trouble> {
        let outages = &self.current.outages;
        let mut longest = now.since(outages.runs_since?);
        let alive = Alive::new(&self.control, self.recent_reports(now));
        if alive.is_cut_off(primary) {
            // Only the links between the members may be broken. While commits go on, clients reach
            // the primary, and a failover would lose their commits.
            longest = longest.min(now.since(outages.advanced_at));
        }
        let successors = || alive.reporting_standbys().filter(|it| self.could_succeed(it, &alive));
        // A full disk calls for a switchover, which loses no commit in any mode (`full_disk`).
        let outage = outages.ongoing().filter(|outage| outage.why != OutageCause::DiskFull);
        let stalled = outage.filter(|outage| {
            // If standbys are missing, the next primary would wait for them, too.
            let healthy = successors().filter(|report| too_much_to_replay(report).is_none());
            outage.why == OutageCause::WaitsForDisk
                || healthy.count() >= self.control.confirmations() as usize
        });
        let lasts = now.since(outages.unblocked_at);
        let stalled = stalled.map(|outage| Trouble { why: Diagnostic::public(outage.why), lasts });
        // A failed check names the cause, and a stalled commit only the effect.
        let Trouble { why, lasts } = alive.trouble(primary).or(stalled)?;
        successors().next().map(|_| Trouble { why, lasts: lasts.min(longest) })
    }

    /// Whether this standby passes the checks that the primary fails, and could be elected without
    /// the primary's report.
    fn could_succeed(&self, standby: &Report, alive: &Alive<'_>) -> bool {
        let control = &self.control;
        let rules = Rules::ALL_KEPT;
        // During a change to quorum-sync, commits wait for the standbys that lag. The end of the
        // epoch then makes nothing worse, and it restarts a primary that is the cause.
        let lags = control.settings.mode == Mode::Async
            && excess_lag(control, self.current.primary_position, standby, rules).is_some();
        // Where the standbys' WAL will end is not known yet, so all count as equal and complete.
        let end = standby.position.map(|own| WalPosition { flush_lsn: Lsn(u64::MAX), ..own });
        let positions = alive.reporting_standbys().map(|it| (it.node, end)).collect();
        let proof = FencingProof::LeaseExpired;
        let missing = missing_evidence(control, standby.node, &positions, &proof, rules);
        alive.passes_checks(standby) && !lags && missing.is_none()
    }
}
