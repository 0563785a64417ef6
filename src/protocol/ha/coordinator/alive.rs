//! What the reports of the members that are alive show when they are taken together. They contain
//! the results of the members' checks, and only all of them tell a dead server from a broken link.
//!
//! The election, the replacement of a primary that cannot serve, and the forecast all draw their
//! conclusions here.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::{ControlState, Positions};
use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::health::{Finding, HealthCode};
use crate::ids::{NodeId, millis};
use crate::postgres::{Check, CheckFailure, Process};

use crate::ha::report::{FailedCheck, Report};

/// How much WAL a standby is assumed to replay in a second, unless it is seen to be slower.
const REPLAY_BYTES_PER_SECOND: u64 = 32 << 20;
/// A lower speed is taken for a pause, or for a primary that had nothing to send.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;
/// If the standbys' work would delay a failover for longer, `status` does not promise writes.
pub(super) const DELAY_MAX: Duration = Duration::from_secs(3);

/// The members that are alive, with their last reports.
#[derive(Debug)]
pub(in crate::ha) struct Alive<'a> {
    control: &'a ControlState,
    reports: BTreeMap<NodeId, &'a Report>,
}

/// Evidence that a server cannot serve clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Trouble {
    /// The evidence, as a sentence about the member.
    pub(super) why: Diagnostic,
    /// The time since the last sign of life.
    pub(super) lasts: Duration,
}

impl<'a> Alive<'a> {
    pub(in crate::ha) fn new(
        control: &'a ControlState,
        reports: impl IntoIterator<Item = &'a Report>,
    ) -> Self {
        Self { control, reports: reports.into_iter().map(|it| (it.node, it)).collect() }
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&'a Report> {
        self.reports.get(&node).copied()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node)
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &'a Report> {
        self.reports.values().copied()
    }

    /// L3: the members that are detached since the last epoch, and where their WAL ends.
    pub(in crate::ha) fn detached(&self) -> Positions {
        let detached = self.reports().filter(|it| it.detached == Some(self.control.elected.epoch));
        detached.map(|report| (report.node, report.position)).collect()
    }

    /// The standbys that may become primary.
    pub(super) fn standbys(&self) -> impl Iterator<Item = &'a Report> {
        let others = self.reports().filter(|it| self.control.elected.primary != Some(it.node));
        others.filter(|report| self.control.is_candidate(report.node))
    }

    /// Those of them that an election would get a WAL position from.
    pub(super) fn reporting_standbys(&self) -> impl Iterator<Item = &'a Report> {
        self.standbys().filter(|report| cannot_report(report).is_none())
    }

    /// The evidence against this member that has lasted longest.
    pub(super) fn trouble(&self, node: NodeId) -> Option<Trouble> {
        let report = self.get(node).filter(|report| report.process == Process::Up)?;
        let own = report.own_failures().filter(|failed| is_dead(failed)).map(|failed| Trouble {
            why: diagnostic!("it {}", failed.failure.sentence(&failed.check)),
            lasts: Duration::from_millis(failed.silent_ms),
        });
        own.chain(self.unreachable(node)).max_by_key(|trouble| trouble.lasts)
    }

    /// For how long logins to this server have had no sign of life. The others' logins do not count
    /// if it cannot reach them either: perhaps only the links between the members are broken.
    pub(super) fn no_login_for(&self, node: NodeId) -> Duration {
        let mut own = self.get(node).into_iter().flat_map(Report::own_failures);
        let own = own.find(|failed| failed.check == Check::OwnLogin && is_dead(failed));
        let own = own.map(|failed| Duration::from_millis(failed.silent_ms));
        let others = if self.is_cut_off(node) { None } else { self.unreachable(node) };
        own.max(others.map(|trouble| trouble.lasts)).unwrap_or_default()
    }

    /// Whether the election does without this member if it can: as primary, it would be replaced.
    pub(super) fn is_unresponsive(&self, node: NodeId) -> bool {
        let limit = self.control.settings.timing.unresponsive_ms;
        self.trouble(node).is_some_and(|trouble| millis(trouble.lasts) >= limit)
    }

    /// Whether this member gets no sign of life from any other server.
    pub(super) fn is_cut_off(&self, node: NodeId) -> bool {
        let Some(report) = self.get(node) else { return true };
        self.checkers_of(node).all(|other| failed_login(report, other.node).is_some_and(is_dead))
    }

    /// Whether this member passes its own checks, and another member can log in to it.
    pub(super) fn passes_checks(&self, report: &Report) -> bool {
        let logs_in = |other| failed_login(other, report.node).is_none();
        report.own_failures().next().is_none() && self.checkers_of(report.node).any(logs_in)
    }

    /// Which other members cannot log in to the PostgreSQL of this one, and why.
    pub(super) fn failed_logins_to(&self, node: NodeId) -> Vec<Diagnostic> {
        if let Some(unreachable) = self.unreachable(node) {
            return vec![unreachable.why];
        }
        let standbys =
            self.checkers_of(node).filter(|it| self.control.elected.primary != Some(it.node));
        let describe = |standby: &Report| {
            let failed = failed_login(standby, node)?;
            Some(diagnostic!("{} {}", standby.node, failed.failure.sentence(&failed.check)))
        };
        standbys.filter_map(describe).collect()
    }

    /// No other member gets a sign of life from this server. One broken link is not enough.
    fn unreachable(&self, node: NodeId) -> Option<Trouble> {
        let dead = |other| failed_login(other, node).filter(|failed| is_dead(failed));
        let failures: Option<Vec<_>> = self.checkers_of(node).map(dead).collect();
        let newest = failures?.into_iter().min_by_key(|failed| failed.silent_ms)?;
        let why = diagnostic!(
            "no other member can {}: {}",
            Diagnostic::public(&newest.check),
            newest.failure
        );
        Some(Trouble { why, lasts: Duration::from_millis(newest.silent_ms) })
    }

    /// The members that try to log in to this one.
    fn checkers_of(&self, node: NodeId) -> impl Iterator<Item = &'a Report> {
        self.reports()
            .filter(move |report| report.node != node && report.process == Process::Up)
            .filter(|report| !self.control.has_no_vote(report.node))
    }
}

/// Why a standby could not tell an election where its WAL ends.
pub(super) fn cannot_report(report: &Report) -> Option<&'static str> {
    if !report.has_data() {
        return Some("its data directory is empty; it needs a base backup");
    }
    let unknown = "it does not know yet where its WAL ends";
    report.process.why_not_up().or(report.position.is_none().then_some(unknown))
}

fn failed_login(report: &Report, to: NodeId) -> Option<&FailedCheck> {
    let mut failed = report.failed_checks.iter();
    failed.find(|failed| matches!(failed.check, Check::Login(node, _) if node == to))
}

fn is_dead(failed: &FailedCheck) -> bool {
    matches!(failed.failure, CheckFailure::Dead(_))
}

/// A standby replays all its WAL before it is promoted, and before it streams from a new primary.
pub(super) fn replay_time(report: &Report) -> Duration {
    let measured = report.replay_speed.unwrap_or(u64::MAX);
    time_for(backlog_bytes(report), measured.min(REPLAY_BYTES_PER_SECOND))
}

pub(super) fn time_for(bytes: u64, bytes_per_second: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1_000) / bytes_per_second.max(BYTES_PER_SECOND_MIN))
}

fn backlog_bytes(report: &Report) -> u64 {
    let positions = report.position.zip(report.replay_lsn);
    positions.map_or(0, |(end, replayed)| end.flush_lsn.ahead_of(replayed.flush_lsn))
}

pub(super) fn too_much_to_replay(report: &Report) -> Option<Finding> {
    if report.is_replay_stalled {
        return Some(HealthCode::ReplayStalled.on(report.node, "its replay makes no progress"));
    }
    let time = replay_time(report);
    (time > DELAY_MAX).then(|| {
        let hold = report.replay_hold.map(|hold| format!(" ({hold})")).unwrap_or_default();
        let detail = format!(
            "it has {} MB of WAL to replay first, which takes about {} s{hold}",
            backlog_bytes(report) >> 20,
            time.as_secs()
        );
        HealthCode::StandbyNotReady.on(report.node, detail)
    })
}
