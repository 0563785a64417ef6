//! Time limits: when an operation is interrupted, and when the elected primary steps down because
//! its PostgreSQL does not come back.
//!
//! Every operation has a limit. Without one, an operation that never returns would block this
//! member for good, because only a stop may start before it has ended.

use std::time::Duration;

use crate::control::{Command, ControlState, EndReason, Timing};
use crate::ids::Moment;
use crate::postgres::{Observation, Process, StartMode, StopMode};

use crate::ha::action::Operation;
use crate::ha::agent::{Agent, RunningOperation};
use crate::ha::core::Core;

/// How long the elected primary may take to step down after its restart has taken too long.
const STEP_DOWN_LIMIT: Duration = Duration::from_secs(2);
/// An immediate stop waits for the operating system only. After this time it is tried again.
const IMMEDIATE_STOP_LIMIT: Duration = Duration::from_secs(10);
/// While PostgreSQL waits for the disk. One sync may take seconds on a busy host, and killing the
/// server would only add a recovery.
const SLOW_SYNC_LIMIT: Duration = Duration::from_secs(10);
/// For operations on a server that answers, and for `initdb`.
const COMMAND_LIMIT: Duration = Duration::from_mins(1);
/// For crash recovery: the WAL of a busy day on a slow disk. The restart of an elected primary has
/// shorter limits.
const RECOVERY_LIMIT: Duration = Duration::from_hours(12);
/// For a base backup without any progress: its source may be writing a checkpoint, or the disk here
/// may be syncing what was copied.
const STALLED_COPY_LIMIT: Duration = Duration::from_hours(1);

/// How long an operation may take without any progress that could be observed.
fn limit_of(operation: &Operation, timing: &Timing) -> Duration {
    match operation {
        Operation::Stop(StopMode::Fast) => Duration::from_millis(timing.stop_ms),
        Operation::Stop(StopMode::Immediate) => IMMEDIATE_STOP_LIMIT,
        Operation::Initdb(_)
        | Operation::Follow(_)
        | Operation::Detach
        | Operation::SetSyncStandbys(_)
        | Operation::Checkpoint
        | Operation::ReleaseReplay
        | Operation::AcceptClients
        | Operation::SetParameters(_)
        | Operation::Purge => COMMAND_LIMIT,
        // `pg_rewind` begins with a crash recovery, and an interrupted one needs a base backup.
        Operation::Start(_) | Operation::Promote(_) | Operation::Rewind(_) => RECOVERY_LIMIT,
        Operation::BaseBackup(_) => STALLED_COPY_LIMIT,
    }
}

/// Whether the elected primary's PostgreSQL has been down for longer than the cluster waits for it.
pub(crate) fn is_down_too_long(agent: &Agent, control: &ControlState, now: Moment) -> bool {
    is_down_for(control.restart_limit(), agent, now)
}

fn is_down_for(limit: Duration, agent: &Agent, now: Moment) -> bool {
    agent.down_since.is_some_and(|since| now.since(since) > limit)
}

impl Core {
    /// Why an immediate stop must interrupt the operation in progress, if it must.
    pub(crate) fn why_interrupt(&self) -> Option<String> {
        let running = self.agent.running.as_ref()?;
        let operation = &running.operation;
        let progress = self.agent.postgres.last().and_then(|seen| seen.progress);
        let waits_for_disk = progress.is_some_and(|progress| progress.waits_for_disk);
        let limit = match limit_of(operation, &self.control.settings.timing) {
            limit if waits_for_disk => limit.max(SLOW_SYNC_LIMIT),
            limit => limit,
        };
        let last_progress = running.since.max(self.agent.postgres.progressed_at);
        if self.now.since(last_progress) > limit {
            return Some(format!(
                "{operation} is interrupted: it has made no progress for {} s",
                limit.as_secs()
            ));
        }
        if self.is_overruled(operation) {
            return Some(format!("{operation} is interrupted by an operator's request"));
        }
        let has_data = self.agent.postgres.last().is_none_or(Observation::is_usable);
        match operation {
            // An interrupted base backup leaves the old data directory as it was. Without one, this
            // member has no position to report, and the copy may go on if its source does.
            Operation::BaseBackup(_) if self.control.has_no_primary() && has_data => Some(format!(
                "{operation} is interrupted: the election needs this member's WAL position"
            )),
            Operation::Start(StartMode::Standby { upstream: Some(upstream) })
                if self.has_lost_upstream(running) =>
            {
                Some(format!("{operation} is interrupted: {} sends no WAL any more", upstream.node))
            }
            // Crash recovery may take hours, and another member can take over within seconds.
            Operation::Start(StartMode::Primary { .. })
                if is_down_too_long(&self.agent, &self.control, self.now) =>
            {
                Some(format!("{operation} is interrupted: another member can take over sooner"))
            }
            Operation::BaseBackup(_)
            | Operation::Start(_)
            | Operation::Initdb(_)
            | Operation::Rewind(_)
            | Operation::Promote(_)
            | Operation::Follow(_)
            | Operation::Detach
            | Operation::SetSyncStandbys(_)
            | Operation::Checkpoint
            | Operation::ReleaseReplay
            | Operation::AcceptClients
            | Operation::SetParameters(_)
            | Operation::Purge
            | Operation::Stop(_) => None,
        }
    }

    /// A starting standby waits for WAL from an upstream that is no longer primary, or refuses it.
    fn has_lost_upstream(&self, running: &RunningOperation) -> bool {
        let elected = &self.control.elected;
        let has_changed = elected.primary.is_none() || elected.epoch != running.epoch;
        has_changed || self.agent.directory.refusal.is_some()
    }

    /// Why the elected primary cannot observe its PostgreSQL, if that lasts.
    fn why_unobservable_primary(&self) -> Option<String> {
        let why = self.agent.postgres.why_unobservable(self.now)?;
        self.is_elected().then(|| format!("cannot observe PostgreSQL: {why}"))
    }

    /// I5, I9: an elected primary that cannot observe its PostgreSQL does not know whether it
    /// writes or whether it is alive. It stops PostgreSQL, as if it were hung, and steps down.
    pub(crate) fn why_stop_unobservable(&self) -> Option<String> {
        let may_run = self.agent.running.is_none() && !self.is_postgres_down();
        let why = self.why_unobservable_primary().filter(|_| may_run)?;
        Some(format!("stopping PostgreSQL: {why}"))
    }

    /// The step down of an elected primary that cannot observe its PostgreSQL and has stopped it.
    pub(crate) fn step_down_unobservable(&self) -> Option<Command> {
        let why = EndReason::PostgresFailed(self.why_unobservable_primary()?);
        let down_ms = self.agent.down_ms(self.now);
        Some(Command::StepDown { epoch: self.control.elected.epoch, why, down_ms })
    }

    /// Whether to ask for a renewal of the lease. While this member has the lease, nobody else can
    /// serve. So it does not ask for a PostgreSQL that it cannot observe, or that neither comes
    /// back nor ends: if every stop fails, the lease expires and the guard kills PostgreSQL.
    ///
    /// It does ask while PostgreSQL is down, because with a lease it restarts it or steps down at
    /// once.
    pub(crate) fn wants_lease(&self) -> bool {
        let is_down_too_long = is_down_too_long(&self.agent, &self.control, self.now);
        let is_stuck = is_down_too_long && !self.is_postgres_down();
        self.is_elected()
            && !is_stuck
            && !self.is_step_down_overdue()
            && self.agent.postgres.why_unobservable(self.now).is_none()
    }

    /// Whether something keeps this member from stepping down. A stalled disk can block a start and
    /// also the stop that should interrupt it, or this member's part in Raft.
    fn is_step_down_overdue(&self) -> bool {
        let limit = self.control.restart_limit() + STEP_DOWN_LIMIT;
        // Before its promotion it keeps trying to start: the Raft leader limits that time.
        let should_step_down = self.control.primary_is_promoted() || self.agent.running.is_some();
        should_step_down && is_down_for(limit, &self.agent, self.now)
    }

    /// Whether no PostgreSQL process runs: by the last observation, or because a stop has returned
    /// since. After a restart of the node there may never have been an observation.
    fn is_postgres_down(&self) -> bool {
        let postgres = &self.agent.postgres;
        let is_stopped = postgres.is_stopped && self.rules.remember_stopped_postgres();
        is_stopped || postgres.last().is_some_and(|o| matches!(o.process, Process::Down { .. }))
    }

    /// Notes since when the elected primary's PostgreSQL has not been up, also while an operation
    /// is in progress that is meant to bring it back. A planned shutdown has a limit of its own.
    pub(crate) fn note_availability(&mut self) {
        let timing = &self.control.settings.timing;
        let epoch = self.control.elected.epoch;
        let has_lease = self.agent.lease.is_some_and(|l| l.covers(epoch, self.now, timing));
        let is_up = self.agent.postgres.last().is_some_and(|o| o.process == Process::Up)
            || self.agent.operation() == Some(&Operation::Stop(StopMode::Fast));
        // The first primary of a new cluster has no server yet that could be down.
        let is_bootstrap = !self.control.has_had_primary();
        self.agent.down_since = if is_up || is_bootstrap || !self.is_elected() {
            None
        } else {
            // A lease that expires and is renewed in between does not restart the clock.
            self.agent.down_since.or_else(|| has_lease.then_some(self.now))
        };
    }
}
