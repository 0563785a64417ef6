//! Heartbeats carry this member's report to the Raft leader, and renew the primary's lease. A
//! renewal takes effect only once the guard has confirmed the new deadline. If the leader does not
//! respond, the primary asks the voters to renew the lease directly.

use std::time::Duration;

use crate::control::Writes;
use crate::ids::{ActionId, Epoch, Moment, NodeId};

use super::Agent;
use super::decide::limits::answer_limit;
use super::role_state::{KnownDowntime, RoleState};
use crate::ha::action::Action;
use crate::ha::context::Context;
use crate::ha::event::{Ask, HeartbeatReply};
use crate::ha::lease::Lease;
use crate::ha::timers::Timer;

/// Extra time for a primary to step down after the restart limit has expired. The primary keeps
/// renewing its lease during this time.
const STEP_DOWN_LIMIT: Duration = Duration::from_secs(2);

impl Agent {
    /// The periodic work: send a report, observe PostgreSQL, and start any checks that are due.
    pub(crate) fn on_heartbeat_due(&mut self, cx: &mut Context) {
        let interval = cx.heartbeat_interval();
        // The primary sets a shorter timer so that it retries a failed renewal quickly. A
        // successful renewal postpones the timer.
        let next = if cx.is_elected() { cx.now + interval / 2 } else { cx.now.next_tick(interval) };
        cx.timers.set(Timer::Heartbeat, next);
        // The primary sends its heartbeat immediately, because the lease depends on it. Other
        // members wait up to one interval so that they can report the new observation.
        if cx.is_elected() || self.leader.awaits_observation {
            self.send_heartbeat(cx);
        }
        self.leader.awaits_observation = !cx.is_elected();
        self.observe(cx);
        self.start_checks(cx);
    }

    pub(crate) fn on_report_requested(&mut self, cx: &mut Context) {
        self.leader.awaits_observation = true;
        self.observe(cx);
    }

    /// L1: the lease is measured from the moment before the request is sent. Any delay on the way,
    /// including a relay through another member, can therefore only shorten the lease.
    pub(crate) fn send_heartbeat(&mut self, cx: &mut Context) {
        self.leader.awaits_observation = false;
        let unheard_since = *self.leader.unheard_since.get_or_insert(cx.now);
        let recipients = self.leader.recipients(cx);
        if recipients.is_empty() {
            return;
        }
        let ask = if self.wants_lease(cx) {
            Ask::Renewal(cx.epoch())
        } else if self.leader.asks_for_version {
            Ask::IsCurrent
        } else {
            Ask::Nothing
        };
        let report = Box::new(self.report(cx));
        let heartbeat = |to, promise| {
            let report = report.clone();
            Action::SendHeartbeat { to, promise, sent: cx.now, report, ask }
        };
        cx.actions.extend(recipients.into_iter().map(|to| heartbeat(to, false)));
        let is_unheard = cx.now.since(unheard_since) >= cx.heartbeat_interval() / 2;
        if (is_unheard || self.is_renewal_overdue(cx)) && matches!(ask, Ask::Renewal(_)) {
            cx.actions.extend(cx.raft.voters.iter().map(|voter| heartbeat(*voter, true)));
        }
    }

    /// The leader may be responding, but so late that its renewals barely extend the lease.
    fn is_renewal_overdue(&self, cx: &Context) -> bool {
        let duration = Duration::from_millis(cx.control.lease_ms());
        let age = |lease: Lease| duration.saturating_sub(lease.until.since(cx.now));
        self.lease.is_some_and(|lease| age(lease) > cx.heartbeat_interval() * 5 / 4)
    }

    /// The elected member normally keeps renewing its lease while PostgreSQL is down. This allows
    /// the member to restart the server or step down without delay. However, a stalled disk can
    /// prevent PostgreSQL from starting or stopping, and can even block this member's Raft writes.
    /// As a last resort, the member lets its lease expire, so that PostgreSQL is fenced and another
    /// member can take over.
    fn wants_lease(&self, cx: &Context) -> bool {
        let Some(primary) = self.state.primary() else { return false };
        let failing_since = self.postgres.failing_since();
        if failing_since.is_some_and(|since| cx.now.since(since) > answer_limit(cx)) {
            return false;
        }
        let limit = self.restart_limit(cx);
        if !self.is_down(cx) {
            return !primary.is_down_longer_than(limit, cx.now);
        }
        // An elected member that has not been promoted yet keeps trying to start PostgreSQL. The
        // Raft leader enforces the promotion timeout.
        let may_keep_trying = !cx.control.primary_is_promoted() && self.running.is_none();
        may_keep_trying || !primary.is_down_longer_than(limit + STEP_DOWN_LIMIT, cx.now)
    }

    pub(crate) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        sent: Moment,
        reply: Option<HeartbeatReply>,
        cx: &mut Context,
    ) {
        let needs_renewal = cx.is_elected();
        let interval = cx.heartbeat_interval();
        let leader = &mut self.leader;
        let Some(reply) = reply else { return };
        if let RoleState::Primary(primary) = &mut self.state {
            let is_first = reply.heard && primary.downtime_from_leader.is_none();
            let duration = Duration::from_millis(reply.down_ms);
            // A new Raft leader knows only the part of the outage that it has seen itself.
            let known = primary.downtime_from_leader;
            let knows_more = known.is_some_and(|known| known.outweighs(duration, cx));
            let mut downtime = KnownDowntime::until_now(duration, cx);
            if cx.rules.ignore_outdated_outage() {
                downtime.last_event = reply.last_event;
            }
            if (reply.down_ms > 0 && !knows_more && downtime.is_unrecorded(cx)) || is_first {
                primary.downtime_from_leader = Some(downtime);
            }
        }
        if reply.heard {
            leader.unheard_since = None;
        }
        let served_at = reply.served_ms.map(|ms| sent.before(Duration::from_millis(ms)));
        leader.served_at = leader.served_at.max(served_at);
        if reply.renewed.is_some() || (reply.heard && !needs_renewal) {
            leader.note_working_route(from, cx);
        }
        if let Some(version) = reply.current_version {
            leader.confirmed_version = Some((version, sent));
        }
        let promised = reply.promise.and_then(|promise| {
            let epoch = promise.epoch;
            let (sent, duration) = leader.promises.add(sent, promise)?;
            Some((epoch, sent, duration))
        });
        if let Some(why) = reply.step_down.filter(|_| reply.renewed == Some(cx.epoch())) {
            self.begin_step_down(why, cx);
        }
        let renewed = reply.renewed.map(|it| (it, sent, Duration::from_millis(reply.lease_ms)));
        let Some((epoch, sent, duration)) = renewed.or(promised) else {
            if self.wants_lease(cx) {
                // A new Raft leader may not be ready yet.
                cx.timers.set_no_later(Timer::Heartbeat, cx.now + interval / 4);
            }
            return;
        };
        cx.timers.set(Timer::Heartbeat, sent.next_tick(interval).max(cx.now + interval / 4));
        let lease = Lease::granted(epoch, sent, cx.now, duration, cx.rules);
        if cx.now < lease.until {
            arm_guard(lease, cx);
        }
    }

    /// Passes the lease to the commit fence as soon as the server becomes writable. Otherwise the
    /// first commit would have to wait for the next renewal, although the reports show a lease.
    pub(super) fn pass_lease_to_fence(&self, epoch: Epoch, cx: &mut Context) {
        if let Some(lease) = self.lease.filter(|lease| lease.epoch == epoch) {
            let logins_wait_until = logins_wait_until(lease, cx);
            cx.actions.push(Action::PassLeaseToFence { lease, logins_wait_until });
        }
    }

    pub(crate) fn on_guard_armed(
        &mut self,
        id: ActionId,
        lease: Lease,
        ok: bool,
        cx: &mut Context,
    ) {
        if ok && id > self.disarmed_at {
            self.take_lease(lease, cx);
        }
    }

    /// Adopts the lease, unless the agent already holds a later one.
    pub(crate) fn take_lease(&mut self, lease: Lease, cx: &mut Context) {
        if self.lease.is_none_or(|old| (lease.epoch, lease.until) > (old.epoch, old.until)) {
            self.note_lease_lapse(cx);
            self.lease = Some(lease);
            cx.timers.set(Timer::LeaseEnd, lease.until);
        }
    }

    /// R7: before a renewal, notes how long the previous lease has been expired.
    fn note_lease_lapse(&mut self, cx: &Context) {
        let RoleState::Primary(primary) = &mut self.state else { return };
        let Some(previous) = self.lease.filter(|lease| lease.epoch == cx.epoch()) else { return };
        let duration = cx.now.since(previous.until);
        let is_news = !duration.is_zero()
            && cx.control.writes == Writes::Possible
            && !primary.lease_lapse.is_some_and(|known| known.outweighs(duration, cx));
        if is_news && cx.rules.report_lease_lapse() {
            primary.lease_lapse = Some(KnownDowntime::until_now(duration, cx));
        }
    }
}

fn arm_guard(lease: Lease, cx: &mut Context) {
    let id = cx.next_action_id();
    let deadline = lease.guard_at(cx.timing());
    let logins_wait_until = logins_wait_until(lease, cx);
    cx.actions.push(Action::ArmGuard { id, lease, deadline, logins_wait_until });
}

/// No successor can exist before this time, so a client has nowhere else to go.
fn logins_wait_until(lease: Lease, cx: &Context) -> Moment {
    let renewed_at = lease.until.before(Duration::from_millis(cx.control.lease_ms()));
    renewed_at + cx.timing().suspect()
}
