//! Periodic disk and login checks. Each member logs in to the other members' servers. While its own
//! server is up, it also logs in to that one, and writes and syncs a file.
//!
//! The agent only reports failures. The coordinator interprets them (`coordinator::alive`), because
//! it takes reports from several members to distinguish a dead server from a broken network link.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::Timing;
use crate::diagnostic::Audience;
use crate::ids::{Moment, millis};
use crate::postgres::{Check, CheckFailure, KEEPALIVE, Process, Upstream};

use crate::ha::action::Action;
use crate::ha::agent::{Agent, FAILOVER_POSTPONES};
use crate::ha::context::Context;
use crate::ha::event::IdentityStatus;
use crate::ha::report::FailedCheck;

/// A standby that has heard nothing from its upstream for this long repeats its logins to the other
/// members without delay. They show whether the port is blocked, and on which servers.
const HURRY_AFTER: Duration = KEEPALIVE.saturating_mul(2);

/// The timing of the checks. All values shrink when `unresponsive_ms` is lowered, so that
/// several attempts fit within that timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckPace {
    /// The normal interval. It is fairly long because every login forks a backend.
    pub(crate) interval: Duration,
    /// A shorter interval, used after the first rejection and after every unanswered attempt.
    retry: Duration,
    /// How long one attempt may take.
    limit: Duration,
    /// How long a login to another member may take. No disk has to respond within this time.
    login_limit: Duration,
}

impl CheckPace {
    pub(crate) fn of(timing: &Timing) -> Self {
        let span = Duration::from_millis(timing.unresponsive_ms).min(Duration::from_secs(15));
        Self { interval: span / 3, retry: span / 15, limit: span / 4, login_limit: span / 5 }
    }

    /// Once a fault has cleared, the checks should pass again within this time.
    pub(crate) fn recovery(self) -> Duration {
        self.limit + self.retry
    }
}

#[derive(Debug, Default)]
pub(crate) struct Checks(BTreeMap<Check, CheckState>);

#[derive(Debug)]
struct CheckState {
    /// When the next attempt is due, or `None` while an attempt is in progress.
    due: Option<Moment>,
    /// When the check last got a response. Initially, this is the time of the first attempt.
    alive_at: Moment,
    was_answered: bool,
    /// Why the last attempt failed; `None` if it succeeded.
    failure: Option<CheckFailure>,
}

impl Checks {
    /// Called when PostgreSQL has stopped, so that the next server does not inherit these failures.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }

    pub(crate) fn disk_failure(&self) -> Option<&CheckFailure> {
        self.0.get(&Check::Disk)?.failure.as_ref()
    }

    /// Returns the time of the last response and the latest error if the server is not responding
    /// to local logins.
    pub(crate) fn dead_login(&self) -> Option<(Moment, &str)> {
        let state = self.0.get(&Check::OwnLogin)?;
        let Some(CheckFailure::Dead(why)) = &state.failure else { return None };
        Some((state.alive_at, why.text(Audience::Public)))
    }

    /// Whether logins to this server's PostgreSQL port are going unanswered.
    pub(crate) fn cannot_reach(&self, upstream: &Upstream) -> bool {
        let state = self.0.get(&Check::Login(upstream.node, upstream.address.clone()));
        state.is_some_and(|state| matches!(state.failure, Some(CheckFailure::Dead(_))))
    }

    /// The checks whose latest attempt failed.
    pub(crate) fn failed(&self, now: Moment) -> Vec<FailedCheck> {
        let failed = self.0.iter().filter_map(|(check, state)| {
            let failure = state.failure.clone()?;
            let silent_ms = millis(now.since(state.alive_at));
            Some(FailedCheck {
                check: check.clone(),
                failure,
                silent_ms,
                was_answered: state.was_answered,
            })
        });
        failed.collect()
    }
}

impl Agent {
    /// Starts the checks that are due, and drops those that are no longer needed.
    pub(crate) fn start_checks(&mut self, cx: &mut Context) {
        let wanted = self.wanted_checks(cx);
        let now = cx.now;
        let pace = CheckPace::of(cx.timing());
        let has_lost_stream = self.has_just_lost_stream(cx);
        let is_failover = !cx.control.primary_is_promoted();
        let postponed = if is_failover { FAILOVER_POSTPONES } else { Duration::ZERO };
        let checks = &mut self.checks.0;
        checks.retain(|check, _| wanted.contains(check));
        for check in wanted {
            let first =
                CheckState { due: Some(now), alive_at: now, was_answered: false, failure: None };
            let state = checks.entry(check.clone()).or_insert(first);
            let is_login = matches!(check, Check::Login(..));
            let is_urgent = is_login && has_lost_stream && now.since(state.alive_at) >= HURRY_AFTER;
            if state.due.take_if(|due| is_urgent || *due + postponed <= now).is_some() {
                let limit = if is_login { pace.login_limit } else { pace.limit };
                cx.actions.push(Action::Check { check, limit });
            }
        }
    }

    fn has_just_lost_stream(&self, cx: &Context) -> bool {
        let silence = cx.now.since(self.leader.stream_heard_at);
        self.state.standby().is_some()
            && cx.control.primary_is_promoted()
            && self.postgres.is(Process::Up)
            && (HURRY_AFTER..cx.timing().unresponsive()).contains(&silence)
    }

    fn wanted_checks(&self, cx: &Context) -> Vec<Check> {
        let system_id = self.postgres.last().and_then(|seen| seen.system_id);
        let has_database = system_id.is_some() && system_id == cx.control.system_id;
        if !has_database || self.identity == IdentityStatus::Removed {
            return Vec::new();
        }
        // Non-voting members take no part in a failover, so logins to and from them are not
        // checked.
        let matters = |node| cx.control.keeps_data(node) && !cx.control.has_no_vote(node);
        let mut checks = Vec::new();
        if self.postgres.is(Process::Up) {
            checks.extend([Check::Disk, Check::OwnLogin]);
        }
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
            state.was_answered = true;
        }
        // Most rejections come from a server that is starting up, so the first retry is quick. A
        // full disk is always rechecked quickly, because the outage ends when space is freed.
        let is_full = matches!(failure, Some(CheckFailure::Full { .. }));
        let is_settled = failure.is_none() || (!is_dead && !is_full && was_refused);
        state.due = Some(cx.now + if is_settled { pace.interval } else { pace.retry });
        // Log one line when the check starts failing and one when it recovers.
        match (&state.failure, &failure) {
            (None, Some(why)) => cx.log(why.sentence(check).reveal()),
            (Some(_), None) => cx.log(format!("can {check} again")),
            (None, None) | (Some(_), Some(_)) => {}
        }
        state.failure = failure;
    }
}
