//! **I6 membership.** Raft voters change one at a time, and a removed member never becomes primary.
//!
//! **Check.** Successive voter sets on the Raft leader differ by at most one member, even across a
//! leader change. Each command adds or removes at most one member, a removed member's ID is never
//! reused, and the elected primary is a data member.
//!
//! **Assumptions.** A removed member may keep acknowledging commits until its existing lease
//! expires. After that, only the late acknowledgments permitted by I1 are allowed. A forced quorum
//! starts a new Raft group, whose initial voters are not compared with the old group's.
//!
//! **Tested by** the unit tests below and the mutants for I6 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ha::RaftView;
use pg_replica_protocol::ids::{NodeId, Term};

use crate::record::facts::Acknowledged;

use super::{Check, Findings};

#[derive(Clone, Debug)]
struct LeaderVoters {
    term: Term,
    voters: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
pub(super) struct Membership {
    /// The voters that each current leader showed last.
    by_leader: BTreeMap<NodeId, LeaderVoters>,
    /// The same for the highest term so far.
    newest: Option<LeaderVoters>,
    removed_members: BTreeSet<NodeId>,
    /// The terms with which forced_quorums began.
    first_terms: BTreeSet<Term>,
}

impl Membership {
    pub(super) fn raft(
        &mut self,
        at: Duration,
        node: NodeId,
        view: &RaftView,
        findings: &mut Findings,
    ) {
        if !view.leads {
            self.by_leader.remove(&node);
            return;
        }
        let current = LeaderVoters { term: view.term, voters: view.voters.clone() };
        let own =
            self.by_leader.insert(node, current.clone()).filter(|seen| seen.term == view.term);
        // The first view of a new leader is compared with the last one of an earlier term.
        let before = own.or_else(|| self.newest.clone().filter(|seen| seen.term < view.term));
        if self.newest.as_ref().is_none_or(|seen| seen.term <= view.term) {
            self.newest = Some(current);
        }
        let is_same_group = |seen: &LeaderVoters| {
            self.first_terms.range(seen.term..view.term).all(|it| *it == seen.term)
        };
        let Some(before) = before.filter(is_same_group) else { return };
        let changed: Vec<String> =
            before.voters.symmetric_difference(&view.voters).map(ToString::to_string).collect();
        findings.applies_if(Check::I6, !changed.is_empty());
        if changed.len() > 1 {
            findings.add_violation(
                Check::I6,
                at,
                format!(
                    "the Raft leader {node} changed the voters {} at once; only one may change",
                    changed.join(" and ")
                ),
            );
        }
    }

    pub(super) fn control(&mut self, at: Duration, state: &ControlState, findings: &mut Findings) {
        self.removed_members.extend(&state.removed_members);
        self.first_terms.extend(state.forced_quorum.as_ref().map(|recovery| recovery.first_term()));
        if let Some(returned) =
            state.members.keys().find(|node| self.removed_members.contains(node))
        {
            let what = format!("{returned} was removed, and is a member again");
            findings.add_violation(Check::I6, at, what);
        }
        if let Some(primary) = state.elected.primary
            && !state.keeps_data(primary)
        {
            let what =
                format!("{primary}, elected in {}, is not a data member", state.elected.epoch);
            findings.add_violation(Check::I6, at, what);
        }
    }

    /// The newest control state has replaced the previous one.
    pub(super) fn control_changed(
        at: Duration,
        before: &ControlState,
        after: &ControlState,
        findings: &mut Findings,
    ) {
        if before.cluster.is_empty() {
            return;
        }
        let joined = after.members.keys().filter(|n| !before.members.contains_key(n)).count();
        let left = before.members.keys().filter(|n| !after.members.contains_key(n)).count();
        let commands = after.version - before.version;
        findings.applies_if(Check::I6, joined + left > 0);
        if (joined + left) as u64 > commands {
            findings.add_violation(
                Check::I6,
                at,
                format!(
                    "{joined} members joined and {left} left within {commands} commands; one \
                     command changes one member"
                ),
            );
        }
    }

    pub(super) fn acknowledged(
        &self,
        ack: &Acknowledged,
        lease_until: Option<Duration>,
        is_allowed_late: bool,
        findings: &mut Findings,
    ) {
        let lease_runs = lease_until.is_some_and(|until| ack.at <= until);
        if self.removed_members.contains(&ack.server) && !lease_runs && !is_allowed_late {
            let what = format!("{} acknowledged {} after it had been removed", ack.server, ack.row);
            findings.add_violation(Check::I6, ack.at, what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_no_violation, assert_violation, commit, ms, state};
    use super::*;

    fn view(voters: &[u64]) -> RaftView {
        RaftView {
            term: Term(3),
            leader: Some(NodeId(1)),
            leads: true,
            voters: voters.iter().map(|n| NodeId(*n)).collect(),
            ..RaftView::default()
        }
    }

    #[test]
    fn voters_that_change_one_by_one_are_correct() {
        let (mut check, mut findings) = (Membership::default(), Findings::default());
        for voters in [&[1, 2, 3][..], &[1, 2, 3, 4], &[1, 2, 4], &[1, 2, 4, 5]] {
            check.raft(ms(1), NodeId(1), &view(voters), &mut findings);
        }
        assert_no_violation(&findings);
    }

    #[test]
    fn two_voters_that_change_at_once_are_reported() {
        let (mut check, mut findings) = (Membership::default(), Findings::default());
        check.raft(ms(1), NodeId(1), &view(&[1, 2, 3]), &mut findings);
        check.raft(ms(2), NodeId(1), &view(&[1, 2, 4]), &mut findings);
        assert_violation(&findings, Check::I6, "changed the voters n3 and n4 at once");
    }

    #[test]
    fn two_members_that_change_in_one_command_are_reported() {
        let mut findings = Findings::default();
        let (before, mut after) = (state(4, 1, Some(1)), state(5, 1, Some(1)));
        after.members.remove(&NodeId(3));
        Membership::control_changed(ms(1), &before, &after, &mut findings);
        assert_no_violation(&findings);
        after.members.remove(&NodeId(2));
        Membership::control_changed(ms(1), &before, &after, &mut findings);
        assert_violation(&findings, Check::I6, "2 left within 1 commands");
    }

    #[test]
    fn a_removed_member_that_is_elected_is_reported() {
        let (mut check, mut findings) = (Membership::default(), Findings::default());
        let mut removed = state(4, 1, Some(1));
        removed.members.remove(&NodeId(1));
        removed.removed_members.insert(NodeId(1));
        check.control(ms(1), &removed, &mut findings);
        assert_violation(&findings, Check::I6, "n1, elected in e1, is not a data member");
    }

    #[test]
    fn a_removed_member_that_returns_is_reported() {
        let (mut check, mut findings) = (Membership::default(), Findings::default());
        let mut removed = state(4, 1, Some(1));
        removed.members.remove(&NodeId(3));
        removed.removed_members.insert(NodeId(3));
        check.control(ms(1), &removed, &mut findings);
        assert_no_violation(&findings);
        check.control(ms(2), &state(5, 1, Some(1)), &mut findings);
        assert_violation(&findings, Check::I6, "n3 was removed, and is a member again");
    }

    #[test]
    fn a_removed_member_acknowledges_nothing_new_after_its_lease() {
        let (mut check, mut findings) = (Membership::default(), Findings::default());
        let mut removed = state(4, 2, Some(2));
        removed.members.remove(&NodeId(1));
        removed.removed_members.insert(NodeId(1));
        check.control(ms(1), &removed, &mut findings);
        check.acknowledged(&commit(10, 1, 1, 1), Some(ms(20)), false, &mut findings);
        check.acknowledged(&commit(21, 1, 1, 2), Some(ms(20)), true, &mut findings);
        assert_no_violation(&findings);
        check.acknowledged(&commit(21, 1, 1, 2), Some(ms(20)), false, &mut findings);
        assert_violation(&findings, Check::I6, "n1 acknowledged");
    }
}
