//! Could another member take over? The answer follows from the members' reports, which contain
//! the results of their checks (`agent::checks`).
//!
//! `status` shows the answer as a forecast. The coordinator uses the same conclusions when it
//! replaces a primary that cannot serve, and in the election.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{
    ControlState, FencingProof, MissingEvidence, Mode, holds_without, missing_evidence,
};
use crate::ids::{Lsn, NodeId, WalPosition, millis};
use crate::postgres::{Check, CheckFailure, Process};
use crate::rules::Rules;

use crate::ha::report::{FailedCheck, Report};

/// How much WAL a standby is assumed to replay in a second. Most hosts are faster.
const REPLAY_BYTES_PER_SECOND: u64 = 32 << 20;
/// A standby whose replay would delay a failover for longer does not count as ready.
const REPLAY_TIME_MAX: Duration = Duration::from_secs(3);
/// How long an election, a promotion and the new connections of the standbys usually take.
const ELECTION_TIME: Duration = Duration::from_millis(400);

/// The members that are alive, with their last reports.
#[derive(Debug)]
pub struct Takeover<'a> {
    control: &'a ControlState,
    alive: BTreeMap<NodeId, &'a Report>,
    /// The newest known end of the primary's WAL.
    primary_end: Option<Lsn>,
}

/// Evidence that a server cannot serve clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::ha) struct Trouble {
    /// The evidence, as a sentence about the member.
    pub(in crate::ha) why: String,
    /// The time since the last sign of life.
    pub(in crate::ha) lasts: Duration,
}

/// What would happen if the primary's host failed now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// Writes would go on after about this time.
    WritesGoOn(Duration),
    /// They might not, for these reasons.
    Obstacles(Vec<String>),
}

/// What would happen if all members of a zone failed now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneLoss {
    /// Writes would go on, and no acknowledged commit would be lost.
    NothingLost,
    /// Writes would go on, without the last commits.
    LastCommitsLost,
    /// Raft would keep its majority, but too few standbys would be left to elect or to confirm.
    WritesWait,
    /// Raft would lose its majority.
    NeedsRecover,
    /// No copy of the database would be left.
    EverythingLost,
}

impl<'a> Takeover<'a> {
    /// `alive` are the reports of the members that are alive.
    pub fn new(
        control: &'a ControlState,
        alive: impl IntoIterator<Item = &'a Report>,
        primary_end: Option<Lsn>,
    ) -> Self {
        let alive = alive.into_iter().map(|report| (report.node, report)).collect();
        Self { control, alive, primary_end }
    }

    /// What would happen if the primary's host failed now.
    #[must_use]
    pub fn forecast(&self) -> Forecast {
        let mut obstacles = Vec::new();
        if self.control.settings.paused {
            obstacles.push("automatic failover is paused; run `pg_replica resume`".to_owned());
        }
        let (mut ready, mut excused) = (Vec::new(), Vec::new());
        for node in self.standbys() {
            let report = self.alive.get(&node);
            let own = report.map_or(vec!["it does not answer".into()], |it| self.obstacles_of(it));
            let named = own.iter().map(|why| format!("{node}: {why}"));
            match report {
                Some(report) if own.is_empty() => ready.push(*report),
                // Healthy standbys do not help if the election may prefer this one.
                Some(report) if self.may_have_most_wal(report) => obstacles.extend(named),
                Some(_) | None => excused.extend(named),
            }
        }
        if let Some(shortage) = self.shortage(&ready) {
            obstacles.extend(excused);
            obstacles.push(shortage);
        }
        if !obstacles.is_empty() {
            return Forecast::Obstacles(obstacles);
        }
        let timing = &self.control.settings.timing;
        let noticed = Duration::from_millis(timing.suspect_ms);
        let is_quick = self.control.sync.relies_on_standbys();
        let lease = if is_quick { Duration::ZERO } else { timing.lease_wait(timing.lease_ms) };
        let replay = ready.iter().map(|report| replay_time(report)).max().unwrap_or_default();
        Forecast::WritesGoOn(noticed.max(lease) + ELECTION_TIME + replay)
    }

    /// What would happen if these members failed now. Members that are down count as lost, too.
    /// `raft_voters` differ from the voters of the control state until Raft has followed a change.
    #[must_use]
    pub fn loss_of(&self, zone: &BTreeSet<NodeId>, raft_voters: &BTreeSet<NodeId>) -> ZoneLoss {
        let control = self.control;
        let others = self.alive.values().copied().filter(|report| !zone.contains(&report.node));
        let rest = Self::new(control, others, self.primary_end);
        if control.data_members().all(|node| zone.contains(&node)) {
            return ZoneLoss::EverythingLost;
        }
        let is_lost = |voters: &BTreeSet<NodeId>| {
            let left = voters.iter().filter(|node| rest.alive.contains_key(node)).count();
            !voters.is_empty() && left * 2 <= voters.len()
        };
        if is_lost(&control.voters()) || is_lost(raft_voters) {
            return ZoneLoss::NeedsRecover;
        }
        let needed = control.least_confirmations(Rules::ALL_KEPT) as usize;
        let standbys = rest.reporting_standbys().count();
        if !control.elected.primary.is_some_and(|primary| zone.contains(&primary)) {
            return if standbys >= needed { ZoneLoss::NothingLost } else { ZoneLoss::WritesWait };
        }
        if standbys <= needed || control.settings.paused || !rest.has_successor_alone() {
            return ZoneLoss::WritesWait;
        }
        match control.sync.relies_on_standbys() {
            true => ZoneLoss::NothingLost,
            false => ZoneLoss::LastCommitsLost,
        }
    }

    /// Whether one of these standbys could be elected with the reports of these alone.
    fn has_successor_alone(&self) -> bool {
        self.reporting_standbys()
            .any(|it| self.too_far_behind(it).is_none() && self.missing_reports(it).is_none())
    }

    /// Why the standbys that are ready, and the other voters, are too few for a failover.
    fn shortage(&self, ready: &[&Report]) -> Option<String> {
        let confirmations = self.control.least_confirmations(Rules::ALL_KEPT) as usize;
        let Some(first) = ready.first() else {
            return Some("no standby is ready to become primary".into());
        };
        if ready.len() <= confirmations {
            // A standby that is not ready has its own cause, and that usually ends by itself.
            let lacks_members = self.standbys().count() <= confirmations;
            let advice = if lacks_members { "; add a member that holds data" } else { "" };
            return Some(format!(
                "quorum-sync mode needs {} standbys, one to promote and {confirmations} to confirm \
                 its commits, and has {}{advice}",
                confirmations + 1,
                ready.len()
            ));
        }
        if let Some(why) = self.too_few_of(&self.control.voters()) {
            return Some(format!("{why}; start or add another member"));
        }
        self.missing_reports(first).map(|missing| missing.to_string()).or_else(|| {
            Some(format!(
                "{} has restarted and not caught up yet, so the election would wait gather_ms for \
                 the primary's host",
                self.doubted(first)?
            ))
        })
    }

    /// Why these voters would have no majority without the primary; `None` if they would have one.
    #[must_use]
    pub fn too_few_of(&self, voters: &BTreeSet<NodeId>) -> Option<String> {
        let is_left = |node: &&NodeId| self.alive.contains_key(node) && !self.is_primary(**node);
        let (left, all) = (voters.iter().filter(is_left).count(), voters.len());
        (left * 2 <= all).then(|| {
            format!("only {left} of {all} voters would be left, and an election needs a majority")
        })
    }

    /// Why this standby could not be promoted, or could not confirm the commits of another one.
    /// Empty if it could.
    #[must_use]
    pub fn obstacles_of(&self, report: &Report) -> Vec<String> {
        if let Some(why) = cannot_report(report) {
            return vec![why.into()];
        }
        let mut obstacles: Vec<String> =
            own_failures(report).map(|it| format!("it {it}")).collect();
        obstacles.extend(self.failed_logins_to(report.node));
        obstacles.extend(self.other_timeline(report));
        obstacles.extend(self.too_far_behind(report));
        obstacles.extend(too_much_to_replay(report));
        obstacles
    }

    /// Which other members cannot log in to the PostgreSQL of this one, and why.
    #[must_use]
    pub fn failed_logins_to(&self, node: NodeId) -> Vec<String> {
        if let Some(unreachable) = self.unreachable(node) {
            return vec![unreachable.why];
        }
        let standbys = self.checkers_of(node).filter(|it| !self.is_primary(it.node));
        standbys.filter_map(|it| Some(format!("{} {}", it.node, failed_login(it, node)?))).collect()
    }

    /// The standby to which a primary hands over before its node shuts down; `None` if none is
    /// ready. Of those with the highest priority, it is the one whose node was started last: in a
    /// rolling update, that one is not stopped again.
    #[must_use]
    pub fn successor_for_shutdown(&self) -> Option<NodeId> {
        let standbys = self.standbys().filter_map(|node| self.alive.get(&node));
        let ready = standbys.filter(|it| !it.leaving && it.receiver.is_some()).filter(|it| {
            self.obstacles_of(it).is_empty() && self.missing_slots(it).next().is_none()
        });
        let priority = |node| self.control.members.get(&node).map(|member| member.priority);
        ready
            .max_by_key(|it| (priority(it.node), !it.details.serves_backup, it.started_at))
            .map(|it| it.node)
    }

    /// The users' replication slots of which this standby has no copy yet. It could take over, but
    /// these slots would be lost.
    pub fn missing_slots(&self, report: &'a Report) -> impl Iterator<Item = &'a String> + use<'a> {
        let primary = self.control.elected.primary.and_then(|node| self.alive.get(&node).copied());
        primary.into_iter().flat_map(|primary| primary.user_slots.difference(&report.user_slots))
    }

    /// How many members that could confirm commits have a node that answers.
    #[must_use]
    pub fn standbys_alive(&self) -> usize {
        self.standbys().filter(|node| self.alive.contains_key(node)).count()
    }

    /// Why this member's PostgreSQL runs and cannot serve clients, if that is so.
    #[must_use]
    pub fn why_cannot_serve(&self, node: NodeId) -> Option<String> {
        self.trouble(node).map(|trouble| trouble.why)
    }

    /// The evidence against this member that has lasted longest.
    pub(in crate::ha) fn trouble(&self, node: NodeId) -> Option<Trouble> {
        let report = self.alive.get(&node).filter(|report| report.process == Process::Up)?;
        let own = own_failures(report).filter(|failed| is_dead(failed)).map(|failed| Trouble {
            why: format!("it {failed}"),
            lasts: Duration::from_millis(failed.silent_ms),
        });
        own.chain(self.unreachable(node)).max_by_key(|trouble| trouble.lasts)
    }

    /// Whether the election does without this member if it can: as primary, it would be replaced.
    pub(in crate::ha) fn is_unresponsive(&self, node: NodeId) -> bool {
        let limit = self.control.settings.timing.unresponsive_ms;
        self.trouble(node).is_some_and(|trouble| millis(trouble.lasts) >= limit)
    }

    /// Whether this member gets no sign of life from any other server.
    pub(in crate::ha) fn is_cut_off(&self, node: NodeId) -> bool {
        let Some(report) = self.alive.get(&node) else { return true };
        self.checkers_of(node).all(|other| failed_login(report, other.node).is_some_and(is_dead))
    }

    /// Whether a standby passes the checks that the primary fails, and could be elected without the
    /// primary's report.
    pub(in crate::ha) fn has_successor(&self) -> bool {
        self.successors().next().is_some()
    }

    /// Whether so many standbys are well that the primary's commits should not have to wait.
    pub(in crate::ha) fn could_confirm(&self) -> bool {
        let well = self.successors().filter(|report| too_much_to_replay(report).is_none());
        well.count() >= self.control.confirmations() as usize
    }

    fn successors(&self) -> impl Iterator<Item = &'a Report> {
        let is_reached = |report: &Report| {
            let mut others = self.checkers_of(report.node);
            others.any(|other| failed_login(other, report.node).is_none())
        };
        self.reporting_standbys()
            .filter(move |report| own_failures(report).next().is_none() && is_reached(report))
            .filter(|report| self.too_far_behind(report).is_none())
            .filter(|report| self.missing_reports(report).is_none())
    }

    /// No other member gets a sign of life from this server. One broken link is not enough.
    fn unreachable(&self, node: NodeId) -> Option<Trouble> {
        let dead = |other| failed_login(other, node).filter(|failed| is_dead(failed));
        let failures: Option<Vec<_>> = self.checkers_of(node).map(dead).collect();
        let newest = failures?.into_iter().min_by_key(|failed| failed.silent_ms)?;
        let why = format!("no other member can {}: {}", newest.check, newest.failure);
        Some(Trouble { why, lasts: Duration::from_millis(newest.silent_ms) })
    }

    /// The members that try to log in to this one.
    fn checkers_of(&self, node: NodeId) -> impl Iterator<Item = &'a Report> {
        let all = self.alive.values().copied();
        all.filter(move |report| report.node != node && report.process == Process::Up)
            .filter(|report| !self.control.has_no_vote(report.node))
    }

    /// What the election of `chosen` would lack if only the standbys reported.
    fn missing_reports(&self, chosen: &Report) -> Option<MissingEvidence> {
        let proof = FencingProof::LeaseExpired;
        missing_evidence(self.control, chosen.node, &self.reports(chosen), &proof, Rules::ALL_KEPT)
    }

    /// L6: a standby that has restarted, so that the election of `chosen` would wait `gather_ms`.
    fn doubted(&self, chosen: &Report) -> Option<NodeId> {
        let restarted = self.reporting_standbys().filter(|report| !report.is_vouched_for);
        restarted.map(|report| report.node).find(|node| {
            !holds_without(*node, self.control, chosen.node, &self.reports(chosen), Rules::ALL_KEPT)
        })
    }

    /// Where the standbys' WAL will end is not known yet, so all count as equal, and as complete.
    fn reports(&self, chosen: &Report) -> BTreeMap<NodeId, Option<WalPosition>> {
        let end = chosen.position.map(|own| WalPosition { flush_lsn: Lsn(u64::MAX), ..own });
        self.reporting_standbys().map(|it| (it.node, end)).collect()
    }

    fn may_have_most_wal(&self, report: &Report) -> bool {
        cannot_report(report).is_none()
            && self.other_timeline(report).is_none()
            && self.too_far_behind(report).is_none()
            && !self.is_unresponsive(report.node)
    }

    fn other_timeline(&self, report: &Report) -> Option<String> {
        let (newest, own) = (self.control.last_timeline()?.origin, report.origin?);
        (own != newest).then(|| {
            format!(
                "its data is on timeline {} of epoch {}, and the primary's on timeline {} of epoch \
                 {}; it has to follow, rewind or take a base backup",
                own.timeline.0, own.epoch.0, newest.timeline.0, newest.epoch.0
            )
        })
    }

    /// I4: an automatic failover in async mode loses at most `max_lag_bytes`.
    fn too_far_behind(&self, report: &Report) -> Option<String> {
        let settings = &self.control.settings;
        let lag = self.primary_end?.ahead_of(report.position?.flush_lsn);
        (settings.mode == Mode::Async && lag > settings.max_lag_bytes).then(|| {
            format!("{lag} bytes behind the primary; max_lag_bytes is {}", settings.max_lag_bytes)
        })
    }

    /// The standbys that may become primary.
    fn standbys(&self) -> impl Iterator<Item = NodeId> {
        self.control.candidates().filter(|node| !self.is_primary(*node))
    }

    /// Those of them that an election would get a WAL position from.
    fn reporting_standbys(&self) -> impl Iterator<Item = &'a Report> {
        let reports = self.standbys().filter_map(|node| self.alive.get(&node).copied());
        reports.filter(|report| cannot_report(report).is_none())
    }

    fn is_primary(&self, node: NodeId) -> bool {
        self.control.elected.primary == Some(node)
    }
}

/// Why a standby could not tell an election where its WAL ends.
fn cannot_report(report: &Report) -> Option<&'static str> {
    if !report.has_data() {
        return Some("its data directory is empty; it needs a base backup");
    }
    let unknown = "it does not know yet where its WAL ends";
    report.process.why_not_up().or(report.position.is_none().then_some(unknown))
}

fn own_failures(report: &Report) -> impl Iterator<Item = &FailedCheck> {
    report.failed_checks.iter().filter(|failed| !matches!(failed.check, Check::Login(..)))
}

fn failed_login(report: &Report, to: NodeId) -> Option<&FailedCheck> {
    let mut failed = report.failed_checks.iter();
    failed.find(|failed| matches!(failed.check, Check::Login(node, _) if node == to))
}

fn is_dead(failed: &FailedCheck) -> bool {
    matches!(failed.failure, CheckFailure::Dead(_))
}

/// A standby replays all its WAL before it is promoted, and before it streams from a new primary.
fn replay_time(report: &Report) -> Duration {
    Duration::from_millis(backlog_bytes(report).saturating_mul(1_000) / REPLAY_BYTES_PER_SECOND)
}

fn backlog_bytes(report: &Report) -> u64 {
    let positions = report.position.zip(report.replay_lsn);
    positions.map_or(0, |(end, replayed)| end.flush_lsn.ahead_of(replayed.flush_lsn))
}

fn too_much_to_replay(report: &Report) -> Option<String> {
    if report.is_replay_stalled {
        let restart = format!("`pg_replica restart {}`", report.node);
        return Some(format!("its replay makes no progress; if that lasts, run {restart}"));
    }
    let time = replay_time(report);
    (time > REPLAY_TIME_MAX).then(|| {
        let hold = report.replay_hold.map(|hold| format!(" ({hold})")).unwrap_or_default();
        format!(
            "it has {} MB of WAL to replay first, which takes about {} s{hold}",
            backlog_bytes(report) >> 20,
            time.as_secs()
        )
    })
}
