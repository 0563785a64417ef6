//! Summarizes a member's activity over time, using short labels that a newcomer can understand.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::NodeId;

use crate::record::member_state::{MemberState, RunState, ServerPhase};
use crate::record::recording::Recording;

/// What a member does during a span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Activity {
    pub(super) from: Duration,
    pub(super) until: Duration,
    /// The style of its bar.
    pub(super) class: &'static str,
    pub(super) label: &'static str,
}

/// The activities of each member, in order and without gaps.
pub(super) fn activities(recording: &Recording) -> BTreeMap<NodeId, Vec<Activity>> {
    let lane = |(node, changes): (&NodeId, &Vec<(Duration, MemberState)>)| {
        let mut lane: Vec<Activity> = Vec::new();
        for (index, (from, state)) in changes.iter().enumerate() {
            let until = changes.get(index + 1).map_or(recording.ended, |(next, _)| *next);
            let (class, label) = describe(state);
            match lane.last_mut() {
                Some(last) if last.label == label => last.until = until,
                Some(_) | None => lane.push(Activity { from: *from, until, class, label }),
            }
        }
        (*node, lane)
    };
    recording.members.iter().map(lane).collect()
}

/// The style and the words for a state.
fn describe(state: &MemberState) -> (&'static str, &'static str) {
    match state.host {
        RunState::Stopped => return ("stopped", "host down"),
        RunState::Frozen => return ("frozen", "host frozen"),
        RunState::Running => {}
    }
    match (state.server, state.role) {
        (_, Some(Role::Witness)) => ("standby", "witness: votes, has no data"),
        (ServerPhase::AcceptsWrites, _) => ("primary", "primary"),
        (ServerPhase::CommitsWait, _) => ("waiting", "primary, commits wait"),
        (ServerPhase::RejectsClients, _) => ("changing", "becoming primary"),
        (ServerPhase::Hung, _) => ("frozen", "PostgreSQL hangs"),
        (ServerPhase::Standby, Some(Role::Preparing)) => ("changing", "being promoted"),
        (ServerPhase::Standby, Some(Role::Detached)) => ("changing", "standby, electing"),
        (ServerPhase::Standby, _) => ("standby", "standby"),
        (ServerPhase::Down | ServerPhase::Starting, Some(Role::Rejoining)) => {
            ("changing", "synchronizing")
        }
        (ServerPhase::Starting, _) => ("changing", "starting"),
        (ServerPhase::Stopping, _) => ("stopped", "stopping"),
        (ServerPhase::Down, _) => ("stopped", "stopped"),
    }
}
