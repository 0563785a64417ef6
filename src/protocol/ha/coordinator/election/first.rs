//! A cluster's first election. The elected member either creates the database or provides the
//! existing copy that the cluster adopts. Clients cannot connect before the first promotion, so
//! there is nothing to fence.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::control::{FencingProof, Positions};
use crate::ids::{Epoch, NodeId, SystemId};

use super::{Decision, Election, ElectionBlocker};
use crate::ha::report::Report;

impl Election<'_> {
    /// Elects the first primary. Every data member must first have reported an empty data
    /// directory, so that existing data is never replaced by a new database. If the first attempt
    /// fails, another member may run `initdb` again, and the unused directory is retained.
    pub(super) fn bootstrap(&self) -> Result<Decision, ElectionBlocker> {
        let epoch = self.control.elected.epoch;
        let checks_data = self.rules.bootstrap_only_without_data();
        let has_observed =
            |node: &NodeId| self.alive.get(*node).is_some_and(|report| report.observed);
        let missing: BTreeSet<NodeId> =
            self.control.data_members().filter(|node| !has_observed(node)).collect();
        if epoch == Epoch::default() && !missing.is_empty() && checks_data {
            return Err(ElectionBlocker::BootstrapAwaits(missing));
        }
        // Ignore a database left behind by an earlier attempt to bootstrap this cluster.
        let other = self.alive.reports().find(|report| {
            let is_own = self.control.has_created(report.created_by);
            report.has_data() && !is_own && report.system_id != self.control.system_id
        });
        if let Some(report) = other
            && checks_data
        {
            return Err(ElectionBlocker::BootstrapOverData(report.node));
        }
        if let Some(system_id) = self.control.system_id {
            return self.adopt(system_id);
        }
        let rank = |report: &&Report| {
            let node = report.node;
            (
                !self.failed.contains_key(&node),
                report.has_data(),
                self.priority(node),
                Reverse(node),
            )
        };
        let candidates = self.alive.reports().filter(|it| self.control.is_candidate(it.node));
        let best = candidates.max_by_key(rank).ok_or(ElectionBlocker::NoCandidate)?;
        let why = if best.has_data() {
            "it has the database from an earlier bootstrap attempt"
        } else {
            "it will create the database"
        };
        Ok(self.elect_first(best.node, Positions::new(), why))
    }

    /// Adopts an existing database. The copy with the most WAL becomes the primary, and the others
    /// follow it as ordinary standbys.
    fn adopt(&self, system_id: SystemId) -> Result<Decision, ElectionBlocker> {
        let copies = self.alive.reports().filter(|report| report.system_id == Some(system_id));
        let copies = copies.filter(|report| report.may_be_first);
        let positions: Positions = copies.map(|report| (report.node, report.position)).collect();
        let unknown = positions.iter().filter(|(_, end)| end.is_none()).map(|(node, _)| *node);
        let unknown: BTreeSet<NodeId> = unknown.collect();
        if !unknown.is_empty() {
            return Err(ElectionBlocker::BootstrapAwaits(unknown));
        }
        // After a failed attempt, the best copy may be unreachable. Do not settle for a copy with
        // less WAL.
        let is_complete = |end| end >= self.control.recorded_position;
        let best =
            positions.iter().filter(|(_, end)| is_complete(**end)).max_by_key(|(node, end)| {
                let is_fit = self.control.is_candidate(**node) && !self.failed.contains_key(node);
                (**end, is_fit, self.priority(**node), Reverse(**node))
            });
        let (primary, _) = best.ok_or(ElectionBlocker::NothingToAdopt(system_id))?;
        Ok(self.elect_first(
            *primary,
            positions.clone(),
            "it has the database that is being adopted",
        ))
    }

    fn elect_first(&self, primary: NodeId, positions: Positions, why: &str) -> Decision {
        let epoch = self.control.elected.epoch.next();
        let reason = format!("electing {primary} as the first primary (epoch {}): {why}", epoch.0);
        let command = self.elect(primary, positions, FencingProof::LeaseExpired, BTreeSet::new());
        Decision { command, reason: Some(reason) }
    }
}
