//! Heartbeats to the Raft leader: to whom the next one goes, and what the answers have confirmed.

use std::time::Duration;

use crate::ids::{Moment, NodeId, WalPosition};

use crate::ha::context::Context;
use crate::ha::lease::ReceivedPromises;

/// After this many heartbeats in a row without an answer, the next ones go through other members.
const RELAY_AFTER: u32 = 2;
/// How long a version of the control state counts as current after a leader with a quorum has said
/// so: one round trip, the decision that follows, and the stop of a standby that is to be replaced.
const CURRENT_FOR: Duration = Duration::from_secs(2);

/// What this member knows of its contact with the Raft leader.
#[derive(Debug, Default)]
pub(in crate::ha) struct LeaderContact {
    /// Since when no leader has received a report of this member.
    pub(in crate::ha) unheard_since: Option<Moment>,
    /// When this standby last heard its upstream. The next leader dates an outage by that.
    pub(in crate::ha) stream_heard_at: Moment,
    /// When the primary last reported to this member that it was running with a lease. Without a
    /// leader, it reports to every voter.
    pub(in crate::ha) primary_leased_at: Option<Moment>,
    /// Heartbeats in a row that were not answered, or not with the lease that was asked for.
    pub(super) unanswered: u32,
    /// The next heartbeat is sent after the observation in progress.
    pub(super) awaits_observation: bool,
    /// The voters' promises of this member's lease.
    pub(super) promises: ReceivedPromises,
    /// The newest end of the primary's WAL that the primary has sent to this member, although it is
    /// not the leader.
    pub(in crate::ha) primary_position: Option<WalPosition>,
    /// Counts through the members that relay heartbeats.
    relay_turn: usize,
    /// The version of the control state that was last confirmed to be current, and when that was
    /// asked.
    pub(super) confirmed_version: Option<(u64, Moment)>,
    /// This member is about to replace its data directory and first asks whether the control state
    /// that demands it is current.
    pub(super) asks_for_version: bool,
}

impl LeaderContact {
    /// To whom the next heartbeat goes: the leader; or, if the leader does not answer, the other
    /// members in turn, because one of them may reach it.
    pub(super) fn next_target(&mut self, cx: &Context) -> Option<NodeId> {
        let me = cx.me;
        let control = &cx.control;
        let leader = cx.raft.leader;
        if leader == Some(me) || (leader.is_some() && self.unanswered < RELAY_AFTER) {
            return leader;
        }
        let others = control.members.keys().copied().filter(|node| *node != me);
        let others: Vec<NodeId> = others.filter(|node| !control.has_no_vote(*node)).collect();
        self.relay_turn = self.relay_turn.wrapping_add(1);
        others.get(self.relay_turn % others.len().max(1)).copied().or(leader)
    }

    /// When the primary last seemed to have a lease; `None` while a leader hears this member. A
    /// leader's answer is only a rough sign: it comes until that leader gives the primary up.
    pub(in crate::ha) fn last_sign_of_lease(&self, cx: &Context) -> Option<Moment> {
        let answered = self.unheard_since?;
        let suspect = Duration::from_millis(cx.timing().suspect_ms);
        let patience = cx.control.longest_lease_wait() + suspect + cx.heartbeat_interval() * 2;
        let reported = self.primary_leased_at.filter(|at| *at + patience >= answered);
        reported.or(Some(answered))
    }

    /// Whether the control state that this member has applied was current a moment ago.
    pub(super) fn is_current(&self, cx: &Context) -> bool {
        self.confirmed_version.is_some_and(|(version, asked)| {
            version <= cx.control.version && cx.now.since(asked) < CURRENT_FOR
        })
    }
}
