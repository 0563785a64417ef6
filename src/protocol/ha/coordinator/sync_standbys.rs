//! Changes of the synchronous standbys in quorum-sync mode: which standbys' confirmations count,
//! and when a change is complete.
//!
//! A change takes three steps. The new set is recorded beside the old one, and until the change is
//! settled an election needs enough reports from both. PostgreSQL uses the new set. Once enough of
//! the new standbys have all WAL that was written under the old set, the old set is dropped. Each
//! step follows from the control state and the primary's last report, so an interruption at any
//! point does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{Command, ControlState};
use crate::ids::{Lsn, Moment, NodeId};
use crate::postgres::SyncStandbys;
use crate::rules::Rules;

use super::Coordinator;
use crate::ha::report::{Report, report_limit};

/// How long a synchronous standby may be disconnected before it is replaced. Longer than a restart
/// takes, so that maintenance does not change the set twice.
const DROP_AFTER: Duration = Duration::from_secs(3);
/// How close behind the primary a standby must be to become synchronous. With one that is far
/// behind, commits could wait long and the change could stay pending.
const JOIN_WITHIN_BYTES: u64 = 1 << 20;

/// What the coordinator remembers between two reports of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::ha) struct SyncProgress {
    /// Since when members of the current set have been disconnected.
    missing_since: BTreeMap<NodeId, Moment>,
    /// The version of a pending change, and where the primary's WAL ended when the new set was
    /// first reported to be in force. The change is settled once the new standbys have the WAL up
    /// to there.
    pending: Option<(u64, Lsn)>,
}

impl Coordinator {
    /// The next step of a change, if one is due.
    pub(super) fn change_sync_standbys(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let control = &self.control;
        // A new leader has yet to hear from all members.
        let has_listened = now.since(self.leads_since) > report_limit(&control.settings.timing);
        let is_silent = |node: &NodeId| has_listened && self.recent_report(*node, now).is_none();
        let silent = control.data_members().filter(is_silent).collect();
        let report = &self.last_reports.get(&primary)?.report;
        self.current.sync.next_step(now, control, report, &silent, self.rules)
    }
}

impl SyncProgress {
    /// The next step, if one is due. `silent` are the members whose nodes do not answer.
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
        // A pending change is replaced, too: it may wait for a standby that confirms nothing.
        (target != *current).then_some(Command::ProposeSync { epoch, version, target })
    }

    /// I3: whether the new standbys have every commit that was acknowledged under the old set. That
    /// is so once enough of them have the WAL up to where it ended when the new set came into
    /// force.
    fn is_settled(
        &mut self,
        control: &ControlState,
        new: &SyncStandbys,
        report: &Report,
        rules: Rules,
    ) -> bool {
        // Both numbers count changes of the whole control state, unlike `sync.version`. The same
        // set may have been the target before, and a report from that time shows it, too.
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

    /// The current standbys that stream or were disconnected only briefly, and every other one that
    /// has caught up. The set never has fewer members than the required confirmations. If too few
    /// are connected, commits wait.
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
        // PostgreSQL takes seconds to notice a lost site, so a silent node counts as gone at once.
        let confirmations = control.confirmations_with(connected.difference(silent).count(), rules);
        let mut standbys = connected.clone();
        let leaving = control.pending_removal().map(|(_, node)| node);
        let stays = |node: &NodeId| Some(*node) != leaving;
        standbys.retain(|node| control.is_sync_candidate(*node) && stays(node));
        // A standby with the tag `no_sync` leaves the set only when the others can confirm commits.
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

/// A new member that has caught up with the primary: from now on it may be elected and confirm
/// commits.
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

/// The standbys that stream under the current epoch, and the LSN that each has flushed.
fn streaming(control: &ControlState, report: &Report) -> BTreeMap<NodeId, Lsn> {
    report
        .attached_standbys
        .iter()
        .filter(|standby| standby.epoch == control.elected.epoch)
        .map(|standby| (standby.node, standby.flush_lsn))
        .collect()
}
