//! Starts operations on PostgreSQL and handles their outcomes.

use std::time::Duration;

use crate::control::{Command, EndReason};
use crate::diagnostic;
use crate::diagnostic::{Diagnostic, ToDiagnostic};
use crate::ids::{ActionId, Epoch, Moment};
use crate::postgres::{Outcome, PostgresError, Process, ServerRole, StartMode, UpgradeWork};

use super::Agent;
use super::decide::limits::{COPY_BACKOFF, QUICK_COPIES_MAX, max_backoff};
use super::decide::stop::StopReason;
use super::knowledge::continuity::Continuity;
use super::role_state::RoleState;
use crate::ha::action::{Action, Operation};
use crate::ha::context::Context;
use crate::ha::core::{PROPOSAL_LIMIT, RETRY_MIN};
use crate::ha::event::{MemberRequest, OperationResult};

/// After this many crashes within [`CRASH_WINDOW`], elections stop waiting for this member's server
/// to recover.
const CRASHES_MAX: usize = 3;
const CRASH_WINDOW: Duration = Duration::from_mins(1);

#[derive(Clone, Debug)]
pub(crate) struct RunningOperation {
    pub(crate) id: ActionId,
    /// The epoch in which the operation was started.
    pub(super) epoch: Epoch,
    pub(super) operation: Operation,
    /// Set if the operation is a stop.
    pub(super) stop_reason: Option<StopReason>,
    pub(super) since: Moment,
}

/// The backoff after failed operations.
#[derive(Debug, Default)]
pub(super) struct Retry {
    /// The number of consecutive failures.
    pub(super) failures: u32,
    /// How many times `pg_basebackup` has failed since the data directory was last replaced.
    failed_copies: u32,
    /// The earliest time for the next operation.
    pub(super) at: Moment,
    /// The earliest time at which another kill may be attempted.
    pub(super) stop_at: Moment,
    /// The most recent restarts of a crashed primary, newest first.
    crashes: [Option<Moment>; CRASHES_MAX],
}

impl Retry {
    fn back_off(&mut self, operation: &Operation, why: &PostgresError, now: Moment) {
        if matches!(operation, Operation::Stop(_)) {
            // Failed stops do not lengthen the backoff of later operations.
            self.stop_at = now + max_backoff(operation);
            self.at = self.stop_at;
            return;
        }
        self.failures = self.failures.saturating_add(1);
        let backoff = RETRY_MIN * 2u32.saturating_pow(self.failures.min(8) - 1);
        self.at = now + backoff.min(max_backoff(operation));
        if matches!(why, PostgresError::CopyFailed(_)) {
            self.failed_copies = self.failed_copies.saturating_add(1);
            if self.failed_copies >= QUICK_COPIES_MAX {
                self.at = now + COPY_BACKOFF;
            }
        }
    }

    pub(super) fn keeps_crashing(&self, now: Moment) -> bool {
        self.crashes.iter().all(|at| at.is_some_and(|at| now.since(at) < CRASH_WINDOW))
    }
}

impl Agent {
    pub(super) fn begin(
        &mut self,
        operation: Operation,
        stop_reason: Option<StopReason>,
        cx: &mut Context,
    ) {
        let id = cx.next_action_id();
        let epoch = cx.epoch();
        let since = cx.now;
        let restarts_crashed_primary =
            matches!(operation, Operation::Start(StartMode::Standby { .. }))
                && cx.control.elected.end_reason == Some(EndReason::PostgresStopped)
                && self.postgres.last().is_some_and(|seen| seen.role == ServerRole::Primary);
        if restarts_crashed_primary {
            self.retry.crashes.rotate_right(1);
            self.retry.crashes[0] = Some(since);
        }
        if operation.replaces_data() {
            self.announce_replacement(matches!(operation, Operation::BaseBackup(_)), cx);
        }
        self.leader.asks_for_version = false;
        self.instructions.begin(&operation, epoch);
        cx.actions.push(Action::Postgres { id, epoch, operation: operation.clone() });
        self.running = Some(RunningOperation { id, epoch, operation, stop_reason, since });
    }

    pub(crate) fn on_operation_done(
        &mut self,
        id: ActionId,
        outcome: Outcome<OperationResult>,
        cx: &mut Context,
    ) {
        // A stop may have preempted this operation.
        let Some(ended) = self.running.take_if(|running| running.id == id) else { return };
        if ended.operation.makes_primary() {
            self.instructions.note_promotion_outcome(outcome == Outcome::Unknown);
        }
        match outcome {
            Outcome::Done(result) => self.on_success(&ended, result, cx),
            Outcome::Failed(why) => self.on_failure(&ended.operation, &why, cx),
            Outcome::Unknown => {
                let why = PostgresError::Unknown("the operation was interrupted".into());
                self.on_failure(&ended.operation, &why, cx);
            }
        }
        self.observe_again(cx);
    }

    fn on_success(&mut self, ended: &RunningOperation, result: OperationResult, cx: &mut Context) {
        self.retry.failures = 0;
        self.problem = None;
        self.instructions.succeed(&ended.operation);
        if ended.operation.replaces_data() {
            self.directory.note_replaced();
            self.retry.failed_copies = 0;
            self.forget_refusal();
            self.continuity = Continuity::default();
        }
        match &ended.operation {
            Operation::BaseBackup(_) => {
                if let RoleState::Standby(standby) = &mut self.state {
                    standby.stream.note_base_backup();
                }
                self.member_requests.remove(&MemberRequest::Reinitialize);
            }
            Operation::Start(how) => {
                self.directory.shutdown_interrupted = false;
                if let StartMode::Primary { epoch, .. } = how {
                    self.pass_lease_to_fence(*epoch, cx);
                }
            }
            Operation::Promote(sync) => self.pass_lease_to_fence(sync.epoch, cx),
            Operation::Stop(_) => self.note_stopped(cx.now),
            Operation::Purge => {
                self.member_requests.remove(&MemberRequest::Purge);
            }
            Operation::Checkpoint => self.checkpoint_since = Some(ended.since),
            Operation::SetParameters(_) => {
                self.rejected_parameters = None;
                self.member_requests.remove(&MemberRequest::Reload);
            }
            Operation::Initdb(_)
            | Operation::Rewind(_)
            | Operation::Upgrade(_)
            | Operation::Follow(_)
            | Operation::Detach
            | Operation::SetSyncStandbys(_)
            | Operation::ReleaseReplay
            | Operation::AcceptClients => {}
        }
        if let OperationResult::Rewound(report) = result {
            let from = report.diverged_from;
            let to = report.diverged_to;
            let retained = if from < to {
                format!("; its diverged WAL, up to {to}, was retained")
            } else {
                String::new()
            };
            cx.log(format!("rewound the data directory to {from}{retained}"));
        }
    }

    /// Called after PostgreSQL has been stopped and all its processes have exited.
    fn note_stopped(&mut self, now: Moment) {
        if self.postgres.is(Process::Hung)
            && let RoleState::Primary(primary) = &mut self.state
            && primary.down_since.is_some()
        {
            // The restart timeout starts now, because the hung server had to be killed before it
            // could be restarted.
            primary.down_since = Some(now);
        }
        self.postgres.note_stopped();
        self.member_requests.remove(&MemberRequest::Restart);
        self.checks.forget();
        self.checkpoint_since = None;
    }

    fn on_failure(&mut self, operation: &Operation, why: &PostgresError, cx: &mut Context) {
        self.retry.back_off(operation, why, cx.now);
        cx.review_agent_at(self.retry.at);
        if *operation == Operation::Checkpoint {
            // The checkpoint is only an optimization, so go ahead with the shutdown.
            self.checkpoint_since = Some(cx.now);
        }
        self.step_down_if_unable_to_open(why, cx);
        let is_permanent = !why.is_transient();
        if is_permanent && let Operation::SetParameters(parameters) = operation {
            let why = diagnostic!("PostgreSQL rejected a cluster parameter: {}", why);
            self.member_requests.remove(&MemberRequest::Reload);
            self.rejected_parameters = Some((parameters.clone(), why));
        }
        if is_permanent
            && matches!(operation, Operation::Promote(sync) if sync.epoch == cx.epoch())
            && let RoleState::Primary(primary) = &mut self.state
        {
            primary.refused_promotion = Some(why.to_diagnostic().to_string());
        }
        if is_permanent && operation.tests_directory() {
            // This happens, for example, if the WAL needed to reach consistency has been removed.
            self.directory.note_permanent_failure(cx.now);
        }
        if matches!(why, PostgresError::RewindFailed(_)) && cx.rules.give_up_failing_rewind() {
            self.directory.note_failed_rewind(cx.now);
        }
        if matches!(why, PostgresError::Disk(_)) {
            self.directory.clear_suspicion();
            self.state.forget_stall();
        }
        if is_permanent && let Operation::Upgrade(UpgradeWork::Relink(_, new)) = operation {
            self.directory.cannot_relink = Some(*new);
        }
        let retry_ms = self.retry.at.since(cx.now).as_millis();
        let sentence = diagnostic!("{} failed: {}", Diagnostic::public(operation), why);
        // Log only new errors, because the same one can recur for hours, for example on a full
        // disk.
        let is_new = !self.problem.as_ref().is_some_and(|last| words(last).eq(words(&sentence)));
        let starts_long_backoff = matches!(why, PostgresError::CopyFailed(_))
            && self.retry.failed_copies == QUICK_COPIES_MAX;
        if is_new || starts_long_backoff {
            cx.warn(format!("{}; next attempt in {retry_ms} ms", sentence.reveal()));
        }
        self.problem = Some(sentence);
    }

    pub(super) fn propose(&mut self, command: Command, cx: &mut Context) {
        if self.proposal.is_some_and(|(_, at)| cx.now.since(at) < PROPOSAL_LIMIT) {
            return;
        }
        let id = cx.next_action_id();
        self.proposal = Some((id, cx.now));
        cx.review_agent_at(cx.now + PROPOSAL_LIMIT);
        let command = Box::new(command);
        cx.actions.push(Action::Propose { id, through_leader: true, command });
    }

    /// Handles the result of the agent's proposal. Results of the coordinator's proposals are
    /// ignored.
    pub(crate) fn on_proposed(&mut self, id: ActionId, next_review: Moment, cx: &mut Context) {
        if self.proposal.take_if(|(known, _)| *known == id).is_some() {
            self.retry.at = next_review;
            cx.review_agent_at(next_review);
        }
    }
}

/// Strips the numbers from an error message, so that repeats can be recognized. Figures such as the
/// free disk space change on every attempt.
fn words(sentence: &Diagnostic) -> impl Iterator<Item = &str> {
    sentence.reveal().split(' ').filter(|word| word.parse::<u64>().is_err())
}
