//! Keeps Raft's configuration in step with the cluster membership, changing one voter at a time
//! (I6). Leadership transfers are decided in `leadership`, and share the pause between changes.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::control::ControlState;
use crate::ids::{Moment, NodeId};

use super::Coordinator;
use crate::ha::action::Action;
use crate::ha::event::{NEAR_ENTRIES_MAX, RaftView};
use crate::ha::report::report_limit;

/// The minimum interval between two changes.
const CHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// The shorter interval that applies if the leader has been removed from the cluster. Such a leader
/// cannot renew leases, so it must transfer leadership quickly.
const REMOVED_LEADER_INTERVAL: Duration = Duration::from_millis(100);

impl Coordinator {
    /// Returns the next voter change or leadership transfer, if one is due.
    pub(in crate::ha) fn next_raft_change(
        &mut self,
        me: NodeId,
        now: Moment,
        raft: &RaftView,
    ) -> Option<Action> {
        self.note_answers(me, now, raft);
        self.note_reach(me, now, raft);
        let control = &self.control;
        let pause = self.raft_changed_at.map_or(Duration::MAX, |at| now.since(at));
        let is_removed = !control.members.contains_key(&me);
        let least = if is_removed { REMOVED_LEADER_INTERVAL } else { CHANGE_INTERVAL };
        // I13: followers hold back a voter change until their lease promises have expired. Until
        // then, a new leader could commit nothing, and the primary could not renew its lease.
        let is_changing = raft.changing && self.rules.finish_voter_change_first();
        if pause < least || is_changing || control.cluster.is_empty() {
            return None;
        }
        let next_voters = self
            .next_voters(me, now, raft)
            .or_else(|| learners_differ(control, raft).then(|| raft.voters.clone()));
        let change = match next_voters {
            Some(voters) if pause >= CHANGE_INTERVAL => Action::ChangeVoters { voters },
            Some(_) | None => Action::TransferLeadership { to: self.next_leader(me, now, raft)? },
        };
        self.raft_changed_at = Some(now);
        Some(change)
    }

    /// Tracks which nodes are alive. Reports are unavailable if either the node or this leader has
    /// been removed from the cluster. In that case, a node is considered alive if its Raft log is
    /// up to date.
    fn note_answers(&mut self, me: NodeId, now: Moment, raft: &RaftView) {
        let members = &self.control.members;
        self.answered_at.retain(|node, _| raft.behind.contains_key(node));
        for (node, missing) in &raft.behind {
            let at = if members.contains_key(node) && members.contains_key(&me) {
                self.last_reports.get(node).map(|last| last.at)
            } else {
                (*missing == 0).then_some(now)
            };
            self.answered_at.extend(at.map(|at| (*node, at)));
        }
    }

    /// The voter set after the next single-member change.
    ///
    /// Suppose that n4 is replacing n3 in {n1, n2, n3}. If n3 is dead, it is removed first. Adding
    /// n4 first would raise the majority to three, so every live member would be needed. If n3 is
    /// still responding, n4 is added first, so that the cluster can tolerate a failure throughout.
    fn next_voters(&self, me: NodeId, now: Moment, raft: &RaftView) -> Option<BTreeSet<NodeId>> {
        let wanted = self.control.voters();
        let limit = report_limit(&self.control.settings.timing);
        // A new leader must first wait for reports to find out which members are alive.
        if wanted == raft.voters || now.since(self.leads_since) <= limit {
            return None;
        }
        let answers = |node: &NodeId| {
            *node == me
                || self.answered_at.get(node).is_some_and(|at| now.since(*at) <= limit)
                || !self.rules.keep_majority_when_voters_change()
        };
        let new = wanted.difference(&raft.voters).find(|it| answers(it) && is_near(raft, it));
        if new.is_none() && !wanted.is_subset(&raft.voters) {
            return None;
        }
        let surplus = || raft.voters.difference(&wanted).filter(|node| **node != me);
        let changed = surplus().find(|it| !answers(it)).or(new).or_else(|| surplus().next())?;
        let voters = &raft.voters ^ &BTreeSet::from([*changed]);
        // I9: once the change has started, Raft cannot complete or undo it without a majority of
        // the new voters.
        let answering = voters.iter().filter(|it| answers(it)).count();
        (answering * 2 > voters.len()).then_some(voters)
    }
}

/// Whether this member's Raft log is nearly up to date.
pub(super) fn is_near(raft: &RaftView, node: &NodeId) -> bool {
    raft.behind.get(node).is_some_and(|missing| *missing <= NEAR_ENTRIES_MAX)
}

/// Whether a new member needs to be added to Raft's learners, or a removed member needs to be
/// dropped from them.
fn learners_differ(control: &ControlState, raft: &RaftView) -> bool {
    let is_new = |node: &NodeId| !raft.voters.contains(node) && !raft.learners.contains(node);
    let has_new = control.members.keys().any(is_new);
    let has_old = raft.learners.iter().any(|node| !control.members.contains_key(node));
    has_new || has_old
}
