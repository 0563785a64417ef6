//! **I8 Raft.** Every term has at most one leader, a member's term and state never move backward,
//! and all members apply the same commands with the same results.
//!
//! **Check.** No two members are leaders in the same term. A member's term and control state
//! version never decrease, even across a restart. A given version identifies the same control state
//! on every member, and a given log index holds the same command with the same result. This follows
//! from the properties of Raft: election safety, log matching, leader completeness and state
//! machine safety.
//!
//! **Assumptions.** A member that loses its store also loses its votes and acknowledged entries.
//! Such a member may start again from an empty state, but must never participate in Raft under its
//! old ID. A member whose host was restored from a snapshot may revert to that snapshot's term and
//! control state, but only once. All other rules still apply to it.
//!
//! **Tested by** the unit tests below and the mutants for I8 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::control::{Applied, Command, ControlState};
use pg_replica_protocol::ha::RaftView;
use pg_replica_protocol::ids::{NodeId, Term};

use crate::record::trace::Hasher;

use super::{Check, Findings};

/// How many control states are stored. Of older ones only the hash is stored.
const STATES_MAX: usize = 64;
/// How many applied Raft log entries are stored. A member that is further behind gets a snapshot.
const ENTRIES_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Raft {
    leaders: BTreeMap<Term, NodeId>,
    terms: BTreeMap<NodeId, Term>,
    versions: BTreeMap<NodeId, u64>,
    states: BTreeMap<u64, Arc<ControlState>>,
    older_hashes: BTreeMap<u64, u64>,
    entries: BTreeMap<u64, (Command, Applied)>,
    /// Members whose store was lost and that have not taken part in Raft since.
    lost_stores: BTreeSet<NodeId>,
}

impl Raft {
    pub(super) fn raft(
        &mut self,
        at: Duration,
        node: NodeId,
        view: &RaftView,
        findings: &mut Findings,
    ) {
        // A node that has just started shows term 0.
        if view.term == Term(0) {
            return;
        }
        if self.lost_stores.remove(&node) {
            let what = format!("{node} takes part in {}, although its store was lost", view.term);
            findings.add_violation(Check::I8, at, what);
        }
        let known = self.terms.entry(node).or_insert(view.term);
        if view.term < *known {
            let what = format!("{node} went back from term {known} to {}", view.term);
            findings.add_violation(Check::I8, at, what);
        }
        *known = view.term;
        // A follower knows its leader because a quorum has elected it.
        if let Some(leader) = view.leader.or(view.leads.then_some(node)) {
            let first = *self.leaders.entry(view.term).or_insert(leader);
            if first != leader {
                let what = format!("{first} and {leader} are both Raft leaders in {}", view.term);
                findings.add_violation(Check::I8, at, what);
            }
        }
    }

    pub(super) fn control(
        &mut self,
        at: Duration,
        node: NodeId,
        state: &Arc<ControlState>,
        findings: &mut Findings,
    ) {
        let version = state.version;
        let known = self.versions.entry(node).or_insert(version);
        if version < *known {
            let what = format!("the control state of {node} went back from v{known} to v{version}");
            findings.add_violation(Check::I8, at, what);
        }
        *known = version;
        if !self.matches_known_state(state) {
            let what = format!("v{version} of the control state is different on {node}");
            findings.add_violation(Check::I8, at, what);
        }
    }

    pub(super) fn applied(
        &mut self,
        at: Duration,
        node: NodeId,
        entry: (u64, &Command, &Applied),
        findings: &mut Findings,
    ) {
        let (index, command, applied) = entry;
        if let Some((first, result)) = self.entries.get(&index) {
            if first != command || result != applied {
                let what = format!(
                    "Raft log entry {index} is `{command}` ({applied}) on {node}, and `{first}` \
                     ({result}) on another member"
                );
                findings.add_violation(Check::I8, at, what);
            }
            return;
        }
        self.entries.insert(index, (command.clone(), applied.clone()));
        while self.entries.len() > ENTRIES_MAX {
            self.entries.pop_first();
        }
    }

    /// Whether no member has applied this entry before.
    pub(super) fn is_new(&self, index: u64) -> bool {
        !self.entries.contains_key(&index)
            && self.entries.first_key_value().is_none_or(|(oldest, _)| index > *oldest)
    }

    /// The store of the member was lost, and with it its term and its control state.
    pub(super) fn store_lost(&mut self, node: NodeId) {
        self.store_rolled_back(node);
        self.lost_stores.insert(node);
    }

    /// The store of the member is older than it was.
    pub(super) fn store_rolled_back(&mut self, node: NodeId) {
        self.terms.remove(&node);
        self.versions.remove(&node);
    }

    fn matches_known_state(&mut self, state: &Arc<ControlState>) -> bool {
        let version = state.version;
        if let Some(known) = self.states.get(&version) {
            return Arc::ptr_eq(known, state) || known == state;
        }
        if let Some(hash) = self.older_hashes.get(&version) {
            return *hash == hash_of(state);
        }
        self.states.insert(version, Arc::clone(state));
        if self.states.len() > STATES_MAX
            && let Some((evicted, old)) = self.states.pop_first()
        {
            self.older_hashes.insert(evicted, hash_of(&old));
        }
        true
    }
}

fn hash_of(state: &ControlState) -> u64 {
    let mut hasher = Hasher::default();
    let bytes = serde_json::to_vec(state).expect("a control state can be written as JSON");
    hasher.write(&bytes);
    hasher.value()
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::EndReason;
    use pg_replica_protocol::ids::Epoch;

    use super::super::testing::{assert_no_violation, assert_violation, ms, state};
    use super::*;

    fn leads(term: u64) -> RaftView {
        RaftView { term: Term(term), leads: true, ..RaftView::default() }
    }

    fn control(check: &mut Raft, node: u64, version: u64, epoch: u64, findings: &mut Findings) {
        check.control(ms(1), NodeId(node), &Arc::new(state(version, epoch, Some(1))), findings);
    }

    #[test]
    fn two_leaders_in_one_term_are_reported() {
        let (mut check, mut findings) = (Raft::default(), Findings::default());
        check.raft(ms(1), NodeId(1), &leads(1), &mut findings);
        check.raft(ms(2), NodeId(2), &leads(2), &mut findings);
        assert_no_violation(&findings);
        check.raft(ms(3), NodeId(3), &leads(2), &mut findings);
        assert_violation(&findings, Check::I8, "n2 and n3 are both Raft leaders in t2");
    }

    #[test]
    fn a_term_that_goes_back_is_reported() {
        let (mut check, mut findings) = (Raft::default(), Findings::default());
        let follows = |term| RaftView { term: Term(term), ..RaftView::default() };
        check.raft(ms(1), NodeId(1), &follows(5), &mut findings);
        check.raft(ms(1), NodeId(1), &follows(0), &mut findings);
        assert_no_violation(&findings);
        check.raft(ms(3), NodeId(1), &follows(4), &mut findings);
        assert_violation(&findings, Check::I8, "n1 went back from term t5 to t4");
    }

    #[test]
    fn a_member_that_lost_its_store_and_takes_part_again_is_reported() {
        let (mut check, mut findings) = (Raft::default(), Findings::default());
        check.raft(ms(1), NodeId(1), &leads(5), &mut findings);
        check.store_lost(NodeId(1));
        check.raft(ms(2), NodeId(1), &leads(0), &mut findings);
        assert_no_violation(&findings);
        check.raft(ms(3), NodeId(1), &leads(6), &mut findings);
        assert_violation(&findings, Check::I8, "n1 takes part in t6, although its store was lost");
    }

    #[test]
    fn a_control_state_that_goes_back_is_reported() {
        let (mut check, mut findings) = (Raft::default(), Findings::default());
        control(&mut check, 1, 3, 1, &mut findings);
        control(&mut check, 1, 3, 1, &mut findings);
        assert_no_violation(&findings);
        control(&mut check, 1, 2, 1, &mut findings);
        assert_violation(&findings, Check::I8, "from v3 to v2");
    }

    #[test]
    fn a_restored_member_may_go_back_once_and_elects_no_second_leader() {
        let (mut check, mut findings) = (Raft::default(), Findings::default());
        check.raft(ms(1), NodeId(1), &leads(5), &mut findings);
        control(&mut check, 1, 3, 1, &mut findings);
        check.store_rolled_back(NodeId(1));
        check.raft(ms(2), NodeId(1), &leads(4), &mut findings);
        control(&mut check, 1, 2, 1, &mut findings);
        assert_no_violation(&findings);
        check.raft(ms(3), NodeId(2), &leads(5), &mut findings);
        assert_violation(&findings, Check::I8, "n1 and n2 are both Raft leaders in t5");
    }

    #[test]
    fn two_states_with_one_version_are_reported_long_after_the_first() {
        let (mut check, mut findings) = (Raft::default(), Findings::default());
        for version in 1..200 {
            control(&mut check, 1, version, version, &mut findings);
        }
        control(&mut check, 2, 7, 7, &mut findings);
        control(&mut check, 2, 199, 199, &mut findings);
        assert_no_violation(&findings);
        control(&mut check, 3, 7, 8, &mut findings);
        assert_violation(&findings, Check::I8, "v7 of the control state is different on n3");
    }

    #[test]
    fn one_log_entry_with_two_results_is_reported() {
        let (mut check, mut findings) = (Raft::default(), Findings::default());
        let command =
            Command::EndEpoch { epoch: Epoch(1), why: EndReason::Silent, down: Default::default() };
        assert!(check.is_new(7));
        check.applied(ms(1), NodeId(1), (7, &command, &Applied::Done), &mut findings);
        check.applied(ms(1), NodeId(2), (7, &command, &Applied::Done), &mut findings);
        assert!(!check.is_new(7));
        assert_no_violation(&findings);
        let refused = Applied::Refused("no".into());
        check.applied(ms(1), NodeId(3), (7, &command, &refused), &mut findings);
        assert_violation(&findings, Check::I8, "entry 7");
    }
}
