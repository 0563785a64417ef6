//! Computes the next step toward the desired state of PostgreSQL, as a pure function of the
//! control state, the agent's state and the last observation. The role-specific steps are in
//! [`super::primary`] and [`super::standby`].
//!
//! These steps never kill PostgreSQL. Every wait is subject to a timeout in [`super::remedies`].

use std::time::Duration;

use crate::control::{Command, MemberKind, Writes};
use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::Epoch;
use crate::postgres::{Observation, Process, ReplayHold, ServerRole, StartMode, StopMode};

use super::standby::{base_backup, primary_as_upstream};
use super::stop::StopReason;
use super::switchover::RESTART_POSTPONED;
use crate::ha::action::Operation;
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::agent::role_state::RoleState;
use crate::ha::agent::{Agent, FAILOVER_POSTPONES};
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

/// The polling interval for the last step of a failover. That step usually takes a few
/// milliseconds.
pub(super) const OBSERVE_AT_ONCE: NextStep = NextStep::Observe(Duration::from_millis(4));
/// The polling interval when clients or an operator are waiting.
pub(super) const OBSERVE_SOON: NextStep = NextStep::Observe(Duration::from_millis(20));
/// The polling interval when nothing is urgent.
pub(super) const OBSERVE_LATER: NextStep = NextStep::Observe(Duration::from_millis(100));
/// Start a standby without an upstream.
pub(super) const START_DETACHED: NextStep =
    NextStep::Run(Operation::Start(StartMode::Standby { upstream: None }));

#[derive(Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "values are only returned, never stored")]
pub(super) enum NextStep {
    /// Everything is as it should be.
    Nothing,
    /// Wait for PostgreSQL, and observe it again after this pause.
    Observe(Duration),
    /// Run an operation on PostgreSQL. This variant is not used to stop the server.
    Run(Operation),
    /// Shut PostgreSQL down cleanly.
    ShutDown(StopReason),
    /// Propose a change to the control state.
    Propose(Command),
    /// Ask the Raft leader to confirm that this member's control state is current.
    ConfirmControlState,
    /// Nothing can be done until an operator solves this problem.
    NeedsOperator(Diagnostic),
}

impl NextStep {
    fn only_waits(&self) -> bool {
        matches!(self, Self::Nothing | Self::Observe(_))
    }
}

/// Everything that the decision depends on.
pub(super) struct Situation<'a> {
    pub(super) agent: &'a Agent,
    pub(super) cx: &'a Context,
    /// An observation taken after all earlier operations took effect.
    pub(super) seen: &'a Observation,
}

impl Agent {
    /// Returns `None` if an operation is running or its result has not been observed yet.
    pub(super) fn reconcile(&self, cx: &Context) -> Option<NextStep> {
        if !self.is_free(cx) {
            return None;
        }
        let step = match self.postgres.why_unobservable(cx.now) {
            Some(_) => self.step_without_observation(cx)?,
            None => Situation { agent: self, cx, seen: self.postgres.current()? }.next_step(),
        };
        if self.receives_as_clone(cx) {
            return Some(NextStep::Run(Operation::Detach));
        }
        let NextStep::Run(operation) = &step else { return Some(step) };
        if !self.identity_allows(operation, cx) {
            return Some(NextStep::Nothing);
        }
        (!self.gives_way_to_failover(operation, cx)).then_some(step)
    }

    /// Whether PostgreSQL is up and the agent has nothing to do but wait.
    pub(super) fn is_idle(&self, cx: &Context) -> bool {
        self.postgres.is(Process::Up) && self.reconcile(cx).is_some_and(|step| step.only_waits())
    }

    pub(super) fn take(&mut self, step: NextStep, cx: &mut Context) {
        let asks = step == NextStep::ConfirmControlState;
        let has_asked = std::mem::replace(&mut self.leader.asks_for_version, asks);
        match step {
            NextStep::Nothing => self.problem = None,
            NextStep::Observe(pause) => cx.review_agent_at(cx.now + pause),
            NextStep::Run(operation) => self.begin(operation, None, cx),
            NextStep::ShutDown(why) => self.stop(StopMode::Fast, why, cx),
            NextStep::Propose(command) => self.propose(command, cx),
            NextStep::NeedsOperator(what) => self.problem = Some(what),
            // Send the first request immediately. The regular heartbeats will repeat it.
            NextStep::ConfirmControlState if has_asked => {}
            NextStep::ConfirmControlState => self.send_heartbeat(cx),
        }
    }

    /// Purge and reinit must work even when PostgreSQL cannot be observed. If the server has to be
    /// stopped first, the `remedies` module takes care of that.
    fn step_without_observation(&self, cx: &Context) -> Option<NextStep> {
        if self.is_requested(MemberRequest::Purge) {
            return Some(NextStep::Run(Operation::Purge));
        }
        if !self.is_reinitialize_due(cx) {
            return None;
        }
        let primary = primary_as_upstream(cx)?;
        if !self.leader.is_current(cx) {
            return Some(NextStep::ConfirmControlState);
        }
        self.postgres.is_stopped.then(|| NextStep::Run(base_backup(primary, cx)))
    }

    /// Whether to postpone this operation because a failover is in progress. Every extra connection
    /// slows down the new primary at that point. If the primary can commit without this member, the
    /// member waits until writes resume or a timeout expires.
    fn gives_way_to_failover(&self, operation: &Operation, cx: &Context) -> bool {
        let limit = if matches!(operation, Operation::Follow(_)) && cx.control.has_no_vote(cx.me) {
            FAILOVER_POSTPONES
        } else if matches!(operation, Operation::Start(_)) && self.is_spare_old_primary(cx) {
            RESTART_POSTPONED
        } else {
            return false;
        };
        matches!(cx.control.writes, Writes::Stopped { .. })
            && cx.now.since(self.epoch_since) < limit
    }
}

impl Situation<'_> {
    fn next_step(&self) -> NextStep {
        if self.agent.is_requested(MemberRequest::Purge) {
            // Purge first, because the next base backup may need the space. The deletion runs in
            // the background, so it does not delay other steps.
            return NextStep::Run(Operation::Purge);
        }
        let next = self.step_for_role();
        if next.only_waits() && self.must_release_replay() {
            return NextStep::Run(Operation::ReleaseReplay);
        }
        if next.only_waits()
            && let Some(step) = self.check_or_clean_up()
        {
            return step;
        }
        // Parameter changes and restarts normally have the lowest priority. However, if the server
        // is about to start, apply the parameters first so that it comes up with the new values.
        let gives_way = next.only_waits() || matches!(next, NextStep::Run(Operation::Start(_)));
        if gives_way { self.maintenance().unwrap_or(next) } else { next }
    }

    fn step_for_role(&self) -> NextStep {
        let Some(member) = self.cx.control.members.get(&self.cx.me) else {
            return self.as_non_member();
        };
        if member.kind == MemberKind::Witness {
            return NextStep::Nothing;
        }
        if let Some(step) = self.step_for_upgrade() {
            return step;
        }
        if self.cx.epoch() == Epoch::default() {
            return self.before_bootstrap();
        }
        match &self.agent.state {
            RoleState::Primary(state) => self.as_elected_primary(state),
            _ if self.agent.is_of_other_cluster(self.cx) => NextStep::NeedsOperator(
                "the data directory belongs to another cluster; move it elsewhere so that this \
                 member can take a base backup"
                    .into(),
            ),
            RoleState::Standby(state) => self.as_standby(state),
            RoleState::Electing(_) => self.during_election(),
        }
    }

    /// The next step for a node that has been removed from the cluster or has not been added yet.
    fn as_non_member(&self) -> NextStep {
        let was_removed = self.cx.control.removed_members.contains(&self.cx.me);
        let is_running = !self.seen.process.is_down();
        match (was_removed, is_running) {
            (true, true) if self.agent.is_of_other_cluster(self.cx) => NextStep::Nothing,
            (true, true) => NextStep::ShutDown(StopReason::Removed),
            (true, false) => {
                NextStep::NeedsOperator("this member was removed from the cluster".into())
            }
            // Report any problem with the data directory now, before an operator adds this member.
            (false, _) => self.before_bootstrap(),
        }
    }

    fn before_bootstrap(&self) -> NextStep {
        // Before the bootstrap, the control state does not identify the database being adopted.
        let is_early = self.seen.is_adopted && self.cx.control.cluster.is_empty();
        if self.seen.system_id.is_some()
            && self.seen.system_id != self.cx.control.system_id
            && !is_early
        {
            return NextStep::NeedsOperator(
                "the data directory contains an unrelated database; create the cluster from that \
                 database (`pg_replica adopt`), or empty the directory"
                    .into(),
            );
        }
        // The first election compares the WAL positions of the adopted data directories. A standby
        // can report its position only while it is running.
        let is_compared = self.agent.has_adopted_copy() && self.cx.control.keeps_data(self.cx.me);
        if is_compared { self.detach_or_recover() } else { NextStep::Nothing }
    }

    /// A standby detaches before it reports, so that the election never relies on a WAL position
    /// that is still advancing.
    pub(super) fn during_election(&self) -> NextStep {
        match self.seen.process {
            Process::Hung | Process::Starting | Process::Stopping => OBSERVE_LATER,
            Process::Up | Process::Down { .. } => self.detach_or_recover(),
        }
    }

    pub(super) fn detach_or_recover(&self) -> NextStep {
        if let Some(why) = self.seen.damage() {
            return NextStep::NeedsOperator(diagnostic!(
                "{}; this member will take a base backup as soon as there is a primary",
                why
            ));
        }
        if self.seen.process.is_down() && self.needs_crash_recovery() {
            return START_DETACHED;
        }
        self.detach_if_attached()
    }

    pub(super) fn detach_if_attached(&self) -> NextStep {
        let is_standby = self.seen.process == Process::Up && self.seen.role == ServerRole::Standby;
        if is_standby && self.may_receive() && self.cx.rules.detach_before_election() {
            return NextStep::Run(Operation::Detach);
        }
        NextStep::Nothing
    }

    pub(super) fn may_receive(&self) -> bool {
        self.agent.may_receive(self.seen, self.cx)
    }

    /// Whether to start the server in order to find the end of its WAL. This works only if the
    /// server can start without an upstream. An unmanaged directory is skipped, because it will be
    /// replaced anyway.
    fn needs_crash_recovery(&self) -> bool {
        let will_be_kept = !self.agent.is_unmanaged();
        will_be_kept && self.seen.is_usable() && self.seen.flush_lsn.is_none() && self.seen.complete
    }

    /// Whether to unblock WAL replay. PostgreSQL does not start a WAL receiver until it has
    /// replayed all local WAL. A restarted server also has to finish that replay before it can
    /// report its WAL position. Replay can be blocked indefinitely by a pause, an apply delay or a
    /// conflicting query. On a failover candidate we override all three, because commits and
    /// elections may be waiting for this member.
    fn must_release_replay(&self) -> bool {
        let is_held = self.seen.replay_hold.is_some() && self.seen.receiver.is_none();
        let has_upstream =
            matches!(self.agent.instructions.upstream, ConfiguredUpstream::Primary(..));
        // Replay may be waiting for a catalog lock, and the same lock would block our queries
        // during a promotion.
        let is_query = self.seen.replay_hold == Some(ReplayHold::Query);
        let is_asked = self.cx.control.has_no_primary() || self.must_prove_wal();
        let election_waits = is_asked && (self.seen.flush_lsn.is_none() || is_query);
        is_held
            && (has_upstream || election_waits)
            && self.cx.control.is_candidate(self.cx.me)
            && self.cx.rules.release_replay_for_receiver()
    }

    /// Applies the cluster's parameters, and any reload or restart that an operator has requested.
    pub(super) fn maintenance(&self) -> Option<NextStep> {
        if !self.seen.is_usable() || self.seen.system_id != self.cx.control.system_id {
            return None;
        }
        match self.seen.process {
            Process::Up | Process::Down { .. } => {}
            Process::Starting if self.agent.is_requested(MemberRequest::Restart) => {
                return Some(NextStep::ShutDown(StopReason::Restart));
            }
            Process::Starting | Process::Stopping | Process::Hung => return None,
        }
        if !self.cx.rules.apply_cluster_parameters() {
            return None;
        }
        let has_changed = self.agent.has_new_parameters(self.seen, self.cx);
        if has_changed || self.agent.is_requested(MemberRequest::Reload) {
            let wanted = &*self.cx.control.parameters_of(self.cx.me);
            return Some(NextStep::Run(Operation::SetParameters(wanted.clone())));
        }
        let restart =
            self.agent.is_requested(MemberRequest::Restart) && self.seen.process == Process::Up;
        restart.then(|| self.shut_down_after_checkpoint(StopReason::Restart))
    }
}
