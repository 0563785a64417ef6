//! What a standby does when a wait does not end.
//!
//! [`super::reconcile`] says what PostgreSQL should do next, and often that is to wait. This module
//! watches the result instead of each reason: a standby has to be observable and to stream from the
//! primary. If it does not, the steps are always the same, and each costs more than the last:
//!
//! 1. try again, and connect to the primary again;
//! 2. restart PostgreSQL, with a pause that doubles each time;
//! 3. take a base backup, if the data directory is at fault, and only [`COPIES_MAX`] in a row;
//! 4. tell the operator the cause and the command.
//!
//! The elected primary needs none of this: it steps down ([`super::timeouts`]), and is a standby
//! then. `docs/operations.md` has the table of all waits.

use std::time::Duration;

use crate::ids::{Lsn, Moment, NodeId};
use crate::postgres::{Process, StartMode, StopMode};

use super::fencing::is_of_other_cluster;
use super::reconcile::NextStep;
use super::sources::{base_backup, upstream};
use crate::ha::action::{Action, Operation};
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::core::Core;
use crate::ha::event::{OperatorRequest, Standing};

/// A WAL receiver counts once it has run for this long. One that is refused runs for a moment, too.
const STEADY_AFTER: Duration = Duration::from_secs(1);
/// How long a standby may neither stream nor replay before it is connected again. Longer than a
/// restart of the primary.
const RECONNECT_AFTER: Duration = Duration::from_secs(15);
/// How long the same may last before the first restart, which ends the queries of its clients.
const RESTART_AFTER: Duration = Duration::from_secs(45);
/// How long observations may fail before the first restart of a standby that has nothing to lose:
/// it does not follow the present primary, or its files are damaged. Any other one may still
/// confirm commits, and gets [`RESTART_AFTER`].
const RESTART_UNOBSERVED_AFTER: Duration = Duration::from_secs(3);
/// The pause between restarts doubles this often, which makes it most of an hour.
const DOUBLINGS_MAX: u32 = 6;
/// How many base backups may follow each other without any streaming in between. Each moves a whole
/// data directory aside, so more of them would fill the disk.
const COPIES_MAX: u32 = 2;
/// An operation that takes longer than this is no part of a loop of crashes.
const LONG_OPERATION: Duration = Duration::from_secs(5);
/// How long an operation may show no progress before the operator is told.
const TELL_AFTER: Duration = Duration::from_mins(1);
/// After so many failures in a row, trying again is unlikely to help by itself.
const FAILURES_BEFORE_ADVICE: u32 = 3;

/// How long this standby has waited, and what was tried since it last streamed.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    /// Since when every observation shows a WAL receiver of the present epoch.
    streams_since: Option<Moment>,
    /// Since when it should stream and gets no closer to that, or since the last restart.
    stalled_since: Option<Moment>,
    /// The highest replay LSN so far. A server that crashes replays the same WAL again.
    replayed: Option<Lsn>,
    /// Whether it was connected again since `stalled_since`.
    has_reconnected: bool,
    restarts: u32,
    copies: u32,
    /// Whether the last observation failed because a file is damaged.
    pub(crate) sees_damage: bool,
}

impl Waits {
    /// A base backup has replaced the data directory.
    pub(crate) fn note_copy(&mut self) {
        self.copies = self.copies.saturating_add(1);
        (self.stalled_since, self.has_reconnected) = (None, false);
    }

    /// Whether base backups have not helped, so that only an operator may ask for another one.
    pub(crate) fn has_copied_enough(&self) -> bool {
        self.copies >= COPIES_MAX
    }

    fn is_restart_due(&self, waited: Duration, first_after: Duration) -> bool {
        waited >= first_after * (1 << self.restarts.min(DOUBLINGS_MAX))
    }
}

impl Core {
    /// Notes whether this standby streams, or gets closer to that.
    pub(crate) fn note_stall(&mut self) {
        let (now, epoch) = (self.now, self.control.elected.epoch);
        let seen = self.agent.postgres.trusted(now);
        // `reconcile` releases the replay, unless this member may be paused or delayed on purpose.
        let is_held = seen.is_some_and(|seen| seen.replay_hold.is_some());
        let is_left_alone = is_held && !self.control.is_candidate(self.me);
        let is_left_alone = is_left_alone || self.agent.standing != Standing::Member;
        let is_busy = !self.should_stream() || is_left_alone || self.is_long_work_in_progress();
        let streams = seen.and_then(|seen| seen.receiver).is_some_and(|it| it.epoch == epoch);
        let replayed = seen.and_then(|seen| seen.replay_lsn);
        let waits = &mut self.agent.waits;
        waits.streams_since = streams.then(|| waits.streams_since.unwrap_or(now));
        if waits.streams_since.is_some_and(|since| now.since(since) >= STEADY_AFTER) {
            *waits = Waits { streams_since: waits.streams_since, ..Waits::default() };
        } else if is_busy || replayed > waits.replayed {
            (waits.stalled_since, waits.has_reconnected) = (None, false);
            waits.replayed = replayed.max(waits.replayed);
        } else {
            waits.stalled_since.get_or_insert(now);
        }
    }

    fn should_stream(&self) -> bool {
        self.control.keeps_data(self.me) && self.control.primary_is_promoted() && !self.is_elected()
    }

    /// A copy or a recovery. It has a limit of its own, which is about its progress.
    fn is_long_work_in_progress(&self) -> bool {
        let postgres = &self.agent.postgres;
        let Some(running) = &self.agent.running else {
            let is_starting = postgres.last().is_some_and(|it| it.process == Process::Starting);
            return is_starting && self.now.since(postgres.progressed_at) < LONG_OPERATION;
        };
        self.now.since(running.since) > LONG_OPERATION
    }

    fn stalled_for(&self) -> Duration {
        self.agent.waits.stalled_since.map_or(Duration::ZERO, |since| self.now.since(since))
    }

    /// The next step of a running standby that has nothing else to do, and does not stream.
    pub(crate) fn step_if_stalled(&mut self, actions: &mut Vec<Action>) -> Option<NextStep> {
        let stalled_for = self.stalled_for();
        let agent = &mut self.agent;
        agent.postgres.current().filter(|seen| seen.process == Process::Up)?;
        if stalled_for >= RECONNECT_AFTER && !agent.waits.has_reconnected {
            // `reconcile` connects it again. That creates a lost replication slot, or fails with
            // the reason why the primary cannot be reached. No restart follows while it fails.
            agent.waits.has_reconnected = true;
            agent.instructions.upstream = ConfiguredUpstream::Unknown;
            return None;
        }
        let is_due = agent.waits.is_restart_due(stalled_for, RESTART_AFTER);
        if is_due && agent.waits.restarts > 0 && !agent.waits.has_copied_enough() {
            // For example, the primary's disk has lost a page of the WAL that this member needs. If
            // the primary is at fault instead, the copy fails, too, and replaces nothing.
            if !std::mem::replace(&mut agent.directory.needs_base_backup, true) {
                actions.push(Action::Log("a restart did not make PostgreSQL stream".into()));
            }
            return None;
        }
        is_due.then(|| self.restart(StopMode::Fast, "it does not stream from the primary", actions))
    }

    /// The next step of a member that is not the elected primary and cannot observe its PostgreSQL.
    /// Once that is stopped, the files alone are observed: they show damage, or allow a start.
    pub(crate) fn step_unobserved(&mut self, actions: &mut Vec<Action>) -> Option<NextStep> {
        let is_stopped = self.agent.postgres.is_stopped;
        let is_requested = |request| self.agent.operator_requests.contains(&request);
        if is_requested(OperatorRequest::Purge) {
            return Some(NextStep::Run(Operation::Purge));
        }
        let primary = self.control.elected.primary.filter(|_| self.should_stream());
        let source = primary.and_then(|it| upstream(&self.control, it, self.control.elected.epoch));
        if let Some(source) = source.filter(|_| is_requested(OperatorRequest::Reinitialise)) {
            return Some(if !self.agent.leader.is_current(&self.control, self.now) {
                NextStep::ConfirmControlState
            } else if is_stopped {
                NextStep::Run(base_backup(&self.control, self.me, source))
            } else {
                NextStep::Run(Operation::Stop(StopMode::Immediate))
            });
        }
        let is_due = is_requested(OperatorRequest::Restart) || self.is_unobserved_too_long();
        (is_due && !is_stopped)
            .then(|| self.restart(StopMode::Immediate, "it cannot be observed", actions))
    }

    fn is_unobserved_too_long(&self) -> bool {
        let (agent, elected) = (&self.agent, &self.control.elected);
        // The directory of a new member may hold somebody else's database, which is never stopped.
        let is_known = agent.postgres.last().is_some() || !self.control.joining.contains(&self.me);
        let is_ours = is_known
            && self.control.keeps_data(self.me)
            && self.control.has_had_primary()
            && !is_of_other_cluster(agent, &self.control);
        let may_follow = match &agent.instructions.upstream {
            ConfiguredUpstream::Primary(upstream) => {
                (Some(upstream.node), upstream.epoch) == (elected.primary, elected.epoch)
            }
            ConfiguredUpstream::Unknown => elected.primary.is_some(),
            ConfiguredUpstream::None => false,
        };
        let may_confirm = may_follow && !agent.waits.sees_damage;
        let first_after = if may_confirm { RESTART_AFTER } else { RESTART_UNOBSERVED_AFTER };
        let is_due = agent.waits.is_restart_due(agent.postgres.failing_for(self.now), first_after);
        is_ours && is_due && self.rules.stop_unobservable_standby()
    }

    /// Stops PostgreSQL. `reconcile` starts it again.
    fn restart(&mut self, how: StopMode, why: &str, actions: &mut Vec<Action>) -> NextStep {
        actions.push(Action::Log(format!("restarting PostgreSQL: {why}")));
        let waits = &mut self.agent.waits;
        waits.restarts = waits.restarts.saturating_add(1);
        (waits.stalled_since, waits.has_reconnected) = (None, false);
        NextStep::Run(Operation::Stop(how))
    }

    /// Why this member cannot do what the control state requires, and what an operator can do.
    pub(crate) fn agent_problem(&self) -> Option<String> {
        let (agent, me) = (&self.agent, self.me);
        if let Some(why) = agent.standing.problem() {
            return Some(why.into());
        }
        let is_standby = self.should_stream();
        if let Some(why) = agent.postgres.why_unobservable(self.now) {
            return Some(format!("cannot observe PostgreSQL: {why}; {}", advice(me, is_standby)));
        }
        if let Some(problem) = &agent.problem {
            let keeps_failing = agent.retry.failures >= FAILURES_BEFORE_ADVICE;
            return Some(match keeps_failing && !problem.contains("`pg_replica ") {
                true => format!("{problem}; {}", advice(me, is_standby)),
                false => problem.clone(),
            });
        }
        let what = self.stalled_operation().or_else(|| self.stalled_stream());
        let what = what.map(|what| format!("{what}; {}", advice(me, is_standby)));
        what.or_else(|| agent.went_back(me, &self.control))
            .or_else(|| agent.rejected_parameters.as_ref().map(|(_, why)| why.clone()))
    }

    pub(crate) fn stalled_operation(&self) -> Option<String> {
        let running = self.agent.running.as_ref()?;
        let last_progress = running.since.max(self.agent.postgres.progressed_at);
        let is_stalled = self.now.since(last_progress) > TELL_AFTER;
        is_stalled.then(|| format!("{} has shown no progress for a minute", running.operation))
    }

    fn stalled_stream(&self) -> Option<String> {
        let primary = self.control.elected.primary?;
        let waits = &self.agent.waits;
        let is_again = waits.restarts > 0 && self.stalled_for() > STEADY_AFTER * 2;
        (self.stalled_for() >= RECONNECT_AFTER || is_again).then(|| {
            format!("PostgreSQL does not stream from {primary}, and its server log says why")
        })
    }

    /// Whether an operator's request cannot wait for this operation, which may take hours.
    pub(crate) fn is_overruled(&self, operation: &Operation) -> bool {
        let is_requested = |request| self.agent.operator_requests.contains(&request);
        let starts_standby = matches!(operation, Operation::Start(StartMode::Standby { .. }));
        let is_pointless = starts_standby || matches!(operation, Operation::Rewind(_));
        let begins_again = starts_standby || matches!(operation, Operation::BaseBackup(_));
        (is_pointless && is_requested(OperatorRequest::Reinitialise) && self.should_stream())
            || (begins_again && is_requested(OperatorRequest::Restart))
    }
}

fn advice(me: NodeId, is_standby: bool) -> String {
    if !is_standby {
        return "the node goes on by itself once the cause is removed".into();
    }
    format!("remove the cause, or replace the data directory with `pg_replica reinit {me}`")
}
