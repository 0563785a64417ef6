//! The key moments that the overview annotates, in chronological order.

use std::collections::BTreeMap;

use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::record::member_state::LeasePhase;
use crate::record::recording::Recording;
use crate::report::Violation;

use super::activity::Activity;
use super::fault_spans::{FaultSpan, is_instant};
use super::overview::seconds;

/// The largest number of explanations in a picture.
const MOMENTS_MAX: usize = 10;

/// Where a moment is marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MarkedRow {
    /// At the fault with this index.
    Fault(usize),
    Clients,
    Member(NodeId),
}

/// Something that the overview explains.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Moment {
    /// In seconds since the clients started.
    pub(super) at: f64,
    pub(super) place: MarkedRow,
    pub(super) what: String,
    /// The least important moments are left out if there are too many. 0 is the most important.
    rank: u8,
}

/// The moments from the first fault on, and the violation whenever it happened.
pub(super) fn moments(
    recording: &Recording,
    faults: &[FaultSpan],
    lanes: &BTreeMap<NodeId, Vec<Activity>>,
    violation: Option<&Violation>,
) -> Vec<Moment> {
    let mut moments = Vec::new();
    for (index, fault) in faults.iter().enumerate() {
        let from = seconds(recording, fault.from);
        let place = MarkedRow::Fault(index);
        let what = fault.describe();
        moments.push(Moment { at: from, place, what: capitalized(&what), rank: 1 });
        if let Some(healed) = fault.healed.filter(|_| !is_instant(&fault.fault)) {
            let what = format!("End of the {}", fault.fault.title());
            moments.push(Moment { at: seconds(recording, healed), place, what, rank: 2 });
        }
    }
    let first = moments.iter().map(|moment| moment.at).reduce(f64::min).unwrap_or(0.0);
    for node in recording.members.keys() {
        roles(recording, *node, &mut moments);
    }
    for (node, lane) in lanes {
        servers(recording, *node, lane, &mut moments);
    }
    if let Some(violation) = violation {
        let at = violation.at.as_secs_f64();
        let what = format!("VIOLATION of {}: {}", violation.invariant, violation.what);
        moments.push(Moment { at, place: MarkedRow::Clients, what, rank: 0 });
    }
    moments.retain(|moment| moment.at >= first || moment.rank == 0);
    moments.sort_by(|a, b| a.at.total_cmp(&b.at));
    while moments.len() > MOMENTS_MAX {
        let least = moments.iter().map(|moment| moment.rank).max().unwrap_or(0);
        let last = moments.iter().rposition(|moment| moment.rank == least);
        moments.remove(last.expect("one of them has the least rank"));
    }
    moments
}

/// Elections and lost leases.
fn roles(recording: &Recording, node: NodeId, moments: &mut Vec<Moment>) {
    let mut before: (Option<Role>, Epoch) = (None, Epoch::default());
    for (at, state) in &recording.members[&node] {
        let at = seconds(recording, *at);
        let mut add = |what: String, rank| {
            moments.push(Moment { at, place: MarkedRow::Member(node), what, rank });
        };
        if state.role != before.0 {
            if state.role == Some(Role::Preparing) && state.epoch > before.1 {
                let epoch = state.epoch.0;
                add(format!("A majority elects {node} as the new primary (epoch {epoch})"), 1);
            }
            if state.role == Some(Role::Fencing) {
                let what = match state.lease {
                    LeasePhase::Over => "cannot renew its lease, so its clients wait",
                    LeasePhase::Held | LeasePhase::None => "stops its PostgreSQL",
                };
                add(format!("The primary {node} {what} (fencing)"), 1);
            }
            if state.role == Some(Role::Rejoining) {
                add(format!("{node} synchronizes its data with the new primary"), 3);
            }
        }
        if state.role.is_some() {
            before = (state.role, before.1.max(state.epoch));
        }
    }
}

/// Servers that accept writes or follow a primary again.
fn servers(recording: &Recording, node: NodeId, lane: &[Activity], moments: &mut Vec<Moment>) {
    let mut last = None;
    for activity in lane {
        let what = match activity.label {
            "primary" if last != Some("primary") => format!("{node} accepts writes"),
            "standby" if last.is_some_and(|last| !last.starts_with("standby")) => {
                format!("{node} is a standby again")
            }
            _ => String::new(),
        };
        if matches!(activity.label, "primary" | "standby") {
            let (at, place) = (seconds(recording, activity.from), MarkedRow::Member(node));
            if !what.is_empty() {
                moments.push(Moment { at, place, what, rank: 4 });
            }
        }
        last = Some(activity.label);
    }
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}
