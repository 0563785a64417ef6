//! What one member knows about the cluster. This is the input of the health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Finding;
use crate::control::ControlState;
use crate::ha::{Forecaster, Report};
use crate::ids::{NodeId, WalPosition};
use crate::rules::Rules;

/// The cluster as one member sees it.
#[derive(Debug)]
pub struct ClusterView<'a> {
    /// That member.
    pub observer: NodeId,
    /// The control state that it has applied.
    pub control: &'a ControlState,
    /// The Raft voters.
    pub voters: &'a BTreeSet<NodeId>,
    /// The last report of each member, and its age.
    pub reports: BTreeMap<NodeId, (&'a Report, Duration)>,
    /// A member whose last report is older than this counts as down.
    pub report_age_max: Duration,
    /// The newest known end of the primary's WAL.
    pub primary_position: Option<WalPosition>,
    /// Why the Raft leader cannot elect a primary, or sees no commits on it.
    pub write_blocker: Option<String>,
    /// Why the observer reaches no Raft leader that has a majority; `None` if it does.
    pub why_stale: Option<String>,
    /// See [`Core::has_sign_of_primary`](crate::ha::Core::has_sign_of_primary).
    pub has_sign_of_primary: bool,
    /// The observer's findings about itself. Before it has joined a cluster, it sends no report.
    pub local_findings: Vec<Finding>,
    /// The rules in force.
    pub rules: Rules,
}

impl<'a> ClusterView<'a> {
    /// The report of this member, unless it is down.
    #[must_use]
    pub fn report_of(&self, member: NodeId) -> Option<&'a Report> {
        let (report, age) = self.reports.get(&member)?;
        (*age <= self.report_age_max).then_some(report)
    }

    /// The reports of the members that are not down.
    pub fn live_reports(&self) -> impl Iterator<Item = &'a Report> {
        self.reports.keys().filter_map(|member| self.report_of(*member))
    }

    /// What would happen if members failed now.
    #[must_use]
    pub fn forecaster(&self) -> Forecaster<'a> {
        Forecaster::new(self.control, self.live_reports(), self.primary_position)
    }

    /// The report of the primary, if it is known to be running with a lease.
    #[must_use]
    pub fn running_primary(&self) -> Option<&'a Report> {
        if self.why_stale.is_some() || !self.control.primary_is_promoted() {
            return None;
        }
        let report = self.report_of(self.control.elected.primary?)?;
        (report.runs_as_primary() && report.leased).then_some(report)
    }

    /// Whether a standby's data directory may be replaced, because a better copy is running. Both
    /// the advice and `pg_replica reinit` itself depend on this.
    #[must_use]
    pub fn has_sound_primary(&self) -> bool {
        self.running_primary()
            .is_some_and(|primary| self.forecaster().why_unresponsive(primary.node).is_none())
    }
}

/// Says so if the members that report to this Raft leader are not a majority. A leader that is cut
/// off keeps its role, while the majority may have elected another one.
pub fn missing_majority<'a>(
    leader: NodeId,
    voters: &BTreeSet<NodeId>,
    live_reports: impl Iterator<Item = &'a Report>,
) -> Option<String> {
    let reporting = live_reports.filter(|report| voters.contains(&report.node)).count();
    let all = voters.len();
    (all > 0 && reporting * 2 <= all)
        .then(|| format!("the Raft leader, {leader}, reaches only {reporting} of {all} voters"))
}
