//! I9: what the agent does when PostgreSQL hangs or stalls.
//!
//! Each role has a short list of rules, and the first matching rule is applied. Most rules kill the
//! server, after which `reconcile` starts it again or steps down.
//! `docs/reference/failure-detection.md` describes the same rules for operators.

use std::time::Duration;

use crate::control::EndReason;
use crate::ids::Moment;
use crate::postgres::{Observation, Process, ServerRole, StartMode, StopMode};

use super::limits::{ANSWER_LIMIT, answer_limit};
use super::standby::upstream_to_follow;
use super::stop::{Overdue, StopReason, Symptom};
use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::agent::role_state::RoleState;
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

type Rule = fn(&Agent, &Context) -> Option<Remedy>;

const PRIMARY: &[Rule] = &[
    interrupt_stuck_operation,
    interrupt_obsolete_operation,
    interrupt_slow_primary_start,
    kill_unobservable_primary,
    kill_if_logins_hang,
    step_down_if_unobservable,
    kill_clone_with_upstream,
    kill_hung_server,
    kill_slow_primary,
];

const STANDBY: &[Rule] = &[
    interrupt_stuck_operation,
    interrupt_obsolete_operation,
    kill_if_logins_hang,
    kill_clone_with_upstream,
    restart_unobservable_standby,
    kill_hung_server,
    kill_start_with_stale_upstream,
    restore_streaming,
];

const ELECTING: &[Rule] = &[
    interrupt_stuck_operation,
    interrupt_obsolete_operation,
    interrupt_base_backup_for_election,
    kill_if_logins_hang,
    kill_clone_with_upstream,
    restart_unobservable_standby,
    kill_hung_server,
    kill_start_with_stale_upstream,
];

/// How long a standby may be stalled before it is reconnected. This allows enough time for the
/// primary to restart.
const RECONNECT_AFTER: Duration = Duration::from_secs(15);
/// The initial restart backoff for a standby that may still be serving reads or confirming commits.
const SLOW_BACKOFF: Duration = Duration::from_secs(45);
/// The initial restart backoff for a standby that is known not to be confirming commits.
const FAST_BACKOFF: Duration = Duration::from_secs(3);
/// The maximum number of times that the restart backoff doubles. The longest backoff is 48 minutes.
const DOUBLINGS_MAX: u32 = 6;

#[derive(Debug)]
pub(super) enum Remedy {
    Kill(Overdue),
    /// Stop PostgreSQL, and double the backoff before the next restart.
    Restart(StopMode, Overdue),
    /// Configure the upstream again. This recreates the replication slot if it was lost. If the
    /// primary is unreachable, the attempt fails with an error that explains why.
    Reconnect,
    /// Replace the data directory. If the fault actually lies with the primary, the base backup
    /// fails as well, and nothing is replaced.
    BaseBackup,
    StepDown(Overdue),
}

/// Operations run one at a time, so a stuck operation would block the member forever.
fn interrupt_stuck_operation(agent: &Agent, cx: &Context) -> Option<Remedy> {
    let limit = agent.operation_limit(agent.operation()?, cx);
    let since = agent.operation_progressed_at()?;
    agent.overdue(Symptom::NoProgress, since, limit, cx).map(Remedy::Kill)
}

/// Interrupts an operation that is no longer needed, since it could otherwise run for hours.
fn interrupt_obsolete_operation(agent: &Agent, cx: &Context) -> Option<Remedy> {
    let symptom = if agent.is_overruled(cx) {
        Symptom::Overruled
    } else if agent.works_for_aborted_upgrade(cx) {
        Symptom::UpgradeAborted
    } else if agent.has_lost_upstream(cx) {
        Symptom::UpstreamLost
    } else {
        return None;
    };
    Some(agent.kill_now(symptom, cx))
}

/// Interrupts a base backup, because the election may need this member's WAL position. The old data
/// directory is still intact at this point. A member with no usable directory has nothing to
/// report, so its base backup can continue.
fn interrupt_base_backup_for_election(agent: &Agent, cx: &Context) -> Option<Remedy> {
    let is_copying = matches!(agent.operation(), Some(Operation::BaseBackup(_)));
    if is_copying && agent.postgres.last().is_none_or(Observation::is_usable) {
        return Some(agent.kill_now(Symptom::BlocksElection, cx));
    }
    None
}

/// Crash recovery can take hours, whereas another member can take over within seconds.
fn interrupt_slow_primary_start(agent: &Agent, cx: &Context) -> Option<Remedy> {
    if !agent.is_starting_primary() {
        return None;
    }
    agent.primary_overdue(cx).map(Remedy::Kill)
}

/// Handles a slow startup or shutdown that the agent is not tracking as an operation. This can
/// happen if the node restarted while the primary was starting or stopping.
fn kill_slow_primary(agent: &Agent, cx: &Context) -> Option<Remedy> {
    let is_in_transition =
        agent.postgres.is(Process::Starting) || agent.postgres.is(Process::Stopping);
    if !is_in_transition || !agent.is_supervising(cx) {
        return None;
    }
    agent.primary_overdue(cx).map(Remedy::Kill)
}

/// A primary that cannot be observed may be dead, or may still be writing. Killing the server
/// ensures that it has stopped.
fn kill_unobservable_primary(agent: &Agent, cx: &Context) -> Option<Remedy> {
    if agent.running.is_some() || agent.is_down(cx) {
        return None;
    }
    agent.unobservable_for(answer_limit(cx), cx).map(Remedy::Kill)
}

/// Steps down if observations still fail after the server has been killed. Such failures mean that
/// the server's files are unreadable.
fn step_down_if_unobservable(agent: &Agent, cx: &Context) -> Option<Remedy> {
    if !agent.is_free(cx) {
        return None;
    }
    agent.unobservable_for(answer_limit(cx), cx).map(Remedy::StepDown)
}

/// Once the server has stopped, the node can inspect its files. If they are undamaged, the server
/// is started again.
fn restart_unobservable_standby(agent: &Agent, cx: &Context) -> Option<Remedy> {
    if !agent.may_intervene(cx) || agent.postgres.is_stopped {
        return None;
    }
    if agent.is_reinitialize_due(cx) {
        // The base backup cannot start until the control state is confirmed (I7).
        if !agent.leader.is_current(cx) {
            return None;
        }
        return agent.unobservable_for(ANSWER_LIMIT, cx).map(Remedy::Kill);
    }
    let limit = if agent.is_requested(MemberRequest::Restart) {
        ANSWER_LIMIT
    } else if !agent.may_restart_unobserved(cx) {
        return None;
    } else if agent.may_confirm_commits(cx) {
        agent.restart_backoff(SLOW_BACKOFF).max(answer_limit(cx))
    } else {
        agent.restart_backoff(FAST_BACKOFF).max(answer_limit(cx))
    };
    Some(Remedy::Restart(StopMode::Immediate, agent.unobservable_for(limit, cx)?))
}

/// A server can look healthy to existing sessions while every new login hangs.
fn kill_if_logins_hang(agent: &Agent, cx: &Context) -> Option<Remedy> {
    let (since, _) = agent.checks.dead_login()?;
    if !agent.postgres.is(Process::Up) || matches!(agent.operation(), Some(Operation::Stop(_))) {
        return None;
    }
    let blocks_failover = !cx.control.primary_is_promoted() && agent.retry.failures > 0;
    if blocks_failover {
        return Some(agent.kill_now(Symptom::NoLogin, cx));
    }
    let unresponsive = cx.timing().unresponsive();
    // A primary gets twice as long, so that the Raft leader has time to fail over first.
    let limit = if cx.is_elected() { unresponsive * 2 } else { unresponsive };
    agent.overdue(Symptom::NoLogin, since, limit, cx).map(Remedy::Kill)
}

/// I3: a cloned host must not confirm commits. This rule handles a server that is not accepting
/// connections. If the server does accept connections, `reconcile` simply detaches it.
fn kill_clone_with_upstream(agent: &Agent, cx: &Context) -> Option<Remedy> {
    if agent.is_free(cx) && agent.receives_as_clone(cx) && !agent.postgres.is(Process::Up) {
        return Some(agent.kill_now(Symptom::CloneHasUpstream, cx));
    }
    None
}

/// Kills a server that has stopped responding. This includes a stuck shutdown that the agent is not
/// tracking as an operation.
fn kill_hung_server(agent: &Agent, cx: &Context) -> Option<Remedy> {
    if !agent.is_supervising(cx) {
        return None;
    }
    if let Some(since) = agent.postgres.since(Process::Hung) {
        let limit = agent.extend_for_slow_fsync(answer_limit(cx));
        return agent.overdue(Symptom::Hung, since, limit, cx).map(Remedy::Kill);
    }
    let since = agent.postgres.since(Process::Stopping)?.max(agent.postgres.progressed_at);
    let limit = Duration::from_millis(cx.timing().stop_ms);
    agent.overdue(Symptom::StuckShutdown, since, limit, cx).map(Remedy::Kill)
}

/// A standby may need WAL from its upstream to finish starting, and it rejects connections until
/// that WAL arrives. If the upstream is no longer the primary, we have to kill the standby in order
/// to reconfigure it.
fn kill_start_with_stale_upstream(agent: &Agent, cx: &Context) -> Option<Remedy> {
    let seen = agent.postgres.last()?;
    if seen.process != Process::Starting || !agent.is_supervising(cx) {
        return None;
    }
    let has_other_upstream = match &agent.instructions.upstream {
        ConfiguredUpstream::Primary(upstream) => Some(upstream) != upstream_to_follow(cx).as_ref(),
        ConfiguredUpstream::Unknown => seen.awaits_upstream,
        ConfiguredUpstream::None => false,
    };
    let is_stale = has_other_upstream
        && (cx.control.has_no_primary() || cx.control.primary_is_promoted())
        && seen.role == ServerRole::Standby
        && cx.rules.restart_standby_of_former_primary();
    // If the server still needs WAL but no `Start` operation is running, its upstream was chosen
    // some time ago and may be stale.
    if is_stale || !seen.complete {
        return Some(agent.kill_now(Symptom::OldUpstream, cx));
    }
    None
}

/// Escalates from the cheapest remedy to the most expensive one. A standby that stops streaming is
/// reconnected after 15 s and restarted after 45 s. If it is still not streaming 90 s after the
/// restart, it takes a base backup.
///
/// A standby that cannot reach the primary never gets past the first step. It keeps retrying the
/// connection, and this rule applies only while the agent is idle. The standby continues to serve
/// reads in the meantime.
fn restore_streaming(agent: &Agent, cx: &Context) -> Option<Remedy> {
    let watch = &agent.state.standby()?.stream;
    let stall = watch.stall?;
    if !agent.is_idle(cx) {
        return None;
    }
    // PostgreSQL never replaces a suspended WAL receiver.
    let is_stuck = agent.postgres.last()?.receiver.is_some_and(|receiver| receiver.is_stuck);
    let patience = if is_stuck { answer_limit(cx) } else { RECONNECT_AFTER };
    if !stall.has_reconnected && cx.now.since(stall.since) > patience {
        return Some(Remedy::Reconnect);
    }
    if stall.awaits_disk {
        return None;
    }
    let limit = agent.restart_backoff(SLOW_BACKOFF);
    let overdue = agent.overdue(Symptom::NoStream, stall.since, limit, cx)?;
    if watch.restarts > 0 && !watch.has_exhausted_base_backups() {
        return Some(Remedy::BaseBackup);
    }
    Some(Remedy::Restart(StopMode::Fast, overdue))
}

impl Agent {
    pub(super) fn due_remedy(&self, cx: &Context) -> Option<Remedy> {
        let rules = match self.state {
            RoleState::Primary(_) => PRIMARY,
            RoleState::Standby(_) => STANDBY,
            RoleState::Electing(_) => ELECTING,
        };
        rules.iter().find_map(|rule| rule(self, cx))
    }

    pub(super) fn apply(&mut self, remedy: Remedy, cx: &mut Context) {
        match remedy {
            Remedy::Kill(why) => {
                if why.symptom == Symptom::PrimaryDown
                    && self.is_starting_primary()
                    && let RoleState::Primary(primary) = &mut self.state
                {
                    primary.start_was_too_slow = true;
                }
                self.kill(StopReason::Overdue(why), cx);
            }
            Remedy::Restart(how, why) => {
                self.state.note_restart();
                self.stop(how, StopReason::Overdue(why), cx);
            }
            Remedy::Reconnect => {
                if let RoleState::Standby(standby) = &mut self.state {
                    standby.stream.note_reconnect();
                }
                self.instructions.upstream = ConfiguredUpstream::Unknown;
            }
            Remedy::BaseBackup => {
                cx.warn("PostgreSQL is still not streaming after a restart");
                self.directory.mark_unusable(cx.now);
                self.state.forget_stall();
            }
            Remedy::StepDown(why) => {
                let why = format!("{}: {}", why.symptom, why.details.unwrap_or_default());
                self.propose(self.end_epoch(EndReason::PostgresFailed(why), cx), cx);
            }
        }
    }

    /// Returns the details of the symptom if it has lasted longer than `limit`.
    fn overdue(
        &self,
        symptom: Symptom,
        since: Moment,
        limit: Duration,
        cx: &Context,
    ) -> Option<Overdue> {
        if !limit.is_zero() && cx.now.since(since) <= limit {
            return None;
        }
        Some(Overdue { symptom, limit, details: self.details_of(symptom, cx) })
    }

    /// Kills the server without a grace period. This is used when waiting would not help.
    fn kill_now(&self, symptom: Symptom, cx: &Context) -> Remedy {
        let details = self.details_of(symptom, cx);
        Remedy::Kill(Overdue { symptom, limit: Duration::ZERO, details })
    }

    fn unobservable_for(&self, limit: Duration, cx: &Context) -> Option<Overdue> {
        self.overdue(Symptom::Unobservable, self.postgres.failing_since()?, limit, cx)
    }

    fn primary_overdue(&self, cx: &Context) -> Option<Overdue> {
        let since = self.state.primary()?.down_since?;
        self.overdue(Symptom::PrimaryDown, since, self.restart_limit(cx), cx)
    }

    /// Describes the underlying error if the symptom has one. Otherwise, describes the operation
    /// that will be interrupted.
    fn details_of(&self, symptom: Symptom, cx: &Context) -> Option<String> {
        if symptom == Symptom::Unobservable {
            self.postgres.why_unobservable(cx.now).map(ToString::to_string)
        } else if symptom == Symptom::NoLogin {
            self.checks.dead_login().map(|(_, why)| why.into())
        } else {
            self.operation().map(Operation::to_string)
        }
    }

    fn restart_backoff(&self, initial: Duration) -> Duration {
        initial * (1 << self.state.restarts().min(DOUBLINGS_MAX))
    }

    fn is_starting_primary(&self) -> bool {
        matches!(self.operation(), Some(Operation::Start(StartMode::Primary { .. })))
    }

    /// A pending purge takes priority over remedies, because the next base backup may need the disk
    /// space.
    fn may_intervene(&self, cx: &Context) -> bool {
        self.is_free(cx) && !self.is_requested(MemberRequest::Purge)
    }

    /// Whether the agent can intervene now. This requires a current observation, and the observed
    /// server must be managed by this agent.
    fn is_supervising(&self, cx: &Context) -> bool {
        let Some(seen) = self.postgres.current() else { return false };
        if !self.may_intervene(cx) || self.postgres.trusted(cx.now).is_none() {
            return false;
        }
        if cx.is_elected() {
            return self.has_lease(cx) && seen.is_usable() && !self.has_other_system_id(cx);
        }
        cx.control.keeps_data(cx.me) && cx.epoch().0 > 0 && !self.is_of_other_cluster(cx)
    }

    /// A new member's data directory may hold an unrelated database, and we must never stop that
    /// database's server.
    fn may_restart_unobserved(&self, cx: &Context) -> bool {
        (self.postgres.last().is_some() || !cx.control.joining.contains(&cx.me))
            && cx.control.keeps_data(cx.me)
            && cx.control.has_had_primary()
            && !self.is_of_other_cluster(cx)
            && cx.rules.stop_unobservable_standby()
    }

    /// Whether this standby could be confirming commits. That is possible if it shows no damage and
    /// may be following the current primary.
    fn may_confirm_commits(&self, cx: &Context) -> bool {
        let Some(standby) = self.state.standby() else { return false };
        let may_follow = match &self.instructions.upstream {
            ConfiguredUpstream::Primary(upstream) => {
                Some(upstream.node) == cx.control.elected.primary && upstream.epoch == cx.epoch()
            }
            ConfiguredUpstream::Unknown => true,
            ConfiguredUpstream::None => false,
        };
        may_follow && !standby.stream.sees_damage
    }

    /// Whether an operator's reinit or restart supersedes the running operation.
    fn is_overruled(&self, cx: &Context) -> bool {
        let Some(operation) = self.operation() else { return false };
        let starts_standby = matches!(operation, Operation::Start(StartMode::Standby { .. }));
        let yields_to_reinit = starts_standby || matches!(operation, Operation::Rewind(_));
        let yields_to_restart = starts_standby || matches!(operation, Operation::BaseBackup(_));
        (yields_to_reinit && self.is_reinitialize_due(cx))
            || (yields_to_restart && self.is_requested(MemberRequest::Restart))
    }

    /// Whether a standby is starting up but can no longer get the WAL that it needs. Either its
    /// upstream is no longer the primary, or the upstream is refusing to stream.
    fn has_lost_upstream(&self, cx: &Context) -> bool {
        let Some(running) = &self.running else { return false };
        let has_changed = cx.control.has_no_primary() || cx.epoch() != running.epoch;
        matches!(running.operation, Operation::Start(StartMode::Standby { upstream: Some(_) }))
            && (has_changed || self.permanent_refusal().is_some())
    }
}
