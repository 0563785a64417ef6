//! Checks: while its PostgreSQL is up, every member tries what clients need and what a failover
//! would ask of it. It syncs a file, and logs in to its own server and to those of the others.
//!
//! The agent only reports what fails. The coordinator draws the conclusions
//! (`coordinator::alive`), because only all reports together tell a dead server from a broken
//! link.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::Timing;
use crate::ids::{Moment, millis};
use crate::postgres::{Check, CheckFailure, Process};

use crate::ha::action::{Action, Operation};
use crate::ha::agent::FAILOVER_POSTPONES;
use crate::ha::core::Core;
use crate::ha::report::FailedCheck;

/// How often and how long a member checks. A short `unresponsive_ms` shortens all three, so that
/// several attempts fit into it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckPace {
    /// The usual pause. Every login costs the server a new process.
    interval: Duration,
    /// The pause after a new refusal, and after every failure without a sign of life.
    retry: Duration,
    /// How long one attempt may take.
    limit: Duration,
}

impl CheckPace {
    pub(crate) fn of(timing: &Timing) -> Self {
        let span = Duration::from_millis(timing.unresponsive_ms).min(Duration::from_secs(15));
        Self { interval: span / 3, retry: span / 15, limit: span / 4 }
    }

    /// A check that has had no sign of life for `silence` has been failing for at least this long.
    pub(crate) fn failing_for(self, silence: Duration) -> Duration {
        silence.saturating_sub(self.interval)
    }

    /// When a fault ends, every check that it has caused to fail succeeds within this time.
    pub(crate) fn recovery(self) -> Duration {
        self.limit + self.retry
    }
}

/// The state of each check.
#[derive(Debug, Default)]
pub(crate) struct Checks(BTreeMap<Check, CheckState>);

#[derive(Debug)]
struct CheckState {
    /// When the next attempt begins; `None` while one is in progress.
    due: Option<Moment>,
    /// The last sign of life, or when the checks began.
    alive_at: Moment,
    /// Why the last attempt failed; `None` if it succeeded.
    failure: Option<CheckFailure>,
}

impl Checks {
    /// PostgreSQL has stopped. The next server begins without the failures of this one.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }

    /// Why the last check of the disks has failed, if it has.
    pub(crate) fn disk_failure(&self) -> Option<&CheckFailure> {
        self.0.get(&Check::Disk)?.failure.as_ref()
    }

    /// The checks whose last attempt has failed.
    pub(crate) fn failed(&self, now: Moment) -> Vec<FailedCheck> {
        let failed = self.0.iter().filter_map(|(check, state)| {
            let (failure, silent_ms) = (state.failure.clone()?, millis(now.since(state.alive_at)));
            Some(FailedCheck { check: check.clone(), failure, silent_ms })
        });
        failed.collect()
    }
}

impl Core {
    /// Starts the checks that are due, and forgets those that are not needed any more.
    pub(crate) fn start_checks(&mut self, actions: &mut Vec<Action>) {
        let wanted = self.wanted_checks();
        let (now, limit) = (self.now, CheckPace::of(&self.control.settings.timing).limit);
        let is_failover = !self.control.primary_is_promoted();
        let postponed = if is_failover { FAILOVER_POSTPONES } else { Duration::ZERO };
        let checks = &mut self.agent.checks.0;
        checks.retain(|check, _| wanted.contains(check));
        for check in wanted {
            let first = CheckState { due: Some(now), alive_at: now, failure: None };
            let state = checks.entry(check.clone()).or_insert(first);
            if state.due.take_if(|due| *due + postponed <= now).is_some() {
                actions.push(Action::Check { check, limit });
            }
        }
    }

    fn wanted_checks(&self) -> Vec<Check> {
        let is_up = self.agent.postgres.last().is_some_and(|seen| {
            seen.process == Process::Up && seen.system_id == self.control.system_id
        });
        if !is_up {
            return Vec::new();
        }
        // A failover needs no login to or from a member without a vote.
        let matters = |node| self.control.keeps_data(node) && !self.control.has_no_vote(node);
        let members = self.control.members.iter().filter(|_| matters(self.me));
        let others = members.filter(|(node, _)| **node != self.me && matters(**node));
        let logins = others.map(|(node, member)| Check::Login(*node, member.postgres.clone()));
        [Check::Disk, Check::OwnLogin].into_iter().chain(logins).collect()
    }

    /// A server that answers the node's old session and takes no new one is restarted: at once if
    /// a step of a failover has failed. A primary waits twice as long, because a failover is
    /// better.
    pub(crate) fn why_restart_without_logins(&self) -> Option<String> {
        let state = self.agent.checks.0.get(&Check::OwnLogin)?;
        let Some(CheckFailure::Dead(why)) = &state.failure else { return None };
        let unresponsive = Duration::from_millis(self.control.settings.timing.unresponsive_ms);
        let blocks_failover = !self.control.primary_is_promoted() && self.agent.retry.failures > 0;
        let limit = match (blocks_failover, self.is_elected()) {
            (true, _) => Duration::ZERO,
            (false, true) => unresponsive * 2,
            (false, false) => unresponsive,
        };
        let is_up = self.agent.postgres.last().is_some_and(|seen| seen.process == Process::Up);
        let is_stopping = matches!(self.agent.operation(), Some(Operation::Stop(_)));
        (is_up && !is_stopping && self.now.since(state.alive_at) >= limit)
            .then(|| format!("stopping PostgreSQL: it takes no new sessions: {why}"))
    }

    pub(crate) fn on_checked(
        &mut self,
        check: &Check,
        failure: Option<CheckFailure>,
        actions: &mut Vec<Action>,
    ) {
        let Some(state) = self.agent.checks.0.get_mut(check) else { return };
        let pace = CheckPace::of(&self.control.settings.timing);
        let is_dead = matches!(failure, Some(CheckFailure::Dead(_)));
        let was_refused = matches!(state.failure, Some(CheckFailure::Refused(_)));
        if !is_dead {
            state.alive_at = self.now;
        }
        // Most refusals come from a server that is starting, and are over at the next attempt.
        let is_settled = failure.is_none() || (!is_dead && was_refused);
        state.due = Some(self.now + if is_settled { pace.interval } else { pace.retry });
        // One line when the trouble begins and one when it ends, however long it lasts.
        match (&state.failure, &failure) {
            (None, Some(why)) => actions.push(Action::Log(format!("cannot {check}: {why}"))),
            (Some(_), None) => actions.push(Action::Log(format!("can {check} again"))),
            (None, None) | (Some(_), Some(_)) => {}
        }
        state.failure = failure;
    }
}
