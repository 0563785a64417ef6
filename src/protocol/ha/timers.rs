//! The core's timers. Each has a reason, and there is at most one per reason.

use std::collections::BTreeMap;

use crate::ids::Moment;

/// Why the core wants to be woken. Timers that are due together are handled in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// To fence PostgreSQL, because the lease is about to end.
    LeaseEnd,
    /// To observe PostgreSQL, report, and renew the lease.
    Heartbeat,
    /// To retry a failed operation, or to interrupt one that makes no progress.
    AgentReview,
    /// To decide for the cluster, although no event has arrived.
    CoordinatorReview,
}

/// The timers of one core.
#[derive(Clone, Debug, Default)]
pub(super) struct Timers {
    due: BTreeMap<Timer, Moment>,
}

impl Timers {
    /// Sets a timer, or moves it.
    pub(super) fn set(&mut self, timer: Timer, at: Moment) {
        self.due.insert(timer, at);
    }

    /// Sets a timer, unless it is already set to an earlier time.
    pub(super) fn set_no_later(&mut self, timer: Timer, at: Moment) {
        let due = self.due.entry(timer).or_insert(at);
        *due = at.min(*due);
    }

    /// Removes a timer.
    pub(super) fn clear(&mut self, timer: Timer) {
        self.due.remove(&timer);
    }

    /// Removes and returns one timer that is due.
    pub(super) fn pop_due(&mut self, now: Moment) -> Option<Timer> {
        let (&timer, _) = self.due.iter().find(|(_, at)| **at <= now)?;
        self.due.remove(&timer);
        Some(timer)
    }

    /// When the next timer is due.
    #[must_use]
    pub(super) fn next(&self) -> Option<Moment> {
        self.due.values().min().copied()
    }
}
