//! The agent runs on every member. It decides what the local PostgreSQL server should be doing, and
//! whether that server may still accept writes. Start reading at [`decide`].
//!
//! This file holds the state that all roles share, and [`role_state`] holds the rest. [`knowledge`]
//! observes PostgreSQL, [`operations`] starts operations and handles their outcomes, [`heartbeat`]
//! renews the lease, and [`report`] describes the member to the Raft leader.

mod assertions;
mod decide;
mod heartbeat;
mod knowledge;
mod leader_contact;
mod member_requests;
mod operations;
mod report;
mod role_state;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::ControlState;
use crate::diagnostic::Diagnostic;
use crate::ids::{ActionId, Epoch, Moment};
use crate::postgres::{Observation, Process, ServerRole};

use super::action::Operation;
use super::context::Context;
use super::event::{IdentityStatus, MemberRequest};
use super::lease::Lease;
use super::role::Role;

pub use decide::fencing::FenceReason;
pub use decide::stop::{Overdue, StopReason};
pub(super) use knowledge::checks::CheckPace;
use knowledge::checks::Checks;
use knowledge::continuity::Continuity;
use knowledge::data_directory::DataDirectory;
use knowledge::instructions::{ConfiguredUpstream, Instructions};
use knowledge::postgres_view::PostgresView;
use leader_contact::LeaderContact;
use operations::{Retry, RunningOperation};
use role_state::RoleState;

/// How long background work is postponed during a failover. Health checks and read replicas would
/// compete with the failover for CPU and disk, which would prolong the outage.
const FAILOVER_POSTPONES: Duration = Duration::from_secs(2);

/// While there is no Raft leader, the primary is assumed to be alive for this long after the last
/// contact. The value must exceed the duration of a Raft election.
const SIGN_OF_PRIMARY_LASTS: Duration = Duration::from_secs(3);

/// The agent's in-memory state. None of it needs to survive a restart of the node.
#[derive(Debug, Default)]
pub(crate) struct Agent {
    /// This member's assigned role and the state specific to that role.
    pub(super) state: RoleState,
    /// When this node last learned that an epoch had started or ended.
    epoch_since: Moment,

    // Knowledge about PostgreSQL.
    pub(super) postgres: PostgresView,
    checks: Checks,
    directory: DataDirectory,
    continuity: Continuity,
    instructions: Instructions,

    // Operations on PostgreSQL.
    /// Operations run one at a time. Only a stop may preempt a running operation.
    pub(super) running: Option<RunningOperation>,
    retry: Retry,
    /// When the agent requested a checkpoint in preparation for a planned shutdown.
    checkpoint_since: Option<Moment>,
    /// Operator requests that have been accepted but not yet carried out.
    pub(super) member_requests: BTreeSet<MemberRequest>,
    /// The parameters that PostgreSQL rejected, and the error it returned.
    rejected_parameters: Option<(BTreeMap<String, String>, Diagnostic)>,
    /// Why this member cannot perform its assigned role.
    problem: Option<Diagnostic>,

    // The member's place in the cluster.
    /// The role that was last announced to users and hooks.
    pub(super) role: Role,
    identity: IdentityStatus,
    pub(super) leader: LeaderContact,
    /// The agent's outstanding Raft proposal, and when it was made.
    proposal: Option<(ActionId, Moment)>,
    /// The current lease. It is set only after the guard has confirmed the deadline. When the epoch
    /// ends, the lease is kept until an observation shows that PostgreSQL can no longer write.
    pub(super) lease: Option<Lease>,
    /// The last action issued before the guard was disarmed. Late confirmations up to and including
    /// this ID are ignored, so that they cannot reinstate the lease.
    disarmed_at: ActionId,
    /// Whether this member has taken part in an election since the node started.
    has_stood_for_election: bool,
    /// The last epoch whose primary was still running here when it had to be killed.
    outlived_epoch: Option<Epoch>,
}

impl Agent {
    /// Handles a change of the control state from `before` to `cx.control`.
    pub(super) fn on_control(&mut self, before: &ControlState, cx: &mut Context) {
        let is_promoted = cx.control.timelines.keys().last() != before.timelines.keys().last();
        let is_other_primary = cx.control.elected != before.elected;
        if cx.control.cascade_source(cx.me) != before.cascade_source(cx.me) {
            self.forget_refusal();
        }
        if cx.control.upgrade != before.upgrade {
            self.observe(cx);
        }
        if is_other_primary {
            self.begin_epoch(cx);
        }
        if is_promoted && !cx.is_elected() {
            // A standby that is already connected is switching to the new timeline right now.
            self.postgres.outdated_before = cx.now;
        }
        if is_other_primary || is_promoted {
            self.retry.failures = 0;
            self.retry.at = cx.now;
            self.observe(cx);
        }
    }

    /// Discards all state that depended on the previous primary. Called when a primary is elected
    /// or an epoch ends.
    fn begin_epoch(&mut self, cx: &mut Context) {
        self.epoch_since = cx.now;
        self.state = RoleState::assigned(cx);
        self.checkpoint_since = None;
        // Treat the last observation as stale, because an operation may be about to change the
        // server's state.
        self.postgres.outdated_before = cx.now;
        if cx.is_elected() {
            // The other members are about to replicate from this data directory, so it must not be
            // replaced.
            self.member_requests.remove(&MemberRequest::Reinitialize);
            self.send_heartbeat(cx);
        }
        if !cx.rules.report_after_detaching() {
            self.note_detached(cx);
        }
    }

    /// I5: whether the lease allows the elected primary to accept writes now.
    fn has_lease(&self, cx: &Context) -> bool {
        self.lease.is_some_and(|lease| lease.covers(cx.epoch(), cx.now))
    }

    /// See [`Core::has_sign_of_primary`](super::Core::has_sign_of_primary).
    pub(super) fn has_sign_of_primary(&self, cx: &Context) -> bool {
        let seen = self.postgres.trusted(cx.now);
        let is_serving = self.has_lease(cx)
            && seen.is_some_and(|seen| {
                seen.process == Process::Up && seen.role == ServerRole::Primary
            });
        let is_streaming = seen.and_then(|seen| seen.receiver).is_some_and(|receiver| {
            // A member that is cut off from Raft does not learn that the epoch has ended. When the
            // former primary restarts as a standby, the WAL receiver simply reconnects to it. A
            // primary without a lease keeps streaming as well, until it is killed.
            let is_demoted =
                receiver.upstream_is_read_only && cx.rules.ignore_stream_from_standby();
            cx.control.elected.primary == Some(receiver.upstream)
                && !is_demoted
                && receiver.silent_for < SIGN_OF_PRIMARY_LASTS
        });
        let last_sign = self.leader.primary_leased_at.unwrap_or_default().max(self.epoch_since);
        is_serving || is_streaming || cx.now.since(last_sign) < SIGN_OF_PRIMARY_LASTS
    }

    /// Whether PostgreSQL is known to be down. Either the last observation showed this, or the
    /// server has been stopped since then. A node that has just restarted may have no observation
    /// at all.
    fn is_down(&self, cx: &Context) -> bool {
        (self.postgres.is_stopped && cx.rules.remember_stopped_postgres())
            || self.postgres.last().is_some_and(|seen| seen.process.is_down())
    }

    /// See [`Core::primary_last_seen`](super::Core::primary_last_seen).
    pub(super) fn primary_last_seen(&self, cx: &Context) -> Option<Moment> {
        if let Some(primary) = self.state.primary() {
            return primary.last_served;
        }
        let streamed_at = self.leader.stream_heard_at;
        if streamed_at == Moment::default() {
            return None;
        }
        // The time at which the Raft leader stopped responding serves as a second estimate. This
        // standby's stream may have broken much earlier, or may come from another standby.
        let leader_lost_at = self.leader.unheard_since;
        if cx.control.cascade_source(cx.me).is_some() {
            return leader_lost_at;
        }
        leader_lost_at.max(Some(streamed_at))
    }

    pub(super) fn operation(&self) -> Option<&Operation> {
        self.running.as_ref().map(|running| &running.operation)
    }

    /// The epoch in which the data directory's newest timeline was created.
    fn newest_epoch(&self) -> Option<Epoch> {
        self.postgres.last()?.history.last().map(|origin| origin.epoch)
    }

    /// Whether the data directory's newest timeline was created outside this cluster and has not
    /// been adopted.
    fn is_unmanaged(&self) -> bool {
        self.newest_epoch() == Some(Epoch::default()) && !self.has_adopted_copy()
    }

    /// I7: whether the data directory has another cluster's epochs.
    ///
    /// A restore keeps the system identifier, but starts again at epoch 1. If a member brings a
    /// directory from epoch 7 of the original cluster, its position would outrank every real one.
    /// A directory of this cluster shares one of the recorded epochs, or is older than all of them.
    /// While none is recorded, it at least has no epoch that the cluster has yet to reach.
    fn has_foreign_epochs(&self, cx: &Context) -> bool {
        let Some(seen) = self.postgres.last() else { return false };
        let recorded = cx.control.history_of_current_version().iter();
        let mut recorded = recorded.filter(|origin| origin.epoch != Epoch::default());
        let is_foreign = match recorded.clone().next() {
            // A directory that is being upgraded has a new system identifier and a new history.
            Some(oldest) => {
                seen.system_id == cx.control.system_id
                    && self.newest_epoch() >= Some(oldest.epoch)
                    && !recorded.any(|origin| seen.history.contains(origin))
            }
            None => self.newest_epoch() > Some(cx.epoch()),
        };
        is_foreign && cx.rules.discount_foreign_epochs()
    }

    /// Whether the data directory's WAL position can be compared with those of the other members.
    fn has_comparable_position(&self, cx: &Context) -> bool {
        !self.has_former_version(cx) && !self.has_foreign_epochs(cx)
    }

    /// Whether the data directory was adopted and does not yet contain any WAL written by this
    /// cluster.
    fn has_adopted_copy(&self) -> bool {
        self.postgres.last().is_some_and(|seen| {
            seen.is_adopted && seen.history.iter().all(|origin| origin.epoch == Epoch::default())
        })
    }

    /// Whether PostgreSQL may be receiving WAL, or could start receiving it when it next connects.
    fn may_receive(&self, seen: &Observation, cx: &Context) -> bool {
        let configured = match self.instructions.upstream {
            ConfiguredUpstream::Unknown => cx.rules.clear_upstream_before_report(),
            ConfiguredUpstream::None => false,
            ConfiguredUpstream::Primary(..) => true,
        };
        seen.receiver.is_some() || configured
    }
}
