//! Tracks contact with the Raft leader: where to send the next heartbeat, and what the replies have
//! confirmed.

use std::time::Duration;

use crate::ids::{Moment, NodeId, WalPosition};

use crate::ha::context::Context;
use crate::ha::lease::ReceivedPromises;

/// How long the control state is considered current after the Raft leader has confirmed it. This
/// allows time for one round trip and for stopping the standby before its data directory is
/// replaced.
const CURRENT_FOR: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(in crate::ha) struct LeaderContact {
    /// When the oldest unacknowledged report was sent.
    pub(in crate::ha) unheard_since: Option<Moment>,
    /// When this standby last received anything from its upstream. If this member becomes the
    /// leader, it uses this time to determine when an outage began.
    pub(in crate::ha) stream_heard_at: Moment,
    /// When this member last received a report showing that the primary was running with a lease.
    /// While there is no leader, the primary reports to every voter.
    pub(in crate::ha) primary_leased_at: Option<Moment>,
    /// The last time at which a Raft leader knew the primary to be serving.
    pub(in crate::ha) served_at: Option<Moment>,
    /// Since when the heartbeats sent directly to the leader have had no effect.
    unanswered_since: Option<Moment>,
    /// The member that has relayed a heartbeat successfully since the last one was sent.
    working_relay: Option<NodeId>,
    /// The next heartbeat is waiting for the observation in progress.
    pub(super) awaits_observation: bool,
    /// Lease promises received directly from the voters.
    pub(super) promises: ReceivedPromises,
    /// The latest WAL position received from the primary. It is updated only while this member is
    /// not the Raft leader.
    pub(in crate::ha) primary_position: Option<WalPosition>,
    /// Round-robin counter for choosing a relay.
    relay_turn: usize,
    /// The control state version that was last confirmed as current, and the time at which that
    /// confirmation was requested.
    pub(super) confirmed_version: Option<(u64, Moment)>,
    /// Set while the member is waiting for its control state to be confirmed. The data directory
    /// cannot be replaced until then.
    pub(super) asks_for_version: bool,
}

impl LeaderContact {
    /// Heartbeats go to the leader. If the leader is not responding, they also go to another member
    /// that relays them. The members are tried in turn until one of them gets through.
    pub(super) fn recipients(&mut self, cx: &Context) -> Vec<NodeId> {
        let leader = cx.raft.leader;
        let unanswered_for = cx.now.since(*self.unanswered_since.get_or_insert(cx.now));
        let mut recipients = Vec::from_iter(leader);
        let is_late = unanswered_for > cx.heartbeat_interval() * 3 / 2;
        if leader.is_none() || (is_late && leader != Some(cx.me)) {
            recipients.extend(self.working_relay.take().or_else(|| self.next_relay(cx)));
        }
        recipients.dedup();
        recipients
    }

    fn next_relay(&mut self, cx: &Context) -> Option<NodeId> {
        let mut relays = cx.control.voters();
        relays.retain(|node| *node != cx.me && Some(*node) != cx.raft.leader);
        self.relay_turn = self.relay_turn.wrapping_add(1);
        relays.iter().nth(self.relay_turn % relays.len().max(1)).copied()
    }

    /// A heartbeat that was sent to `node` has reached the leader.
    pub(super) fn note_working_route(&mut self, node: NodeId, cx: &Context) {
        if cx.raft.leader == Some(node) {
            self.unanswered_since = None;
        } else {
            self.working_relay = Some(node);
        }
    }

    /// Whether the local control state was recently confirmed as current.
    pub(super) fn is_current(&self, cx: &Context) -> bool {
        self.confirmed_version.is_some_and(|(version, asked)| {
            version <= cx.control.version && cx.now.since(asked) < CURRENT_FOR
        })
    }
}
