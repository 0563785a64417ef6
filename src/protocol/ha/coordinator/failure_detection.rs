//! Failure detection: decides when to end the epoch if the primary does not step down on its own.
//!
//! Silence may be only a pause, so it has to outlast `failover_timeout_ms` (I15). It counts only
//! while a majority is reporting. If all links are cut for ten seconds, the primary may well be the
//! last to reconnect, and nobody could have been elected in the meantime anyway.
//!
//! While the primary's lease is valid, a failover also requires two independent signals.
//! The primary's node must have stopped reporting, and its PostgreSQL server must be unreachable
//! from every standby. Restarting the node therefore does not cause a failover. A standby that
//! streams through the primary's node loses both at once, so it provides no second signal.
//!
//! The leader's own links may be the problem, so it never relies on its own view (I13). A primary
//! that gets no response from the leader contacts all voters, and each voter reports when it last
//! heard from the primary. The leader needs such reports from a majority. If the primary can still
//! reach a majority, the two majorities have a member in common, and the epoch continues.
//!
//! If both processes have died but the host is still up, both signals arrive immediately. The
//! kernel refuses connections to the node and closes the replication streams. That is positive
//! evidence, so the failover timeout does not apply.
//!
//! These rules affect only availability (I9, I15). Ending an epoch is always safe, because the
//! election checks its own conditions.

use std::time::Duration;

use crate::control::{Accuracy, Command, EndReason};
use crate::ids::{Moment, NodeId, millis};

use super::Coordinator;
use super::cannot_serve::{DOUBLINGS_MAX, STREAM_SILENCE_MAX};
use super::reports::LastReport;
use crate::ha::action::Action;
use crate::ha::event::RaftView;

/// The minimum promotion timeout during bootstrap. It applies separately to starting `initdb` and
/// to starting PostgreSQL.
const BOOTSTRAP_LIMIT: Duration = Duration::from_secs(20);

/// When the primary's node has just died, the standbys are asked for reports at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The primary's node is refusing Raft connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct RefusedConnections {
    since: Moment,
    /// When to ask the standbys for reports; `None` once their regular heartbeats are enough.
    pub(super) next_poll: Option<Moment>,
}

impl Coordinator {
    /// Ends the current epoch if its primary has failed, and a majority has confirmed the failure.
    pub(super) fn end_epoch_if_confirmed(&self, now: Moment, primary: NodeId) -> Option<Command> {
        let why = self.why_end_epoch(self.confirmed_until(now), primary)?;
        let control = &self.control;
        let no_lease =
            if why == EndReason::CannotRenew { self.current.no_lease_since } else { None };
        let mut down = self.current.outages.of_silent_primary(no_lease, now, control);
        let is_working = self.current.outages.open_for(now).is_some();
        if why == EndReason::Operator && is_working && down.accuracy == Accuracy::Measured {
            // It keeps committing until it learns of this command.
            down.accuracy = Accuracy::AtMost;
        }
        Some(Command::EndEpoch { epoch: control.elected.epoch, why, down })
    }

    /// How far the timeouts may advance. They stop shortly after the last reports from a majority.
    /// The allowance covers the interval between two reports, so it never delays a failover while
    /// reports are arriving. It is too short for the primary's silence to begin and end within it.
    fn confirmed_until(&self, now: Moment) -> Moment {
        if !self.rules.judge_silence_by_majority() {
            return now;
        }
        let allowance = self.control.settings.timing.shortest_suspect() / 2;
        now.min(self.majority_heard_at().map_or(self.leads_since, |at| at + allowance))
    }

    pub(super) fn why_end_epoch(&self, now: Moment, primary: NodeId) -> Option<EndReason> {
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
        let suspect = self.suspect(now, primary);
        let half_a_lease = Duration::from_millis(control.lease_ms()) / 2;
        let long_wait = suspect.max(timing.shortest_suspect() + half_a_lease);
        // The standbys cannot confirm a failure until one of them has connected to this primary, so
        // use a longer timeout until then.
        let silence_limit =
            if is_promoted && self.current.is_unheard { long_wait } else { suspect };
        let silence = now.since(self.last_heard(primary));
        // With asynchronous commits there is no point in hurrying, because the election has to wait
        // for the lease to expire anyway.
        let can_be_quick = is_promoted && control.sync.relies_on_standbys();
        if can_be_quick && self.has_died(now, primary) {
            return Some(EndReason::Refused);
        }
        if silence <= silence_limit {
            // The primary's heartbeats are arriving, but that does not prove that it holds a lease.
            // For example, our responses could be getting lost.
            let heard_again_at = self.heard_again_at.unwrap_or_default();
            let no_lease_since = self.current.no_lease_since.map(|since| since.max(heard_again_at));
            let cannot_renew = no_lease_since.is_some_and(|since| now.since(since) > long_wait);
            return cannot_renew.then_some(EndReason::CannotRenew);
        }
        // Without a lease, PostgreSQL serves no client, even if a standby can still reach it.
        let is_fenced = self.is_silent_beyond_lease(now, primary);
        let is_received = self.last_received(primary).is_some_and(|at| now.since(at) <= suspect);
        let is_independent = self.current.is_unheard || self.had_direct_stream(primary);
        let has_second_signal = (!is_received && is_independent) || is_fenced;
        let why =
            if self.has_exited(now, primary) { EndReason::Refused } else { EndReason::Silent };
        (has_second_signal || !self.rules.require_second_failure_signal()).then_some(why)
    }

    /// Whether both the node and PostgreSQL appear to have exited on the primary's host. The node
    /// must be refusing Raft connections, and no standby may have a replication stream. One standby
    /// is not enough, because a firewall between the primary and this leader can both refuse
    /// connections and reset the leader's own stream.
    fn has_exited(&self, now: Moment, primary: NodeId) -> bool {
        let may_be_running = !self.had_direct_stream(primary)
            || (self.is_streaming(now, primary) && self.rules.confirm_refusal_with_all_standbys());
        self.refuses_since(primary).is_some() && !may_be_running
    }

    /// Whether a standby had a direct connection for as long as the primary's node was heard. If
    /// not, the standbys were cut off already, or depended on that node, and say nothing new.
    fn had_direct_stream(&self, primary: NodeId) -> bool {
        let node_heard_at = self.last_contact(primary).unwrap_or_default();
        node_heard_at.since(self.current.port_heard_at) <= STREAM_SILENCE_MAX
            || !self.rules.discount_forwarded_stream()
    }

    /// How long the primary may be silent.
    pub(super) fn suspect(&self, now: Moment, primary: NodeId) -> Duration {
        let timing = &self.control.settings.timing;
        if self.has_exited(now, primary) || !self.rules.wait_for_silent_primary() {
            timing.shortest_suspect()
        } else {
            timing.suspect()
        }
    }

    /// Takes a period in which no majority was reporting out of the primary's silence.
    pub(super) fn discount_silence(&mut self, from: Moment, until: Moment) {
        if let Some(primary) = self.control.elected.primary
            && self.rules.discount_time_without_majority()
            && self.rules.judge_silence_by_majority()
        {
            self.current.silence_begins = until.min(self.last_heard(primary) + until.since(from));
        }
    }

    /// When any member last heard from the elected primary's node. The timeout restarts with each
    /// new Raft leader and each new epoch.
    pub(super) fn last_heard(&self, primary: NodeId) -> Moment {
        let heard_at = self.last_contact(primary).unwrap_or_default();
        heard_at.max(self.current.silence_begins)
    }

    fn last_contact(&self, primary: NodeId) -> Option<Moment> {
        let reported_at = self.last_reports.get(&primary).map(|last| last.at);
        if !self.rules.judge_silence_by_majority() {
            return reported_at;
        }
        self.last_reports.values().filter_map(LastReport::primary_heard_at).chain(reported_at).max()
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

    /// Like [`Self::has_exited`], but a standby must also have seen its stream end.
    fn has_died(&self, now: Moment, primary: NodeId) -> bool {
        let Some(since) = self.refuses_since(primary) else { return false };
        let epoch = self.current.epoch;
        let has_lost = |it: &LastReport| it.at >= since && it.lost_stream == Some(epoch);
        let has_second_signal =
            self.last_reports.values().any(has_lost) && self.has_exited(now, primary);
        has_second_signal || !self.rules.require_second_failure_signal()
    }

    /// Since when the primary's node has refused connections without any member hearing from it.
    fn refuses_since(&self, primary: NodeId) -> Option<Moment> {
        let RefusedConnections { since, .. } = self.current.refusal?;
        (self.last_contact(primary) <= Some(since)).then_some(since)
    }

    /// Whether any standby still has its replication connection to the primary.
    fn is_streaming(&self, now: Moment, primary: NodeId) -> bool {
        self.recent_reports(now).any(|it| it.receiver_from(primary, self.current.epoch).is_some())
    }

    /// Tracks whether the primary's node is refusing Raft connections. If the node has only just
    /// died, PostgreSQL may be about to exit as well. The standbys are then polled for one
    /// heartbeat interval, so that the failover does not have to wait for their next reports.
    pub(in crate::ha) fn poll_standbys_after_refusal(
        &mut self,
        now: Moment,
        raft: &RaftView,
    ) -> Vec<Action> {
        let control = &self.control;
        let Some(primary) = control.elected.primary.filter(|it| raft.refusing.contains(it)) else {
            self.current.refusal = None;
            return Vec::new();
        };
        let refusal = self
            .current
            .refusal
            .get_or_insert(RefusedConnections { since: now, next_poll: Some(now) });
        if refusal.next_poll.is_none_or(|at| now < at) {
            return Vec::new();
        }
        let is_new =
            now.since(refusal.since) < Duration::from_millis(control.settings.timing.heartbeat_ms);
        refusal.next_poll = is_new.then_some(now + POLL_INTERVAL);
        let standbys = control.data_members().filter(|node| *node != primary);
        standbys.map(|from| Action::RequestReport { from }).collect()
    }
}
