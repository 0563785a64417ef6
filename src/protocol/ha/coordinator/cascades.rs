//! Cascading replication. Outside the primary's zone, `no_vote` members stream from a standby in
//! their own zone. This avoids sending each of them a separate copy of the WAL over the link
//! between sites.
//!
//! Electable members always stream directly from the primary, so L3 and L5 are unaffected. At the
//! start of each epoch, every member first streams from the primary in order to reach the new
//! timeline.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::{Command, ControlState, check_zone};
use crate::ids::{Moment, NodeId};

use super::Coordinator;
use crate::ha::report::{Report, report_limit};

/// How long a cascade may be broken before the member falls back to the primary. The fallback must
/// happen quickly, because the member takes a base backup if its upstream keeps refusing to stream.
const RETURN_AFTER: Duration = Duration::from_secs(3);
/// How long the member keeps streaming from the primary after falling back.
const STAY_FOR: Duration = Duration::from_mins(1);
/// A member is assigned to a cascading standby only if their WAL positions are at most this far
/// apart. The standby then has all the WAL that the member needs, or will have it shortly.
const NEAR_BYTES: u64 = 16 << 20;

/// The coordinator's per-epoch state for cascading replication.
#[derive(Debug, Default)]
pub(super) struct Cascades {
    /// When each member's cascade was last seen working, or was first assigned.
    served_at: BTreeMap<NodeId, Moment>,
    /// When each member's cascade last failed.
    failed_at: BTreeMap<NodeId, Moment>,
}

impl Coordinator {
    /// Returns a command if a member's zone or the cascade assignments need updating.
    pub(super) fn next_zone_change(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let control = &self.control;
        let limit = report_limit(&control.settings.timing);
        let alive = self.last_reports.iter().filter(|(_, last)| now.since(last.at) <= limit);
        let alive: BTreeMap<_, _> = alive.map(|(node, last)| (*node, &last.report)).collect();
        let moved = alive.values().find(|report| {
            let zone = report.zone.as_deref();
            zone != control.zone_of(report.node) && zone.is_none_or(|it| check_zone(it).is_ok())
        });
        if let Some(report) = moved {
            return Some(Command::NoteZone { node: report.node, zone: report.zone.clone() });
        }
        let cascades = match control.upgrade {
            Some(_) => BTreeMap::new(),
            None => self.current.cascades.choose(now, control, primary, &alive),
        };
        let epoch = control.elected.epoch;
        (cascades != control.cascades).then_some(Command::SetCascades { epoch, cascades })
    }
}

impl Cascades {
    fn choose(
        &mut self,
        now: Moment,
        control: &ControlState,
        primary: NodeId,
        alive: &BTreeMap<NodeId, &Report>,
    ) -> BTreeMap<NodeId, NodeId> {
        let epoch = control.elected.epoch;
        let streams = |node: NodeId, from: NodeId| {
            let report = alive.get(&node)?;
            report.receiver_from(from, epoch)?;
            report.position.filter(|position| position.epoch == epoch).map(|it| it.flush_lsn)
        };
        let mut cascades = BTreeMap::new();
        self.served_at.retain(|node, _| control.cascades.contains_key(node));
        for members in control.zones().values().filter(|members| !members.contains(&primary)) {
            let mut cascaded = Vec::new();
            for (node, via) in
                members.iter().filter_map(|it| Some((*it, control.cascade_source(*it)?)))
            {
                let served_at = self.served_at.entry(node).or_insert(now);
                if streams(node, via).and(streams(via, primary)).is_some() {
                    *served_at = now;
                }
                if now.since(*served_at) > RETURN_AFTER {
                    self.failed_at.insert(node, now);
                } else if members.contains(&via) {
                    cascaded.push((node, via));
                }
            }
            // After a disconnect, a delayed standby does not resume streaming for a while.
            let is_prompt = |node: &NodeId| control.members[node].tags.delay_seconds == 0;
            let is_fit = |node: &NodeId| is_prompt(node) && streams(*node, primary).is_some();
            let in_use = cascaded.first().map(|(_, via)| *via);
            let Some(via) = in_use.or_else(|| members.iter().copied().find(is_fit)) else {
                continue;
            };
            let may_join = |node: &NodeId| {
                let ends = streams(*node, primary).zip(streams(via, primary));
                *node != via
                    && control.has_no_vote(*node)
                    && is_prompt(node)
                    && !control.cascades.contains_key(node)
                    && !control.joining.contains(node)
                    && self.failed_at.get(node).is_none_or(|at| now.since(*at) > STAY_FOR)
                    && ends.is_some_and(|(own, other)| own.0.abs_diff(other.0) <= NEAR_BYTES)
            };
            cascades.extend(members.iter().copied().filter(may_join).map(|node| (node, via)));
            cascades.extend(cascaded);
        }
        cascades
    }
}
