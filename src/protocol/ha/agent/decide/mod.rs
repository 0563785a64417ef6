//! What a member does next with its PostgreSQL, and why: see [`Agent::review`].
//!
//! # When is PostgreSQL killed?
//!
//! The agent has two reasons. [`stop`] requests the kill, and logs which one it was.
//!
//! * [`fencing`] finds that the server may no longer accept writes.
//! * A row of the table in [`remedies`] says so, because the server hangs or makes no progress.
//!
//! Three other parts kill it without a request of the agent:
//!
//! * The guard, if the lease ends and the node has not fenced the server (`src/host/guard`).
//! * A single operation that cannot finish otherwise, such as a start that is stuck
//!   (`src/host/postgres`; search for `kill`).
//! * A node that is shutting down, if the server's shutdown stalls (`src/cli/service/shutdown.rs`).

pub(super) mod fencing;
pub(super) mod limits;
mod primary;
mod reconcile;
mod rejoin;
mod remedies;
mod standby;
mod standing;
pub(super) mod stop;
mod switchover;
mod upgrade;

use super::Agent;
use crate::ha::context::Context;
use stop::StopReason;

impl Agent {
    /// Decides what to do with PostgreSQL. This follows every event, so a plan of several steps
    /// needs no memory: each step follows from the state that the last one has reached.
    pub(crate) fn review(&mut self, cx: &mut Context) {
        self.note_primary_down(cx);
        self.note_stall(cx);
        self.forget_unneeded_checkpoint(cx);
        if let Some(why) = self.must_fence(cx) {
            // I5, self-fencing: it may no longer accept writes, whatever else is in progress.
            self.kill(StopReason::Fenced(why), cx);
        } else if let Some(due) = self.due_remedy(cx) {
            // I9, liveness: PostgreSQL has had a problem for longer than its limit.
            self.apply(due, cx);
        } else if let Some(step) = self.reconcile(cx) {
            // One step towards the primary or standby that the control state demands.
            self.take(step, cx);
        } else if cx.now < self.retry.at {
            // The timer keeps only its earliest deadline, so it may have fired during the pause.
            cx.review_agent_at(self.retry.at);
        }
    }

    /// Whether an operation may begin without interrupting another one, or the pause after one that
    /// has failed.
    fn is_free(&self, cx: &Context) -> bool {
        self.running.is_none() && cx.now >= self.retry.at
    }
}
