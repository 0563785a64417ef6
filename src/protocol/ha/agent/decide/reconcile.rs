//! The next step towards what this member's PostgreSQL should be: a pure function of the control
//! state, the agent's memory and the last observation. [`super::primary`] and [`super::standby`]
//! have the steps of the two roles.
//!
//! These steps never kill PostgreSQL. Where they wait, [`super::remedies`] limits the wait.

use std::time::Duration;

use crate::control::{Command, MemberKind, Writes};
use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::Epoch;
use crate::postgres::{Observation, Process, ReplayHold, Side, StartMode, StopMode};

use super::standby::{base_backup, primary_as_upstream};
use super::stop::StopReason;
use super::switchover::RESTART_POSTPONED;
use crate::ha::action::Operation;
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::agent::role_state::RoleState;
use crate::ha::agent::{Agent, FAILOVER_POSTPONES};
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

/// Wait for the last step of a failover, which usually takes a few milliseconds.
pub(super) const OBSERVE_AT_ONCE: NextStep = NextStep::Observe(Duration::from_millis(4));
/// Wait while clients or an operator wait, too.
pub(super) const OBSERVE_SOON: NextStep = NextStep::Observe(Duration::from_millis(20));
/// Wait while nobody else does.
pub(super) const OBSERVE_LATER: NextStep = NextStep::Observe(Duration::from_millis(100));
/// Start a standby without an upstream.
pub(super) const START_DETACHED: NextStep =
    NextStep::Run(Operation::Start(StartMode::Standby { upstream: None }));

/// The next step.
#[derive(Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "it is returned, and never stored")]
pub(super) enum NextStep {
    /// Everything is as it should be.
    Nothing,
    /// Wait for PostgreSQL, and observe it again after this pause.
    Observe(Duration),
    /// Run an operation on PostgreSQL, other than a stop.
    Run(Operation),
    /// Shut PostgreSQL down cleanly.
    ShutDown(StopReason),
    /// Propose a change of the control state.
    Propose(Command),
    /// Ask a Raft leader with a quorum whether this member's control state is current.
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
    /// An observation that shows the effect of every earlier operation.
    pub(super) seen: &'a Observation,
}

impl Agent {
    /// The next step. `None` while an operation is in progress, and until an observation shows the
    /// effect of the last one.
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
        if !self.standing_allows(operation, cx) {
            return Some(NextStep::Nothing);
        }
        (!self.gives_way_to_failover(operation, cx)).then_some(step)
    }

    /// Whether PostgreSQL is up, and the next step would only be to wait.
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
            // The first question is sent at once, the next ones with the regular heartbeats.
            NextStep::ConfirmControlState if has_asked => {}
            NextStep::ConfirmControlState => self.send_heartbeat(cx),
        }
    }

    /// An operator's requests work in every state. A remedy stops the server for them.
    fn step_without_observation(&self, cx: &Context) -> Option<NextStep> {
        if self.is_requested(MemberRequest::Purge) {
            return Some(NextStep::Run(Operation::Purge));
        }
        if !self.is_reinitialise_due(cx) {
            return None;
        }
        let primary = primary_as_upstream(cx)?;
        if !self.leader.is_current(cx) {
            return Some(NextStep::ConfirmControlState);
        }
        self.postgres.is_stopped.then(|| NextStep::Run(base_backup(primary, cx)))
    }

    /// Every login costs the new primary time. So a member that is not needed for the first commit
    /// waits until clients can write again, or until a limit has passed since the election.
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
            // It only begins here, and the next base backup may need the space.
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
        // Parameters and restarts come after all other steps, but before a start, so that it uses
        // the new parameters.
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
                "the data directory belongs to another cluster; move it away, and this member gets \
                 a base backup"
                    .into(),
            ),
            RoleState::Standby(state) => self.as_standby(state),
            RoleState::Electing(_) => self.during_election(),
        }
    }

    /// This node is not a member: not any more, or not yet.
    fn as_non_member(&self) -> NextStep {
        let was_removed = self.cx.control.removed_members.contains(&self.cx.me);
        let is_running = !self.seen.process.is_down();
        match (was_removed, is_running) {
            (true, true) if self.agent.is_of_other_cluster(self.cx) => NextStep::Nothing,
            (true, true) => NextStep::ShutDown(StopReason::Removed),
            (true, false) => {
                NextStep::NeedsOperator("this node was removed from the cluster".into())
            }
            // An operator who is about to add this member should see the problem first.
            (false, _) => self.before_bootstrap(),
        }
    }

    fn before_bootstrap(&self) -> NextStep {
        // Until the bootstrap, the control state does not name the database to take over.
        let is_early = self.seen.is_adopted && self.cx.control.cluster.is_empty();
        if self.seen.system_id.is_some()
            && self.seen.system_id != self.cx.control.system_id
            && !is_early
        {
            return NextStep::NeedsOperator(
                "the data directory holds a database of another origin; create the cluster from it \
                 (`pg_replica adopt`), or empty the directory"
                    .into(),
            );
        }
        // The first election compares the adopted copies, and a standby knows its end once it runs.
        let is_compared = self.agent.has_adopted_copy() && self.cx.control.keeps_data(self.cx.me);
        if is_compared { self.detach_or_recover() } else { NextStep::Nothing }
    }

    /// No primary is elected. The standby detaches first and reports afterwards, so that no
    /// election relies on a WAL position that still changes.
    pub(super) fn during_election(&self) -> NextStep {
        match self.seen.process {
            Process::Hung | Process::Starting | Process::Stopping => OBSERVE_LATER,
            Process::Up | Process::Down { .. } => self.detach_or_recover(),
        }
    }

    pub(super) fn detach_or_recover(&self) -> NextStep {
        if let Some(why) = self.seen.damage() {
            return NextStep::NeedsOperator(diagnostic!(
                "{}; this member takes a base backup as soon as another one is primary",
                why
            ));
        }
        if self.seen.process.is_down() && self.needs_crash_recovery() {
            return START_DETACHED;
        }
        self.detach_if_attached()
    }

    pub(super) fn detach_if_attached(&self) -> NextStep {
        let is_standby = self.seen.process == Process::Up && self.seen.side == Side::Standby;
        if is_standby && self.may_receive() && self.cx.rules.detach_before_election() {
            return NextStep::Run(Operation::Detach);
        }
        NextStep::Nothing
    }

    pub(super) fn may_receive(&self) -> bool {
        self.agent.may_receive(self.seen, self.cx)
    }

    /// Whether only a start can tell where the WAL ends, and a start without an upstream is enough.
    /// An unmanaged directory is replaced, so its end does not matter.
    fn needs_crash_recovery(&self) -> bool {
        let will_be_kept = !self.agent.is_unmanaged();
        will_be_kept && self.seen.is_usable() && self.seen.flush_lsn.is_none() && self.seen.complete
    }

    /// PostgreSQL starts a WAL receiver, and knows where its WAL ends after a start, only when it
    /// has replayed all its WAL. A pause, a delay or a query may hold that up for good. They give
    /// way on a member that may become primary, because commits and elections wait for it.
    fn must_release_replay(&self) -> bool {
        let is_held = self.seen.replay_hold.is_some() && self.seen.receiver.is_none();
        let has_upstream =
            matches!(self.agent.instructions.upstream, ConfiguredUpstream::Primary(..));
        // The replay may wait for a lock on a catalog, and then the promotion's own queries would.
        let is_query = self.seen.replay_hold == Some(ReplayHold::Query);
        let is_asked = self.cx.control.has_no_primary() || self.must_prove_wal();
        let election_waits = is_asked && (self.seen.flush_lsn.is_none() || is_query);
        is_held
            && (has_upstream || election_waits)
            && self.cx.control.is_candidate(self.cx.me)
            && self.cx.rules.release_replay_for_receiver()
    }

    /// The cluster's parameters, and a reload or restart that an operator has requested.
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
        let wanted = &*self.cx.control.parameters_of(self.cx.me);
        let rejected = self.agent.rejected_parameters.as_ref();
        let rejected = rejected.is_some_and(|(rejected, _)| rejected == wanted);
        let changed = self.seen.parameters != *wanted && !rejected;
        if changed || self.agent.is_requested(MemberRequest::Reload) {
            return Some(NextStep::Run(Operation::SetParameters(wanted.clone())));
        }
        let restart =
            self.agent.is_requested(MemberRequest::Restart) && self.seen.process == Process::Up;
        restart.then(|| self.shut_down_after_checkpoint(StopReason::Restart))
    }
}
