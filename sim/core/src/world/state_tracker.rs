//! Tracks each member's state, if the run is recorded. The tracker draws no random numbers and
//! never waits, so it cannot influence a run.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::ha::{Core, Lease};
use pg_replica_protocol::ids::{Moment, NodeId};

use crate::env::clock::true_now;
use crate::env::endpoint::Endpoint;
use crate::env::host::{Host, ProcessKind};
use crate::invariants::{Oracle, WorldView};
use crate::postgres::Server;
use crate::record::member_state::{LeasePhase, MemberState, RunState};
use crate::record::recording::{FaultEffect, Recording};
use crate::streams::lock;

use super::cluster::{MemberHost, World};

/// The members' states so far.
#[derive(Debug, Default)]
pub(super) struct StateTracker {
    members: BTreeMap<NodeId, MemberState>,
    leases: BTreeMap<NodeId, Lease>,
    recording: Box<Recording>,
}

impl StateTracker {
    /// Updates the state of a member whose node has processed an event.
    pub(super) fn stepped(&mut self, core: &Core, now: Moment, oracle: &Oracle) {
        let lease = core.lease();
        match lease {
            Some(lease) => drop(self.leases.insert(core.me(), lease)),
            None => drop(self.leases.remove(&core.me())),
        }
        let before = self.members.get(&core.me()).copied().unwrap_or_default();
        let state = MemberState {
            host: RunState::Running,
            node: RunState::Running,
            role: Some(core.role()),
            leads_raft: core.raft().leads,
            epoch: core.control().elected.epoch,
            term: core.raft().term,
            lease: phase(lease, now),
            has_lease: is_leased(oracle, core.me()),
            ..before
        };
        self.note(core.me(), state);
    }

    /// Updates the state of a member from what the world knows about its host and its server.
    fn looked(&mut self, host: &Host, server: &Server, view: &WorldView, oracle: &Oracle) {
        let node = host.node();
        let shown = view.servers.iter().find(|shown| shown.node == node);
        let before = self.members.get(&node).copied().unwrap_or_default();
        let has_node = host.is_running(ProcessKind::Node);
        let processes = [ProcessKind::Node, ProcessKind::Guard].map(|it| run_state(host, it));
        let state = MemberState {
            host: match (host.is_frozen(), processes) {
                (true, _) => RunState::Frozen,
                (false, [RunState::Stopped, RunState::Stopped]) => RunState::Stopped,
                (false, _) => RunState::Running,
            },
            node: processes[0],
            guard: processes[1],
            role: before.role.filter(|_| has_node),
            leads_raft: before.leads_raft && has_node,
            lease: phase(self.leases.get(&node).copied(), host.clock().now()),
            has_lease: is_leased(oracle, node),
            server: server.phase(shown.is_some_and(|shown| shown.could_acknowledge)),
            ..before
        };
        if let Some(end) = server.position() {
            self.recording.note_position(true_now(), node, end.timeline, end.flush_lsn);
        }
        self.note(node, state);
    }

    fn note(&mut self, node: NodeId, state: MemberState) {
        if self.members.insert(node, state) != Some(state) {
            self.recording.note(true_now(), node, state);
        }
    }
}

impl World {
    /// Updates the states of all members.
    pub(super) fn track_states(&self, view: &WorldView) {
        let Some(state_tracker) = &mut *lock(&self.state_tracker) else { return };
        let own =
            |member: &MemberHost| (member.host.clone(), member.server.clone(), member.destroyed);
        let members: Vec<_> = lock(&self.members).values().map(own).collect();
        for (host, server, destroyed) in members {
            let node = host.node();
            if destroyed {
                state_tracker.leases.remove(&node);
                state_tracker.note(node, MemberState::default());
                continue;
            }
            state_tracker.looked(&host, &server, view, &self.oracle);
        }
    }

    /// Notes that an event of the plan takes effect.
    pub(super) fn record_fault(
        &self,
        event: usize,
        nodes: &[NodeId],
        directions: &[(Endpoint, Endpoint)],
    ) {
        if let Some(StateTracker { recording, .. }) = &mut *lock(&self.state_tracker) {
            let (nodes, directions) = (nodes.to_vec(), directions.to_vec());
            recording.fault_effects.push(FaultEffect {
                event,
                at: true_now(),
                healed: None,
                nodes,
                directions,
            });
        }
    }

    /// Notes that an event of the plan has ended.
    pub(super) fn record_fault_end(&self, event: usize) {
        if let Some(StateTracker { recording, .. }) = &mut *lock(&self.state_tracker) {
            recording.note_healed(true_now(), event);
        }
    }

    /// The recording, if the options ask for one.
    pub(super) fn recording(&self, ended: Duration) -> Option<Box<Recording>> {
        let mut recording = lock(&self.state_tracker).take()?.recording;
        recording.began = *lock(&self.began);
        recording.ended = ended;
        recording.operations = self.clients.history(|history| history.operations().to_vec());
        Some(recording)
    }
}

fn is_leased(oracle: &Oracle, node: NodeId) -> bool {
    oracle.lease_end(node).is_some_and(|end| true_now() <= end)
}

fn run_state(host: &Host, kind: ProcessKind) -> RunState {
    match (host.is_running(kind), host.is_paused(kind)) {
        (false, _) => RunState::Stopped,
        (true, true) => RunState::Frozen,
        (true, false) => RunState::Running,
    }
}

fn phase(lease: Option<Lease>, now: Moment) -> LeasePhase {
    match lease {
        None => LeasePhase::None,
        Some(lease) if now < lease.until => LeasePhase::Held,
        Some(_) => LeasePhase::Over,
    }
}
