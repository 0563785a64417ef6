//! The core's timers. There is at most one timer of each kind.

use std::collections::BTreeMap;

use crate::ids::Moment;

/// Why the core needs to wake up. Timers that are due at the same time are handled in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// Give up the primary role, because the lease has expired.
    LeaseEnd,
    /// Observe PostgreSQL, send a report, and renew the lease.
    Heartbeat,
    /// Retry a failed operation, or interrupt one that has stalled.
    AgentReview,
    /// Re-evaluate the coordinator's decisions even though no event has arrived.
    CoordinatorReview,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Timers {
    due: BTreeMap<Timer, Moment>,
}

impl Timers {
    /// Sets a timer, replacing any previous deadline.
    pub(super) fn set(&mut self, timer: Timer, at: Moment) {
        self.due.insert(timer, at);
    }

    /// Sets a timer, unless it is already set to an earlier time.
    pub(super) fn set_no_later(&mut self, timer: Timer, at: Moment) {
        let due = self.due.entry(timer).or_insert(at);
        *due = at.min(*due);
    }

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
