//! Starting operations on PostgreSQL, and what follows from their outcomes.

use std::time::Duration;

use crate::ids::{ActionId, Moment};
use crate::postgres::{Outcome, PostgresError, Side, StartMode, StopMode};

use super::decide::fencing::must_fence;
use super::decide::reconcile::{NextStep, Situation, switchover_from};
use super::knowledge::continuity::Continuity;
use super::{FAILOVER_POSTPONES, RunningOperation};
use crate::control::{Command, EndReason, Writes};
use crate::ha::action::{Action, Operation};
use crate::ha::core::{Core, PROPOSAL_LIMIT, PendingProposal, RETRY_MIN};
use crate::ha::event::{OperationResult, OperatorRequest};
use crate::ha::timers::Timer;

/// The longest wait after failures. The wait begins with [`RETRY_MIN`] and doubles.
const RETRY_MAX: Duration = Duration::from_secs(3);
/// The same for a change of the synchronous standbys. It costs little, and commits may wait for it.
const RETRY_SYNC_MAX: Duration = Duration::from_secs(1);
/// The wait after a failed stop. It is short, because the PostgreSQL that must be stopped may still
/// accept writes, and long enough to handle other events in between.
const RETRY_STOP: Duration = Duration::from_millis(50);

impl Core {
    /// First stops what must be stopped. Then, if no operation is in progress, starts the next one
    /// that PostgreSQL needs.
    pub(in crate::ha) fn review_agent(&mut self, actions: &mut Vec<Action>) {
        self.note_availability();
        self.note_stall();
        let fence = must_fence(&self.agent, self.me, &self.control, self.now, self.rules);
        let why_stop = fence
            .map(|why| format!("fencing PostgreSQL: {why}"))
            .or_else(|| self.why_interrupt())
            .or_else(|| self.why_stop_unobservable())
            .or_else(|| self.why_restart_without_logins());
        if let Some(why) = why_stop {
            if self.now >= self.agent.retry.stop_at {
                actions.push(Action::Log(why));
                self.start_operation(Operation::Stop(StopMode::Immediate), actions);
            }
            return;
        }
        if self.agent.running.is_some() || self.now < self.agent.retry.at {
            return;
        }
        if let Some(command) = self.step_down_unobservable() {
            self.propose(command, actions);
            return;
        }
        if !self.is_stop_planned() {
            self.agent.checkpoint_since = None;
        }
        let Some(next) = self.next_step(actions) else { return };
        let next = self.within_standing(next);
        let asks_for_version = next == NextStep::ConfirmControlState;
        let asked = std::mem::replace(&mut self.agent.leader.asks_for_version, asks_for_version);
        match next {
            NextStep::Nothing => self.agent.problem = None,
            NextStep::Observe { after } => {
                self.timers.set_no_later(Timer::AgentReview, self.now + after);
            }
            NextStep::Run(Operation::Follow(_)) if self.gives_way_to_failover() => {}
            NextStep::Run(operation) => self.start_operation(operation, actions),
            NextStep::Propose(command) => self.propose(command, actions),
            NextStep::NeedsOperator(problem) => self.agent.problem = Some(problem),
            // The first question is sent at once, the next ones with the regular heartbeats.
            NextStep::ConfirmControlState if asked => {}
            NextStep::ConfirmControlState => self.send_heartbeat(actions),
        }
    }

    /// `None` until an observation shows the effect of the last operation.
    fn next_step(&mut self, actions: &mut Vec<Action>) -> Option<NextStep> {
        if self.agent.postgres.why_unobservable(self.now).is_some() {
            return self.step_unobserved(actions);
        }
        let may_restart = self.agent.retry.may_restart(self.now);
        let situation = Situation {
            me: self.me,
            now: self.now,
            control: &self.control,
            agent: &self.agent,
            seen: self.agent.postgres.current()?,
            may_restart,
            rules: self.rules,
        };
        let next = situation.next_step();
        let waits = matches!(next, NextStep::Nothing | NextStep::Observe { .. });
        Some(waits.then(|| self.step_if_stalled(actions)).flatten().unwrap_or(next))
    }

    /// Every login costs the new primary time. So a member without a vote connects only when
    /// clients can write again, or when [`FAILOVER_POSTPONES`] has passed since the election.
    fn gives_way_to_failover(&self) -> bool {
        self.control.has_no_vote(self.me)
            && matches!(self.control.writes, Writes::Stopped { .. })
            && self.now.since(self.agent.epoch_since) < FAILOVER_POSTPONES
    }

    /// Whether PostgreSQL is to be shut down by a switchover or an operator's request.
    fn is_stop_planned(&self) -> bool {
        switchover_from(&self.control, self.control.elected.epoch).is_some()
            || self.agent.operator_requests.contains(&OperatorRequest::Restart)
    }

    fn start_operation(&mut self, operation: Operation, actions: &mut Vec<Action>) {
        let id = self.next_action_id();
        let epoch = self.control.elected.epoch;
        match &operation {
            Operation::Start(StartMode::Standby { .. }) => {
                let has_crashed = self.control.elected.end_reason
                    == Some(EndReason::PostgresStopped)
                    && self.agent.postgres.last().is_some_and(|seen| seen.side == Side::Primary);
                self.agent.retry.crashes.extend(has_crashed.then_some(self.now));
            }
            Operation::Stop(StopMode::Fast) => {
                let limit = Duration::from_millis(self.control.settings.timing.stop_ms);
                self.timers.set_no_later(Timer::AgentReview, self.now + limit);
            }
            Operation::Stop(StopMode::Immediate) => {
                if matches!(self.agent.operation(), Some(Operation::Initdb(_))) {
                    self.agent.refused_promotion = Some((epoch, "initdb made no progress".into()));
                }
                self.agent.note_interrupted_shutdown();
            }
            Operation::BaseBackup(_) => self.announce_replacement(true, actions),
            Operation::Rewind(_) => self.announce_replacement(false, actions),
            Operation::Initdb(_)
            | Operation::Start(StartMode::Primary { .. })
            | Operation::Promote(_)
            | Operation::Follow(_)
            | Operation::Detach
            | Operation::SetSyncStandbys(_)
            | Operation::Checkpoint
            | Operation::ReleaseReplay
            | Operation::AcceptClients
            | Operation::SetParameters(_)
            | Operation::Purge => {}
        }
        self.agent.instructions.begin(&operation, epoch);
        let running = RunningOperation { id, epoch, operation: operation.clone(), since: self.now };
        self.agent.running = Some(running);
        actions.push(Action::Postgres { id, epoch, operation });
    }

    pub(in crate::ha) fn on_operation_done(
        &mut self,
        id: ActionId,
        outcome: Outcome<OperationResult>,
        actions: &mut Vec<Action>,
    ) {
        // A stop may have replaced this operation.
        let ended = self.agent.running.take_if(|running| running.id == id);
        let Some(ended) = ended else { return };
        self.agent.postgres.outdated_before = self.now;
        if ended.operation.makes_primary() {
            self.agent.instructions.note_promotion_outcome(outcome == Outcome::Unknown);
        }
        match outcome {
            Outcome::Done(result) => self.on_success(&ended, result, actions),
            Outcome::Failed(why) => self.on_failure(&ended.operation, &why, actions),
            Outcome::Unknown => {
                let why = PostgresError::Unknown("the operation was interrupted".into());
                self.on_failure(&ended.operation, &why, actions);
            }
        }
        self.observe(actions);
    }

    fn on_success(
        &mut self,
        ended: &RunningOperation,
        result: OperationResult,
        actions: &mut Vec<Action>,
    ) {
        let agent = &mut self.agent;
        agent.retry.failures = 0;
        agent.problem = None;
        agent.instructions.succeed(&ended.operation);
        match &ended.operation {
            Operation::BaseBackup(_) => {
                agent.directory.shutdown_interrupted = false;
                agent.directory.needs_base_backup = false;
                agent.waits.note_copy();
                agent.directory.note_replaced();
                agent.continuity = Continuity::default();
                agent.operator_requests.remove(&OperatorRequest::Reinitialise);
            }
            Operation::Rewind(_) => {
                agent.directory.shutdown_interrupted = false;
                agent.directory.note_replaced();
                agent.continuity = Continuity::default();
            }
            Operation::Start(how) => {
                agent.directory.shutdown_interrupted = false;
                if let StartMode::Primary { epoch, .. } = how {
                    self.rearm_guard(*epoch, actions);
                }
            }
            Operation::Promote(sync) => self.rearm_guard(sync.epoch, actions),
            Operation::Stop(_) => agent.note_stopped(self.now),
            Operation::Purge => {
                agent.operator_requests.remove(&OperatorRequest::Purge);
            }
            Operation::Checkpoint => agent.checkpoint_since = Some(ended.since),
            Operation::SetParameters(_) => {
                agent.rejected_parameters = None;
                agent.operator_requests.remove(&OperatorRequest::Reload);
            }
            Operation::Initdb(_)
            | Operation::Follow(_)
            | Operation::Detach
            | Operation::SetSyncStandbys(_)
            | Operation::ReleaseReplay
            | Operation::AcceptClients => {}
        }
        if let OperationResult::Rewound(report) = result {
            let (from, to) = (report.diverged_from, report.diverged_to);
            let aside = if from < to {
                format!("; its own WAL from there to {to} was moved aside")
            } else {
                String::new()
            };
            actions.push(Action::Log(format!("rewound the data directory to {from}{aside}")));
        }
    }

    fn on_failure(
        &mut self,
        operation: &Operation,
        why: &PostgresError,
        actions: &mut Vec<Action>,
    ) {
        let agent = &mut self.agent;
        if matches!(operation, Operation::Stop(_)) {
            // Failed stops do not delay the operations after them.
            agent.retry.stop_at = self.now + RETRY_STOP;
            agent.retry.at = agent.retry.stop_at;
        } else {
            agent.retry.failures = agent.retry.failures.saturating_add(1);
            let wait = RETRY_MIN * 2u32.saturating_pow(agent.retry.failures.min(8) - 1);
            let is_sync = matches!(operation, Operation::SetSyncStandbys(_));
            agent.retry.at = self.now + wait.min(if is_sync { RETRY_SYNC_MAX } else { RETRY_MAX });
        }
        self.timers.set_no_later(Timer::AgentReview, agent.retry.at);
        if *operation == Operation::Checkpoint {
            // The shutdown can do without it.
            agent.checkpoint_since = Some(self.now);
        }
        let is_permanent = !why.is_transient();
        if let (true, Operation::SetParameters(parameters)) = (is_permanent, operation) {
            let why = format!(
                "PostgreSQL refused the cluster's parameters, and keeps its earlier ones: {why}; \
                 correct them with `pg_replica config set`, or repair this host and run \
                 `pg_replica reload {}`",
                self.me
            );
            agent.operator_requests.remove(&OperatorRequest::Reload);
            agent.rejected_parameters = Some((parameters.clone(), why));
        }
        if let (true, Operation::Promote(sync)) = (is_permanent, operation) {
            agent.refused_promotion = Some((sync.epoch, why.to_string()));
        }
        let is_standby =
            matches!(operation, Operation::Rewind(_) | Operation::Start(StartMode::Standby { .. }));
        if is_permanent && is_standby {
            // For example, WAL is gone that the directory needs to become consistent.
            agent.directory.needs_base_backup = true;
        }
        let retry_ms = agent.retry.at.since(self.now).as_millis();
        let sentence = format!("{operation} failed: {why}");
        // The same failure may come again for hours, for example while a disk is full.
        if agent.problem.as_ref() != Some(&sentence) {
            actions.push(Action::Log(format!("{sentence}; next attempt in {retry_ms} ms")));
        }
        agent.problem = Some(sentence);
    }

    fn propose(&mut self, command: Command, actions: &mut Vec<Action>) {
        if self.agent.proposal.is_some_and(|proposal| proposal.is_pending(self.now)) {
            return;
        }
        let id = self.next_action_id();
        self.agent.proposal = Some(PendingProposal { id, at: self.now });
        self.timers.set_no_later(Timer::AgentReview, self.now + PROPOSAL_LIMIT);
        let command = Box::new(command);
        actions.push(Action::Propose { id, through_leader: true, command });
    }

    /// The end of a proposal of the agent, if it was one.
    pub(in crate::ha) fn on_agent_proposal(&mut self, id: ActionId, next_review: Moment) {
        if self.agent.proposal.take_if(|proposal| proposal.id == id).is_some() {
            self.agent.retry.at = next_review;
            self.timers.set_no_later(Timer::AgentReview, next_review);
        }
    }
}
