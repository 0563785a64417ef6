//! Chooses the next step for a standby. The goal is to stream from the primary, which may first
//! require a rewind or a base backup.

use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::{Epoch, NodeId};
use crate::postgres::{Process, ServerRole, StartMode, Unusable, Upstream};

use super::reconcile::{NextStep, OBSERVE_LATER, Situation};
use super::rejoin::{Relation, Repair, compare};
use super::stop::StopReason;
use crate::ha::action::Operation;
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::agent::role_state::StandbyState;
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

impl Situation<'_> {
    pub(super) fn as_standby(&self, state: &StandbyState) -> NextStep {
        let Self { agent, cx, seen } = *self;
        if seen.process == Process::Hung {
            return OBSERVE_LATER;
        }
        let Some(primary) = primary_as_upstream(cx) else { return NextStep::Nothing };
        if !cx.control.primary_is_promoted() {
            return self.before_promotion(primary);
        }
        if seen.system_id.is_none() {
            if !cx.rules.initdb_only_once() && cx.epoch() > Epoch(1) {
                return NextStep::Run(Operation::Initdb(cx.control.id));
            }
            return NextStep::Run(base_backup(primary, cx));
        }
        // A directory without our epochs is replaced, because its WAL cannot be compared with ours.
        // Directories from other clusters were rejected earlier, so a different system identifier
        // here indicates a failed bootstrap.
        let needs_base_backup = agent.has_other_system_id(cx)
            || agent.has_foreign_epochs(cx)
            || seen.damage().is_some()
            || agent.directory.needs_base_backup(cx.now)
            || agent.is_requested(MemberRequest::Reinitialize)
            || agent.is_unmanaged();
        // If the server hung during its last shutdown and was killed, we rewind without knowing
        // where the WAL ends. We could find out by starting the server, but we would then have to
        // shut it down for the rewind, and that shutdown could hang too. `pg_rewind` runs crash
        // recovery itself.
        let rewinds_unseen =
            agent.directory.shutdown_interrupted || seen.unusable == Some(Unusable::AwaitsRewind);
        let repair = match self.relation() {
            _ if needs_base_backup => Repair::BaseBackup,
            Relation::CanFollow | Relation::Unknown if state.refusal.permanent.is_some() => {
                Repair::BaseBackup
            }
            Relation::CanFollow => return self.follow(upstream_to_follow(cx).unwrap_or(primary)),
            Relation::Diverged { .. } if !cx.rules.rewind_diverged_standby() => {
                return self.follow(primary);
            }
            Relation::Diverged { repair, .. } => repair,
            Relation::Unrelated => Repair::BaseBackup,
            Relation::Unknown if !seen.process.is_down() => return OBSERVE_LATER,
            Relation::Unknown if rewinds_unseen => Repair::Rewind,
            Relation::Unknown => return self.start_standby(primary),
        };
        if repair == Repair::Rewind
            && agent.checks.cannot_reach(&primary)
            && cx.rules.keep_running_until_rewind()
        {
            return self.await_source_of_rewind(&primary);
        }
        self.replace_directory(state, repair, primary)
    }

    /// A rewind needs the primary's PostgreSQL port. Until that can be reached, the server keeps
    /// running, because this member may have every commit and be needed as the next primary.
    fn await_source_of_rewind(&self, primary: &Upstream) -> NextStep {
        let step = self.detach_or_recover();
        if !matches!(step, NextStep::Nothing) {
            return step;
        }
        NextStep::NeedsOperator(diagnostic!(
            "this member has to be rewound, but cannot reach the PostgreSQL port of {}; check the \
             firewall",
            primary.node
        ))
    }

    /// The elected member's WAL does not change until it is promoted. A standby that is not ahead
    /// of the elected member can therefore connect early, and is then ready to confirm commits as
    /// soon as the promotion completes.
    ///
    /// I3: the standby must detach first. Otherwise it could still receive WAL from the former
    /// primary, and would report the resulting position to the new primary.
    fn before_promotion(&self, upstream: Upstream) -> NextStep {
        let upstream = self.by_working_route(upstream);
        if self.is_configured(&upstream) {
            return NextStep::Nothing;
        }
        let is_standby = self.seen.process == Process::Up && self.seen.role == ServerRole::Standby;
        let own = self.seen.position();
        let has_no_more = own.zip(self.cx.control.elected.wal_end).is_some_and(|(own, end)| {
            (own.epoch, own.timeline) == (end.epoch, end.timeline) && own.flush_lsn <= end.flush_lsn
        });
        if is_standby && !self.may_receive() && has_no_more {
            return NextStep::Run(Operation::Follow(upstream));
        }
        self.detach_or_recover()
    }

    /// How the data directory relates to the cluster's timeline history. If the current WAL
    /// position is unknown, the last known position may be enough to prove that the directory has
    /// diverged.
    fn relation(&self) -> Relation {
        let compare_up_to =
            |end| compare(&self.seen.history, end, &self.cx.control.timeline_history);
        let relation = compare_up_to(self.seen.flush_lsn);
        let at_least = compare_up_to(self.agent.directory.last_flush_lsn);
        let has_diverged = matches!(at_least, Relation::Diverged { .. });
        if relation == Relation::Unknown && has_diverged { at_least } else { relation }
    }

    /// If the directory has enough WAL to reach consistency (`complete`), the server starts without
    /// an upstream and connects later. Otherwise, the server needs WAL from the primary in order to
    /// start.
    fn start_standby(&self, upstream: Upstream) -> NextStep {
        let upstream = (!self.seen.complete).then_some(upstream);
        NextStep::Run(Operation::Start(StartMode::Standby { upstream }))
    }

    fn follow(&self, upstream: Upstream) -> NextStep {
        let route = self.by_working_route(upstream.clone());
        match self.seen.process {
            Process::Down { .. } => self.start_standby(upstream),
            Process::Starting | Process::Stopping | Process::Hung => OBSERVE_LATER,
            Process::Up if self.is_configured(&route) => NextStep::Nothing,
            Process::Up => NextStep::Run(Operation::Follow(route)),
        }
    }

    /// I14: a standby that cannot reach its upstream's PostgreSQL port streams through the
    /// upstream's node instead. It goes back to the direct route once logins work again.
    fn by_working_route(&self, upstream: Upstream) -> Upstream {
        let is_connected = (self.seen.running_receiver())
            .is_some_and(|it| it.upstream == upstream.node && !it.is_forwarded);
        let is_forwarded = self.agent.checks.cannot_reach(&upstream)
            && !is_connected
            && self.cx.rules.forward_replication();
        Upstream { is_forwarded, ..upstream }
    }

    fn is_configured(&self, wanted: &Upstream) -> bool {
        matches!(&self.agent.instructions.upstream, ConfiguredUpstream::Primary(it) if it == wanted)
    }

    /// I7: we rely on the control state to tell which WAL exists only in this directory. However,
    /// our copy of the control state could contain an outdated timeline history. The Raft leader
    /// must therefore confirm that our copy is current before anything is replaced.
    fn replace_directory(
        &self,
        state: &StandbyState,
        repair: Repair,
        primary: Upstream,
    ) -> NextStep {
        let is_futile = repair == Repair::BaseBackup
            && state.stream.has_exhausted_base_backups()
            && !self.agent.is_requested(MemberRequest::Reinitialize);
        if is_futile {
            let refusal = state.refusal.permanent.as_ref().map(Diagnostic::public);
            let why = self.seen.damage().cloned().or(refusal);
            return NextStep::NeedsOperator(diagnostic!(
                "this member is still not streaming after repeated base backups ({}); automatic \
                 retries have stopped to avoid filling the disk, so the next base backup must be \
                 requested manually",
                why.unwrap_or("see the pg_replica log".into())
            ));
        }
        if !self.agent.leader.is_current(self.cx) && self.cx.rules.replace_only_on_current_state() {
            return NextStep::ConfirmControlState;
        }
        match self.seen.process {
            Process::Down { .. } => NextStep::Run(match repair {
                Repair::Rewind => Operation::Rewind(primary),
                Repair::BaseBackup => base_backup(primary, self.cx),
            }),
            Process::Up | Process::Starting => NextStep::ShutDown(StopReason::Replacement),
            Process::Stopping | Process::Hung => OBSERVE_LATER,
        }
    }
}

pub(super) fn primary_as_upstream(cx: &Context) -> Option<Upstream> {
    upstream(cx.control.elected.primary?, cx)
}

/// Returns the server that this member should stream from. This is the primary unless a cascading
/// standby has been assigned.
pub(super) fn upstream_to_follow(cx: &Context) -> Option<Upstream> {
    let primary = primary_as_upstream(cx)?;
    cx.control.cascade_source(cx.me).and_then(|via| upstream(via, cx)).or(Some(primary))
}

/// Lists the sources for a base backup in order of preference. Standbys come first to reduce the
/// load on the primary, but a primary in the same zone is better than a standby in another zone.
pub(super) fn base_backup(primary: Upstream, cx: &Context) -> Operation {
    let control = &cx.control;
    let me = cx.me;
    let is_near = |node: &NodeId| control.share_zone(me, *node);
    let has_copy = |node: &NodeId| {
        !control.joining.contains(node) && control.members[node].tags.delay_seconds == 0
    };
    let near = control.data_members().filter(is_near).filter(has_copy);
    let far = control.joined_candidates().filter(|node| !is_near(node) && !is_near(&primary.node));
    let standbys = near.chain(far).filter(|node| *node != me && *node != primary.node);
    let sources = standbys.filter_map(|node| upstream(node, cx));
    Operation::BaseBackup(sources.chain([primary.clone()]).collect())
}

pub(super) fn upstream(node: NodeId, cx: &Context) -> Option<Upstream> {
    let uses_old_epoch = !cx.rules.attach_under_current_epoch() && cx.epoch() > Epoch(1);
    let epoch = if uses_old_epoch { Epoch(cx.epoch().0 - 1) } else { cx.epoch() };
    let address = cx.control.members.get(&node)?.postgres.clone();
    let timeout = cx.timing().replication_timeout();
    Some(Upstream { node, address, epoch, is_forwarded: false, timeout })
}
