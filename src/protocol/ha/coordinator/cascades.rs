//! Cascades: in a zone without the primary, the members that do not vote stream from one standby of
//! that zone. So WAL crosses the long link once.
//!
//! Members that may become primary always stream from the primary, so L3 and L5 do not change. In
//! each epoch, every member streams from the primary first. That brings it to the new timeline.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::{Command, ControlState, check_zone};
use crate::ids::{Moment, NodeId};

use super::Coordinator;
use crate::ha::report::{Report, report_limit};

/// How long a member may get nothing through its cascading standby before it returns to the
/// primary. Shorter than the time after which an upstream's refusal causes a base backup.
const RETURN_AFTER: Duration = Duration::from_secs(3);
/// How long it then stays with the primary.
const STAY_FOR: Duration = Duration::from_mins(1);
/// A member gets a cascading standby only if neither of them is further ahead. Then the cascading
/// standby has all WAL that the member needs, or will have it in a moment.
const NEAR_BYTES: u64 = 16 << 20;

/// What the coordinator remembers in one epoch.
#[derive(Debug, Default)]
pub(super) struct Cascades {
    /// When each member last got WAL through its cascading standby, or was told to follow it.
    served_at: BTreeMap<NodeId, Moment>,
    /// When a cascading standby has last failed each member.
    failed_at: BTreeMap<NodeId, Moment>,
}

impl Coordinator {
    /// The next change of a member's zone or of the cascading standbys, if one is due.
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
            // A delayed standby receives nothing for a while whenever its stream has ended.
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
