//! Whether the primary serves clients: a client could connect and commit.
//!
//! Two things follow from it. The history gets the beginning and the end of each outage. And a
//! primary that runs, but has not served for `unresponsive_ms`, is replaced if a standby passes
//! the same checks.

use std::time::Duration;

use crate::control::{Command, ControlState, EndReason, Writes};
use crate::ids::{Lsn, Moment, millis};
use crate::postgres::{Process, Side};

use super::takeover::{Takeover, Trouble};
use crate::ha::agent::CheckPace;
use crate::ha::report::Report;

/// Commits that wait for this long without any progress count as an outage.
const STALL_MIN: Duration = Duration::from_secs(1);
/// An outage that goes on is recorded after this time. Most failovers are over by then, and the
/// end of the epoch has recorded their outage with a better reason.
const RECORD_AFTER: Duration = Duration::from_secs(2);
/// An outage that ends by itself is recorded if it lasted this long. Reports are too rare to
/// measure a shorter one.
const OUTAGE_MIN: Duration = Duration::from_millis(250);
/// A primary that has served for this long does not have the trouble of its predecessor.
const PROVEN_AFTER: Duration = Duration::from_mins(10);
/// The wait before a failover doubles at most this often: to 16 minutes by default.
const DOUBLINGS_MAX: u32 = 6;

const NO_LEASE: &str = "the primary has no lease";
const WAITS_FOR_STANDBYS: &str = "commits wait for synchronous standbys that do not confirm them";
const WAITS_FOR_DISK: &str = "commits wait for the disk with the WAL";

/// What the reports of the current epoch's primary say about its service.
#[derive(Debug)]
pub(super) struct Service {
    /// Since when this coordinator knows the epoch.
    known_since: Moment,
    /// Since when PostgreSQL is up as the primary; `None` if it is not.
    runs_since: Option<Moment>,
    /// Since when it accepts clients; `None` if it does not.
    accepts_since: Option<Moment>,
    /// Up to where commits are complete: flushed, and confirmed by enough standbys.
    committed: Lsn,
    /// When `committed` last changed.
    advanced_at: Moment,
    /// When no commit had to wait, or `committed` last changed.
    unblocked_at: Moment,
    /// Since when clients can commit; `None` if they cannot, or before the first report.
    open_since: Option<Moment>,
    /// The outage that lasts, or the last one if the history lacks it.
    outage: Option<Outage>,
    /// Since when the primary is in trouble and a standby is not.
    replaceable_since: Option<Moment>,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Moment,
    why: &'static str,
}

impl Service {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            known_since: now,
            runs_since: None,
            accepts_since: None,
            committed: Lsn::default(),
            advanced_at: now,
            unblocked_at: now,
            open_since: None,
            outage: None,
            replaceable_since: None,
        }
    }

    /// The primary is heard again, and has had no lease since `since`. Its report follows.
    pub(super) fn on_return_without_lease(&mut self, since: Moment) {
        self.outage.get_or_insert(Outage { since, why: NO_LEASE });
    }

    /// Takes a report of the primary.
    pub(super) fn on_report(&mut self, report: &Report, control: &ControlState, now: Moment) {
        let runs = report.process == Process::Up && report.side == Side::Primary;
        self.runs_since = runs.then(|| self.runs_since.unwrap_or(now));
        let accepts = runs && report.accepts_clients;
        self.accepts_since = accepts.then(|| self.accepts_since.unwrap_or(now));
        let committed = committed_lsn(report, control);
        if let Some(committed) = committed.filter(|committed| *committed != self.committed) {
            (self.committed, self.advanced_at, self.unblocked_at) = (committed, now, now);
        }
        let closed = why_closed(report, committed);
        let is_unconfirmed = committed < report.position.map(|position| position.flush_lsn);
        let waits = (report.waits_for_wal_disk.then_some(WAITS_FOR_DISK))
            .or(is_unconfirmed.then_some(WAITS_FOR_STANDBYS));
        if !runs || closed.or(waits).is_none() {
            self.unblocked_at = now;
        }
        let stalled = waits.filter(|_| now.since(self.unblocked_at) >= STALL_MIN);
        if let Some(why) = closed.or(stalled) {
            // A server that hangs is noticed only a second later.
            let stopped =
                if runs { now } else { now.before(Duration::from_millis(report.down_ms)) };
            let since = if stalled.is_some() { self.unblocked_at } else { stopped };
            self.open_since = None;
            self.outage.get_or_insert(Outage { since, why }).why = why;
        } else if self.open_since.is_none() {
            self.open_since = Some(now);
            self.outage.take_if(|outage| now.since(outage.since) < OUTAGE_MIN);
        }
    }

    /// The primary has been silent for longer than its lease, and a pause keeps its epoch from
    /// ending. Returns the command that begins the outage, unless the history has it.
    pub(super) fn on_silence(&mut self, down: Duration, control: &ControlState) -> Option<Command> {
        (self.open_since, self.outage) = (None, None);
        (control.writes == Writes::Possible).then(|| Command::WritesStopped {
            epoch: control.elected.epoch,
            why: "its node does not answer, and automatic failover is paused".into(),
            down_ms: millis(down),
        })
    }

    /// For how long clients have been able to connect.
    pub(super) fn accepts_for(&self, now: Moment) -> Duration {
        self.accepts_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// The outage that lasts.
    fn ongoing(&self) -> Option<Outage> {
        self.outage.filter(|_| self.open_since.is_none())
    }

    /// For how long clients have not been able to commit, if the history does not have that yet.
    pub(super) fn closed_for(&self, now: Moment, control: &ControlState) -> Duration {
        let unrecorded = self.ongoing().filter(|_| control.writes == Writes::Possible);
        unrecorded.map_or(Duration::ZERO, |outage| now.since(outage.since))
    }

    /// The command that brings the history up to date, if one is due.
    pub(super) fn next_record(&mut self, now: Moment, control: &ControlState) -> Option<Command> {
        let epoch = control.elected.epoch;
        let is_open = self.open_since.is_some();
        if control.writes == Writes::Possible {
            let Outage { since, why } = self.outage?;
            let down = now.since(since);
            let stopped =
                || Command::WritesStopped { epoch, why: why.into(), down_ms: millis(down) };
            return (is_open || down >= RECORD_AFTER).then(stopped);
        }
        let open_since = self.open_since.filter(|_| control.primary_is_promoted())?;
        self.outage = None;
        Some(Command::WritesResumed { epoch, up_ms: millis(now.since(open_since)) })
    }

    /// The end of the epoch, if its primary has been unable to serve for too long and a standby
    /// could do better. `received_at`: when a standby last heard its PostgreSQL.
    pub(super) fn replace_primary(
        &mut self,
        now: Moment,
        control: &ControlState,
        takeover: &Takeover<'_>,
        received_at: Moment,
    ) -> Option<Command> {
        let trouble = self.trouble(now, control, takeover).filter(|_| !control.settings.paused);
        self.replaceable_since = trouble.as_ref().map(|_| self.replaceable_since.unwrap_or(now));
        let (Trouble { why, lasts }, replaceable_since) = trouble.zip(self.replaceable_since)?;
        let timing = &control.settings.timing;
        // If clients cause the trouble, they cause it on every primary. The wait then grows.
        let is_proven = now.before(lasts).since(self.known_since) >= PROVEN_AFTER;
        let before = if is_proven { 0 } else { control.unserved_epochs };
        let limit = Duration::from_millis(timing.unresponsive_ms << before.min(DOUBLINGS_MAX));
        // A fault of all members may just have ended, and a standby was the first to notice.
        let is_certain = now.since(replaceable_since) >= CheckPace::of(timing).recovery();
        // Commits through a Unix socket do not show that clients reach the server.
        let served = self.advanced_at.min(received_at);
        let down = now.since(served).clamp(CheckPace::of(timing).failing_for(lasts), lasts);
        let down = down.max(self.closed_for(now, control));
        (lasts >= limit && is_certain).then(|| Command::EndEpoch {
            epoch: control.elected.epoch,
            why: EndReason::CannotServe { why, in_a_row: before.saturating_add(1) },
            down_ms: millis(down),
        })
    }

    /// The evidence against a primary that runs, if a failover would help.
    fn trouble(
        &self,
        now: Moment,
        control: &ControlState,
        takeover: &Takeover<'_>,
    ) -> Option<Trouble> {
        let primary = control.elected.primary?;
        let mut longest = now.since(self.runs_since?);
        if takeover.is_cut_off(primary) {
            // Only the links between the members may be broken. While commits go on, clients reach
            // the primary, and a failover would lose their commits.
            longest = longest.min(now.since(self.advanced_at));
        }
        let checked = takeover.trouble(primary);
        let stalled = self.ongoing().filter(|outage| {
            // If standbys are missing, the next primary would wait for them, too.
            outage.why == WAITS_FOR_DISK || takeover.could_confirm()
        });
        let lasts = now.since(self.unblocked_at);
        let stalled = stalled.map(|outage| Trouble { why: outage.why.into(), lasts });
        // A failed check names the cause, and a stalled commit only the effect.
        let Trouble { why, lasts } = checked.or(stalled)?;
        takeover.has_successor().then(|| Trouble { why, lasts: lasts.min(longest) })
    }
}

/// Why no commit could be acknowledged at once, even with a fast disk and network.
fn why_closed(report: &Report, committed: Option<Lsn>) -> Option<&'static str> {
    report.process.why_not_up().or(match report.side {
        Side::Standby => Some("PostgreSQL is not promoted yet"),
        Side::Primary if !report.leased => Some(NO_LEASE),
        Side::Primary if committed.is_none() => Some("too few synchronous standbys are connected"),
        Side::Primary if !report.accepts_clients => Some("PostgreSQL does not accept clients yet"),
        Side::Primary => None,
    })
}

/// Up to where the primary's WAL is flushed and confirmed by enough standbys; `None` if too few are
/// connected. During a change of the synchronous standbys, either set may be in force until the
/// primary reports which one is.
fn committed_lsn(report: &Report, control: &ControlState) -> Option<Lsn> {
    let flushed = report.position?.flush_lsn;
    let sets = control.sync.configs.iter().filter(|set| set.epoch == control.elected.epoch);
    let is_known = sets.clone().any(|set| *set == report.sync);
    let confirmed = sets.filter(|set| !is_known || **set == report.sync).filter_map(|set| {
        let Some(others) = set.confirmations.checked_sub(1) else { return Some(flushed) };
        let standbys = report.attached_standbys.iter();
        let standbys =
            standbys.filter(|it| it.epoch == set.epoch && set.standbys.contains(&it.node));
        let mut confirmed: Vec<Lsn> = standbys.map(|it| it.flush_lsn.min(flushed)).collect();
        confirmed.sort_unstable();
        confirmed.into_iter().nth_back(others as usize)
    });
    confirmed.max()
}
