//! Saves CPU time by pausing the timers of the Raft library.
//!
//! The library checks its timers dozens of times a second, on every member. Most of that is not
//! needed. A follower that has just heard from the leader has no timer that could expire, so the
//! checks are paused while the library could not start an election anyway. A leader only
//! needs its heartbeats, which this module triggers. It skips those that are not needed, because
//! each renewal of the lease sends a round of heartbeats, too.
//!
//! A leader whose disk does not answer cannot apply anything, so it could neither renew a lease nor
//! elect a primary. It sends nothing more, because every message would count as a sign of life, and
//! another member takes over.

use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft_rt::{AsyncRuntime, Instant, WatchReceiver};
use parking_lot::Mutex;

use crate::runtime::NodeEnv;

use super::handle::{RaftInstance, no_election_ms};

/// A leader gives up if one write takes longer. Another member's disk may be faster.
const DISK_LIMIT: Duration = Duration::from_millis(600);

/// When this member last heard from the Raft leader or, as the leader, sent heartbeats.
#[derive(Debug)]
pub(super) struct LastLeaderMessage<I>(Mutex<Option<I>>);

/// Since when the Raft store has been waiting for the same write.
#[derive(Debug)]
pub(super) struct DiskContact<I>(Mutex<Option<(u64, I)>>);

impl<I: Instant> DiskContact<I> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Takes the number of the oldest unfinished write.
    fn note(&self, unfinished: Option<u64>) {
        let mut waiting = self.0.lock();
        let same = waiting.take().filter(|(write, _)| Some(*write) == unfinished);
        *waiting = same.or(unfinished.map(|write| (write, I::now())));
    }

    /// Whether the disk answered at the last check.
    pub(super) fn answers(&self) -> bool {
        self.0.lock().as_ref().is_none_or(|(_, since)| since.elapsed() < DISK_LIMIT)
    }
}

/// What to do until the next check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TickPlan {
    library_ticks: bool,
    /// Whether to send a heartbeat now.
    send_heartbeat: bool,
    check_after: Duration,
}

impl<I: Instant> LastLeaderMessage<I> {
    /// No contact yet.
    pub(super) fn none() -> Self {
        Self(Mutex::new(None))
    }

    /// Stores the present time as that of the last contact.
    pub(super) fn record_now(&self) {
        *self.0.lock() = Some(I::now());
    }

    /// The time since the last contact; `None` if there was none.
    pub(super) fn silence(&self) -> Option<Duration> {
        self.0.lock().map(|heard| heard.elapsed())
    }
}

/// Pauses and resumes the library's timers until Raft has ended.
pub(super) async fn drive_ticks<E: NodeEnv>(member: Weak<RaftInstance<E>>) {
    while let Some(instance) = member.upgrade() {
        let Some(plan) = instance.plan_ticks() else { return };
        if plan.send_heartbeat {
            instance.leader_contact.record_now();
            if instance.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
        drop(instance);
        E::Rt::sleep(plan.check_after).await;
    }
}

impl<E: NodeEnv> RaftInstance<E> {
    /// Applies the current plan and returns it; `None` if Raft has ended.
    fn plan_ticks(&self) -> Option<TickPlan> {
        let (alive, leads) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.running_state.is_ok(), metrics.state == ServerState::Leader)
        };
        let no_election = Duration::from_millis(no_election_ms(&self.config));
        let heartbeat = Duration::from_millis(self.config.raft_heartbeat_ms);
        self.disk_contact.note(self.store.unfinished_write());
        let (disk_answers, silence) = (self.disk_contact.answers(), self.leader_contact.silence());
        let plan = tick_plan(leads, disk_answers, silence, no_election, heartbeat);
        self.raft.runtime_config().tick(plan.library_ticks);
        alive.then_some(plan)
    }
}

/// Returns the plan for a member that `leads` or not, whose disk answers or not, and whose last
/// [`LastLeaderMessage`] is `silence` ago. After `no_election`, the member may start an election.
fn tick_plan(
    leads: bool,
    disk_answers: bool,
    silence: Option<Duration>,
    no_election: Duration,
    heartbeat: Duration,
) -> TickPlan {
    match silence {
        Some(silence) if leads && silence < heartbeat => TickPlan {
            library_ticks: false,
            send_heartbeat: false,
            check_after: heartbeat - silence,
        },
        _ if leads => {
            TickPlan { library_ticks: false, send_heartbeat: disk_answers, check_after: heartbeat }
        }
        Some(silence) if silence < no_election => TickPlan {
            library_ticks: false,
            send_heartbeat: false,
            check_after: no_election - silence,
        },
        Some(_) | None => {
            TickPlan { library_ticks: true, send_heartbeat: false, check_after: heartbeat }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_ELECTION: Duration = Duration::from_millis(250);
    const HEARTBEAT: Duration = Duration::from_millis(100);

    fn after(leads: bool, silence_ms: Option<u64>) -> TickPlan {
        tick_plan(leads, true, silence_ms.map(Duration::from_millis), NO_ELECTION, HEARTBEAT)
    }

    #[test]
    fn a_follower_pauses_its_ticks_until_an_election_timeout_could_expire() {
        let paused = TickPlan {
            library_ticks: false,
            send_heartbeat: false,
            check_after: Duration::from_millis(190),
        };
        assert_eq!(after(false, Some(60)), paused);
    }

    #[test]
    fn a_follower_without_a_leader_ticks() {
        let ticking =
            TickPlan { library_ticks: true, send_heartbeat: false, check_after: HEARTBEAT };
        assert_eq!(after(false, Some(250)), ticking);
        assert_eq!(after(false, None), ticking);
    }

    #[test]
    fn a_leader_sends_heartbeats_and_does_not_tick() {
        let leading =
            TickPlan { library_ticks: false, send_heartbeat: true, check_after: HEARTBEAT };
        assert_eq!(after(true, Some(100)), leading);
        assert_eq!(after(true, None), leading);
        let skipping = TickPlan {
            library_ticks: false,
            send_heartbeat: false,
            check_after: Duration::from_millis(40),
        };
        assert_eq!(after(true, Some(60)), skipping, "a renewal has sent heartbeats");
        let stalled = tick_plan(true, false, None, NO_ELECTION, HEARTBEAT);
        assert!(!stalled.send_heartbeat, "its disk does not answer");
    }
}
