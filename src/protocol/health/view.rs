//! One member's view of the cluster, which is the input to the health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Finding, Platform};
use crate::control::ControlState;
use crate::ha::{Forecaster, Report};
use crate::ids::{NodeId, WalPosition};
use crate::rules::Rules;

/// The cluster as one member sees it.
#[derive(Debug)]
pub struct ClusterView<'a> {
    /// The member that is running the checks.
    pub observer: NodeId,
    /// The latest control state applied by the observer.
    pub control: &'a ControlState,
    /// The voters in the current Raft configuration, which can lag behind the control state.
    pub voters: &'a BTreeSet<NodeId>,
    /// Each member's latest report, with its age.
    pub reports: BTreeMap<NodeId, (&'a Report, Duration)>,
    /// A member whose latest report is older than this is considered down.
    pub report_age_max: Duration,
    /// The primary's latest known WAL position.
    pub primary_position: Option<WalPosition>,
    /// The Raft leader's explanation of why no primary can be elected, or why the primary is not
    /// committing.
    pub write_blocker: Option<String>,
    /// Why this view may be stale. `None` if the observer is in contact with a Raft leader that has
    /// a majority.
    pub why_stale: Option<String>,
    /// See [`Core::has_sign_of_primary`](crate::ha::Core::has_sign_of_primary).
    pub has_sign_of_primary: bool,
    /// The observer's findings about itself. They are passed separately because a member sends no
    /// reports until it has joined a cluster.
    pub local_findings: Vec<Finding>,
    /// Where the observer runs. The advice assumes that the other members run there too.
    pub platform: Platform,
    /// The protocol rules, which the simulator's mutants can disable.
    pub rules: Rules,
}

impl<'a> ClusterView<'a> {
    /// The member's latest report, or `None` if the member is down.
    #[must_use]
    pub fn report_of(&self, member: NodeId) -> Option<&'a Report> {
        let (report, age) = self.reports.get(&member)?;
        (*age <= self.report_age_max).then_some(report)
    }

    /// The latest reports from all live members.
    pub fn live_reports(&self) -> impl Iterator<Item = &'a Report> {
        self.reports.keys().filter_map(|member| self.report_of(*member))
    }

    /// Returns a forecaster, which uses the live reports to predict what would happen if a member
    /// failed.
    #[must_use]
    pub fn forecaster(&self) -> Forecaster<'a> {
        Forecaster::new(self.control, self.live_reports(), self.primary_position)
    }

    /// The primary's report. Returns `None` unless the primary is known to be running with a valid
    /// lease.
    #[must_use]
    pub fn running_primary(&self) -> Option<&'a Report> {
        if self.why_stale.is_some() || !self.control.primary_is_promoted() {
            return None;
        }
        let report = self.report_of(self.control.elected.primary?)?;
        (report.runs_as_primary() && report.leased).then_some(report)
    }

    /// Whether the primary is running and responsive. If so, it is safe to replace a standby's data
    /// directory. `pg_replica reinit` is suggested and accepted only when this is true.
    #[must_use]
    pub fn has_sound_primary(&self) -> bool {
        self.running_primary()
            .is_some_and(|primary| self.forecaster().why_unresponsive(primary.node).is_none())
    }
}

/// Checks that a majority of the voters are reporting to this Raft leader. If not, returns an
/// explanation.
///
/// A partitioned leader keeps its role even though the majority may have elected a new leader.
/// Leadership alone therefore does not prove that a member's view is current.
pub fn missing_majority<'a>(
    leader: NodeId,
    voters: &BTreeSet<NodeId>,
    live_reports: impl Iterator<Item = &'a Report>,
) -> Option<String> {
    let reporting = live_reports.filter(|report| voters.contains(&report.node)).count();
    let all = voters.len();
    (all > 0 && reporting * 2 <= all)
        .then(|| format!("the Raft leader, {leader}, can reach only {reporting} of {all} voters"))
}
