//! Decides what a member does next with its PostgreSQL server. The entry point is
//! [`Agent::review`].
//!
//! # When is PostgreSQL killed?
//!
//! The agent kills PostgreSQL when the server has lost the primary role ([`fencing`]), and when
//! it has hung or stalled ([`remedies`]). Both cases go through [`stop`], which logs the reason.
//!
//! The kill itself is implemented in `src/host/postgres/process/kill.rs`. That file also lists the
//! cases in which the host layer kills the server on its own initiative, for example when the data
//! directory has vanished. If the node fails to kill a former primary in time, the guard kills it
//! (`src/host/guard/process.rs`).

pub(super) mod fencing;
mod identity;
pub(super) mod limits;
mod primary;
mod reconcile;
mod rejoin;
mod remedies;
mod standby;
pub(super) mod step_down;
pub(super) mod stop;
mod switchover;
mod upgrade;

use super::Agent;
use crate::ha::context::Context;
use stop::StopReason;

impl Agent {
    /// Decides what to do with PostgreSQL. This runs after every event, and derives the next step
    /// from the current state alone. A procedure with several steps therefore needs no stored plan,
    /// and simply continues if the node restarts halfway through.
    pub(crate) fn review(&mut self, cx: &mut Context) {
        self.note_primary_down(cx);
        self.note_stall(cx);
        self.forget_unneeded_checkpoint(cx);
        if let Some(why) = self.must_fence(cx) {
            // I5: fencing preempts everything else.
            self.kill(StopReason::Fenced(why), cx);
        } else if let Some(due) = self.due_remedy(cx) {
            // I9 (liveness): a problem with PostgreSQL has not cleared within its timeout.
            self.apply(due, cx);
        } else if let Some(step) = self.reconcile(cx) {
            // Take one step toward this member's assigned role.
            self.take(step, cx);
        } else if cx.now < self.retry.at {
            // Set the timer again. It stores only its earliest deadline, so it may have fired
            // before the backoff expired.
            cx.review_agent_at(self.retry.at);
        }
    }

    /// Whether a new operation can start. The previous operation must have finished, and any
    /// backoff must have expired.
    fn is_free(&self, cx: &Context) -> bool {
        self.running.is_none() && cx.now >= self.retry.at
    }
}
