//! Heartbeats to the Raft leader carry this member's report and renew its lease; a renewed lease
//! counts once the guard has confirmed its deadline. If the leader does not answer, the other
//! voters renew the lease.

use std::time::Duration;

use crate::ids::{ActionId, Epoch, Moment};

use crate::ha::action::Action;
use crate::ha::core::Core;
use crate::ha::event::{Ask, HeartbeatReply};
use crate::ha::lease::Lease;
use crate::ha::timers::Timer;

impl Core {
    /// L1: notes the time before the message leaves, because the lease is counted from then. A
    /// member that relays the message only adds delay.
    pub(in crate::ha) fn send_heartbeat(&mut self, actions: &mut Vec<Action>) {
        self.agent.awaits_observation = false;
        let unheard_since = *self.agent.leader.unheard_since.get_or_insert(self.now);
        let target = self.agent.leader.next_target(self.me, &self.control, &self.raft);
        let Some(to) = target else { return };
        let ask = if self.wants_lease() {
            Ask::Renewal(self.control.elected.epoch)
        } else if self.agent.leader.asks_for_version {
            Ask::IsCurrent
        } else {
            Ask::Nothing
        };
        let mut report = Box::new(self.agent.report(self.me, &self.control, self.now));
        report.problem = self.agent_problem();
        let heartbeat = |to, promise| {
            let report = report.clone();
            Action::SendHeartbeat { to, promise, sent: self.now, report, ask }
        };
        actions.push(heartbeat(to, false));
        let is_unheard = self.now.since(unheard_since) >= self.heartbeat_interval() / 2;
        if is_unheard && matches!(ask, Ask::Renewal(_)) {
            actions.extend(self.raft.voters.iter().map(|voter| heartbeat(*voter, true)));
        }
    }

    pub(in crate::ha) fn on_heartbeat_reply(
        &mut self,
        sent: Moment,
        reply: Option<HeartbeatReply>,
        actions: &mut Vec<Action>,
    ) {
        let needs_renewal = self.is_elected();
        let interval = self.heartbeat_interval();
        let leader = &mut self.agent.leader;
        let Some(reply) = reply else {
            leader.unanswered = leader.unanswered.saturating_add(1);
            return;
        };
        if needs_renewal && reply.down_ms > 0 {
            self.agent.told_down = Some((self.now, Duration::from_millis(reply.down_ms)));
        }
        if reply.heard {
            leader.unheard_since = None;
        }
        if reply.renewed.is_some() || !needs_renewal {
            leader.unanswered = 0;
        } else if reply.promise.is_none() {
            leader.unanswered = leader.unanswered.saturating_add(1);
        }
        if let Some(version) = reply.current_version {
            leader.confirmed_version = Some((version, sent));
        }
        let promised = reply.promise.and_then(|promise| {
            let epoch = promise.epoch;
            let (sent, duration) = leader.promises.add(sent, promise)?;
            Some((epoch, sent, duration))
        });
        let renewed = reply.renewed.map(|it| (it, sent, Duration::from_millis(reply.lease_ms)));
        let Some((epoch, sent, duration)) = renewed.or(promised) else {
            if self.wants_lease() {
                // A new Raft leader may not be ready yet.
                self.timers.set_no_later(Timer::Heartbeat, self.now + interval / 4);
            }
            return;
        };
        self.timers.set(Timer::Heartbeat, sent.next_tick(interval).max(self.now + interval / 4));
        let lease = Lease::granted(epoch, sent, self.now, duration, self.rules);
        if self.now < lease.fence_at(&self.control.settings.timing) {
            self.arm_guard(lease, actions);
        }
    }

    /// PostgreSQL has just become writable: the commit fence gets the lease at once, so that the
    /// first commit need not wait for the next renewal.
    pub(super) fn rearm_guard(&mut self, epoch: Epoch, actions: &mut Vec<Action>) {
        if let Some(lease) = self.agent.lease.filter(|lease| lease.epoch == epoch) {
            self.arm_guard(lease, actions);
        }
    }

    fn arm_guard(&mut self, lease: Lease, actions: &mut Vec<Action>) {
        let deadline = lease.guard_at(&self.control.settings.timing);
        let id = self.next_action_id();
        actions.push(Action::ArmGuard { id, lease, deadline });
    }

    pub(in crate::ha) fn on_guard_armed(&mut self, id: ActionId, lease: Lease, ok: bool) {
        if ok && id > self.agent.disarmed_at {
            self.take_lease(lease);
        }
    }

    /// The lease is in force, unless a later one is.
    pub(in crate::ha) fn take_lease(&mut self, lease: Lease) {
        let is_later = self.agent.lease.is_none_or(|old| {
            lease.epoch > old.epoch || (lease.epoch == old.epoch && lease.until > old.until)
        });
        if is_later {
            self.agent.lease = Some(lease);
            self.timers.set(Timer::LeaseEnd, lease.fence_at(&self.control.settings.timing));
        }
    }
}
