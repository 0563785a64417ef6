//! The order to remove a member. It stays pending while an election would need the member's report,
//! and the Raft leader ends it (`ha::coordinator::removal`).

use crate::ids::{CommandId, NodeId};
use crate::rules::Rules;

use super::apply::Refusal;
use super::command::Order;
use super::state::{ControlState, OrderOutcome};

impl ControlState {
    /// The oldest removal that is pending, and its member. Later ones wait for their turn.
    #[must_use]
    pub fn pending_removal(&self) -> Option<(CommandId, NodeId)> {
        self.orders.iter().filter(|known| !known.has_ended()).find_map(|known| {
            let Order::RemoveMember { node } = known.order else { return None };
            Some((known.id, node))
        })
    }

    /// Whether `node` is in a recorded set of synchronous standbys.
    #[must_use]
    pub fn is_in_sync_sets(&self, node: NodeId) -> bool {
        self.sync.configs.iter().any(|config| config.standbys.contains(&node))
    }

    pub(super) fn begin_removal(
        &mut self,
        node: NodeId,
        rules: Rules,
    ) -> Result<OrderOutcome, Refusal> {
        let must_wait = self.elected.primary.is_some() && self.is_in_sync_sets(node);
        if must_wait && rules.leave_sync_sets_before_removal() {
            return self.check_removal(node, rules).map(|()| OrderOutcome::Pending);
        }
        self.remove_member(node, rules)
    }

    pub(super) fn end_removal(
        &mut self,
        id: CommandId,
        is_needed: bool,
        rules: Rules,
    ) -> Result<(), Refusal> {
        let Some((_, node)) = self.pending_removal().filter(|(pending, _)| *pending == id) else {
            return Err(format!("order {} is not in progress", id.0));
        };
        let outcome = if is_needed {
            OrderOutcome::Refused(format!(
                "{node} was not removed: it is still needed to confirm commits; repair or replace \
                 the standbys that are down or far behind (see `pg_replica status`)"
            ))
        } else {
            self.remove_member(node, rules).unwrap_or_else(OrderOutcome::Refused)
        };
        self.record_outcome(id, outcome);
        Ok(())
    }

    /// The epoch has ended, and the next primary may need these members, or be one of them.
    pub(super) fn refuse_pending_removals(&mut self) {
        while let Some((id, node)) = self.pending_removal() {
            let why = format!(
                "{node} was not removed, because the primary is changing; try again afterwards"
            );
            self.record_outcome(id, OrderOutcome::Refused(why));
        }
    }

    fn remove_member(&mut self, node: NodeId, rules: Rules) -> Result<OrderOutcome, Refusal> {
        self.check_removal(node, rules)?;
        self.forget_member(node, format!("{node} was removed"));
        Ok(OrderOutcome::Done(format!("{node} was removed")))
    }
}
