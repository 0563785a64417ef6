//! Decides when to transfer Raft leadership, and to whom.
//!
//! Raft keeps a leader for as long as a majority accepts its heartbeats. That is not enough for the
//! coordinator, which also needs the members' reports, and whose decisions must reach every member
//! that has to act on them. The leader therefore steps aside in three cases:
//!
//! 1. **Another voter has better links (I13).** Suppose that the link between the leader n2 and the
//!    primary n1 is broken, while n3 can reach both. n1 then receives no Raft entries, so n3 takes
//!    over. A leader that gets no reports from a majority always steps aside. For example, if a
//!    firewall blocks the connections *to* n2, its own connections still carry its heartbeats, so
//!    Raft alone would never replace it.
//! 2. **The leader is also the primary**, and another voter's links are just as good. That way,
//!    losing one host does not cause both a Raft election and a failover.
//! 3. **The leader has been removed, or is losing its vote.**

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools;

use crate::ids::{Moment, NodeId, Term};

use super::raft_members::is_near;
use super::{Coordinator, note_since};
use crate::ha::event::RaftView;
use crate::ha::report::LinkState;

/// A new primary must serve clients for this long before it transfers Raft leadership to another
/// member.
const SETTLED_FOR: Duration = Duration::from_secs(1);
/// Leadership is transferred only to a member that has reported recently. The limit is 2.5
/// heartbeat intervals, but never less than this value.
const HEARD_WITHIN_MIN: Duration = Duration::from_millis(500);
/// How long the leader's links must be worse before it steps aside. The members check their links
/// at different times, and a distant member needs several round trips to connect to a new leader.
const WORSE_FOR: Duration = Duration::from_secs(3);

/// How well a member is connected. The fields are compared in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reach {
    majority: bool,
    primary: bool,
    members: usize,
}

impl Coordinator {
    /// Tracks since when this leader has had worse links than another voter.
    pub(super) fn note_reach(&mut self, me: NodeId, now: Moment, raft: &RaftView) {
        let own = self.reach(me, now);
        let is_worse = !self.hears_majority(now)
            || self.successors(me, now, raft).any(|node| self.reach(node, now) > own);
        note_since(&mut self.worse_since, is_worse && self.rules.lead_only_with_best_links(), now);
    }

    /// The member that should take over as Raft leader, if any.
    pub(super) fn next_leader(&self, me: NodeId, now: Moment, raft: &RaftView) -> Option<NodeId> {
        let control = &self.control;
        let is_primary = |node: NodeId| control.elected.primary == Some(node);
        let must_give_way = self.worse_since.is_some_and(|since| now.since(since) >= WORSE_FOR);
        if must_give_way && !self.hears_majority(now) {
            // Without reports, this leader cannot tell who could win the election, but any transfer
            // stops its heartbeats and so frees the followers to vote. If this member is elected
            // again, it should try another successor. Even one behind a slow link is good enough.
            let is_down = |node: &NodeId| self.is_down(me, *node, now);
            // A follower that has restarted accepts entries, but no pings until it has verified us.
            let others = raft.voters.iter().copied().filter(|node| *node != me);
            let others = others.filter(|it| self.rules.step_aside_without_links() || !is_down(it));
            return pick_by_term(&others.min_set_by_key(is_down), self.term);
        }
        // Prefer a witness, which never becomes primary and can therefore remain the leader. The
        // primary is the last resort, because leadership would have to move again.
        let best = self.successors(me, now, raft).min_by_key(|node| {
            (
                std::cmp::Reverse(self.reach(*node, now)),
                is_primary(*node),
                control.keeps_data(*node),
            )
        })?;
        if must_give_way {
            return Some(best);
        }
        let is_removed = !control.members.contains_key(&me);
        let is_as_good = self.reach(best, now) >= self.reach(me, now);
        let should_move = (is_primary(me) && is_as_good) || !control.voters().contains(&me);
        // Let any promotion finish first. If the intended leader has just died, the transfer would
        // trigger a Raft election.
        let is_settled = control.primary_is_promoted()
            && (self.current.commits.accepts_since).is_some_and(|at| now.since(at) >= SETTLED_FOR);
        let may_move = should_move && is_settled && control.switchover.is_none();
        ((may_move || is_removed) && self.rules.move_raft_leader_off_primary()).then_some(best)
    }

    /// The voters that could take over now.
    fn successors(&self, me: NodeId, now: Moment, raft: &RaftView) -> impl Iterator<Item = NodeId> {
        let heartbeat = Duration::from_millis(self.control.settings.timing.heartbeat_ms);
        let limit = HEARD_WITHIN_MIN.max(heartbeat * 5 / 2);
        // A leader that has been removed receives no reports.
        let has_reports = self.control.members.contains_key(&me);
        let is_heard = move |node: &NodeId| {
            self.last_reports.get(node).is_some_and(|last| now.since(last.at) <= limit)
        };
        // Without good links to a majority, a leader may be unable to commit anything, although its
        // heartbeats still arrive. A bad link then has to do.
        let is_stuck = !self.reach(me, now).majority && self.rules.transfer_across_bad_link();
        let can_transfer = move |node| {
            let is_down = self.is_down(me, node, now) || self.is_down(node, me, now);
            self.are_linked(me, node, now)
                || (is_stuck && !is_down && self.reach(node, now).majority)
        };
        let voters = self.control.voters();
        (raft.voters.iter().copied())
            .filter(move |node| *node != me && voters.contains(node) && is_near(raft, node))
            .filter(move |node| (is_heard(node) || !has_reports) && can_transfer(*node))
    }

    /// Only members that are reporting count. A member that has died would otherwise count for the
    /// voters that have not noticed yet.
    fn reach(&self, node: NodeId, now: Moment) -> Reach {
        let alive = self.recent_reports(now).map(|report| report.node);
        let linked: BTreeSet<_> =
            alive.filter(|other| self.are_linked(node, *other, now)).collect();
        let voters = self.control.voters();
        Reach {
            majority: voters.intersection(&linked).count() * 2 > voters.len(),
            primary: self.control.elected.primary.is_some_and(|it| linked.contains(&it)),
            members: linked.len(),
        }
    }

    fn is_down(&self, from: NodeId, to: NodeId, now: Moment) -> bool {
        self.recent_report(from, now).and_then(|it| it.links.get(&to)) == Some(&LinkState::Down)
    }

    /// Whether neither member has reported a problem with its link to the other.
    fn are_linked(&self, one: NodeId, other: NodeId, now: Moment) -> bool {
        let reaches = |from, to| self.recent_report(from, now).is_none_or(|it| it.reaches(to));
        reaches(one, other) && reaches(other, one)
    }
}

/// A choice that varies with the term, even if the term always grows by the same amount.
fn pick_by_term(nodes: &[NodeId], term: Term) -> Option<NodeId> {
    let hash = term.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48;
    nodes.get(hash as usize % nodes.len().max(1)).copied()
}
