//! Chooses the next step for the elected primary. From any initial state, the member eventually
//! either accepts clients or steps down.

use std::time::Duration;

use crate::control::{Accuracy, Command, Downtime, EndReason, UpgradeStep};
use crate::diagnostic::Audience;
use crate::ids::CommandId;
use crate::postgres::{CheckFailure, Process, ServerRole, StartMode, StopMode, SyncStandbys};

use super::limits::SLOW_FSYNC;
use super::reconcile::{
    NextStep, OBSERVE_AT_ONCE, OBSERVE_LATER, OBSERVE_SOON, START_DETACHED, Situation,
};
use super::stop::StopReason;
use crate::ha::action::Operation;
use crate::ha::agent::role_state::{PrimaryState, RoleState};
use crate::ha::agent::{Agent, FAILOVER_POSTPONES};
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

/// What happened to the elected primary's server in this epoch before it stopped.
enum LastRun {
    /// The server has not been promoted and has not crashed.
    NeverPromoted,
    /// The server crashed while it was still a standby.
    CrashedBeforePromotion,
    /// The server ran as the primary, and this node saw it shut down cleanly.
    StoppedCleanly,
    /// The server ran as the primary, and may have lost WAL since.
    Crashed,
}

/// How long a member with a full disk serves its WAL as a standby before it is promoted.
const HEAD_START_MAX: Duration = Duration::from_secs(2);

impl Situation<'_> {
    /// I1, I5: every step toward a writable server requires a lease. Without a lease, the member
    /// may only disconnect PostgreSQL from its upstream.
    pub(super) fn as_elected_primary(&self, state: &PrimaryState) -> NextStep {
        let Self { agent, cx, seen } = *self;
        // A member that has given up on restarting PostgreSQL no longer renews its lease, so it
        // must be able to step down without a lease.
        let has_given_up = self.is_down_too_long(state) && seen.process.is_down();
        if !agent.has_lease(cx) && !has_given_up {
            return self.detach_if_attached();
        }
        if seen.system_id.is_none() {
            return match (&state.refused_promotion, cx.control.system_id) {
                (Some(why), _) => self.step_down(why),
                (None, Some(_)) => self.step_down("its data directory is empty"),
                (None, None) => NextStep::Run(Operation::Initdb(cx.control.id)),
            };
        }
        if !seen.is_usable() {
            let damage = seen.damage().map(|why| why.text(Audience::Public));
            return self.step_down(damage.unwrap_or("it has to be rewound"));
        }
        // Before the first promotion, the cluster may not have a system identifier to compare with.
        if agent.has_other_system_id(cx) || agent.is_of_other_cluster(cx) {
            return self.step_down("its data directory belongs to another cluster");
        }
        // I1: an operator may have run `force-quorum` elsewhere while this host was powered off.
        // Only an election checks for a forced quorum, so step down to trigger a new election.
        let awaits_promotion = cx.control.has_had_primary() && !cx.control.primary_is_promoted();
        if cx.control.settings.wait_for_all && awaits_promotion && !agent.has_stood_for_election {
            return self.step_down("pg_replica has restarted since the election");
        }
        match (seen.process, seen.role) {
            (Process::Hung | Process::Starting | Process::Stopping, _) => OBSERVE_LATER,
            (Process::Down { .. }, _) => self.start_primary(state),
            (Process::Up, ServerRole::Standby) if self.may_receive() => {
                NextStep::Run(Operation::Detach)
            }
            (Process::Up, ServerRole::Standby) => self.promote(state),
            (Process::Up, ServerRole::Primary) => self.keep_primary(state),
        }
    }

    /// L6: a primary may restart without a new election only if this node saw it shut down cleanly.
    ///
    /// Suppose that n1 streams WAL up to LSN 200 to n2 and then crashes. When n1 comes back, its
    /// disk has lost everything after LSN 150. If n1 resumed, it would write different commits at
    /// the same LSNs, and n2's old flush position would appear to confirm them. An election avoids
    /// this by comparing positions and starting a new timeline.
    fn start_primary(&self, state: &PrimaryState) -> NextStep {
        if let Some(step) = self.step_down_for_switchover() {
            return step;
        }
        if let (Some(id), Some(old_end)) = (stopping_upgrade(self.cx), self.seen.position())
            && matches!(self.last_run(), LastRun::StoppedCleanly)
        {
            let step = UpgradeStep::Converting { old_end };
            let down_ms = self.agent.down_ms(self.cx.now);
            return NextStep::Propose(Command::AdvanceUpgrade { id, step, down_ms });
        }
        match self.last_run() {
            LastRun::NeverPromoted => START_DETACHED,
            LastRun::CrashedBeforePromotion => {
                self.step_down("PostgreSQL stopped before it was promoted")
            }
            LastRun::StoppedCleanly if self.is_down_too_long(state) => {
                self.step_down("PostgreSQL did not come back in time")
            }
            LastRun::StoppedCleanly => self.sync_standbys().map_or(NextStep::Nothing, |sync| {
                NextStep::Run(Operation::Start(StartMode::Primary { epoch: sync.epoch, sync }))
            }),
            // After an ordinary crash, the election waits for this member to restart. In this case
            // the last start already took too long. Report a failure, so that the election does not
            // wait.
            LastRun::Crashed if state.start_was_too_slow => {
                self.step_down("PostgreSQL did not start in time")
            }
            LastRun::Crashed if self.awaits_start_of_outage(state) => OBSERVE_SOON,
            LastRun::Crashed => match self.agent.checks.disk_failure() {
                Some(why) => self.step_down(&format!("its disk has failed: {why}")),
                None if self.agent.retry.keeps_crashing(self.cx.now) => {
                    self.step_down("PostgreSQL keeps crashing")
                }
                // The election waits for this member to recover.
                None => self.end_epoch(EndReason::PostgresStopped),
            },
        }
    }

    /// Whether a restarted node is still waiting to get the outage's start time from the Raft
    /// leader. The node can hold a lease before the leader replies, because the voters can grant
    /// leases directly.
    fn awaits_start_of_outage(&self, state: &PrimaryState) -> bool {
        state.last_served.is_none()
            && state.downtime_from_leader.is_none()
            && !self.is_down_too_long(state)
    }

    fn last_run(&self) -> LastRun {
        let Self { agent, cx, seen } = *self;
        // Before the first promotion there are no commits that could be lost.
        let may_lose_wal = cx.control.has_had_primary() && cx.rules.elect_after_crash();
        if seen.role == ServerRole::Primary && agent.newest_epoch() == Some(cx.epoch()) {
            let is_whole = agent.continuity.may_resume() || !may_lose_wal;
            if is_whole { LastRun::StoppedCleanly } else { LastRun::Crashed }
        } else if may_lose_wal && cx.control.primary_is_promoted() {
            // The data directory predates the promotion.
            LastRun::Crashed
        } else if may_lose_wal && seen.process == (Process::Down { clean: false }) {
            LastRun::CrashedBeforePromotion
        } else {
            LastRun::NeverPromoted
        }
    }

    fn promote(&self, state: &PrimaryState) -> NextStep {
        if let Some(why) = &state.refused_promotion {
            return self.step_down(why);
        }
        if self.cx.control.primary_is_promoted() && self.cx.rules.elect_after_crash() {
            return self.step_down("its data directory predates its promotion");
        }
        // A promotion on a full disk may crash the server. This member was probably elected because
        // it has more WAL than the others, so let them fetch that WAL first.
        let head_start = Duration::from_millis(self.cx.timing().promote_ms / 2).min(HEAD_START_MAX);
        if self.agent.checks.disk_failure().is_some()
            && self.cx.now.since(self.agent.epoch_since) < head_start
        {
            return OBSERVE_SOON;
        }
        if self.must_prove_wal() {
            match self.seen.position() {
                None => return OBSERVE_SOON,
                Some(own) if Some(own) < self.cx.control.elected.wal_end => {
                    return self.step_down("it has less WAL than when it was elected");
                }
                Some(_) => {}
            }
        }
        self.sync_standbys().map(Operation::Promote).map_or(NextStep::Nothing, NextStep::Run)
    }

    /// L6: whether the elected member may have lost WAL since it reported its position.
    pub(super) fn must_prove_wal(&self) -> bool {
        self.cx.is_elected()
            && self.cx.control.elected.wal_end.is_some()
            && self.seen.promoting.is_none()
            && !self.agent.continuity.has_caught_up()
            && self.cx.rules.promote_only_reported_wal()
    }

    fn keep_primary(&self, state: &PrimaryState) -> NextStep {
        if !self.cx.control.primary_is_promoted() {
            let Some(system_id) = self.seen.system_id else { return NextStep::Nothing };
            let epoch = self.cx.epoch();
            let history = self.seen.history.clone();
            return NextStep::Propose(Command::Promoted { epoch, system_id, history });
        }
        let Some(target) = self.sync_standbys() else { return NextStep::Nothing };
        // While a change is pending, we must be certain that PostgreSQL is using the new set. If
        // the outcome of the last attempt is unknown, we apply the set again.
        let is_certain = self.agent.instructions.sync_standbys.as_ref() == Some(&target);
        if self.seen.sync != target || (self.cx.control.sync.is_joint() && !is_certain) {
            return NextStep::Run(Operation::SetSyncStandbys(target));
        }
        if !self.seen.accepts_clients {
            return if self.is_recovered_wal_confirmed(state, &target) {
                NextStep::Run(Operation::AcceptClients)
            } else if self.cx.now.since(self.agent.epoch_since) < FAILOVER_POSTPONES {
                OBSERVE_AT_ONCE
            } else {
                OBSERVE_SOON
            };
        }
        if let Some(step) = self.shut_down_for_switchover() {
            return step;
        }
        if stopping_upgrade(self.cx).is_some() {
            return self.shut_down_after_checkpoint(StopReason::Upgrade);
        }
        NextStep::Nothing
    }

    /// The next step of a planned shutdown. Clients cannot write during the shutdown checkpoint, so
    /// a primary shortens it by running a regular checkpoint first. The shutdown is postponed for
    /// as long as the regular checkpoint is making progress.
    pub(super) fn shut_down_after_checkpoint(&self, why: StopReason) -> NextStep {
        let Self { agent, cx, seen } = *self;
        // On a full disk, a checkpoint can crash the server while clients are still committing. A
        // shutdown disconnects the clients first, which leaves time for the last commits to reach
        // the standbys.
        let is_full = matches!(agent.checks.disk_failure(), Some(CheckFailure::Full { .. }));
        if seen.role != ServerRole::Primary || is_full || !cx.rules.checkpoint_before_shutdown() {
            return NextStep::ShutDown(why);
        }
        let Some(requested_at) = agent.checkpoint_since else {
            return NextStep::Run(Operation::Checkpoint);
        };
        let progressed_at = requested_at.max(agent.postgres.progressed_at);
        if seen.checkpointing && cx.now.since(progressed_at) <= SLOW_FSYNC {
            OBSERVE_LATER
        } else {
            NextStep::ShutDown(why)
        }
    }

    /// I3: clients must never see a row that could be lost in the next failover.
    ///
    /// Suppose that n2 is the only standby to receive a commit, and is then promoted. Recovery
    /// makes that commit visible without waiting for any standby. If a client read it and n2 then
    /// failed, the row would vanish. Clients are therefore kept out until enough synchronous
    /// standbys have all the recovered WAL.
    fn is_recovered_wal_confirmed(&self, state: &PrimaryState, target: &SyncStandbys) -> bool {
        if target.confirmations == 0 || !self.cx.rules.confirm_recovered_wal_first() {
            return true;
        }
        let end = state.recovered_wal_end.or(self.seen.flush_lsn);
        let Some(end) = end else { return false };
        let confirmed = self.seen.attached_standbys.iter().filter(|standby| {
            standby.epoch == target.epoch
                && standby.flush_lsn >= end
                && target.standbys.contains(&standby.node)
        });
        confirmed.count() >= target.confirmations as usize
    }

    fn is_down_too_long(&self, state: &PrimaryState) -> bool {
        state.is_down_longer_than(self.cx.control.restart_limit(), self.cx.now)
    }

    fn step_down(&self, why: &str) -> NextStep {
        self.end_epoch(EndReason::PostgresFailed(why.to_owned()))
    }

    pub(super) fn end_epoch(&self, why: EndReason) -> NextStep {
        NextStep::Propose(self.agent.end_epoch(why, self.cx))
    }

    fn sync_standbys(&self) -> Option<SyncStandbys> {
        let Self { cx, seen, .. } = *self;
        if !cx.rules.record_single_copy_first()
            && seen.accepts_clients
            && seen.attached_standbys.is_empty()
        {
            return Some(SyncStandbys { epoch: cx.epoch(), ..SyncStandbys::default() });
        }
        cx.control.sync.setting().filter(|sync| sync.epoch == cx.epoch())
    }
}

impl Agent {
    /// Tracks how long PostgreSQL has been down on the primary. The clock keeps running during
    /// attempts to bring the server back. Planned shutdowns are not counted, because they have
    /// their own timeout.
    pub(super) fn note_primary_down(&mut self, cx: &Context) {
        let is_up = self.postgres.is(Process::Up)
            || self.operation() == Some(&Operation::Stop(StopMode::Fast));
        let has_lease = self.has_lease(cx);
        let RoleState::Primary(state) = &mut self.state else { return };
        // The first primary of a new cluster does not have a server yet.
        if is_up || !cx.control.has_had_primary() {
            state.down_since = None;
        } else if has_lease {
            // Losing and regaining the lease does not reset the clock.
            state.down_since.get_or_insert(cx.now);
        }
    }

    /// Discards the checkpoint time if the planned shutdown was canceled, so that a later shutdown
    /// runs its own checkpoint.
    pub(super) fn forget_unneeded_checkpoint(&mut self, cx: &Context) {
        let is_shutdown_planned = cx.control.planned_switchover().is_some()
            || cx.control.upgrade.is_some()
            || self.is_requested(MemberRequest::Restart);
        if self.is_free(cx) && !is_shutdown_planned {
            self.checkpoint_since = None;
        }
    }

    pub(super) fn end_epoch(&self, why: EndReason, cx: &Context) -> Command {
        let last_served = self.state.primary().and_then(|primary| primary.last_served);
        let accuracy = match last_served {
            // This node has restarted since, or was never promoted.
            None => Accuracy::AtLeast,
            // A server that cannot be observed may have kept committing.
            Some(_) if self.postgres.failing_since().is_some() => Accuracy::AtMost,
            Some(_) => Accuracy::Measured,
        };
        let down = Downtime { ms: self.down_ms(cx.now), accuracy };
        Command::StepDown { epoch: cx.epoch(), why, down }
    }
}

/// The upgrade, if any, that is waiting for the primary to shut down.
fn stopping_upgrade(cx: &Context) -> Option<CommandId> {
    cx.control.upgrade.as_ref().filter(|it| it.step == UpgradeStep::Stopping).map(|it| it.id)
}
