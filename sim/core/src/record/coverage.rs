//! Assigns an ID to each distinct state that a cluster passes through.
//!
//! A cluster state consists of each member's role, lease and server state, and how far it lags
//! behind the latest epoch and term. Member names, epoch numbers and times are left out, so two
//! runs reach the same states if they differ only in which members were affected. Counting the
//! states shows whether a sweep is still finding new ones.

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_protocol::ids::NodeId;

use crate::record::member_state::MemberState;
use crate::record::trace::Hasher;

/// Members that are further behind than this count as equally far behind.
const RANK_MAX: usize = 3;

/// The cluster states of one run.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    members: BTreeMap<NodeId, MemberState>,
    states: BTreeSet<u64>,
}

impl Coverage {
    /// Notes that a member is in this state now.
    pub fn note(&mut self, node: NodeId, state: MemberState) {
        let before = self.members.insert(node, state);
        if before.is_none_or(|before| abstracted(&before) != abstracted(&state)) {
            self.states.insert(cluster_state(self.members.values()));
        }
    }

    /// Removes a member whose host was destroyed.
    pub fn forget(&mut self, node: NodeId) {
        self.members.remove(&node);
    }

    /// The numbers of all states so far.
    #[must_use]
    pub fn states(&self) -> &BTreeSet<u64> {
        &self.states
    }
}

/// The properties of a member that distinguish cluster states.
fn abstracted(state: &MemberState) -> [u64; 6] {
    [
        state.role.map_or(0, |role| 1 + role as u64),
        u64::from(state.leads_raft),
        state.lease as u64,
        state.server as u64,
        state.epoch.0,
        state.term.0,
    ]
}

/// The number of the cluster state that these members form, independent of their order.
fn cluster_state<'a>(members: impl Iterator<Item = &'a MemberState>) -> u64 {
    let mut members: Vec<[u64; 6]> = members.map(abstracted).collect();
    for field in [4, 5] {
        let newest_first: BTreeSet<u64> = members.iter().map(|member| member[field]).collect();
        for member in &mut members {
            let newer = newest_first.range(member[field] + 1..).count();
            member[field] = newer.min(RANK_MAX) as u64;
        }
    }
    members.sort_unstable();
    let mut hasher = Hasher::default();
    for number in members.iter().flatten() {
        hasher.write(&number.to_le_bytes());
    }
    hasher.value()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::member_state::ServerPhase;
    use pg_replica_protocol::ha::Role;
    use pg_replica_protocol::ids::{Epoch, Term};

    fn member(role: Role, epoch: u64) -> MemberState {
        MemberState {
            role: Some(role),
            epoch: Epoch(epoch),
            term: Term(7),
            ..MemberState::default()
        }
    }

    fn number(members: &[MemberState]) -> u64 {
        cluster_state(members.iter())
    }

    #[test]
    fn cluster_states_do_not_depend_on_names_and_epoch_numbers() {
        let (primary, standby) = (member(Role::Primary, 4), member(Role::Standby, 4));
        assert_eq!(number(&[primary, standby]), number(&[standby, primary]));
        let later = [member(Role::Primary, 9), member(Role::Standby, 9)];
        assert_eq!(number(&[primary, standby]), number(&later));
    }

    #[test]
    fn cluster_states_depend_on_lagging_members_and_server_phases() {
        let (primary, standby) = (member(Role::Primary, 4), member(Role::Standby, 4));
        let base = number(&[primary, standby]);
        assert_ne!(base, number(&[primary, member(Role::Standby, 3)]));
        assert_ne!(base, number(&[primary, MemberState { server: ServerPhase::Hung, ..standby }]));
        assert_ne!(base, number(&[primary, MemberState { leads_raft: true, ..standby }]));
        let far = [member(Role::Primary, 4), member(Role::Standby, 3), member(Role::Standby, 2)];
        let gap = [member(Role::Primary, 9), member(Role::Standby, 5), member(Role::Standby, 1)];
        assert_eq!(number(&far), number(&gap));
    }

    #[test]
    fn the_same_cluster_state_is_counted_once() {
        let mut coverage = Coverage::default();
        for epoch in [1, 1, 2, 2] {
            coverage.note(NodeId(1), member(Role::Primary, epoch));
        }
        assert_eq!(coverage.states().len(), 1);
        coverage.note(NodeId(2), member(Role::Standby, 2));
        assert_eq!(coverage.states().len(), 2);
    }
}
