//! Chooses the synchronous standbys in quorum-sync mode, and changes them safely.
//!
//! The set cannot simply be overwritten. Suppose that the primary n1 changes from `ANY 1 (n2)` to
//! `ANY 1 (n3)` and then crashes. If the election considered only the new set, n3's report would be
//! enough to elect n3. However, the latest commits may have reached only n2. Considering only the
//! old set would likewise miss commits that reached only n3. A change therefore takes three steps,
//! much like Raft's joint consensus:
//!
//! 1. `ProposeSync` records the new set alongside the old one. From now on, an election needs
//!    enough reports from both sets, in this case from n2 and n3.
//!
//! 2. n1 applies the new set and reports its WAL position, say 0/5000. Every commit acknowledged
//!    under the old set precedes that LSN.
//!
//! 3. Once n3 has flushed up to 0/5000, `SettleSync` drops the old set.
//!
//! Each step is derived from the control state and the primary's latest report, so a change can
//! safely be interrupted at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{Command, ControlState};
use crate::ids::{Lsn, Moment, NodeId};
use crate::postgres::SyncStandbys;
use crate::rules::Rules;

use super::Coordinator;
use crate::ha::report::{Report, report_limit};

/// How long a synchronous standby may be disconnected before it is replaced. This allows enough
/// time for a restart, so that routine maintenance does not remove the standby and then add it
/// back.
const DROP_AFTER: Duration = Duration::from_secs(3);
/// The maximum lag at which a standby can become synchronous. A standby that is far behind could
/// stall commits and keep the change from completing.
const JOIN_WITHIN_BYTES: u64 = 1 << 20;

/// The state that is kept between the primary's reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::ha) struct SyncProgress {
    /// When each synchronous standby was first seen to be disconnected.
    missing_since: BTreeMap<NodeId, Moment>,
    /// The version of the pending change, and the LSN that the new standbys must reach to complete
    /// it. The LSN is the primary's flush position when it first reported using the new set.
    pending: Option<(u64, Lsn)>,
}

impl Coordinator {
    /// Returns the next step in changing the synchronous standbys, if one is due.
    pub(super) fn change_sync_standbys(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let control = &self.control;
        // A new leader must give every member time to report before treating it as unresponsive.
        let has_listened = now.since(self.leads_since) > report_limit(&control.settings.timing);
        let is_silent = |node: &NodeId| has_listened && self.recent_report(*node, now).is_none();
        let silent = control.data_members().filter(is_silent).collect();
        let report = &self.last_reports.get(&primary)?.report;
        self.current.sync.next_step(now, control, report, &silent, self.rules)
    }
}

impl SyncProgress {
    /// The next step, if one is due. `silent` lists the members whose nodes are not responding.
    pub(in crate::ha) fn next_step(
        &mut self,
        now: Moment,
        control: &ControlState,
        report: &Report,
        silent: &BTreeSet<NodeId>,
        rules: Rules,
    ) -> Option<Command> {
        let primary = control.elected.primary?;
        let epoch = control.elected.epoch;
        let current = control.sync.target()?;
        if report.node != primary || !control.timelines.contains_key(&epoch) {
            return None;
        }
        if let Some(node) = member_to_join(control, report) {
            return Some(Command::Join { epoch, node });
        }
        let streaming = streaming(control, report);
        let missing = current.standbys.iter().filter(|node| !streaming.contains_key(node));
        let since = |node: &NodeId| self.missing_since.get(node).copied().unwrap_or(now);
        self.missing_since = missing.map(|node| (*node, since(node))).collect();
        let version = control.sync.version;
        if control.sync.is_joint() && self.is_settled(control, current, report, rules) {
            return Some(Command::SettleSync { epoch, version });
        }
        let target = self.best_set(now, control, current, report, silent, rules);
        // Replace the target even if a change is pending, because that change may be stuck on a
        // standby that has stopped confirming commits.
        (target != *current).then_some(Command::ProposeSync { epoch, version, target })
    }

    /// I3: whether the new standbys have every commit acknowledged under the old set. Enough of
    /// them must have flushed all the WAL written before the new set took effect.
    fn is_settled(
        &mut self,
        control: &ControlState,
        new: &SyncStandbys,
        report: &Report,
        rules: Rules,
    ) -> bool {
        // The same set may have been used earlier, so ignore delayed reports from before this
        // change. (Both numbers are control state versions, unlike `sync.version`.)
        let is_outdated = report.version < control.sync.target_since;
        if is_outdated && rules.ignore_outdated_reports() {
            return false;
        }
        if report.sync != *new {
            self.pending = None;
            return false;
        }
        if !rules.settle_only_confirmed_wal() {
            return true;
        }
        let Some(position) = report.position else { return false };
        let version = control.sync.version;
        let required = match self.pending {
            Some((pending, required)) if pending == version => required,
            _ => position.flush_lsn,
        };
        self.pending = Some((version, required));
        let confirmed = streaming(control, report)
            .into_iter()
            .filter(|(node, flush_lsn)| new.standbys.contains(node) && *flush_lsn >= required);
        confirmed.count() >= new.confirmations as usize
    }

    /// Computes the desired set. Current standbys stay if they are streaming or only briefly
    /// disconnected, and other standbys are added once they have caught up. If the set is too small
    /// to provide the required confirmations, it is padded with other members. Commits then wait
    /// until enough of those members connect.
    fn best_set(
        &self,
        now: Moment,
        control: &ControlState,
        current: &SyncStandbys,
        report: &Report,
        silent: &BTreeSet<NodeId>,
        rules: Rules,
    ) -> SyncStandbys {
        let epoch = control.elected.epoch;
        let streaming = streaming(control, report);
        let degrades = !rules.never_degrade_to_async() && streaming.is_empty();
        if control.confirmations() == 0 || degrades {
            return SyncStandbys { epoch, confirmations: 0, standbys: BTreeSet::new() };
        }
        let end = report.position.map(|position| position.flush_lsn).unwrap_or_default();
        let is_eligible = |node: &NodeId| control.is_candidate(*node) && *node != report.node;
        let is_present = |node: &NodeId| {
            let missing = self.missing_since.get(node);
            missing.is_none_or(|since| now.since(*since) <= DROP_AFTER)
        };
        let present = current.standbys.iter().filter(|node| is_present(node));
        let is_caught_up = |node: &&NodeId| streaming.get(node).is_some_and(|it| is_near(end, *it));
        let connected: BTreeSet<NodeId> = present
            .chain(streaming.keys().filter(is_caught_up))
            .copied()
            .filter(is_eligible)
            .collect();
        // PostgreSQL takes seconds to notice that a site is down. If a member's node is not
        // responding, treat that member as disconnected right away.
        let confirmations = control.confirmations_with(connected.difference(silent).count(), rules);
        let mut standbys = connected.clone();
        let leaving = control.pending_removal().map(|(_, node)| node);
        let stays = |node: &NodeId| Some(*node) != leaving;
        standbys.retain(|node| control.is_sync_candidate(*node) && stays(node));
        // A standby tagged `no_sync` leaves the set only once the others can confirm commits.
        if standbys.iter().filter(is_caught_up).count() < confirmations as usize {
            standbys.extend(current.standbys.intersection(&connected).copied().filter(stays));
        }
        if confirmations < control.confirmations() {
            standbys.retain(|node| !silent.contains(node));
        }
        // Pad the set, starting with the members that are most likely to confirm commits soon.
        let others = (connected.difference(silent).copied().filter(stays))
            .chain(connected.difference(silent).chain(&connected).copied())
            .chain(current.standbys.iter().copied())
            .chain(control.joined_candidates())
            .chain(control.candidates());
        for node in others.filter(is_eligible) {
            if standbys.len() >= confirmations as usize {
                break;
            }
            standbys.insert(node);
        }
        SyncStandbys { epoch, confirmations, standbys }
    }
}

/// Finds a joining member that has caught up with the primary and can now confirm commits.
fn member_to_join(control: &ControlState, report: &Report) -> Option<NodeId> {
    let end = report.position?.flush_lsn;
    streaming(control, report)
        .into_iter()
        .find(|(node, flush_lsn)| control.joining.contains(node) && is_near(end, *flush_lsn))
        .map(|(node, _)| node)
}

fn is_near(end: Lsn, flush_lsn: Lsn) -> bool {
    end.ahead_of(flush_lsn) <= JOIN_WITHIN_BYTES
}

/// The flush LSN of each standby that is streaming in the current epoch.
fn streaming(control: &ControlState, report: &Report) -> BTreeMap<NodeId, Lsn> {
    report
        .attached_standbys
        .iter()
        .filter(|standby| standby.epoch == control.elected.epoch)
        .map(|standby| (standby.node, standby.flush_lsn))
        .collect()
}
