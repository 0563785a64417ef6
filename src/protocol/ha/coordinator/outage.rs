//! Measures outages. An outage is a period during which clients cannot connect or cannot commit.
//!
//! This module supplies every `down_ms` and `up_ms` that the Raft leader records in the history. It
//! never ends an epoch itself, but `cannot_serve` uses its measurements to decide when to do so.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use derive_more::Display;
use itertools::Itertools;

use crate::control::{Command, ControlState, Writes};
use crate::ids::{Lsn, Moment, NodeId, millis};
use crate::postgres::{Process, ServerRole};

use super::{Coordinator, note_since};
use crate::ha::agent::CheckPace;
use crate::ha::report::{Report, report_limit};

/// If commits make no progress for this long, the stall is treated as an outage.
const STALL_MIN: Duration = Duration::from_secs(1);
/// The delay before an ongoing outage is recorded. Most failovers finish within this time. In that
/// case, the outage is recorded at the end of the epoch, when a more specific reason is known.
const RECORD_AFTER: Duration = Duration::from_secs(2);
/// Outages that resolve on their own in less than this time are not recorded. Reports are too
/// infrequent to measure them.
const OUTAGE_MIN: Duration = Duration::from_millis(250);
/// If successive Raft leaders see outages that are at most this far apart, we assume that they have
/// seen the same outage.
const LEADER_CHANGE_MAX: Duration = Duration::from_secs(2);
/// If the WAL advances this many times within `unresponsive_ms`, we assume that clients are
/// committing. An idle server writes WAL only every 15 s and at checkpoints.
const ADVANCES_OF_CLIENTS: usize = 3;
/// The time that the primary needs to copy a new history entry to the event log.
const EVENT_LOG_DELAY: Duration = Duration::from_secs(2);
/// If the standbys take this long to confirm WAL, `status` reports NO WRITES even if they are
/// making progress.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(7);
/// Enough samples for several minutes of reports.
const BACKLOG_SAMPLES_MAX: usize = 1_000;

/// Tracks the availability of the current primary, based on the members' reports.
#[derive(Debug, Default)]
pub(super) struct OutageMeter {
    /// When a Raft leader last received a report from the primary.
    heard_at: Moment,
    /// When a standby last had contact with the primary's PostgreSQL server.
    received_at: Moment,
    /// When PostgreSQL started running as the primary; `None` if it is not currently doing so.
    pub(super) runs_since: Option<Moment>,
    /// When PostgreSQL started accepting connections; `None` if it is not currently accepting them.
    pub(super) accepts_since: Option<Moment>,
    /// The LSN up to which WAL is flushed and confirmed by enough standbys.
    committed: Lsn,
    /// When `committed` last changed.
    pub(super) advanced_at: Moment,
    /// The last time that `committed` changed twice in quick succession (within `report_limit`). A
    /// single change is not evidence of client activity, because PostgreSQL occasionally writes WAL
    /// on its own.
    pub(super) busy_at: Moment,
    /// The most recent times at which `committed` changed, newest first.
    advances: [Option<Moment>; ADVANCES_OF_CLIENTS],
    /// The number of the latest history entry, and when that entry appeared.
    last_event: (u64, Moment),
    /// The last time we knew that commits were not stalled.
    pub(super) unblocked_at: Moment,
    /// When clients became able to commit. This is `None` during an outage and before the first
    /// report.
    open_since: Option<Moment>,
    /// The ongoing outage, or a finished one that has not been recorded yet.
    outage: Option<Outage>,
    /// The end time of an outage that was inherited from the previous Raft leader.
    inherited_end: Option<Moment>,
    backlog: UnconfirmedWal,
}

/// The primary's flush positions that the standbys have yet to confirm, and when each was reported.
///
/// If one transaction writes 30 MB and the standbys receive 1 MB a second, all commits wait for
/// half a minute, although the confirmed position keeps advancing. A failover would not help, so
/// this backlog affects only the verdict in `status`.
#[derive(Debug, Default)]
struct UnconfirmedWal(VecDeque<(Lsn, Moment)>);

impl UnconfirmedWal {
    fn update(&mut self, flushed: Lsn, confirmed: Lsn, now: Moment) {
        if self.0.len() < BACKLOG_SAMPLES_MAX {
            self.0.push_back((flushed, now));
        }
        self.0.retain(|(position, _)| *position > confirmed);
    }

    fn is_overdue(&self, now: Moment) -> bool {
        self.0.front().is_some_and(|(_, since)| now.since(*since) >= CONFIRMATION_WAIT_MAX)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    since: Moment,
    pub(super) why: OutageCause,
}

/// Why clients cannot commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub(super) enum OutageCause {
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
    #[display("the primary is out of disk space")]
    DiskFull,
    #[display("PostgreSQL is not accepting new connections, and commits have stopped")]
    NoLogin,
    #[display("pg_replica on the primary is not responding, and automatic failover is paused")]
    SilentInPause,
    #[display("commits stopped, but the previous Raft leader could not record the cause")]
    Inherited,
}

impl Coordinator {
    /// Records the start or end of an outage, if either is due.
    pub(super) fn record_outage(&mut self, now: Moment) -> Option<Command> {
        // A new Raft leader waits for the standbys' reports before it declares an outage over. Only
        // those reports would show that logins to the primary are still failing.
        let is_new = self.current.since == self.leads_since
            && now.since(self.leads_since) < report_limit(&self.control.settings.timing);
        if is_new && matches!(self.control.writes, Writes::Stopped { .. }) {
            return None;
        }
        let absent = self.absent_during_switchover(now);
        self.current.outages.next_record(now, &self.control, absent)
    }

    /// Why commits have stopped. Returns `None` if the outage has only just started. `status`
    /// cannot get this from the history, because nothing is recorded while the Raft leader's disk
    /// is full or stalled.
    pub(in crate::ha) fn outage_cause(&self, now: Moment) -> Option<String> {
        if self.current.outages.backlog.is_overdue(now) {
            return Some("commits are waiting for the synchronous standbys to catch up".into());
        }
        let Outage { since, why } = self.current.outages.ongoing()?;
        let is_recorded = matches!(self.control.writes, Writes::Stopped { .. });
        (is_recorded || now.since(since) >= RECORD_AFTER).then(|| why.to_string())
    }

    /// The voters that are down, or that restarted after writes were stopped for a switchover. This
    /// leader may itself have restarted, so the result is derived from the reports rather than from
    /// local state.
    fn absent_during_switchover(&self, now: Moment) -> BTreeSet<NodeId> {
        let Some(began_at) = self.control.switchover_pause_began_at() else {
            return BTreeSet::new();
        };
        let mut voters = self.control.voters();
        voters.retain(|it| self.recent_report(*it, now).is_none_or(|it| it.started_at > began_at));
        voters
    }

    /// A partitioned primary may have kept committing after its last report. Once that member
    /// reconnects and reports its last commit, this function corrects the outage's start time.
    pub(super) fn correct_outage(&self, now: Moment) -> Option<Command> {
        let (epoch, _) = self.control.estimated_outage?;
        // Skip older reports, which may have been delayed for as long as the link was down.
        let mut back =
            self.last_reports.values().filter(|it| it.report.version >= self.control.version);
        back.find_map(|last| {
            let (_, ms) = last.report.unheard_commit.filter(|(of, _)| *of == epoch)?;
            Some(Command::CorrectOutage { epoch, ago_ms: ms + millis(now.since(last.at)) })
        })
    }

    /// Seeds the outage measurement after a period without a Raft leader. `leased` is when the
    /// primary was last known to hold a lease, and `received` is the last contact with its
    /// PostgreSQL server.
    pub(in crate::ha) fn after_time_without_leader(&mut self, leased: Moment, received: Moment) {
        let outages = &mut self.current.outages;
        outages.heard_at = leased;
        outages.received_at = leased.max(received);
    }
}

impl OutageMeter {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            heard_at: now,
            received_at: now,
            advanced_at: now,
            busy_at: now,
            unblocked_at: now,
            ..Self::default()
        }
    }

    /// Records that a standby had contact with the primary's PostgreSQL server.
    pub(super) fn on_stream_heard(&mut self, at: Moment) {
        self.received_at = self.received_at.max(at);
    }

    /// Processes a report from the primary. `no_login` is how long logins to the primary have been
    /// failing.
    pub(super) fn on_report(
        &mut self,
        report: &Report,
        no_login: Duration,
        control: &ControlState,
        now: Moment,
    ) {
        if !report.leased && now > self.lease_end(control) {
            // The primary was out of contact for longer than its lease, so it must have stopped
            // serving.
            let since = self.served_until(control);
            self.outage.get_or_insert(Outage { since, why: OutageCause::NoLease });
        }
        self.heard_at = now;
        if self.last_event.0 != control.last_event() {
            self.last_event = (control.last_event(), now);
        }
        let runs = report.runs_as_primary();
        note_since(&mut self.runs_since, runs, now);
        note_since(&mut self.accepts_since, runs && report.accepts_clients, now);
        let committed = committed_lsn(report, control);
        if let Some(committed) = committed.filter(|committed| *committed != self.committed) {
            self.advance(committed, control, now);
        }
        if let Some((position, confirmed)) = report.position.zip(committed) {
            self.backlog.update(position.flush_lsn, confirmed, now);
        }
        let closed = why_closed(report, control);
        let is_unconfirmed = committed < report.position.map(|position| position.flush_lsn);
        let waits = (report.waits_for_wal_disk.then_some(OutageCause::WaitsForDisk))
            .or(is_unconfirmed.then_some(OutageCause::WaitsForStandbys));
        if !runs || closed.or(waits).is_none() {
            self.unblocked_at = now;
        }
        let stalled = if now.since(self.unblocked_at) >= STALL_MIN { waits } else { None };
        if let Some(why) = closed.or(stalled) {
            // Backdate the outage, because it takes about a second to detect a hung server.
            let stopped =
                if runs { now } else { now.before(Duration::from_millis(report.down_ms)) };
            let since = if stalled.is_some() { self.unblocked_at } else { stopped };
            self.close(since, why);
        } else if let Some(since) = self.shut_out_since(no_login, control, now) {
            self.close(since, OutageCause::NoLogin);
        } else if report.full_volume().is_some() {
            // The disk has filled up since the previous check, probably when commits stopped.
            let previous_check = now.before(CheckPace::of(&control.settings.timing).interval);
            let since = previous_check.max(self.busy_at).max(self.open_since.unwrap_or_default());
            self.close(since, OutageCause::DiskFull);
        } else if self.open_since.is_none() {
            self.open_since = Some(now);
            self.outage.take_if(|outage| now.since(outage.since) < OUTAGE_MIN);
        }
        if control.writes == Writes::Possible && report.version >= control.version {
            self.inherit_outage(report, now);
        }
    }

    fn advance(&mut self, committed: Lsn, control: &ControlState, now: Moment) {
        if !self.may_be_logging_outage(now) {
            if now.since(self.advanced_at) <= report_limit(&control.settings.timing) {
                self.busy_at = now;
            }
            self.advances.rotate_right(1);
            self.advances[0] = Some(now);
        }
        self.committed = committed;
        self.advanced_at = now;
        self.unblocked_at = now;
    }

    /// Whether new WAL may come from the event log rather than from clients.
    ///
    /// Suppose that a firewall blocks the primary's port. The history records the outage, and the
    /// primary's node copies that entry to the event log through its Unix socket. If that commit
    /// were mistaken for client activity, the outage would appear to end as soon as it was
    /// recorded.
    fn may_be_logging_outage(&self, now: Moment) -> bool {
        let (_, recorded_at) = self.last_event;
        let logins_fail = self.ongoing().is_some_and(|outage| outage.why == OutageCause::NoLogin);
        logins_fail && now.since(recorded_at) < EVENT_LOG_DELAY
    }

    /// Starts an outage. If one is already in progress, only its cause is updated.
    fn close(&mut self, since: Moment, why: OutageCause) {
        self.open_since = None;
        self.inherited_end = None;
        self.outage.get_or_insert(Outage { since, why }).why = why;
    }

    /// When logins started failing and commits stopped. `None` until both conditions have lasted
    /// for `unresponsive_ms`, the failover timeout.
    fn shut_out_since(
        &self,
        no_login: Duration,
        control: &ControlState,
        now: Moment,
    ) -> Option<Moment> {
        let limit = Duration::from_millis(control.settings.timing.unresponsive_ms);
        let has_clients = self.advances.iter().all(|at| at.is_some_and(|at| now.since(at) < limit));
        if no_login < limit || has_clients {
            return None;
        }
        let lasted = no_login.min(now.since(self.busy_at));
        // A new Raft leader has not been watching for the full timeout yet. If an outage is already
        // recorded, assume that it is continuing.
        let has_seen_clients = self.advances.iter().all(Option::is_some);
        let continues = !has_seen_clients && matches!(control.writes, Writes::Stopped { .. });
        let since = now.before(self.down_for(lasted, now, control));
        (lasted >= limit || continues).then(|| since.max(self.open_since.unwrap_or_default()))
    }

    /// Continues tracking an outage from the previous Raft leader. That leader measured the outage,
    /// but could not record it because of a disk problem.
    fn inherit_outage(&mut self, report: &Report, now: Moment) {
        let Some((down_ms, ago_ms)) = report.unrecorded_outage else { return };
        if down_ms < millis(STALL_MIN) {
            return;
        }
        let end = now.before(Duration::from_millis(ago_ms));
        let since = end.before(Duration::from_millis(down_ms));
        match &mut self.outage {
            None => {
                self.outage = Some(Outage { since, why: OutageCause::Inherited });
                self.inherited_end = Some(end);
            }
            Some(own) if own.since <= end + LEADER_CHANGE_MAX => own.since = own.since.min(since),
            Some(_) => {}
        }
    }

    /// The command that brings the history up to date, if one is due.
    fn next_record(
        &mut self,
        now: Moment,
        control: &ControlState,
        absent: BTreeSet<NodeId>,
    ) -> Option<Command> {
        if control.writes == Writes::Possible {
            let Outage { since, why } = self.outage?;
            let is_due = self.open_since.is_some() || now.since(since) >= RECORD_AFTER;
            return is_due.then(|| writes_stopped(control, why, now.since(since)));
        }
        if !control.primary_is_promoted() {
            return None;
        }
        let open_since = self.open_since?;
        self.outage = None;
        let up_ms = millis(now.since(self.inherited_end.take().unwrap_or(open_since)));
        Some(Command::WritesResumed { epoch: control.elected.epoch, up_ms, absent })
    }

    /// Called when failover is paused and the primary has been unresponsive for longer than its
    /// lease. Returns the command that records the outage, or `None` if the outage is already in
    /// the history.
    pub(super) fn record_silence(
        &mut self,
        now: Moment,
        control: &ControlState,
    ) -> Option<Command> {
        let down = self.down_since(self.served_until(control), now, control);
        self.open_since = None;
        self.outage = None;
        (control.writes == Writes::Possible)
            .then(|| writes_stopped(control, OutageCause::SilentInPause, down))
    }

    pub(super) fn ongoing(&self) -> Option<Outage> {
        if self.open_since.is_some() {
            return None;
        }
        self.outage
    }

    /// The duration of the ongoing outage. Returns zero if there is no outage, or if it has already
    /// been recorded.
    pub(super) fn unrecorded_for(&self, now: Moment, control: &ControlState) -> Duration {
        if control.writes != Writes::Possible {
            return Duration::ZERO;
        }
        self.ongoing().map_or(Duration::ZERO, |outage| now.since(outage.since))
    }

    /// The duration of the outage, given that the primary last served clients at `since`.
    pub(super) fn down_since(
        &self,
        since: Moment,
        now: Moment,
        control: &ControlState,
    ) -> Duration {
        now.since(since).max(self.unrecorded_for(now, control))
    }

    /// Estimates the duration of an outage on a primary that is still running. `lasted` is how long
    /// the symptoms have been present.
    pub(super) fn down_for(
        &self,
        lasted: Duration,
        now: Moment,
        control: &ControlState,
    ) -> Duration {
        // Commits over a Unix socket do not prove that remote clients can reach the server.
        let served = self.busy_at.min(self.received_at);
        let least = CheckPace::of(&control.settings.timing).failing_for(lasted);
        now.since(served).clamp(least, lasted).max(self.unrecorded_for(now, control))
    }

    /// Estimates when an unresponsive primary stopped serving. If only the node has died,
    /// PostgreSQL keeps running until the lease expires.
    pub(super) fn served_until(&self, control: &ControlState) -> Moment {
        self.received_at.clamp(self.heard_at, self.lease_end(control))
    }

    fn lease_end(&self, control: &ControlState) -> Moment {
        self.heard_at + Duration::from_millis(control.lease_ms())
    }

    /// Checks two invariants: clients can commit only if they can connect, and they can connect
    /// only if PostgreSQL is running.
    #[cfg(feature = "sim")]
    pub(super) fn assert_consistent(&self) {
        let holds_within = |inner: Option<Moment>, outer: Option<Moment>| {
            inner.is_none() || (outer.is_some() && outer <= inner)
        };
        assert!(holds_within(self.open_since, self.accepts_since));
        assert!(holds_within(self.accepts_since, self.runs_since));
        assert!(self.busy_at <= self.advanced_at && self.advanced_at <= self.unblocked_at);
    }
}

fn writes_stopped(control: &ControlState, why: OutageCause, down: Duration) -> Command {
    let epoch = control.elected.epoch;
    Command::WritesStopped { epoch, why: why.to_string(), down_ms: millis(down) }
}

/// Why the primary cannot acknowledge any commits right now. Delays caused by a slow disk or
/// network are not considered.
pub(super) fn why_closed(report: &Report, control: &ControlState) -> Option<OutageCause> {
    let committed = committed_lsn(report, control);
    match report.role {
        _ if report.process != Process::Up => Some(OutageCause::NotUp(report.process)),
        ServerRole::Standby => Some(OutageCause::NotPromoted),
        ServerRole::Primary if !report.leased => Some(OutageCause::NoLease),
        ServerRole::Primary if committed.is_none() => Some(OutageCause::TooFewStandbys),
        ServerRole::Primary if !report.accepts_clients => Some(OutageCause::NoClients),
        ServerRole::Primary => None,
    }
}

/// The highest LSN that the primary has flushed and enough standbys have confirmed. Returns `None`
/// if too few standbys are connected. During a change of synchronous standbys, both sets are
/// considered until the primary reports which one is in effect.
fn committed_lsn(report: &Report, control: &ControlState) -> Option<Lsn> {
    let flushed = report.position?.flush_lsn;
    let sets = control.sync.configs.iter().filter(|set| set.epoch == control.elected.epoch);
    let is_known = sets.clone().any(|set| *set == report.sync);
    let confirmed = sets.filter(|set| !is_known || **set == report.sync).filter_map(|set| {
        let Some(others) = set.confirmations.checked_sub(1) else { return Some(flushed) };
        let standbys = report.attached_standbys.iter();
        let standbys =
            standbys.filter(|it| it.epoch == set.epoch && set.standbys.contains(&it.node));
        standbys.map(|it| it.flush_lsn.min(flushed)).sorted().nth_back(others as usize)
    });
    confirmed.max()
}
