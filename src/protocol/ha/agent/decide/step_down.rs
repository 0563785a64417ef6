//! I14: a graceful step-down, by which a primary that cannot serve clients is replaced.
//!
//! The primary stops committing, and waits until a standby has the last commit before it ends the
//! epoch. Unlike a switchover, this needs no checkpoint, no shutdown and no write to disk, any of
//! which may be what has failed. The request arrives with a lease renewal for the same reason.

use std::time::Duration;

use crate::control::EndReason;
use crate::ids::{Lsn, Moment};
use crate::postgres::{CheckFailure, Observation, PostgresError};

use crate::ha::action::Action;
use crate::ha::agent::Agent;
use crate::ha::agent::role_state::RoleState;
use crate::ha::context::Context;

/// The primary steps down anyway if no standby has received anything for this long. The election
/// then waits for it to recover, because it is the only member with all commits.
const STALL_LIMIT: Duration = Duration::from_secs(2);
/// With the usual backoff, these attempts take about a second.
const OPEN_ATTEMPTS: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A graceful step-down cannot be canceled, because a delayed report could still end the epoch.
#[derive(Debug)]
pub(crate) struct GracefulStepDown {
    why: EndReason,
    /// How much WAL the most advanced candidate has.
    received: Option<Lsn>,
    progressed_at: Moment,
    is_finished: bool,
}

impl Agent {
    /// Stops commits for the rest of the epoch.
    pub(crate) fn begin_step_down(&mut self, why: EndReason, cx: &mut Context) {
        let RoleState::Primary(primary) = &mut self.state else { return };
        if primary.step_down.is_some() {
            return;
        }
        cx.warn(format!("refusing commits in order to hand over to a standby: {why}"));
        primary.step_down = Some(GracefulStepDown {
            why,
            received: None,
            progressed_at: cx.now,
            is_finished: false,
        });
        cx.actions.push(Action::StopCommits { epoch: cx.epoch() });
        self.observe_again(cx);
    }

    /// Called when an operation has failed. If that keeps the primary from opening to clients, it
    /// does not wait for `unresponsive_ms`, unless its predecessor could not serve clients either.
    pub(crate) fn step_down_if_unable_to_open(&mut self, why: &PostgresError, cx: &mut Context) {
        let control = &cx.control;
        let is_closed = |seen: &&Observation| seen.may_write() && !seen.accepts_clients;
        let Some(seen) = self.postgres.last().filter(is_closed) else { return };
        let has_successor = seen.attached_standbys.iter().any(|it| control.is_candidate(it.node));
        let is_definite = self.retry.failures >= OPEN_ATTEMPTS && !why.outcome_unknown();
        let is_allowed = control.primary_is_promoted() && !control.settings.paused;
        if is_definite && has_successor && is_allowed && control.unserved_epochs == 0 {
            self.begin_step_down(cannot_serve("PostgreSQL could not be opened to clients"), cx);
        }
    }

    /// Called after each observation. Steps down once there is nothing more to wait for.
    pub(crate) fn continue_step_down(&mut self, cx: &mut Context) {
        let has_stopped = self.postgres.last().is_some_and(|seen| seen.has_stopped_commits);
        if has_stopped && self.newest_epoch() == Some(cx.epoch()) {
            // This has an effect only if the node has restarted in the middle of a step-down.
            self.begin_step_down(cannot_serve("it had already begun to step down"), cx);
        }
        let RoleState::Primary(primary) = &mut self.state else { return };
        let Some(step_down) = primary.step_down.as_mut().filter(|it| !it.is_finished) else {
            return;
        };
        cx.review_agent_at(cx.now + POLL_INTERVAL);
        let Some(seen) = self.postgres.current().filter(|seen| seen.has_stopped_commits) else {
            return;
        };
        let standbys = seen.attached_standbys.iter();
        let candidates =
            standbys.filter(|it| it.epoch == cx.epoch() && cx.control.is_candidate(it.node));
        let received = candidates.map(|standby| standby.flush_lsn).max();
        if received > step_down.received {
            step_down.received = received;
            step_down.progressed_at = cx.now;
        }
        let is_complete = received >= seen.last_commit_lsn;
        let is_sending = received.is_some() && cx.now.since(step_down.progressed_at) < STALL_LIMIT;
        if !is_complete && is_sending {
            return;
        }
        // If a broken disk is holding back the rest, this member would not recover either.
        let is_unreadable = matches!(self.checks.disk_failure(), Some(CheckFailure::Dead(_)));
        if let EndReason::CannotServe { last_commit_lsn, .. } = &mut step_down.why
            && (is_complete || !is_unreadable)
        {
            *last_commit_lsn = seen.last_commit_lsn;
        }
        step_down.is_finished = true;
        self.send_heartbeat(cx);
    }

    /// Why the Raft leader should end the epoch, once the graceful step-down has finished.
    pub(crate) fn stepped_down(&self) -> Option<EndReason> {
        let step_down = self.state.primary()?.step_down.as_ref()?;
        step_down.is_finished.then(|| step_down.why.clone())
    }
}

fn cannot_serve(why: &str) -> EndReason {
    EndReason::CannotServe { why: why.into(), in_a_row: 1, last_commit_lsn: None }
}
