//! Requests after which a member confirms no commits: its removal, and the tags `no_vote` and
//! `no_failover`. All are called a removal here. It stays pending while commits or an election
//! would need the member, and the Raft leader ends it (`ha::coordinator::requests`).

use crate::ids::{CommandId, NodeId};
use crate::rules::Rules;

use super::command::{ClusterRequest, MemberChange};
use super::refusal::Refusal;
use super::state::{ControlState, RequestOutcome, RequestRecord};

impl ControlState {
    /// The oldest removal that is pending, and its member. Later ones wait for their turn.
    #[must_use]
    pub fn pending_removal(&self) -> Option<(&RequestRecord, NodeId)> {
        let mut pending = self.requests.iter().filter(|known| !known.has_ended());
        pending.find_map(|known| Some((known, leaving_member(&known.request)?)))
    }

    /// Whether `node` is in a recorded set of synchronous standbys.
    #[must_use]
    pub fn is_in_sync_sets(&self, node: NodeId) -> bool {
        self.sync.configs.iter().any(|config| config.standbys.contains(&node))
    }

    /// Carries out any request, unless it is a removal that has to wait.
    pub(super) fn carry_out_or_defer(
        &mut self,
        id: CommandId,
        request: &ClusterRequest,
        rules: Rules,
    ) -> Result<RequestOutcome, Refusal> {
        let is_needed = leaving_member(request).is_some_and(|node| self.is_in_sync_sets(node));
        if is_needed && self.elected.primary.is_some() && rules.leave_sync_sets_before_removal() {
            // A request that would be refused anyway must not hold up commits.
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
                "nothing was changed: {node} is still needed to confirm commits; repair or replace \
                 the standbys that are down or far behind (see `pg_replica status`)"
            ))
        } else {
            let request = known.request.clone();
            self.carry_out(id, &request, rules).unwrap_or_else(RequestOutcome::Refused)
        };
        self.record_outcome(id, outcome);
        Ok(())
    }

    /// The epoch has ended, and the next primary may need these members, or be one of them.
    pub(super) fn refuse_pending_removals(&mut self) {
        while let Some((&RequestRecord { id, .. }, _)) = self.pending_removal() {
            let why = "nothing was changed: a new primary is being elected; try again afterwards";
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
