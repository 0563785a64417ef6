//! Measures outages. An outage is a period during which clients cannot connect or cannot commit.
//!
//! The measurements are used only for the history and for `status`. Where the start or end of an
//! outage cannot be known, it is recorded as a bound ([`Accuracy`]).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use derive_more::Display;

use crate::control::{Accuracy, Command, ControlState, Downtime, SilentPrimary, Writes};
use crate::ids::{Lsn, Moment, NodeId, millis};
use crate::postgres::Process;
use crate::rules::Rules;

use super::Coordinator;
use super::commit_flow::{CommitBlocker, CommitFlow, confirmed_lsn, is_conclusive, why_closed};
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
/// If the report that ends an outage is this much overdue, the outage may have ended well before.
const END_ERROR_MAX: Duration = Duration::from_millis(500);
/// If successive Raft leaders see outages that are at most this far apart, we assume that they have
/// seen the same outage.
const LEADER_CHANGE_MAX: Duration = Duration::from_secs(2);
/// If the standbys take this long to confirm WAL, `status` reports NO WRITES even if they are
/// making progress.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(7);
/// Enough samples for several minutes of reports.
const BACKLOG_SAMPLES_MAX: usize = 1_000;

/// Tracks the current primary's outages, based on the members' reports.
#[derive(Debug, Default)]
pub(super) struct OutageMeter {
    rules: Rules,
    /// When a Raft leader last received a report from the primary.
    heard_at: Moment,
    /// When a standby last had contact with the primary's PostgreSQL server.
    received_at: Moment,
    /// Whether this member knows of any time at which the primary was serving. After a restart it
    /// does not, and an outage may then be much older than it appears.
    has_seen_service: bool,
    /// When clients became able to commit. This is `None` during an outage and before the first
    /// report.
    open_since: Option<Moment>,
    /// When an outage was last certain.
    closed_at: Moment,
    /// The ongoing outage, or a finished one that has not been recorded yet.
    outage: Option<Outage>,
    /// The end time of an outage that only the primary knew of.
    inherited_end: Option<Moment>,
    /// Where the primary's WAL ended when it was last evident that it could not commit.
    blocked_at: Lsn,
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
struct Outage {
    since: Moment,
    accuracy: Accuracy,
    why: OutageCause,
}

impl Outage {
    fn downtime(self, now: Moment) -> Downtime {
        Downtime { ms: millis(now.since(self.since)), accuracy: self.accuracy }
    }
}

/// Why clients cannot commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
enum OutageCause {
    Blocked(CommitBlocker),
    #[display("the primary was paused or cut off")]
    Silent,
    #[display("the primary is out of disk space")]
    DiskFull,
    #[display("PostgreSQL is not accepting new connections, and commits have stopped")]
    NoLogin,
    #[display("pg_replica on the primary is not responding, and automatic failover is paused")]
    SilentInPause,
    #[display("commits stopped at a time when no Raft leader could record the cause")]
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

    /// Notes in the history that a primary which was replaced for its silence had kept running.
    pub(super) fn record_avoidable_failover(&self, now: Moment) -> Option<Command> {
        let SilentPrimary { epoch, node, .. } = self.control.silent_primary?;
        let has_outlived = self.recent_report(node, now)?.outlived_epoch == Some(epoch);
        has_outlived.then_some(Command::NoteAvoidableFailover { epoch })
    }

    /// Why commits have stopped. Returns `None` if the outage has only just started. `status`
    /// cannot get this from the history, because nothing is recorded while the Raft leader's disk
    /// is full or stalled.
    pub(in crate::ha) fn outage_cause(&self, now: Moment) -> Option<String> {
        if self.current.outages.backlog.is_overdue(now) {
            return Some("commits are waiting for the synchronous standbys to catch up".into());
        }
        let Outage { since, why, .. } = self.current.outages.ongoing()?;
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

    /// Tells a new Raft leader when this member last knew the primary to be serving, and when it
    /// last had contact with the primary's PostgreSQL server.
    pub(in crate::ha) fn note_earlier_service(&mut self, served: Moment, received: Moment) {
        let outages = &mut self.current.outages;
        outages.has_seen_service = true;
        outages.heard_at = served;
        outages.received_at = served.max(received);
    }
}

impl OutageMeter {
    pub(super) fn new(now: Moment, rules: Rules) -> Self {
        Self { rules, heard_at: now, received_at: now, closed_at: now, ..Self::default() }
    }

    /// Records that a standby had contact with the primary's PostgreSQL server.
    pub(super) fn on_stream_heard(&mut self, at: Moment) {
        self.received_at = self.received_at.max(at);
    }

    /// Called before [`Self::on_report`] if a majority has been reporting since the primary's last
    /// report. Its lease may have outlasted the silence, but commits that wait for standbys cannot
    /// have completed while no standby had any contact with it.
    pub(super) fn note_silence(&mut self, control: &ControlState, now: Moment) {
        let since = self.received_at.max(self.heard_at);
        if control.sync.relies_on_standbys() && now.since(since) >= STALL_MIN {
            let why = OutageCause::Silent;
            self.close(Outage { since, accuracy: Accuracy::Measured, why }, now);
        }
    }

    /// Processes a report from the primary. `shut_out` is how long clients have apparently been
    /// unable to reach it.
    pub(super) fn on_report(
        &mut self,
        report: &Report,
        (commits, shut_out): (&CommitFlow, Option<Duration>),
        control: &ControlState,
        now: Moment,
    ) {
        if !report.leased && now > self.lease_end(control) {
            // The primary was out of contact for longer than its lease, so it must have stopped
            // serving.
            let (since, accuracy) = self.silent_since(control);
            let why = OutageCause::Blocked(CommitBlocker::NoLease);
            self.close(Outage { since, accuracy, why }, now);
        }
        self.heard_at = now;
        if let Some((position, confirmed)) = report.position.zip(confirmed_lsn(report, control)) {
            self.backlog.update(position.flush_lsn, confirmed, now);
        }
        let evident = self.evident_outage(report, commits, control, now);
        if let (Some(_), Some(position)) = (evident, report.position) {
            self.blocked_at = position.flush_lsn;
        }
        // If a change of synchronous standbys has failed, either set may be in effect.
        let is_conclusive =
            is_conclusive(report, control, self.blocked_at) || !self.rules.end_outage_on_evidence();
        if let Some(outage) = evident.or(self.likely_outage(report, shut_out, control, now)) {
            self.close(outage, now);
        } else if self.open_since.is_none() && is_conclusive {
            self.has_seen_service = true;
            self.open_since = Some(now);
            self.outage.take_if(|outage| now.since(outage.since) < OUTAGE_MIN);
        }
        if control.writes == Writes::Possible && report.version >= control.version {
            self.inherit_outage(report, now);
        }
    }

    /// The outage of a primary that cannot acknowledge any commit.
    fn evident_outage(
        &self,
        report: &Report,
        commits: &CommitFlow,
        control: &ControlState,
        now: Moment,
    ) -> Option<Outage> {
        let stall = commits.blocked.filter(|(_, since)| now.since(*since) >= STALL_MIN);
        let blocker = why_closed(report, control).or(stall.map(|(blocker, _)| blocker))?;
        let since = match commits.blocked {
            // It takes about a second to detect a hung server.
            None => now.before(Duration::from_millis(report.down_ms)),
            // The primary notices a lost standby only after a timeout. A confirmation is evidence
            // of contact even if the standby's node cannot report it.
            Some((CommitBlocker::TooFewStandbys, since)) if self.has_seen_service => {
                let mut last_contact = self.received_at;
                if self.rules.date_outage_after_confirmation() {
                    last_contact = last_contact.max(commits.confirmed_at);
                }
                let timeout = control.settings.timing.replication_timeout();
                since.min(last_contact.max(now.before(timeout + STALL_MIN)))
            }
            Some((_, since)) => since,
        };
        let since = since.max(self.open_since.unwrap_or_default());
        // A server that its node cannot observe, or has yet to observe, may well be committing.
        let is_unobserved =
            !report.observed || (report.process == Process::Up && report.position.is_none());
        // Contact with the remaining standbys says nothing about when the others were lost. Nor
        // does a keepalive, which may have arrived when confirmations could no longer get back.
        let heartbeat = Duration::from_millis(control.settings.timing.heartbeat_ms);
        let is_dated_by_keepalive = since > commits.confirmed_at + heartbeat * 2;
        let may_be_older = blocker == CommitBlocker::TooFewStandbys
            && (!report.attached_standbys.is_empty() || is_dated_by_keepalive);
        let accuracy = match (is_unobserved, may_be_older) {
            (true, _) => Accuracy::AtMost,
            (false, true) => Accuracy::AtLeast,
            (false, false) => Accuracy::Measured,
        };
        Some(Outage { since, accuracy, why: OutageCause::Blocked(blocker) })
    }

    /// An outage that the checks suggest. It began after the last commit, but the clients may have
    /// been idle for part of that time.
    fn likely_outage(
        &self,
        report: &Report,
        shut_out: Option<Duration>,
        control: &ControlState,
        now: Moment,
    ) -> Option<Outage> {
        let (lasts, why) = match shut_out {
            Some(lasts) => (lasts, OutageCause::NoLogin),
            None => {
                report.full_volume()?;
                let since_previous_check = CheckPace::of(&control.settings.timing).interval;
                let idle = Duration::from_millis(report.idle_ms);
                (since_previous_check.min(idle), OutageCause::DiskFull)
            }
        };
        let since = now.before(lasts).max(self.open_since.unwrap_or_default());
        Some(Outage { since, accuracy: Accuracy::AtMost, why })
    }

    /// Starts an outage. If one is already in progress, only its cause is updated.
    fn close(&mut self, outage: Outage, now: Moment) {
        let accuracy = if self.has_seen_service { outage.accuracy } else { Accuracy::AtLeast };
        self.open_since = None;
        if outage.accuracy != Accuracy::AtMost {
            self.closed_at = now;
        }
        self.inherited_end = None;
        self.outage.get_or_insert(Outage { accuracy, ..outage }).why = outage.why;
    }

    /// Takes over an outage that the primary knows of. Either the previous Raft leader measured it
    /// but could not record it, or no leader was receiving the primary's reports.
    fn inherit_outage(&mut self, report: &Report, now: Moment) {
        let Some((down_ms, ago_ms)) = report.unrecorded_outage else { return };
        if down_ms < millis(STALL_MIN) {
            return;
        }
        let end = now.before(Duration::from_millis(ago_ms));
        let since = end.before(Duration::from_millis(down_ms));
        match &mut self.outage {
            None => {
                let why = OutageCause::Inherited;
                self.outage = Some(Outage { since, accuracy: Accuracy::AtLeast, why });
                self.inherited_end = Some(end);
            }
            Some(_) if !self.rules.extend_inherited_outage() => {}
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
            let outage = self.outage?;
            let is_due = self.open_since.is_some() || now.since(outage.since) >= RECORD_AFTER;
            return is_due.then(|| writes_stopped(control, outage.why, outage.downtime(now)));
        }
        if !control.primary_is_promoted() {
            return None;
        }
        let open_since = self.open_since?;
        self.outage = None;
        let (end, accuracy) = match self.inherited_end.take() {
            Some(end) => (end, Accuracy::Measured),
            None => (open_since, self.accuracy_of_end(open_since, control)),
        };
        let up_ms = millis(now.since(end));
        Some(Command::WritesResumed { epoch: control.elected.epoch, up_ms, accuracy, absent })
    }

    /// The server can recover while its node is down or cut off, and then commits until the lease
    /// expires.
    fn accuracy_of_end(&self, end: Moment, control: &ControlState) -> Accuracy {
        let heartbeat = Duration::from_millis(control.settings.timing.heartbeat_ms);
        let is_unseen = end.since(self.closed_at) > heartbeat + END_ERROR_MAX;
        if is_unseen && self.rules.mark_unseen_end_of_outage() {
            Accuracy::AtMost
        } else {
            Accuracy::Measured
        }
    }

    /// Called when failover is paused and the primary has been unresponsive for longer than its
    /// lease. Returns the command that records the outage, or `None` if the outage is already in
    /// the history.
    pub(super) fn record_silence(
        &mut self,
        now: Moment,
        control: &ControlState,
    ) -> Option<Command> {
        let down = self.of_silent_primary(None, now, control);
        self.open_since = None;
        self.closed_at = now;
        self.outage = None;
        (control.writes == Writes::Possible)
            .then(|| writes_stopped(control, OutageCause::SilentInPause, down))
    }

    /// How long the primary has seemed to be serving; `None` during an outage.
    pub(super) fn open_for(&self, now: Moment) -> Option<Duration> {
        self.open_since.map(|since| now.since(since))
    }

    fn ongoing(&self) -> Option<Outage> {
        if self.open_since.is_some() {
            return None;
        }
        self.outage
    }

    /// The duration of the ongoing outage. Returns zero if there is no outage, or if it has already
    /// been recorded.
    pub(super) fn unrecorded(&self, now: Moment, control: &ControlState) -> Downtime {
        let outage = self.ongoing().filter(|_| control.writes == Writes::Possible);
        outage.map(|outage| outage.downtime(now)).unwrap_or_default()
    }

    /// The duration of the outage if the primary is declared failed now. `no_lease_since` is when
    /// it began to report that it has no lease.
    pub(super) fn of_silent_primary(
        &self,
        no_lease_since: Option<Moment>,
        now: Moment,
        control: &ControlState,
    ) -> Downtime {
        let (since, accuracy) =
            no_lease_since.map_or(self.silent_since(control), |at| (at, Accuracy::Measured));
        let accuracy = if self.has_seen_service { accuracy } else { Accuracy::AtLeast };
        let silent = Downtime { ms: millis(now.since(since)), accuracy };
        let mut earlier = self.unrecorded(now, control);
        // The server may have recovered while its node was down, and used the rest of its lease.
        let may_have_recovered =
            !control.sync.relies_on_standbys() || self.has_outlived_reports(control);
        if no_lease_since.is_none() && may_have_recovered && self.rules.mark_unseen_end_of_outage()
        {
            earlier.accuracy = earlier.accuracy.and(Accuracy::AtMost);
        }
        std::cmp::max_by_key(earlier, silent, |down| down.ms)
    }

    /// The time since the primary was last known to be serving; `None` if it never was.
    pub(super) fn served_ms(&self, now: Moment, control: &ControlState) -> Option<u64> {
        if control.writes != Writes::Possible {
            // The history already has the start of this outage.
            return Some(0);
        }
        self.has_seen_service.then(|| self.of_silent_primary(None, now, control).ms)
    }

    /// When an unresponsive primary stopped serving. If only the node has died, PostgreSQL keeps
    /// running until the lease expires. A stream that outlives the reports shows only that the
    /// server was running, and not that it was committing. In `async` mode, the primary commits
    /// without any standby, and the voters may renew its lease even after its epoch has ended.
    fn silent_since(&self, control: &ControlState) -> (Moment, Accuracy) {
        // If this member was away before it became the Raft leader, it has merely missed the
        // reports.
        let had_report = self.open_since.is_some() || self.outage.is_some();
        let last_contact = self.received_at.clamp(self.heard_at, self.lease_end(control));
        match (control.sync.relies_on_standbys(), self.has_outlived_reports(control)) {
            (true, false) => (last_contact, Accuracy::Measured),
            (true, true) if had_report => (last_contact, Accuracy::AtLeast),
            (true, true) | (false, _) => (self.heard_at, Accuracy::AtMost),
        }
    }

    /// Whether a standby had contact with the primary's server after its node fell silent.
    fn has_outlived_reports(&self, control: &ControlState) -> bool {
        let heartbeat = Duration::from_millis(control.settings.timing.heartbeat_ms);
        self.received_at > self.heard_at + heartbeat * 2
    }

    fn lease_end(&self, control: &ControlState) -> Moment {
        self.heard_at + Duration::from_millis(control.lease_ms())
    }
}

fn writes_stopped(control: &ControlState, why: OutageCause, down: Downtime) -> Command {
    let epoch = control.elected.epoch;
    Command::WritesStopped { epoch, why: why.to_string(), down }
}
