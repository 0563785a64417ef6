//! Conclusions drawn from the combined reports of all live members. One failed check could mean
//! either a dead server or a broken link. We can tell the two apart by comparing the results from
//! all members.
//!
//! The election, `cannot_serve` and the forecast all share this logic.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::{ControlState, Positions, Timing};
use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::health::{Finding, HealthCode};
use crate::ids::NodeId;
use crate::postgres::{Check, CheckFailure, Process};
use crate::rules::Rules;

use crate::ha::report::{FailedCheck, Report};

/// The assumed replay rate. A standby's measured rate is used instead if it is lower.
const REPLAY_BYTES_PER_SECOND: u64 = 32 << 20;
/// The minimum rate used in estimates. A lower measurement probably reflects a pause or an idle
/// primary.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;
/// If the standbys' backlog would delay a failover by more than this, `status` does not report that
/// writes would continue.
pub(super) const DELAY_MAX: Duration = Duration::from_secs(3);

/// A primary that does not respond to its own node's logins is assumed to be unavailable to clients
/// as well, once none has committed for this long. `status` has to report an outage within 10 s
/// (R10).
const SHUT_OUT_AFTER: Duration = Duration::from_secs(7);

/// The live members and their latest reports.
#[derive(Debug)]
pub(in crate::ha) struct Alive<'a> {
    control: &'a ControlState,
    reports: BTreeMap<NodeId, &'a Report>,
}

/// Evidence that a server cannot serve clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Impairment {
    /// A sentence that describes the member's problem.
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

    /// L3: the WAL positions of the members that have detached from the last epoch.
    pub(in crate::ha) fn detached(&self) -> Positions {
        let detached = self.reports().filter(|it| it.detached == Some(self.control.elected.epoch));
        detached.map(|report| (report.node, report.position)).collect()
    }

    /// The standbys that may become primary.
    pub(super) fn standbys(&self) -> impl Iterator<Item = &'a Report> {
        let others = self.reports().filter(|it| self.control.elected.primary != Some(it.node));
        others.filter(|report| self.control.is_candidate(report.node))
    }

    /// The electable standbys that would be able to report a WAL position in an election.
    pub(super) fn reporting_standbys(&self) -> impl Iterator<Item = &'a Report> {
        self.standbys().filter(|report| cannot_report(report).is_none())
    }

    /// Returns evidence that this member cannot serve clients. If it has several problems, the
    /// oldest is returned.
    pub(super) fn impairment(&self, node: NodeId) -> Option<Impairment> {
        self.get(node).filter(|report| report.process == Process::Up)?;
        self.own_impairment(node)
            .into_iter()
            .chain(self.unreachable(node))
            .max_by_key(|it| it.lasts)
    }

    /// The oldest of this member's own checks that is going unanswered.
    pub(super) fn own_impairment(&self, node: NodeId) -> Option<Impairment> {
        let dead = self.get(node)?.own_failures().filter(|failed| is_dead(failed));
        let oldest = dead.max_by_key(|failed| failed.silent_ms)?;
        let why = diagnostic!("it {}", oldest.failure.sentence(&oldest.check));
        Some(Impairment { why, lasts: Duration::from_millis(oldest.silent_ms) })
    }

    /// How long clients have apparently been unable to reach the primary, if there is evidence of
    /// that. Idle clients are no evidence, and neither is a firewall between the members.
    pub(super) fn shut_out(&self, primary: NodeId) -> Option<Duration> {
        let report = self.get(primary)?;
        let timing = &self.control.settings.timing;
        let idle = Duration::from_millis(report.idle_ms);
        let own = report.own_failures().find(|it| it.check == Check::OwnLogin && is_dead(it));
        let no_login = own.map(|failed| idle.min(Duration::from_millis(failed.silent_ms)));
        if no_login >= Some(SHUT_OUT_AFTER.min(timing.unresponsive() / 2)) {
            return no_login;
        }
        self.unreachable(primary)?;
        let lasts = report.port.silence_of_clients().min(idle);
        (lasts >= timing.stall_limit()).then_some(lasts)
    }

    /// Why it is doubtful that the primary is serving clients. The other members' failed logins
    /// raise no doubt while clients are committing, or are at least in contact.
    pub(super) fn doubt_about(&self, primary: NodeId) -> Option<Impairment> {
        let report = self.get(primary)?;
        let no_client = report.port.silence().min(Duration::from_millis(report.idle_ms));
        if no_client < self.control.settings.timing.stall_limit() {
            return self.own_impairment(primary);
        }
        self.impairment(primary)
    }

    /// Whether an election should do without this member if it can, because the member would soon
    /// be replaced again. If that could cost commits, an unreachable member is elected instead, and
    /// then hands them over.
    pub(super) fn should_pass_over(&self, node: NodeId, rules: Rules) -> bool {
        let limit = self.control.settings.timing.unresponsive();
        let is_broken = self.own_impairment(node).is_some_and(|it| it.lasts >= limit);
        let costs_nothing =
            self.control.sync.is_lossless() || !rules.prefer_commits_to_reachability();
        is_broken || (costs_nothing && self.unreachable(node).is_some())
    }

    /// Whether only the primary checks this standby. If the link between the two breaks, no third
    /// member can tell which of them the clients can still reach.
    pub(super) fn has_no_third_opinion(&self, standby: NodeId) -> bool {
        self.checkers_of(standby).all(|checker| self.control.elected.primary == Some(checker.node))
    }

    /// Whether this member passes its own checks, and another member can log in to it.
    pub(super) fn passes_checks(&self, report: &Report) -> bool {
        let logs_in = |other| failed_login(other, report.node).is_none();
        report.own_failures().next().is_none() && self.checkers_of(report.node).any(logs_in)
    }

    /// Describes the other members' failed logins to this member's PostgreSQL server.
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

    /// Returns `Some` if none of the other members can reach this server. A single broken link is
    /// not enough.
    pub(super) fn unreachable(&self, node: NodeId) -> Option<Impairment> {
        let dead = |other| failed_login(other, node).filter(|failed| is_dead(failed));
        // A member that has just restarted may still be waiting for its first login.
        let is_undecided = |other: &&Report| {
            !other.has_caught_up
                && other.receiver.is_none_or(|it| it.is_forwarded)
                && failed_login(other, node).is_none()
        };
        let checkers = self.checkers_of(node).filter(|other| !is_undecided(other));
        let failures: Option<Vec<_>> = checkers.map(dead).collect();
        // A member that has just restarted cannot tell when the server last responded.
        let newest = failures?.into_iter().min_by_key(|it| (!it.was_answered, it.silent_ms))?;
        let why = diagnostic!(
            "no other member can {}: {}",
            Diagnostic::public(&newest.check),
            newest.failure
        );
        Some(Impairment { why, lasts: Duration::from_millis(newest.silent_ms) })
    }

    /// The members that run login checks against `node`.
    fn checkers_of(&self, node: NodeId) -> impl Iterator<Item = &'a Report> {
        self.reports()
            .filter(move |report| report.node != node && report.process == Process::Up)
            .filter(|report| !self.control.has_no_vote(report.node))
    }
}

/// How long the port of a reachable primary may be silent. An idle client answers about once a
/// second. The limit is reached before a stall of the commits would lead to a single copy.
pub(super) fn contact_limit(timing: &Timing) -> Duration {
    timing.stall_limit() * 2 / 3
}

/// Whether clients are connected to this primary, but none of them is answering.
pub(super) fn has_lost_clients(primary: &Report, timing: &Timing) -> bool {
    primary.port.silence_of_clients() > contact_limit(timing)
}

/// Why a standby would be unable to report its WAL position in an election.
pub(super) fn cannot_report(report: &Report) -> Option<&'static str> {
    if !report.has_data() {
        return Some("its data directory is empty; it needs a base backup");
    }
    let unknown = "its WAL position is not known yet";
    report.process.why_not_up().or(report.position.is_none().then_some(unknown))
}

fn failed_login(report: &Report, to: NodeId) -> Option<&FailedCheck> {
    let mut failed = report.failed_checks.iter();
    failed.find(|failed| matches!(failed.check, Check::Login(node, _) if node == to))
}

fn is_dead(failed: &FailedCheck) -> bool {
    matches!(failed.failure, CheckFailure::Dead(_))
}

/// Estimates the time needed to clear a standby's replay backlog. A standby must replay all its WAL
/// before it can be promoted or stream from a new primary.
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
        return Some(
            HealthCode::ReplayStalled.on(report.node, "WAL replay is not making progress"),
        );
    }
    let time = replay_time(report);
    (time > DELAY_MAX).then(|| {
        let hold = report.replay_hold.map(|hold| format!(" ({hold})")).unwrap_or_default();
        let detail = format!(
            "it has {} MB of WAL to replay first, which would take about {} s{hold}",
            backlog_bytes(report) >> 20,
            time.as_secs()
        );
        HealthCode::StandbyNotReady.on(report.node, detail)
    })
}
