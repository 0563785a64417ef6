//! A primary that runs, but has not served clients for `unresponsive_ms`, is replaced if a standby
//! passes the same checks.

use std::time::Duration;

use crate::control::{Command, EndReason};
use crate::ids::{Moment, NodeId, millis};

use super::outage::OutageCause;
use super::takeover::{Takeover, Trouble};
use super::{Coordinator, note_since};
use crate::ha::agent::CheckPace;

/// A primary that has served for this long does not have the trouble of its predecessor.
const PROVEN_AFTER: Duration = Duration::from_mins(10);
/// The wait before a failover doubles at most this often: to 16 minutes by default.
const DOUBLINGS_MAX: u32 = 6;

impl Coordinator {
    /// The end of the epoch, if its primary has been unable to serve for too long and a standby
    /// could do better.
    pub(super) fn replace_primary(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let may_replace =
            !self.control.settings.paused && self.rules.replace_primary_that_cannot_serve();
        let trouble = self.trouble_of_primary(now, primary).filter(|_| may_replace);
        note_since(&mut self.current.replaceable_since, trouble.is_some(), now);
        let (Trouble { why, lasts }, since) = trouble.zip(self.current.replaceable_since)?;
        let (limit, before) = self.patience(now.before(lasts));
        // A fault of all members may just have ended, and a standby was the first to notice.
        let is_certain =
            now.since(since) >= CheckPace::of(&self.control.settings.timing).recovery();
        (lasts >= limit && is_certain).then(|| Command::EndEpoch {
            epoch: self.control.elected.epoch,
            why: EndReason::CannotServe { why, in_a_row: before.saturating_add(1) },
            down_ms: millis(self.current.outages.down_for(lasts, now, &self.control)),
        })
    }

    /// How long trouble that `began` then may last, and how many primaries in a row had it before.
    /// If clients cause the trouble, they cause it on every primary. The wait then grows.
    fn patience(&self, began: Moment) -> (Duration, u32) {
        let is_proven = began.since(self.current.since) >= PROVEN_AFTER;
        let before = if is_proven { 0 } else { self.control.unserved_epochs };
        let limit_ms = self.control.settings.timing.unresponsive_ms << before.min(DOUBLINGS_MAX);
        (Duration::from_millis(limit_ms), before)
    }

    /// The evidence against a primary that runs, if a failover would help.
    fn trouble_of_primary(&self, now: Moment, primary: NodeId) -> Option<Trouble> {
        let outages = &self.current.outages;
        let mut longest = now.since(outages.runs_since?);
        let primary_end = self.current.primary_position.map(|position| position.flush_lsn);
        let alive = Takeover::new(&self.control, self.recent_reports(now), primary_end);
        if alive.is_cut_off(primary) {
            // Only the links between the members may be broken. While commits go on, clients reach
            // the primary, and a failover would lose their commits.
            longest = longest.min(now.since(outages.advanced_at));
        }
        let stalled = outages.ongoing().filter(|outage| {
            // If standbys are missing, the next primary would wait for them, too.
            outage.why == OutageCause::WaitsForDisk || alive.could_confirm()
        });
        let lasts = now.since(outages.unblocked_at);
        let stalled = stalled.map(|outage| Trouble { why: outage.why.to_string(), lasts });
        // A failed check names the cause, and a stalled commit only the effect.
        let Trouble { why, lasts } = alive.trouble(primary).or(stalled)?;
        alive.has_successor().then(|| Trouble { why, lasts: lasts.min(longest) })
    }
}
