//! Assertions about the agent's state and actions.
//!
//! The safety assertions stay enabled in production. They run before a step's actions are handed to
//! the runtime, so a bug terminates the node instead of creating a second primary or destroying
//! data. PostgreSQL is then fenced when the lease expires, as after any other crash of the node.
//!
//! The bookkeeping assertions run only in the simulator. They stop a run at the step that
//! introduces an inconsistency, instead of much later when the symptoms appear.

use super::Agent;
use crate::ha::action::{Action, Operation};
use crate::ha::context::Context;
use crate::ha::event::{Ask, IdentityStatus};
use crate::ha::role::Role;

impl Agent {
    pub(crate) fn assert_safe(&self, cx: &Context) {
        let is_fenced = self.must_fence(cx).is_none() || cx.now < self.retry.stop_at;
        assert!(is_fenced, "I5: fencing may only be delayed after a failed stop");
        if self.role == Role::Primary && !self.is_of_other_cluster(cx) {
            assert!(cx.is_elected() && self.has_lease(cx), "I1: a writable primary needs a lease");
        }
        for action in &cx.actions {
            if let Action::Postgres { operation, .. } = action {
                self.assert_may_begin(operation, cx);
            } else if let Action::SendHeartbeat { ask: Ask::Renewal(epoch), .. } = action {
                assert!(
                    cx.is_elected() && *epoch == cx.epoch(),
                    "L2: only the primary may renew a lease"
                );
            } else if let Action::DisarmGuard { .. } = action {
                let is_harmless = self.lease.is_none() && self.writable_epoch(cx).is_none();
                assert!(is_harmless, "I5: the guard must stay armed while the server is writable");
            }
        }
    }

    fn assert_may_begin(&self, operation: &Operation, cx: &Context) {
        if operation.makes_primary() {
            assert!(cx.is_elected() && self.has_lease(cx), "I1: {operation} needs a lease");
        }
        if operation.connects() {
            assert!(
                self.identity == IdentityStatus::Verified,
                "I3: a clone must not connect to an upstream"
            );
        }
        let is_empty = self.postgres.trusted(cx.now).is_some_and(|seen| seen.system_id.is_none());
        if operation.replaces_data() && !is_empty {
            assert!(
                self.is_down(cx) && self.leader.is_current(cx),
                "I7: {operation} started too early"
            );
        }
    }

    /// `unfinished` is the operation that was running when the agent made its decision.
    #[cfg(feature = "sim")]
    pub(crate) fn assert_consistent(&self, unfinished: Option<crate::ids::ActionId>, cx: &Context) {
        use super::knowledge::instructions::ConfiguredUpstream;
        use super::role_state::RoleState;
        use crate::ha::event::MemberRequest;
        use crate::postgres::StopMode;

        if let Some(running) = &self.running {
            let operation = &running.operation;
            assert_eq!(running.stop_reason.is_some(), matches!(operation, Operation::Stop(_)));
            let is_noted = self.instructions.promotion.is_some_and(|it| it.epoch == running.epoch);
            assert!(
                is_noted || !operation.makes_primary(),
                "I5: a promotion must be recorded so that the server can be fenced"
            );
            let is_unknown = self.instructions.upstream == ConfiguredUpstream::Unknown;
            assert!(
                is_unknown || !operation.changes_upstream(),
                "L3: the upstream must be treated as unknown while it is changing"
            );
        }
        match &self.state {
            RoleState::Primary(_) => {
                assert!(cx.is_elected());
                assert!(!self.is_requested(MemberRequest::Reinitialize));
            }
            RoleState::Standby(standby) => {
                assert!(!cx.is_elected() && !cx.control.has_no_primary());
                assert!(standby.stream.stall.is_none() || cx.should_stream());
            }
            RoleState::Electing(electing) => {
                assert!(cx.control.has_no_primary());
                let has_reported = electing.detached.is_some_and(|it| it.position.is_some());
                let may_change =
                    self.operation().is_some_and(|it| it.connects() || it.makes_primary());
                assert!(
                    !has_reported || !may_change,
                    "L3: a reported WAL position must not change"
                );
            }
        }
        for action in &cx.actions {
            if let Action::Postgres { id, operation, .. } = action {
                assert_eq!(
                    self.running.as_ref().map(|it| it.id),
                    Some(*id),
                    "only one operation may run at a time"
                );
                assert!(unfinished.is_none() || *operation == Operation::Stop(StopMode::Immediate));
                assert!(!operation.connects() || self.state.standby().is_some());
            }
        }
    }
}
