//! What must hold between the agent's fields, and between them and its actions. Only the simulator
//! checks this, so that a seed fails at the first wrong step and not at its late effect.

use crate::postgres::StopMode;

use super::Agent;
use super::knowledge::instructions::ConfiguredUpstream;
use crate::ha::action::{Action, Operation};
use crate::ha::context::Context;
use crate::ha::event::{Ask, MemberRequest, Standing};
use crate::ha::role::Role;
use crate::ids::ActionId;

impl Agent {
    /// What holds before and after each step.
    pub(crate) fn assert_consistent(&self, cx: &Context) {
        let is_fenced = self.must_fence(cx).is_none() || cx.now < self.retry.stop_at;
        assert!(is_fenced, "I5: only a failed stop delays the fencing");
        if self.role == Role::Primary && !self.is_of_other_cluster(cx) {
            assert!(cx.is_elected() && self.has_lease(cx), "I1: a primary has a lease");
        }
        if let Some(running) = &self.running {
            let (operation, told) = (&running.operation, &self.instructions);
            assert_eq!(running.stop_reason.is_some(), matches!(operation, Operation::Stop(_)));
            let is_noted = told.promotion.is_some_and(|it| it.epoch == running.epoch);
            assert!(is_noted || !operation.makes_primary(), "I5: a promotion can be fenced");
            let is_unknown = told.upstream == ConfiguredUpstream::Unknown;
            assert!(is_unknown || !operation.changes_upstream(), "L3: any upstream may be set");
        }
        if let Some(detached) = self.detached {
            assert!(cx.control.has_no_primary() && detached.epoch == cx.epoch());
            let may_change = self.operation().is_some_and(|it| it.connects() || it.makes_primary());
            assert!(detached.position.is_none() || !may_change, "L3: its WAL does not change");
        }
        assert!(self.primary.down_since.is_none() || cx.is_elected());
        assert!(self.waits.stall.is_none() || cx.should_stream());
        assert!(!self.is_requested(MemberRequest::Reinitialise) || !cx.is_elected());
    }

    /// What holds for the actions of a step. `unfinished` is the operation that was in progress
    /// when the agent decided.
    pub(crate) fn assert_actions(&self, unfinished: Option<ActionId>, cx: &Context) {
        for action in &cx.actions {
            if let Action::Postgres { id, operation, .. } = action {
                assert_eq!(self.running.as_ref().map(|it| it.id), Some(*id), "one at a time");
                assert!(unfinished.is_none() || *operation == Operation::Stop(StopMode::Immediate));
                self.assert_may_begin(operation, cx);
            } else if let Action::SendHeartbeat { ask: Ask::Renewal(epoch), .. } = action {
                assert!(cx.is_elected() && *epoch == cx.epoch(), "L2: only the primary asks");
            } else if let Action::ArmGuard { lease, deadline, .. } = action {
                assert!(*deadline <= lease.until, "I5: the guard kills before the lease ends");
            } else if let Action::DisarmGuard { .. } = action {
                let is_harmless = self.lease.is_none() && self.writable_epoch(cx).is_none();
                assert!(is_harmless, "I5: no server that may write is without its guard");
            }
        }
    }

    fn assert_may_begin(&self, operation: &Operation, cx: &Context) {
        if operation.makes_primary() {
            assert!(cx.is_elected() && self.has_lease(cx), "I1: {operation} needs a lease");
        }
        if operation.connects() {
            assert!(self.standing == Standing::Member, "I3: only the member connects");
            assert!(!cx.is_elected() && !cx.control.has_no_primary(), "it needs another primary");
        }
        let is_empty = self.postgres.trusted(cx.now).is_some_and(|seen| seen.system_id.is_none());
        if operation.replaces_data() && !is_empty {
            assert!(self.is_down(cx) && self.leader.is_current(cx), "I7: {operation} is too early");
        }
    }
}
