//! Every command that a Raft leader could decide on.
//!
//! The model keeps no state for the leader, so the leader may change at any time. Each decision is
//! made by a new one, which has heard from any subset of the members, and has waited for any time.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use crate::control::{Command, ControlState};
use crate::ha::Report;
use crate::ha::coordinator::{Absence, Alive, Election, SyncProgress};
use crate::ha::tests::fixtures::{at, detached, position};
use crate::ids::{Lsn, NodeId, WalPosition};
use crate::postgres::{AttachedStandby, ServerRole, SyncStandbys};
use crate::rules::Rules;

use super::server::FinalPosition;

/// Longer than every timeout.
const LATE_MS: u64 = 3_600_000;

/// The parts of the primary's report that decide about the synchronous standbys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PrimaryReport {
    pub(super) node: NodeId,
    pub(super) version: u64,
    pub(super) sync: SyncStandbys,
    pub(super) end: WalPosition,
    pub(super) confirmed: Vec<(NodeId, Lsn)>,
}

impl PrimaryReport {
    /// The full report, if only the `connected` standbys have a working link.
    fn with_links_to(&self, connected: &[NodeId]) -> Report {
        let epoch = self.sync.epoch;
        let standbys = self.confirmed.iter().filter(|(node, _)| connected.contains(node));
        let standbys =
            standbys.map(|&(node, flush_lsn)| AttachedStandby { node, epoch, flush_lsn });
        Report {
            version: self.version,
            role: ServerRole::Primary,
            position: Some(self.end),
            last_commit_lsn: Some(self.end.flush_lsn),
            detached: None,
            attached_standbys: standbys.collect(),
            sync: self.sync.clone(),
            ..detached(self.node.0, 0)
        }
    }
}

/// The steps that a leader may take after it has received `reports` in this order.
pub(super) fn sync_steps(
    control: &ControlState,
    reports: &[&PrimaryReport],
    rules: Rules,
) -> Vec<Command> {
    let standbys = control.data_members().filter(|node| control.elected.primary != Some(*node));
    let standbys = standbys.collect_vec();
    let mut commands = Vec::new();
    for connected in standbys.iter().copied().powerset() {
        let silent = standbys.iter().filter(|node| !connected.contains(node));
        let silent: BTreeMap<_, _> = silent.map(|node| (*node, Absence::Silent)).collect();
        let reports = reports.iter().map(|it| it.with_links_to(&connected)).collect_vec();
        for absent in [BTreeMap::new(), silent] {
            let mut progress = SyncProgress::default();
            for (ms, report) in [0, LATE_MS].into_iter().cartesian_product(&reports) {
                commands.extend(progress.next_step(at(ms), control, report, &absent, rules));
            }
        }
    }
    commands
}

/// The elections that a leader may propose. It always assumes that the lease has expired, so that
/// nothing depends on clocks. `may_time_out` says whether it may stop waiting for members (L6).
pub(super) fn elections(
    control: &ControlState,
    reported: impl Iterator<Item = (NodeId, FinalPosition)>,
    may_time_out: bool,
    rules: Rules,
) -> Vec<Command> {
    let reports = reported.map(|(node, it)| Report {
        position: Some(it.end),
        replay_lsn: Some(position(1, 1)),
        detached: Some(control.elected.epoch),
        has_caught_up: it.has_caught_up,
        ..detached(node.0, 0)
    });
    let reports = reports.collect_vec();
    let elect = |received: Vec<&Report>| {
        let alive = Alive::new(control, received);
        let election = Election {
            now: at(LATE_MS),
            control,
            alive: &alive,
            positions: alive.detached(),
            electing_since: at(0),
            unpromoted_since: at(if may_time_out { 0 } else { LATE_MS }),
            recovering: &BTreeMap::new(),
            leases_end: at(0),
            primary_position: None,
            unheard_majority: None,
            failed: &BTreeMap::new(),
            user_slots: &BTreeSet::new(),
            rules,
        };
        election.decide().ok().map(|decision| decision.command)
    };
    reports.iter().powerset().filter_map(elect).collect()
}
