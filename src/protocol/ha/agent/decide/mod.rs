//! What a member does next, and why: [`Agent::review`] is the whole answer.
//!
//! PostgreSQL is killed in two cases only: [`fencing`] finds that it may no longer write, or a row
//! of the table in [`remedies`] says so. [`stop`] orders every stop, and logs its reason. (Outside
//! the node, the guard kills PostgreSQL if the lease ends and the node has not fenced it.)

pub(super) mod fencing;
mod primary;
mod reconcile;
mod rejoin;
pub(super) mod remedies;
mod standby;
mod standing;
pub(super) mod stop;
pub(super) mod symptoms;

use super::Agent;
use crate::ha::context::Context;
use stop::StopReason;

impl Agent {
    /// Decides what to do with PostgreSQL. This follows every event, so a plan of several steps
    /// needs no memory: each step follows from the state that the last one has reached.
    pub(crate) fn review(&mut self, cx: &mut Context) {
        self.note_waits(cx);
        if let Some(why) = self.must_fence(cx) {
            // I5: it may no longer accept writes, whatever else is in progress.
            self.kill(StopReason::Fenced(why), cx);
        } else if let Some(due) = self.due_remedy(cx) {
            // I9: it does not get on, and waiting has not helped.
            self.apply(due, cx);
        } else if let Some(step) = self.reconcile(cx) {
            // One step towards the primary or standby that the control state demands.
            self.take(step, cx);
        }
    }

    /// Whether an operation may begin without interrupting another one, or the pause after one that
    /// has failed.
    fn is_free(&self, cx: &Context) -> bool {
        self.running.is_none() && cx.now >= self.retry.at
    }
}
