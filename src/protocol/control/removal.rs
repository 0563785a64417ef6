//! A member stops confirming commits when it is removed, or when it is tagged `no_vote` or
//! `no_failover`. This module refers to all three requests as *removals*. A removal stays pending
//! as long as commits or an election could depend on the member. The Raft leader eventually
//! completes or refuses the request (`ha::coordinator::requests`).

use crate::ids::{CommandId, NodeId};
use crate::rules::Rules;

use super::command::{ClusterRequest, MemberChange};
use super::refusal::Refusal;
use super::state::{ControlState, RequestOutcome, RequestRecord};

impl ControlState {
    /// Returns the oldest pending removal and the affected member. Removals are processed one at a
    /// time.
    #[must_use]
    pub fn pending_removal(&self) -> Option<(&RequestRecord, NodeId)> {
        let mut pending = self.requests.iter().filter(|known| !known.has_ended());
        pending.find_map(|known| Some((known, leaving_member(&known.request)?)))
    }

    /// Whether `node` is in a recorded set of synchronous standbys.
    #[must_use]
    pub fn is_in_sync_sets(&self, node: NodeId) -> bool {
        self.sync.sets().any(|set| set.standbys.contains(&node))
    }

    /// Executes a request immediately, unless it is a removal that has to wait.
    pub(super) fn carry_out_or_defer(
        &mut self,
        id: CommandId,
        request: &ClusterRequest,
        rules: Rules,
    ) -> Result<RequestOutcome, Refusal> {
        let is_needed = leaving_member(request).is_some_and(|node| self.is_in_sync_sets(node));
        if is_needed && self.elected.primary.is_some() && rules.leave_sync_sets_before_removal() {
            // Try the request on a copy of the state first, so that an invalid request does not
            // hold up commits.
            return self.clone().carry_out(id, request, rules).map(|_| RequestOutcome::Pending);
        }
        self.carry_out(id, request, rules)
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
            RequestOutcome::refused(format!(
                "nothing was changed, because {node} is still needed to confirm commits; repair or \
                 replace the standbys that are down or far behind (see `pg_replica status`)"
            ))
        } else {
            let request = known.request.clone();
            self.carry_out(id, &request, rules).unwrap_or_else(RequestOutcome::Refused)
        };
        self.record_outcome(id, outcome);
        Ok(())
    }

    /// Refuses all pending removals when an epoch ends. The next election may need reports from the
    /// departing members, or may even elect one of those members.
    pub(super) fn refuse_pending_removals(&mut self) {
        while let Some((&RequestRecord { id, .. }, _)) = self.pending_removal() {
            let why =
                "nothing was changed, because a new primary is being elected; try again afterward";
            self.record_outcome(id, RequestOutcome::refused(why));
        }
    }
}

fn leaving_member(request: &ClusterRequest) -> Option<NodeId> {
    let (ClusterRequest::RemoveMember { node }
    | ClusterRequest::ChangeMember {
        node,
        change:
            MemberChange { no_vote: Some(true), .. } | MemberChange { no_failover: Some(true), .. },
    }) = request
    else {
        return None;
    };
    Some(*node)
}
