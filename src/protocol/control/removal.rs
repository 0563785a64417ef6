//! Orders after which a member confirms no commits: its removal, and the tags `no_vote` and
//! `no_failover`. All are called a removal here. It stays pending while commits or an election
//! would need the member, and the Raft leader ends it (`ha::coordinator::orders`).

use crate::ids::{CommandId, NodeId};
use crate::rules::Rules;

use super::command::{MemberChange, Order};
use super::refusal::Refusal;
use super::state::{ControlState, OrderOutcome, OrderRecord};

impl ControlState {
    /// The oldest removal that is pending, and its member. Later ones wait for their turn.
    #[must_use]
    pub fn pending_removal(&self) -> Option<(&OrderRecord, NodeId)> {
        let mut pending = self.orders.iter().filter(|known| !known.has_ended());
        pending.find_map(|known| Some((known, leaving_member(&known.order)?)))
    }

    /// Whether `node` is in a recorded set of synchronous standbys.
    #[must_use]
    pub fn is_in_sync_sets(&self, node: NodeId) -> bool {
        self.sync.configs.iter().any(|config| config.standbys.contains(&node))
    }

    /// Carries out any order, unless it is a removal that has to wait.
    pub(super) fn carry_out_or_defer(
        &mut self,
        id: CommandId,
        order: &Order,
        rules: Rules,
    ) -> Result<OrderOutcome, Refusal> {
        let is_needed = leaving_member(order).is_some_and(|node| self.is_in_sync_sets(node));
        if is_needed && self.elected.primary.is_some() && rules.leave_sync_sets_before_removal() {
            // An order that would be refused anyway must not hold up commits.
            return self.clone().carry_out(id, order, rules).map(|_| OrderOutcome::Pending);
        }
        self.carry_out(id, order, rules)
    }

    pub(super) fn end_removal(
        &mut self,
        id: CommandId,
        is_needed: bool,
        rules: Rules,
    ) -> Result<(), Refusal> {
        let Some((known, node)) = self.pending_removal().filter(|(known, _)| known.id == id) else {
            return Err(Refusal::NotInProgress(id));
        };
        let outcome = if is_needed {
            OrderOutcome::refused(format!(
                "nothing was changed: {node} is still needed to confirm commits; repair or replace \
                 the standbys that are down or far behind (see `pg_replica status`)"
            ))
        } else {
            let order = known.order.clone();
            self.carry_out(id, &order, rules).unwrap_or_else(OrderOutcome::Refused)
        };
        self.record_outcome(id, outcome);
        Ok(())
    }

    /// The epoch has ended, and the next primary may need these members, or be one of them.
    pub(super) fn refuse_pending_removals(&mut self) {
        while let Some((&OrderRecord { id, .. }, _)) = self.pending_removal() {
            let why = "nothing was changed: a new primary is being elected; try again afterwards";
            self.record_outcome(id, OrderOutcome::refused(why));
        }
    }
}

fn leaving_member(order: &Order) -> Option<NodeId> {
    let (Order::RemoveMember { node }
    | Order::ChangeMember {
        node,
        change:
            MemberChange { no_vote: Some(true), .. } | MemberChange { no_failover: Some(true), .. },
    }) = order
    else {
        return None;
    };
    Some(*node)
}
