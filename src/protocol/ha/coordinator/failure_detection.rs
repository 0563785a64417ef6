//! Failure detection: decides when to end the epoch if the primary does not step down on its own.
//!
//! While the primary's lease is valid, a failover requires two independent signals. The primary's
//! node must have stopped reporting, and its PostgreSQL server must be unreachable from every
//! standby. Restarting the node therefore does not cause a failover. Neither does a broken link
//! between two members, because heartbeats are then relayed through the others.
//!
//! If both processes have died but the host is still up, both signals arrive immediately. The
//! kernel refuses connections to the node and closes the replication streams.
//!
//! These rules affect only availability (I9). Ending an epoch is always safe, because the election
//! checks its own conditions.

use std::time::Duration;

use crate::control::{Command, EndReason};
use crate::ids::{Moment, NodeId, millis};

use super::cannot_serve::DOUBLINGS_MAX;
use super::reports::LastReport;
use super::{Coordinator, note_since};
use crate::ha::event::RaftView;

/// The minimum promotion timeout during bootstrap. It applies separately to starting `initdb` and
/// to starting PostgreSQL.
const BOOTSTRAP_LIMIT: Duration = Duration::from_secs(20);

impl Coordinator {
    /// Ends the current epoch if its primary has failed.
    pub(super) fn end_failed_epoch(&self, now: Moment, primary: NodeId) -> Option<Command> {
        let why = self.why_end_epoch(now, primary)?;
        let control = &self.control;
        let outages = &self.current.outages;
        let no_lease =
            if why == EndReason::CannotRenew { self.current.no_lease_since } else { None };
        let served = no_lease.unwrap_or(outages.served_until(control));
        let down_ms = millis(outages.down_since(served, now, control));
        Some(Command::EndEpoch { epoch: control.elected.epoch, why, down_ms })
    }

    fn why_end_epoch(&self, now: Moment, primary: NodeId) -> Option<EndReason> {
        let control = &self.control;
        let epoch = control.elected.epoch;
        if control.is_failover_requested() {
            return Some(EndReason::Operator);
        }
        if control.settings.paused || !self.has_successor(now, primary) {
            return None;
        }
        let timing = &control.settings.timing;
        let overdue =
            if self.rules.double_promotion_limit() { control.overdue_promotions } else { 0 };
        let promotion = Duration::from_millis(timing.promote_ms << overdue.min(DOUBLINGS_MAX));
        let is_bootstrap = !control.has_had_primary();
        let promotion_limit = if is_bootstrap { promotion.max(BOOTSTRAP_LIMIT) } else { promotion };
        let is_promoted = control.timelines.contains_key(&epoch);
        if !is_promoted && now.since(self.current.progressed_at) > promotion_limit {
            return Some(EndReason::NotPromoted);
        }
        let suspect = Duration::from_millis(timing.suspect_ms);
        let long_wait = suspect + Duration::from_millis(control.lease_ms()) / 2;
        // The standbys cannot confirm a failure until one of them has connected to this primary, so
        // use a longer timeout until then.
        let silence_limit =
            if is_promoted && self.current.is_unheard { long_wait } else { suspect };
        let silence = now.since(self.last_heard(primary));
        // With asynchronous commits there is no point in hurrying, because the election has to wait
        // for the lease to expire anyway.
        let can_be_quick = is_promoted && control.sync.relies_on_standbys();
        if can_be_quick && self.has_died(primary) {
            return Some(EndReason::Silent);
        }
        if silence <= silence_limit {
            // The primary's heartbeats are arriving, but that does not prove that it holds a lease.
            // For example, our responses could be getting lost.
            let no_lease_since = self.current.no_lease_since;
            let cannot_renew = no_lease_since.is_some_and(|since| now.since(since) > long_wait);
            return cannot_renew.then_some(EndReason::CannotRenew);
        }
        let lease_wait = control.longest_lease_wait();
        // After this long, the epoch ends even if a standby can still reach PostgreSQL.
        let is_overdue = silence > lease_wait + suspect;
        let is_received = self.last_received(primary).is_some_and(|at| now.since(at) <= suspect);
        let has_second_signal = !is_received || is_overdue;
        (has_second_signal || !self.rules.require_second_failure_signal())
            .then_some(EndReason::Silent)
    }

    /// When the elected primary last reported. The timeout restarts with each new Raft leader and
    /// each new epoch.
    pub(super) fn last_heard(&self, primary: NodeId) -> Moment {
        let reported = self.last_reports.get(&primary).map_or(self.leads_since, |last| last.at);
        reported.max(self.current.since).max(self.leads_since)
    }

    pub(super) fn is_silent_beyond_lease(&self, now: Moment, primary: NodeId) -> bool {
        millis(now.since(self.last_heard(primary))) > self.control.lease_ms()
    }

    /// The last time that any streaming standby received a message from the primary.
    fn last_received(&self, primary: NodeId) -> Option<Moment> {
        let streams =
            |it: &&LastReport| it.report.receiver_from(primary, self.current.epoch).is_some();
        self.last_reports.values().filter(streams).filter_map(LastReport::stream_heard_at).max()
    }

    fn has_successor(&self, now: Moment, primary: NodeId) -> bool {
        self.recent_reports(now).any(|report| {
            report.node != primary
                && self.control.is_candidate(report.node)
                && (report.has_data() || self.control.system_id.is_none())
        })
    }

    /// Whether both the node and PostgreSQL appear to have exited on the primary's host. The node
    /// must be refusing Raft connections, and at least one standby must have lost its replication
    /// stream. If any standby has received a message since the first refused connection, the result
    /// is false.
    fn has_died(&self, primary: NodeId) -> bool {
        let Some(since) = self.current.refuses_since else { return false };
        if self.last_reports.get(&primary).is_some_and(|last| last.at > since) {
            return false;
        }
        let has_lost =
            |it: &LastReport| it.at >= since && it.lost_stream == Some(self.current.epoch);
        let has_second_signal =
            self.last_reports.values().any(has_lost) && self.last_received(primary) <= Some(since);
        has_second_signal || !self.rules.require_second_failure_signal()
    }

    /// Tracks whether the primary's node is refusing Raft connections. Returns `true` only for the
    /// first refusal.
    pub(in crate::ha) fn note_refusal(&mut self, now: Moment, raft: &RaftView) -> bool {
        let was_refused = self.is_refused();
        let refuses = self.control.elected.primary.is_some_and(|it| raft.refusing.contains(&it));
        note_since(&mut self.current.refuses_since, refuses, now);
        refuses && !was_refused
    }

    /// Whether the primary's node has only just died. If so, PostgreSQL may be about to exit as
    /// well.
    pub(in crate::ha) fn is_newly_refused(&self, now: Moment) -> bool {
        let heartbeat = Duration::from_millis(self.control.settings.timing.heartbeat_ms);
        self.current.refuses_since.is_some_and(|since| now.since(since) < heartbeat)
    }

    /// Whether the primary's node is refusing Raft connections.
    pub(in crate::ha) fn is_refused(&self) -> bool {
        self.current.refuses_since.is_some()
    }
}
