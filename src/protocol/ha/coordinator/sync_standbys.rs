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
//! If the cluster allows it, "the primary is the only copy" takes the place of a set while no
//! standby is available. It is entered and left in the same three steps, and only if it lets
//! clients commit. In step 3, the primary's last commit is recorded in `known_wal`. An election
//! can then do without the standbys, because it would notice if the primary had lost a commit that
//! they confirmed (L6).
//!
//! Each step is derived from the control state and the primary's latest report, so a change can
//! safely be interrupted at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{Command, ControlState, SyncConfig};
use crate::ids::{Lsn, Moment, NodeId, WalPosition};
use crate::postgres::{Process, SyncStandbys};
use crate::rules::Rules;

use super::Coordinator;
use super::alive::has_lost_clients;
use super::commit_flow::{CommitBlocker, confirmed_lsn};
use crate::ha::report::{Report, report_limit};

/// The maximum lag at which a standby can become synchronous. A standby that is far behind could
/// stall commits and keep the change from completing.
const JOIN_WITHIN_BYTES: u64 = 1 << 20;

/// If commits lose their last standby twice within this time, that standby is flapping.
const FLAPPING_WITHIN: Duration = Duration::from_mins(10);
/// How long a flapping standby must stream without a break before commits wait for it again. Each
/// loss stalls commits for a few seconds, but there is only one copy in the meantime.
const STEADY_AFTER: Duration = Duration::from_secs(30);

/// Why a standby cannot be relied on, even if the primary still shows it as connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::ha) enum Absence {
    /// Its node is not responding. PostgreSQL takes seconds to notice that a host is down.
    Silent,
    /// Commits are waiting for it, and it confirms nothing. Its link or its disk may be too slow.
    Stuck,
    /// It is about to shut down.
    Leaving,
}

/// The state that is kept between the primary's reports.
#[derive(Debug, Default)]
pub(in crate::ha) struct SyncProgress {
    /// When each synchronous standby was first seen to be disconnected.
    missing_since: BTreeMap<NodeId, Moment>,
    /// The version of the pending change, and the LSN that the new standbys must reach to complete
    /// it. The LSN is the primary's flush position when it first reported using the new set.
    pending: Option<(u64, Lsn)>,
    /// While the primary is the only copy: since when each standby has been streaming, and where
    /// the primary's WAL ended at that time.
    streaming_since: BTreeMap<NodeId, (Moment, Lsn)>,
    /// The last two times that commits were stalled because their last standby had failed. Each is
    /// keyed by the version of the set, because a proposal may have to be repeated.
    stalls: BTreeMap<u64, Moment>,
}

impl Coordinator {
    /// Returns the next step in changing the synchronous standbys, if one is due.
    pub(super) fn change_sync_standbys(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let control = &self.control;
        let last = self.last_reports.get(&primary)?;
        let report = &last.report;
        // A primary that has failed together with its standby must not be declared the only copy,
        // so the standbys are judged as of the primary's latest report.
        let now = if control.allows_single_copy() { last.at } else { now };
        let limit = self.silence_limit();
        // A report that was queued does not show that the primary has outlived its standbys.
        let may_be_queued = self.heard_again_at.is_some_and(|at| now.since(at) <= limit);
        if may_be_queued && control.allows_single_copy() && self.rules.distrust_queued_reports() {
            return None;
        }
        // If the whole cluster is shutting down, the standby should remain electable.
        let may_go_alone = control.allows_single_copy() && !report.leaving;
        let absence = |node| match self.recent_report(node, now) {
            None => self.is_silent(node, report, now).then_some((node, Absence::Silent)),
            Some(it) if it.leaving || it.process == Process::Stopping => {
                may_go_alone.then_some((node, Absence::Leaving))
            }
            Some(_) => self.holds_up_commits(node, report, now).then_some((node, Absence::Stuck)),
        };
        let absent = control.data_members().filter_map(absence).collect();
        let step = self.current.sync.next_step(now, control, report, &absent, self.rules)?;
        let is_useless =
            matches!(step, Command::ProposeSync { target: SyncConfig::SingleCopy { .. }, .. })
                && !would_commit_alone(control, report)
                && self.rules.record_single_copy_only_for_clients();
        (!is_useless).then_some(step)
    }

    /// I15: how long a standby's node may be silent.
    fn silence_limit(&self) -> Duration {
        let timing = &self.control.settings.timing;
        let limit = report_limit(timing);
        if self.rules.wait_for_silent_standby() { limit.max(timing.suspect()) } else { limit }
    }

    /// A standby gets no patience if both its node and its server have exited. A new leader must
    /// give every member time to report before treating it as unresponsive.
    fn is_silent(&self, node: NodeId, primary: &Report, now: Moment) -> bool {
        let control = &self.control;
        let has_exited =
            self.refusing.contains(&node) && !streaming(control, primary).contains_key(&node);
        let limit =
            if has_exited { report_limit(&control.settings.timing) } else { self.silence_limit() };
        let heard_at = self.last_reports.get(&node).map_or(self.leads_since, |last| last.at);
        now.since(heard_at) > limit
    }

    /// Whether commits have made no progress for too long, and this standby is one of the reasons.
    /// Without `allow_single_copy`, such a primary is replaced instead (`cannot_serve`).
    fn holds_up_commits(&self, node: NodeId, primary: &Report, now: Moment) -> bool {
        let control = &self.control;
        let is_stalled = self.current.commits.blocked.is_some_and(|(why, since)| {
            matches!(why, CommitBlocker::WaitsForStandbys | CommitBlocker::TooFewStandbys)
                && now.since(since) > control.settings.timing.stall_limit()
        });
        let flush_lsn = streaming(control, primary).get(&node).copied();
        control.allows_single_copy() && is_stalled && flush_lsn <= confirmed_lsn(primary, control)
    }
}

impl SyncProgress {
    /// The next step, if one is due.
    pub(in crate::ha) fn next_step(
        &mut self,
        now: Moment,
        control: &ControlState,
        report: &Report,
        absent: &BTreeMap<NodeId, Absence>,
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
        let setting = current.setting();
        let is_single_copy = matches!(current, SyncConfig::SingleCopy { .. });
        self.note_connections(now, control, report, absent);
        let version = control.sync.version;
        if control.sync.is_joint()
            && let Some(command) = self.settle(control, current, report, rules)
        {
            return Some(command);
        }
        let connected = self.connected(now, control, &setting, report);
        // A primary that is not running has no standbys either, but that is not their fault.
        let is_alone = connected.iter().all(|node| absent.contains_key(node))
            && (is_single_copy || report.runs_as_primary());
        let target = if is_alone && control.allows_single_copy() {
            if !is_single_copy && !absent.values().any(|why| *why == Absence::Leaving) {
                self.note_stall(version, now);
            }
            SyncConfig::SingleCopy { epoch, primary }
        } else {
            let absent = absent.keys().copied().collect();
            best_set(control, &setting, report, &connected, &absent, rules).into()
        };
        // Replace the target even if a change is pending, because that change may be stuck on a
        // standby that has stopped confirming commits.
        (target != *current).then_some(Command::ProposeSync { epoch, version, target })
    }

    fn note_connections(
        &mut self,
        now: Moment,
        control: &ControlState,
        report: &Report,
        absent: &BTreeMap<NodeId, Absence>,
    ) {
        let mut streaming = streaming(control, report);
        if control.allows_single_copy() && !report.accepts_clients {
            // A new primary does not keep its clients waiting for a standby that is far behind.
            streaming.retain(|_, flush_lsn| is_near(end_of(report), *flush_lsn));
        }
        let (expected, returning) = match control.sync.target() {
            Some(SyncConfig::Standbys(set)) => (set.standbys.clone(), BTreeSet::new()),
            Some(SyncConfig::SingleCopy { .. }) | None => {
                let returning = streaming.keys().filter(|node| !absent.contains_key(node));
                (BTreeSet::new(), returning.copied().collect())
            }
        };
        let missing = expected.into_iter().filter(|node| !streaming.contains_key(node));
        keep_since(&mut self.missing_since, missing, now);
        keep_since(&mut self.streaming_since, returning, (now, end_of(report)));
    }

    fn note_stall(&mut self, version: u64, now: Moment) {
        self.stalls.entry(version).or_insert(now);
        if self.stalls.len() > 2 {
            self.stalls.pop_first();
        }
    }

    /// The standbys that commits can wait for. Current standbys stay if they are streaming or only
    /// briefly disconnected, and other standbys are added once they have caught up.
    fn connected(
        &self,
        now: Moment,
        control: &ControlState,
        current: &SyncStandbys,
        report: &Report,
    ) -> BTreeSet<NodeId> {
        let is_present = |node: &NodeId| {
            let missing = self.missing_since.get(node);
            missing.is_none_or(|since| now.since(*since) <= control.settings.timing.stall_limit())
        };
        let present = current.standbys.iter().copied().filter(is_present);
        let caught_up =
            caught_up(control, report).filter(|node| self.may_return(*node, report, now));
        present
            .chain(caught_up)
            .filter(|it| control.is_candidate(*it) && *it != report.node)
            .collect()
    }

    /// Whether a standby may end a single copy. It must first prove that it is making progress,
    /// and, if it is flapping, that it stays connected.
    fn may_return(&self, node: NodeId, report: &Report, now: Moment) -> bool {
        let Some((since, end)) = self.streaming_since.get(&node) else { return true };
        let mut standbys = report.attached_standbys.iter();
        let has_progressed = standbys.any(|it| it.node == node && it.flush_lsn >= *end);
        let stalls = self.stalls.values().filter(|at| now.since(**at) < FLAPPING_WITHIN).count();
        has_progressed && (stalls < 2 || now.since(*since) >= STEADY_AFTER)
    }

    /// I3: drops the old set once the new standbys have every commit acknowledged under it. Enough
    /// of them must have flushed all the WAL written before the new set took effect.
    fn settle(
        &mut self,
        control: &ControlState,
        target: &SyncConfig,
        report: &Report,
        rules: Rules,
    ) -> Option<Command> {
        // The same set may have been used earlier, so ignore delayed reports from before this
        // change. (Both numbers are control state versions, unlike `sync.version`.)
        let is_outdated = report.version < control.sync.target_since;
        if is_outdated && rules.ignore_outdated_reports() {
            return None;
        }
        let new = target.setting();
        if report.sync != new {
            self.pending = None;
            return None;
        }
        let epoch = control.elected.epoch;
        let version = control.sync.version;
        let settled = Command::SettleSync { epoch, version };
        if !rules.settle_only_confirmed_wal() {
            return Some(settled);
        }
        let position = report.position?;
        let is_single_copy = matches!(target, SyncConfig::SingleCopy { .. });
        let required = match self.pending {
            Some((pending, required)) if pending == version => required,
            // Unlike a flush LSN, the end of a commit is never in the middle of a record.
            _ if is_single_copy => report.last_commit_lsn?,
            _ => position.flush_lsn,
        };
        self.pending = Some((version, required));
        let end = WalPosition { flush_lsn: required, ..position };
        if is_single_copy && control.known_wal.get(&report.node) < Some(&end) {
            let known = [(report.node, end)].into();
            return (position >= end).then_some(Command::NoteKnownWal { epoch, known });
        }
        let confirmed = streaming(control, report)
            .into_iter()
            .filter(|(node, flush_lsn)| new.standbys.contains(node) && *flush_lsn >= required);
        (confirmed.count() >= new.confirmations as usize).then_some(settled)
    }
}

/// Whether a single copy would let clients commit. If the primary is cut off from them, it would
/// only release the commits that were in flight, and the standby could then no longer replace it.
/// A primary that receives no Raft entries would not even learn of the change.
fn would_commit_alone(control: &ControlState, primary: &Report) -> bool {
    !has_lost_clients(primary, &control.settings.timing) && primary.version >= control.version
}

/// Computes the desired set. If too few standbys are `connected` to provide the required
/// confirmations, it is padded with other members. Commits then wait until enough of those
/// members connect.
fn best_set(
    control: &ControlState,
    current: &SyncStandbys,
    report: &Report,
    connected: &BTreeSet<NodeId>,
    absent: &BTreeSet<NodeId>,
    rules: Rules,
) -> SyncStandbys {
    let epoch = control.elected.epoch;
    let degrades = !rules.never_degrade_to_async() && streaming(control, report).is_empty();
    if control.confirmations() == 0 || degrades {
        return SyncStandbys { epoch, confirmations: 0, standbys: BTreeSet::new() };
    }
    let is_eligible = |node: &NodeId| control.is_candidate(*node) && *node != report.node;
    let confirmations = control.confirmations_with(connected.difference(absent).count(), rules);
    let mut standbys = connected.clone();
    let leaving = control.pending_removal().map(|(_, node)| node);
    let stays = |node: &NodeId| Some(*node) != leaving;
    standbys.retain(|node| control.is_sync_candidate(*node) && stays(node));
    // A standby tagged `no_sync` leaves the set only once the others can confirm commits.
    let ready = caught_up(control, report).filter(|it| standbys.contains(it)).count();
    if ready < confirmations as usize {
        standbys.extend(current.standbys.intersection(connected).copied().filter(stays));
    }
    if confirmations < control.confirmations() {
        standbys.retain(|node| !absent.contains(node));
    }
    // Pad the set, starting with the members that are most likely to confirm commits soon.
    let others = (connected.difference(absent).copied().filter(stays))
        .chain(connected.difference(absent).chain(connected).copied())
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

/// Makes `nodes` the keys of `since`. Those that are already there keep their values.
fn keep_since<T: Copy>(
    since: &mut BTreeMap<NodeId, T>,
    nodes: impl IntoIterator<Item = NodeId>,
    now: T,
) {
    let entries = nodes.into_iter().map(|node| (node, since.get(&node).copied().unwrap_or(now)));
    *since = entries.collect();
}

/// Finds a joining member that has caught up with the primary and can now confirm commits.
fn member_to_join(control: &ControlState, report: &Report) -> Option<NodeId> {
    report.position?;
    caught_up(control, report).find(|node| control.joining.contains(node))
}

/// The standbys that are streaming and have nearly all of the primary's WAL.
fn caught_up(control: &ControlState, report: &Report) -> impl Iterator<Item = NodeId> {
    let end = end_of(report);
    let standbys = streaming(control, report).into_iter();
    standbys.filter(move |(_, flush_lsn)| is_near(end, *flush_lsn)).map(|(node, _)| node)
}

fn end_of(primary: &Report) -> Lsn {
    primary.position.map(|position| position.flush_lsn).unwrap_or_default()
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
