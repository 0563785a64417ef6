//! Detects rare states that require a global view of all hosts.

use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::env::endpoint::Endpoint;
use crate::env::host::ProcessKind;
use crate::invariants::WorldView;
use crate::record::sometimes::RareState;
use crate::streams::lock;

use super::cluster::World;

#[derive(Debug, Default)]
pub(super) struct PreviousCheck {
    epoch: Epoch,
    primary: Option<NodeId>,
    sync_lost: bool,
}

impl World {
    /// Compares the servers with the previous check, and marks the rare states that were reached.
    pub(super) fn note_rare_states(&self, view: &WorldView) {
        let frozen = |node: &NodeId| {
            self.member(*node).is_some_and(|member| {
                member.host.is_frozen() || member.host.is_paused(ProcessKind::Node)
            })
        };
        let paused = self.hosts_in_order().iter().filter(|node| frozen(node)).count();
        if paused + lock(&self.down).len() >= 2 {
            self.oracle.mark(RareState::TwoMembersFailedAtOnce);
        }
        let newest = view.servers.iter().filter_map(|server| server.primary_epoch).max();
        let newest = newest.unwrap_or_default();
        let mut previous = lock(&self.previous);
        if newest > previous.epoch && previous.epoch > Epoch::default() && paused > 0 {
            self.oracle.mark(RareState::FailoverDuringFreeze);
        }
        previous.epoch = previous.epoch.max(newest);
        self.note_lease(view, &mut previous);
        self.note_sync_standbys(&mut previous);
    }

    fn note_lease(&self, view: &WorldView, previous: &mut PreviousCheck) {
        let primary = view.servers.iter().find(|server| server.primary_epoch.is_some());
        let primary = primary.map(|server| server.node);
        let is_fenced = |node| self.member(node).is_some_and(|member| member.server.is_fenced());
        if view.servers.iter().any(|it| is_fenced(it.node) && self.is_cut_off(it.node)) {
            self.oracle.mark(RareState::LeaseExpiredInPartition);
        }
        previous.primary = primary;
    }

    fn is_cut_off(&self, node: NodeId) -> bool {
        let hosts = self.hosts_in_order();
        let unreachable = hosts.iter().filter(|other| {
            **other != node
                && self.fabric.is_blocked(Endpoint::Host(node), Endpoint::Host(**other), None)
        });
        unreachable.count() * 2 >= hosts.len() && !lock(&self.down).contains(&node)
    }

    fn note_sync_standbys(&self, previous: &mut PreviousCheck) {
        let control = self.oracle.newest();
        let lost = control.sync.setting().is_some_and(|target| {
            let down = lock(&self.down);
            target.confirmations > 0 && target.standbys.iter().any(|node| down.contains(node))
        });
        let waits = |primary| self.member(primary).is_some_and(|m| m.server.has_waiting_commits());
        let lost = lost && previous.primary.is_some_and(waits);
        if lost && !previous.sync_lost {
            self.oracle.mark(RareState::SyncStandbyLostDuringCommit);
        }
        previous.sync_lost = lost;
    }
}
