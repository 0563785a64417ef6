//! Tracks whether the primary could acknowledge a commit, whether or not any client is trying.

use derive_more::Display;
use itertools::Itertools;

use crate::control::{ControlState, SyncConfig};
use crate::ids::{Lsn, Moment};
use crate::postgres::{Process, ServerRole, SyncStandbys};

use super::note_since;
use crate::ha::report::Report;

/// Why the primary cannot acknowledge a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub(super) enum CommitBlocker {
    #[display("{}", _0.why_not_up().unwrap_or_default())]
    NotUp(Process),
    #[display("PostgreSQL has not been promoted yet")]
    NotPromoted,
    #[display("the primary has no lease")]
    NoLease,
    #[display("too few synchronous standbys are connected")]
    TooFewStandbys,
    #[display("PostgreSQL is not accepting connections yet")]
    NoClients,
    #[display("the synchronous standbys are not confirming commits")]
    WaitsForStandbys,
    #[display("commits are waiting for the WAL disk")]
    WaitsForDisk,
}

/// What the primary's reports have shown so far.
#[derive(Debug, Default)]
pub(super) struct CommitFlow {
    /// When PostgreSQL started running as the primary; `None` if it is not currently doing so.
    pub(super) runs_since: Option<Moment>,
    /// When PostgreSQL started accepting connections; `None` if it is not currently accepting them.
    pub(super) accepts_since: Option<Moment>,
    /// What is blocking the running primary, and when there was last any progress.
    pub(super) blocked: Option<(CommitBlocker, Moment)>,
    /// The LSN up to which WAL is flushed and confirmed by enough standbys.
    confirmed: Lsn,
    /// The set of synchronous standbys that this LSN is based on.
    confirmed_by: SyncStandbys,
    /// When that LSN was last seen to advance.
    pub(super) confirmed_at: Moment,
    /// Where the WAL ended when the running primary was first seen to be closed.
    closed_at: Option<Lsn>,
}

impl CommitFlow {
    pub(super) fn on_report(&mut self, report: &Report, control: &ControlState, now: Moment) {
        let runs = report.runs_as_primary();
        note_since(&mut self.runs_since, runs, now);
        note_since(&mut self.accepts_since, runs && report.accepts_clients, now);
        let flushed = report.position.map(|position| position.flush_lsn);
        let confirmed = confirmed_lsn(report, control);
        let closed = why_closed(report, control).filter(|_| runs);
        self.closed_at = closed.and(self.closed_at.or(flushed));
        // A different set of standbys can yield a different LSN without any new confirmation.
        let is_comparable = self.confirmed_by == report.sync;
        self.confirmed_by.clone_from(&report.sync);
        // A closed primary may be waiting for the standbys to confirm the WAL that it recovered.
        // Later WAL, such as that of autovacuum, does not bring it any closer to opening.
        let has_progressed = is_comparable
            && confirmed.is_some_and(|lsn| lsn != self.confirmed)
            && self.closed_at.is_none_or(|end| self.confirmed < end);
        if self.confirmed != Lsn::default() && confirmed > Some(self.confirmed) {
            self.confirmed_at = now;
        }
        self.confirmed = confirmed.unwrap_or(self.confirmed);
        let waits = (report.waits_for_wal_disk.then_some(CommitBlocker::WaitsForDisk))
            .or((confirmed < flushed).then_some(CommitBlocker::WaitsForStandbys));
        let since = self.blocked.filter(|_| !has_progressed).map_or(now, |(_, since)| since);
        self.blocked = closed.or(waits).filter(|_| runs).map(|blocker| (blocker, since));
    }
}

/// Why the primary cannot acknowledge any commits right now. Delays caused by a slow disk or
/// network are not considered.
pub(super) fn why_closed(report: &Report, control: &ControlState) -> Option<CommitBlocker> {
    let confirmed = confirmed_lsn(report, control);
    match report.role {
        _ if report.process != Process::Up => Some(CommitBlocker::NotUp(report.process)),
        ServerRole::Standby => Some(CommitBlocker::NotPromoted),
        ServerRole::Primary if !report.leased => Some(CommitBlocker::NoLease),
        ServerRole::Primary if confirmed.is_none() => Some(CommitBlocker::TooFewStandbys),
        ServerRole::Primary if !report.accepts_clients => Some(CommitBlocker::NoClients),
        ServerRole::Primary => None,
    }
}

/// The highest LSN that the primary has flushed and enough standbys have confirmed. Returns `None`
/// if too few standbys are connected. During a change of synchronous standbys, both sets are
/// considered until the primary reports which one is in effect.
pub(super) fn confirmed_lsn(report: &Report, control: &ControlState) -> Option<Lsn> {
    confirmations(report, control).into_iter().max().flatten()
}

/// Whether the report leaves no doubt that commits up to `lsn` have been confirmed, or at least
/// says which standbys have to confirm them.
pub(super) fn is_conclusive(report: &Report, control: &ControlState, lsn: Lsn) -> bool {
    let confirmations = confirmations(report, control);
    confirmations.len() == 1 || confirmations.iter().all(|confirmed| *confirmed >= Some(lsn))
}

/// The confirmed LSN according to each set of synchronous standbys that may be in effect.
fn confirmations(report: &Report, control: &ControlState) -> Vec<Option<Lsn>> {
    let configs = control.sync.configs.iter().filter(|it| it.epoch() == control.elected.epoch);
    let sets = configs.map(SyncConfig::setting);
    let is_known = sets.clone().any(|set| set == report.sync);
    let confirmed = sets.filter(|set| !is_known || *set == report.sync).map(|set| {
        let flushed = report.position?.flush_lsn;
        let Some(others) = set.confirmations.checked_sub(1) else { return Some(flushed) };
        let standbys = report.attached_standbys.iter();
        let standbys =
            standbys.filter(|it| it.epoch == set.epoch && set.standbys.contains(&it.node));
        standbys.map(|it| it.flush_lsn.min(flushed)).sorted().nth_back(others as usize)
    });
    confirmed.collect()
}
