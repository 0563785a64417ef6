//! The next step towards what this member's PostgreSQL should be: a pure function of the control
//! state, the agent's memory and the last observation.
//!
//! The next step is decided again after every event. So a plan of several steps needs no memory:
//! each step follows from the state that the last one has reached.

use std::time::Duration;

use crate::control::{
    Command, ControlState, EndReason, Handover, HandoverKind, MemberKind, OrderOutcome,
};
use crate::ids::{CommandId, Epoch, Moment, NodeId};
use crate::postgres::{
    Observation, Process, ReplayHold, Side, StartMode, StopMode, SyncStandbys, Unusable, Upstream,
};
use crate::rules::Rules;

use super::fencing::is_of_other_cluster;
use super::rejoin::{Relation, Repair, compare};
use super::sources::{base_backup, upstream};
use super::timeouts::is_down_too_long;
use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::agent::knowledge::postgres_view::HUNG_LIMIT;
use crate::ha::event::OperatorRequest;

/// The pause before the next observation while clients or an operator wait for its result.
const OBSERVE_SOON: Duration = Duration::from_millis(20);
/// The same while nobody waits.
const OBSERVE_LATER: Duration = Duration::from_millis(100);

/// How long a checkpoint before a planned shutdown may make no progress. One sync may take seconds.
const STALLED_CHECKPOINT_LIMIT: Duration = Duration::from_secs(5);

/// The next step.
#[derive(Debug, PartialEq)]
pub(crate) enum NextStep {
    /// Everything is as it should be.
    Nothing,
    /// Wait for PostgreSQL and observe it again.
    Observe {
        /// The pause before the observation.
        after: Duration,
    },
    /// Run an operation on PostgreSQL.
    Run(Operation),
    /// Propose a change of the control state.
    Propose(Command),
    /// Ask a Raft leader with a quorum whether this member's control state is current.
    ConfirmControlState,
    /// Nothing can be done until an operator solves this problem.
    NeedsOperator(String),
}

impl NextStep {
    fn stop(how: StopMode) -> Self {
        Self::Run(Operation::Stop(how))
    }

    fn start_detached() -> Self {
        Self::Run(Operation::Start(StartMode::Standby { upstream: None }))
    }
}

/// Everything that the decision depends on.
pub(crate) struct Situation<'a> {
    pub(crate) me: NodeId,
    pub(crate) now: Moment,
    pub(crate) control: &'a ControlState,
    pub(crate) agent: &'a Agent,
    /// An observation that shows the effect of every earlier operation.
    pub(crate) seen: &'a Observation,
    /// Whether an election may wait for this member after a crash: it has had few of them.
    pub(crate) may_restart: bool,
    pub(crate) rules: Rules,
}

impl Situation<'_> {
    /// The decision.
    pub(crate) fn next_step(&self) -> NextStep {
        if self.is_requested(OperatorRequest::Purge) {
            // It only begins here, and the next base backup may need the space.
            return NextStep::Run(Operation::Purge);
        }
        let next = self.step_for_role();
        match next {
            NextStep::Nothing | NextStep::Observe { .. } if self.must_release_replay() => {
                NextStep::Run(Operation::ReleaseReplay)
            }
            // Parameters and restarts come after all other steps, but before a start, so that it
            // uses the new parameters.
            NextStep::Nothing | NextStep::Observe { .. } | NextStep::Run(Operation::Start(_)) => {
                self.maintenance().unwrap_or(next)
            }
            NextStep::Run(_)
            | NextStep::Propose(_)
            | NextStep::ConfirmControlState
            | NextStep::NeedsOperator(_) => next,
        }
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
        let is_asked = self.control.has_no_primary() || self.must_prove_wal();
        let election_waits = is_asked && (self.seen.flush_lsn.is_none() || is_query);
        is_held
            && (has_upstream || election_waits)
            && self.control.is_candidate(self.me)
            && self.rules.release_replay_for_receiver()
    }

    /// The cluster's parameters, and a reload or restart that an operator has requested.
    fn maintenance(&self) -> Option<NextStep> {
        if !self.seen.is_usable() || self.seen.system_id != self.control.system_id {
            return None;
        }
        match self.seen.process {
            Process::Up | Process::Down { .. } => {}
            Process::Starting if self.is_requested(OperatorRequest::Restart) => {
                return Some(NextStep::stop(StopMode::Fast));
            }
            Process::Starting | Process::Stopping | Process::Hung => return None,
        }
        if !self.rules.apply_cluster_parameters() {
            return None;
        }
        let wanted = &*self.control.parameters_of(self.me);
        let rejected = self.agent.rejected_parameters.as_ref();
        let rejected = rejected.is_some_and(|(rejected, _)| rejected == wanted);
        let changed = self.seen.parameters != *wanted && !rejected;
        if changed || self.is_requested(OperatorRequest::Reload) {
            return Some(NextStep::Run(Operation::SetParameters(wanted.clone())));
        }
        let restart =
            self.is_requested(OperatorRequest::Restart) && self.seen.process == Process::Up;
        restart.then(|| self.stop_after_checkpoint())
    }

    fn is_requested(&self, request: OperatorRequest) -> bool {
        self.agent.operator_requests.contains(&request)
    }

    fn step_for_role(&self) -> NextStep {
        let Some(member) = self.control.members.get(&self.me) else {
            return self.as_stranger();
        };
        if member.kind == MemberKind::Witness {
            return NextStep::Nothing;
        }
        let elected = &self.control.elected;
        match elected.primary {
            _ if elected.epoch == Epoch::default() => self.before_bootstrap(),
            Some(primary) if primary == self.me => self.as_elected_primary(elected.epoch),
            _ if is_of_other_cluster(self.agent, self.control) => NextStep::NeedsOperator(
                "the data directory belongs to another cluster; move it away, and this member gets \
                 a base backup"
                    .into(),
            ),
            Some(primary) => self.as_standby(primary, elected.epoch),
            None => self.during_election(),
        }
    }

    /// This node is not a member: not any more, or not yet.
    fn as_stranger(&self) -> NextStep {
        let was_removed = self.control.removed_members.contains(&self.me);
        let is_running = !matches!(self.seen.process, Process::Down { .. });
        match (was_removed, is_running) {
            (true, true) if is_of_other_cluster(self.agent, self.control) => NextStep::Nothing,
            (true, true) => NextStep::stop(StopMode::Fast),
            (true, false) => {
                NextStep::NeedsOperator("this node was removed from the cluster".into())
            }
            // An operator who is about to add this member should see the problem first.
            (false, _) => self.before_bootstrap(),
        }
    }

    fn before_bootstrap(&self) -> NextStep {
        // Until the bootstrap, the control state does not name the database to take over.
        let is_early = self.seen.is_adopted && self.control.cluster.is_empty();
        if self.seen.system_id.is_some()
            && self.seen.system_id != self.control.system_id
            && !is_early
        {
            return NextStep::NeedsOperator(
                "the data directory holds a database of another origin; create the cluster from it \
                 (`pg_replica adopt`), or empty the directory"
                    .into(),
            );
        }
        // The first election compares the adopted copies, and a standby knows its end once it runs.
        let is_compared = self.agent.has_adopted_copy() && self.control.keeps_data(self.me);
        if is_compared { self.detach_or_recover() } else { NextStep::Nothing }
    }

    /// I1, I5: with a lease, step by step towards a primary. Without one, a standby is at most
    /// detached, and stays a standby.
    fn as_elected_primary(&self, epoch: Epoch) -> NextStep {
        let timing = &self.control.settings.timing;
        let has_lease = self.agent.lease.is_some_and(|l| l.covers(epoch, self.now, timing));
        // It no longer asks for a lease then, and needs none to step down.
        let has_given_up =
            self.is_down_too_long() && matches!(self.seen.process, Process::Down { .. });
        if !has_lease && !has_given_up && self.rules.require_lease_to_write() {
            return self.detach_if_attached();
        }
        if self.seen.system_id.is_none() {
            return match &self.agent.refused_promotion {
                Some((refused, why)) if *refused == epoch => self.step_down(epoch, why),
                _ if self.control.system_id.is_some() => {
                    self.step_down(epoch, "its data directory is empty")
                }
                _ => NextStep::Run(Operation::Initdb(self.control.id)),
            };
        }
        if !self.seen.is_usable() {
            return self.step_down(epoch, self.seen.damage().unwrap_or("it has to be rewound"));
        }
        if self.has_other_system_id() {
            return self.step_down(epoch, "its data directory belongs to another cluster");
        }
        match (self.seen.process, self.seen.side) {
            (Process::Hung, _) => self.stop_if_hung_too_long(),
            (Process::Starting | Process::Stopping, _)
                if self.is_shutdown_stuck() || self.is_down_too_long() =>
            {
                NextStep::stop(StopMode::Immediate)
            }
            (Process::Starting | Process::Stopping, _) => {
                NextStep::Observe { after: OBSERVE_LATER }
            }
            (Process::Down { .. }, side) => self.start_primary(epoch, side),
            (Process::Up, Side::Standby) if self.may_receive() => NextStep::Run(Operation::Detach),
            (Process::Up, Side::Standby) => self.promote(epoch),
            (Process::Up, Side::Primary) => self.keep_primary(epoch),
        }
    }

    fn promote(&self, epoch: Epoch) -> NextStep {
        if let Some((refused, why)) = &self.agent.refused_promotion
            && *refused == epoch
        {
            return self.step_down(epoch, why);
        }
        if self.control.timelines.contains_key(&epoch) && self.rules.elect_after_crash() {
            return self.step_down(epoch, "its data directory is from before its promotion");
        }
        if self.must_prove_wal() {
            match self.seen.position() {
                None => return NextStep::Observe { after: OBSERVE_SOON },
                Some(own) if Some(own) < self.control.elected.wal_end => {
                    return self.step_down(epoch, "it has less WAL than when it was elected");
                }
                Some(_) => {}
            }
        }
        match self.sync_standbys(epoch) {
            Some(sync) => NextStep::Run(Operation::Promote(sync)),
            None => NextStep::Nothing,
        }
    }

    /// L6: whether the elected member may have lost WAL since it reported its position.
    fn must_prove_wal(&self) -> bool {
        self.control.elected.primary == Some(self.me)
            && self.control.elected.wal_end.is_some()
            && self.seen.promoting.is_none()
            && !self.agent.continuity.is_vouched_for()
            && self.rules.promote_only_reported_wal()
    }

    /// PostgreSQL of the elected primary does not run.
    ///
    /// L6: a primary that has stopped may have lost WAL that its standbys have. It would write
    /// other WAL at the same LSNs, and they would confirm that without having received it. So it
    /// goes on in its epoch only after a clean shutdown that this node has watched.
    fn start_primary(&self, epoch: Epoch, side: Side) -> NextStep {
        if let Some(handover) = self.switchover_from(epoch) {
            return NextStep::Propose(self.hand_over(epoch, handover.id));
        }
        let was_primary = side == Side::Primary && self.agent.newest_epoch() == Some(epoch);
        let may_resume = (was_primary && self.agent.continuity.may_resume())
            || !self.control.has_had_primary()
            || !self.rules.elect_after_crash();
        if !may_resume && (was_primary || self.control.timelines.contains_key(&epoch)) {
            return match self.agent.checks.disk_failure() {
                Some(why) => self.step_down(epoch, &format!("its disk has failed: {why}")),
                None if !self.may_restart => self.step_down(epoch, "PostgreSQL keeps crashing"),
                None => NextStep::Propose(self.end_epoch(epoch, EndReason::PostgresStopped)),
            };
        }
        if !may_resume && self.seen.process == (Process::Down { clean: false }) {
            return self.step_down(epoch, "PostgreSQL stopped before it was promoted");
        }
        if !was_primary {
            return NextStep::start_detached();
        }
        if self.is_down_too_long() {
            return self.step_down(epoch, "PostgreSQL did not come back in time");
        }
        match self.sync_standbys(epoch) {
            Some(sync) => NextStep::Run(Operation::Start(StartMode::Primary { epoch, sync })),
            None => NextStep::Nothing,
        }
    }

    /// A switchover loses no commit, in any mode. In async mode this needs a clean shutdown, which
    /// sends all WAL to the connected standbys. If one was cut off, the election sees that it has
    /// less WAL than this member.
    fn hand_over(&self, epoch: Epoch, id: CommandId) -> Command {
        let is_clean = self.seen.process == Process::Down { clean: true };
        let is_confirmed = self.control.sync.relies_on_standbys();
        if is_clean || is_confirmed || !self.rules.hand_over_only_after_clean_stop() {
            return self.end_epoch(epoch, EndReason::Operator);
        }
        let why = format!(
            "{} did not shut down cleanly, so it restarts and stands for election",
            self.me
        );
        Command::EndHandover { id, outcome: OrderOutcome::refused(why) }
    }

    fn keep_primary(&self, epoch: Epoch) -> NextStep {
        if !self.control.timelines.contains_key(&epoch) {
            let Some(system_id) = self.seen.system_id else { return NextStep::Nothing };
            let history = self.seen.history.clone();
            return NextStep::Propose(Command::Promoted { epoch, system_id, history });
        }
        let Some(target) = self.sync_standbys(epoch) else { return NextStep::Nothing };
        // While a change is pending, PostgreSQL must certainly use the new set. If the last attempt
        // has an unknown outcome, it is set again.
        let is_certain = self.agent.instructions.sync_standbys.as_ref() == Some(&target);
        if self.seen.sync != target || (self.control.sync.is_joint() && !is_certain) {
            return NextStep::Run(Operation::SetSyncStandbys(target));
        }
        if !self.seen.accepts_clients {
            return if self.is_recovered_wal_confirmed(&target) {
                NextStep::Run(Operation::AcceptClients)
            } else {
                NextStep::Observe { after: OBSERVE_SOON }
            };
        }
        if let Some(handover) = self.switchover_from(epoch) {
            return if self.is_successor_ready(handover.to) {
                self.stop_after_checkpoint()
            } else {
                NextStep::Observe { after: OBSERVE_SOON }
            };
        }
        NextStep::Nothing
    }

    /// The next step of a planned shutdown. Clients cannot write during the shutdown itself, so a
    /// primary writes a checkpoint before it, however long that takes.
    fn stop_after_checkpoint(&self) -> NextStep {
        let is_primary = self.seen.side == Side::Primary;
        if !is_primary || !self.rules.checkpoint_before_shutdown() {
            return NextStep::stop(StopMode::Fast);
        }
        match self.agent.checkpoint_since {
            None => NextStep::Run(Operation::Checkpoint),
            Some(since) if self.seen.checkpointing && self.is_progressing(since) => {
                NextStep::Observe { after: OBSERVE_LATER }
            }
            Some(_) => NextStep::stop(StopMode::Fast),
        }
    }

    /// Whether the checkpoint that was requested at `since` still makes progress. There is no point
    /// in waiting for one that hangs.
    fn is_progressing(&self, since: Moment) -> bool {
        let last = since.max(self.agent.postgres.progressed_at);
        self.now.since(last) < STALLED_CHECKPOINT_LIMIT
    }

    /// I3: no client reads a row that the next failover would lose. So the WAL that a promotion or
    /// crash recovery left is on enough synchronous standbys before the first client connects.
    fn is_recovered_wal_confirmed(&self, target: &SyncStandbys) -> bool {
        if target.confirmations == 0 || !self.rules.confirm_recovered_wal_first() {
            return true;
        }
        let end = self.agent.recovered_wal_end.or(self.seen.flush_lsn);
        let Some(end) = end else { return false };
        let confirmed = self.seen.attached_standbys.iter().filter(|standby| {
            standby.epoch == target.epoch
                && standby.flush_lsn >= end
                && target.standbys.contains(&standby.node)
        });
        confirmed.count() >= target.confirmations as usize
    }

    /// Whether a standby is close enough behind for a switchover: the requested one, or any.
    fn is_successor_ready(&self, requested: Option<NodeId>) -> bool {
        let Some(end) = self.seen.flush_lsn else { return false };
        let max_lag = self.control.settings.max_lag_bytes;
        self.seen.attached_standbys.iter().any(|standby| {
            standby.epoch == self.control.elected.epoch
                && requested.is_none_or(|to| to == standby.node)
                && self.control.is_candidate(standby.node)
                && end.ahead_of(standby.flush_lsn) <= max_lag
        })
    }

    fn as_standby(&self, primary: NodeId, epoch: Epoch) -> NextStep {
        if self.is_shutdown_stuck() || self.starts_from_old_upstream() {
            return NextStep::stop(StopMode::Immediate);
        }
        if self.seen.process == Process::Hung {
            return self.stop_if_hung_too_long();
        }
        let Some(upstream) = self.upstream(primary, epoch) else { return NextStep::Nothing };
        if !self.control.timelines.contains_key(&epoch) {
            return self.before_promotion(upstream);
        }
        if self.waits_for_other_upstream(self.relay(epoch).as_ref().or(Some(&upstream))) {
            return NextStep::stop(StopMode::Immediate);
        }
        if self.seen.system_id.is_none() {
            let runs_initdb = !self.rules.initdb_only_once() && epoch > Epoch(1);
            return NextStep::Run(if runs_initdb {
                Operation::Initdb(self.control.id)
            } else {
                self.base_backup(upstream)
            });
        }
        // The WAL of an unmanaged directory cannot be compared, so it is replaced. Directories of
        // other clusters were refused before, so another system identifier can only come from a
        // failed first start.
        let needs_base_backup = self.has_other_system_id()
            || self.seen.damage().is_some()
            || self.agent.directory.needs_base_backup
            || self.is_requested(OperatorRequest::Reinitialise)
            || self.agent.is_unmanaged();
        if needs_base_backup {
            return self.replace_directory(self.base_backup(upstream));
        }
        match self.relation() {
            Relation::CanFollow | Relation::Unknown if self.agent.directory.refusal.is_some() => {
                self.replace_directory(self.base_backup(upstream))
            }
            Relation::CanFollow => self.follow(self.relay(epoch).unwrap_or(upstream)),
            Relation::Diverged { .. } if !self.rules.rewind_diverged_standby() => {
                self.follow(upstream)
            }
            Relation::Diverged { repair: Repair::Rewind, .. } => {
                self.replace_directory(Operation::Rewind(upstream))
            }
            Relation::Diverged { repair: Repair::BaseBackup, .. } | Relation::Unrelated => {
                self.replace_directory(self.base_backup(upstream))
            }
            Relation::Unknown => match self.seen.process {
                // The last planned stop took too long and was interrupted. A start would tell where
                // the WAL ends, but a rewind then needs another clean stop, which may hang, too.
                // `pg_rewind` itself begins with crash recovery.
                Process::Down { .. }
                    if self.agent.directory.shutdown_interrupted
                        || self.seen.unusable == Some(Unusable::AwaitsRewind) =>
                {
                    self.replace_directory(Operation::Rewind(upstream))
                }
                Process::Down { .. } => self.start_standby(upstream),
                Process::Starting | Process::Up | Process::Stopping | Process::Hung => {
                    NextStep::Observe { after: OBSERVE_LATER }
                }
            },
        }
    }

    /// The elected member is not promoted yet, and its WAL does not change until then. If it has
    /// all WAL of this standby, the standby connects now and follows the promotion without a pause.
    ///
    /// I3: the standby detaches first. Otherwise it could still get WAL from the former primary,
    /// and PostgreSQL would confirm that WAL to the new one.
    fn before_promotion(&self, upstream: Upstream) -> NextStep {
        let wanted = ConfiguredUpstream::Primary(upstream.clone());
        if self.agent.instructions.upstream == wanted {
            return NextStep::Nothing;
        }
        let is_standby = self.seen.process == Process::Up && self.seen.side == Side::Standby;
        let own = self.seen.position().filter(|_| is_standby && !self.may_receive());
        let has_no_more = own.zip(self.control.elected.wal_end).is_some_and(|(own, end)| {
            (own.epoch, own.timeline) == (end.epoch, end.timeline) && own.flush_lsn <= end.flush_lsn
        });
        if has_no_more {
            return NextStep::Run(Operation::Follow(upstream));
        }
        self.detach_or_recover()
    }

    fn base_backup(&self, primary: Upstream) -> Operation {
        base_backup(self.control, self.me, primary)
    }

    /// How the data directory relates to the cluster's timeline history. If the end of its WAL is
    /// unknown, the last known end may be enough to prove that it has diverged.
    fn relation(&self) -> Relation {
        let compare_up_to = |end| compare(&self.seen.history, end, &self.control.timeline_history);
        let relation = compare_up_to(self.seen.flush_lsn);
        let at_least = compare_up_to(self.agent.directory.last_flush_lsn);
        let has_diverged = matches!(at_least, Relation::Diverged { .. });
        if relation == Relation::Unknown && has_diverged { at_least } else { relation }
    }

    /// A directory that has all the WAL it needs to become consistent (`complete`) starts without
    /// an upstream and follows the primary later. Any other needs WAL from the primary to start at
    /// all.
    fn start_standby(&self, upstream: Upstream) -> NextStep {
        let upstream = (!self.seen.complete).then_some(upstream);
        NextStep::Run(Operation::Start(StartMode::Standby { upstream }))
    }

    /// The server is still starting and lacks WAL that only an upstream can send. No `Start`
    /// operation of this node is running, so the upstream was chosen earlier and may be wrong.
    fn starts_from_old_upstream(&self) -> bool {
        self.seen.process == Process::Starting && !self.seen.complete
    }

    /// Whether a starting standby waits for another upstream than `wanted`. It accepts no
    /// session until its present upstream answers, so the node cannot change the upstream.
    fn waits_for_other_upstream(&self, wanted: Option<&Upstream>) -> bool {
        let is_other = match &self.agent.instructions.upstream {
            ConfiguredUpstream::Primary(upstream) => Some(upstream) != wanted,
            ConfiguredUpstream::Unknown => self.seen.awaits_upstream,
            ConfiguredUpstream::None => false,
        };
        let is_starting = self.seen.process == Process::Starting && self.seen.side == Side::Standby;
        is_starting && is_other && self.rules.restart_standby_of_former_primary()
    }

    fn follow(&self, upstream: Upstream) -> NextStep {
        match self.seen.process {
            Process::Down { .. } => self.start_standby(upstream),
            Process::Starting | Process::Stopping | Process::Hung => {
                NextStep::Observe { after: OBSERVE_LATER }
            }
            Process::Up => {
                let wanted = ConfiguredUpstream::Primary(upstream.clone());
                if self.agent.instructions.upstream == wanted {
                    NextStep::Nothing
                } else {
                    NextStep::Run(Operation::Follow(upstream))
                }
            }
        }
    }

    /// No primary is elected. The standby detaches first and reports afterwards, so that no
    /// election relies on a WAL position that still changes.
    fn during_election(&self) -> NextStep {
        let cannot_report = self.is_shutdown_stuck()
            || self.starts_from_old_upstream()
            || self.waits_for_other_upstream(None);
        if cannot_report {
            return NextStep::stop(StopMode::Immediate);
        }
        match self.seen.process {
            Process::Hung => self.stop_if_hung_too_long(),
            Process::Starting | Process::Stopping => NextStep::Observe { after: OBSERVE_LATER },
            Process::Up | Process::Down { .. } => self.detach_or_recover(),
        }
    }

    fn detach_or_recover(&self) -> NextStep {
        if let Some(why) = self.seen.damage() {
            let next = "this member takes a base backup as soon as another one is primary";
            return NextStep::NeedsOperator(format!("{why}; {next}"));
        }
        let is_down = matches!(self.seen.process, Process::Down { .. });
        if is_down && self.needs_crash_recovery() {
            return NextStep::start_detached();
        }
        self.detach_if_attached()
    }

    fn detach_if_attached(&self) -> NextStep {
        let is_standby = self.seen.process == Process::Up && self.seen.side == Side::Standby;
        if is_standby && self.may_receive() && self.rules.detach_before_election() {
            return NextStep::Run(Operation::Detach);
        }
        NextStep::Nothing
    }

    fn may_receive(&self) -> bool {
        self.agent.may_receive(self.seen, self.rules)
    }

    /// Whether only a start can tell where the WAL ends, and a start without an upstream is enough.
    /// An unmanaged directory is replaced, so its end does not matter.
    fn needs_crash_recovery(&self) -> bool {
        let will_be_kept = !self.agent.is_unmanaged();
        will_be_kept && self.seen.is_usable() && self.seen.flush_lsn.is_none() && self.seen.complete
    }

    /// I7: the control state tells which WAL exists only in this directory. This member's copy of
    /// the state may be outdated: the primary that it names may have another history by now. So a
    /// leader with a quorum confirms it first.
    fn replace_directory(&self, operation: Operation) -> NextStep {
        let is_futile = matches!(operation, Operation::BaseBackup(_))
            && self.agent.waits.has_copied_enough()
            && !self.is_requested(OperatorRequest::Reinitialise);
        if is_futile {
            let why = self.seen.damage().or(self.agent.directory.refusal.as_deref());
            return NextStep::NeedsOperator(format!(
                "base backups did not make this member stream ({}), and more of them would fill \
                 the disk; remove the cause, and run `pg_replica reinit {}`",
                why.unwrap_or("the node's log says why"),
                self.me
            ));
        }
        let is_current = self.agent.leader.is_current(self.control, self.now);
        if !is_current && self.rules.replace_only_on_current_state() {
            return NextStep::ConfirmControlState;
        }
        match self.seen.process {
            Process::Down { .. } => NextStep::Run(operation),
            Process::Up | Process::Starting => NextStep::stop(StopMode::Fast),
            Process::Stopping | Process::Hung => NextStep::Observe { after: OBSERVE_LATER },
        }
    }

    fn stop_if_hung_too_long(&self) -> NextStep {
        if self.agent.postgres.hung_for(self.now) >= HUNG_LIMIT {
            NextStep::stop(StopMode::Immediate)
        } else {
            NextStep::Observe { after: OBSERVE_LATER }
        }
    }

    /// PostgreSQL has been shutting down for longer than `stop_ms`, and no operation is running
    /// whose time limit would end that, for example because the node was restarted.
    fn is_shutdown_stuck(&self) -> bool {
        let limit = Duration::from_millis(self.control.settings.timing.stop_ms);
        self.agent.postgres.stopping_for(self.now) > limit
    }

    fn is_down_too_long(&self) -> bool {
        is_down_too_long(self.agent, self.control, self.now)
    }

    fn switchover_from(&self, epoch: Epoch) -> Option<&Handover> {
        switchover_from(self.control, epoch)
    }

    fn has_other_system_id(&self) -> bool {
        match (self.seen.system_id, self.control.system_id) {
            (Some(own), Some(known)) => own != known,
            _ => false,
        }
    }

    fn step_down(&self, epoch: Epoch, why: &str) -> NextStep {
        NextStep::Propose(self.end_epoch(epoch, EndReason::PostgresFailed(why.to_owned())))
    }

    fn end_epoch(&self, epoch: Epoch, why: EndReason) -> Command {
        Command::StepDown { epoch, why, down_ms: self.agent.down_ms(self.now) }
    }

    /// The synchronous standbys of this epoch.
    fn sync_standbys(&self, epoch: Epoch) -> Option<SyncStandbys> {
        self.control.sync.target().filter(|sync| sync.epoch == epoch).cloned()
    }

    fn upstream(&self, node: NodeId, epoch: Epoch) -> Option<Upstream> {
        let uses_old_epoch = !self.rules.attach_under_current_epoch() && epoch > Epoch(1);
        let epoch = if uses_old_epoch { Epoch(epoch.0 - 1) } else { epoch };
        upstream(self.control, node, epoch)
    }

    /// The standby from which this member streams instead of the primary.
    fn relay(&self, epoch: Epoch) -> Option<Upstream> {
        self.upstream(self.control.relay_of(self.me)?, epoch)
    }
}

/// The switchover that is to end this epoch.
pub(crate) fn switchover_from(control: &ControlState, epoch: Epoch) -> Option<&Handover> {
    let handover = control.handover.as_ref()?;
    (handover.from == epoch && handover.kind == HandoverKind::Switchover).then_some(handover)
}
