//! Checks: while its PostgreSQL is up, every member tries what clients need and what a failover
//! would ask of it. It syncs a file, and logs in to its own server and to those of the others.
//!
//! The agent only reports what fails. The coordinator draws the conclusions
//! (`coordinator::alive`), because only all reports together tell a dead server from a broken
//! link.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::Timing;
use crate::diagnostic::Audience;
use crate::ids::{Moment, millis};
use crate::postgres::{Check, CheckFailure, Process};

use crate::ha::action::Action;
use crate::ha::agent::{Agent, FAILOVER_POSTPONES};
use crate::ha::context::Context;
use crate::ha::report::FailedCheck;

/// How often and how long a member checks. A short `unresponsive_ms` shortens all three, so that
/// several attempts fit into it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckPace {
    /// The usual pause. Every login costs the server a new process.
    pub(crate) interval: Duration,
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

    /// Since when this host's server has given no sign of life to a login, and the last error.
    pub(crate) fn dead_login(&self) -> Option<(Moment, &str)> {
        let state = self.0.get(&Check::OwnLogin)?;
        let Some(CheckFailure::Dead(why)) = &state.failure else { return None };
        Some((state.alive_at, why.text(Audience::Public)))
    }

    /// The checks whose last attempt has failed.
    pub(crate) fn failed(&self, now: Moment) -> Vec<FailedCheck> {
        let failed = self.0.iter().filter_map(|(check, state)| {
            let failure = state.failure.clone()?;
            let silent_ms = millis(now.since(state.alive_at));
            Some(FailedCheck { check: check.clone(), failure, silent_ms })
        });
        failed.collect()
    }
}

impl Agent {
    /// Starts the checks that are due, and forgets those that are not needed any more.
    pub(crate) fn start_checks(&mut self, cx: &mut Context) {
        let wanted = self.wanted_checks(cx);
        let now = cx.now;
        let limit = CheckPace::of(cx.timing()).limit;
        let is_failover = !cx.control.primary_is_promoted();
        let postponed = if is_failover { FAILOVER_POSTPONES } else { Duration::ZERO };
        let checks = &mut self.checks.0;
        checks.retain(|check, _| wanted.contains(check));
        for check in wanted {
            let first = CheckState { due: Some(now), alive_at: now, failure: None };
            let state = checks.entry(check.clone()).or_insert(first);
            if state.due.take_if(|due| *due + postponed <= now).is_some() {
                cx.actions.push(Action::Check { check, limit });
            }
        }
    }

    fn wanted_checks(&self, cx: &Context) -> Vec<Check> {
        let is_up = self.postgres.last().is_some_and(|seen| {
            seen.process == Process::Up && seen.system_id == cx.control.system_id
        });
        if !is_up {
            return Vec::new();
        }
        // A failover needs no login to or from a member without a vote.
        let matters = |node| cx.control.keeps_data(node) && !cx.control.has_no_vote(node);
        let mut checks = vec![Check::Disk, Check::OwnLogin];
        for (&node, member) in &cx.control.members {
            if node != cx.me && matters(cx.me) && matters(node) {
                checks.push(Check::Login(node, member.postgres.clone()));
            }
        }
        checks
    }

    pub(crate) fn on_checked(
        &mut self,
        check: &Check,
        failure: Option<CheckFailure>,
        cx: &mut Context,
    ) {
        let Some(state) = self.checks.0.get_mut(check) else { return };
        let pace = CheckPace::of(cx.timing());
        let is_dead = matches!(failure, Some(CheckFailure::Dead(_)));
        let was_refused =
            matches!(state.failure, Some(CheckFailure::Refused(_) | CheckFailure::Unfit(_)));
        if !is_dead {
            state.alive_at = cx.now;
        }
        // Most refusals come from a server that is starting, and are over at the next attempt.
        // The end of a full disk is the end of an outage, so it has to be noticed soon.
        let is_full = matches!(failure, Some(CheckFailure::Full { .. }));
        let is_settled = failure.is_none() || (!is_dead && !is_full && was_refused);
        state.due = Some(cx.now + if is_settled { pace.interval } else { pace.retry });
        // One line when the trouble begins and one when it ends, however long it lasts.
        match (&state.failure, &failure) {
            (None, Some(why)) => cx.log(why.sentence(check).reveal()),
            (Some(_), None) => cx.log(format!("can {check} again")),
            (None, None) | (Some(_), Some(_)) => {}
        }
        state.failure = failure;
    }
}
