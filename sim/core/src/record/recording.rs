//! The recording of a run, from which a timeline is drawn.
//!
//! A recording contains only raw observations, stamped with the true time since the simulation
//! started.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, NodeId, Timeline};

use crate::env::endpoint::Endpoint;
use crate::record::member_state::MemberState;
use crate::workload::Operation;

#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// When the clients started. The plan's times and those of violations count from here.
    pub began: Duration,
    /// When the run ended.
    pub ended: Duration,
    /// The states of each member, each with the time of its beginning.
    pub members: BTreeMap<NodeId, Vec<(Duration, MemberState)>>,
    /// The flush LSN of each member, with the time of each change.
    pub positions: BTreeMap<NodeId, Vec<(Duration, Timeline, Lsn)>>,
    pub fault_effects: Vec<FaultEffect>,
    /// The clients' writes and how they ended.
    pub operations: Vec<Operation>,
}

/// The effect of one event of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultEffect {
    /// The event's index in the plan.
    pub event: usize,
    /// When it began.
    pub at: Duration,
    /// When it ended. `None`: it lasted to the end of the run, or had no duration.
    pub healed: Option<Duration>,
    /// The members that it hit.
    pub nodes: Vec<NodeId>,
    /// The network directions that it cut or disturbed.
    pub directions: Vec<(Endpoint, Endpoint)>,
}

impl Recording {
    /// Notes that a member is in this state from now on.
    pub fn note(&mut self, at: Duration, node: NodeId, state: MemberState) {
        let member = self.members.entry(node).or_default();
        if member.last().is_none_or(|(_, last)| *last != state) {
            member.push((at, state));
        }
    }

    /// Notes a member's timeline and flush LSN.
    pub fn note_position(&mut self, at: Duration, node: NodeId, timeline: Timeline, end: Lsn) {
        let positions = self.positions.entry(node).or_default();
        if positions.last().is_none_or(|(_, line, last)| (*line, *last) != (timeline, end)) {
            positions.push((at, timeline, end));
        }
    }

    /// Notes the end of an event.
    pub fn note_healed(&mut self, at: Duration, event: usize) {
        let open = self.fault_effects.iter_mut().filter(|strike| strike.event == event);
        for strike in open.filter(|strike| strike.healed.is_none()) {
            strike.healed = Some(at);
        }
    }
}
