//! The latest observation of PostgreSQL, and how far it can still be trusted.

use std::time::Duration;

use crate::diagnostic::Diagnostic;
use crate::ids::{ActionId, Lsn, Moment, millis};
use crate::postgres::{Observation, Process, ServerRole};

use crate::ha::agent::decide::limits::ANSWER_LIMIT;

/// Replay is reported as stalled after this long without progress. Replaying a single record can
/// legitimately take seconds. We report that case too, because it would also delay a failover.
const REPLAY_STALL_LIMIT: Duration = Duration::from_secs(3);
/// At most one failed observation is logged per interval.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval over which a WAL rate is measured.
const SPEED_INTERVAL: Duration = Duration::from_secs(1);
/// With a smaller backlog than this, the replay rate merely reflects how fast the primary is
/// writing.
const BUSY_REPLAY_BYTES: u64 = 1 << 20;
const WAL_PAGE_BYTES: u64 = 8 << 10;

#[derive(Debug, Default)]
pub(crate) struct PostgresView {
    /// The last observation, and when it was requested.
    last: Option<(Observation, Moment)>,
    /// The observation in progress, and when it was requested.
    pub(crate) requested: Option<(ActionId, Moment)>,
    /// Set when an observation fails, and cleared when an observation succeeds.
    failing: Option<FailingObservations>,
    /// When a failure was last logged.
    failure_logged_at: Option<Moment>,
    /// The server has been stopped since the last observation, so no PostgreSQL process is running.
    pub(crate) is_stopped: bool,
    /// When PostgreSQL last changed. Observations requested before this time may be stale.
    pub(crate) outdated_before: Moment,
    /// When the process was first observed in its current state.
    process_since: Moment,
    /// When a base backup, startup or shutdown was last seen making progress.
    pub(crate) progressed_at: Moment,
    /// When the number of client commits was last seen to change, or was first observed.
    pub(crate) committed_at: Moment,
    /// When replay was last seen advancing or idle.
    replayed_at: Moment,
    pub(crate) receiving: WalSpeed,
    /// Measured only while there is a backlog and nothing is blocking replay.
    pub(crate) replaying: WalSpeed,
}

/// How fast an LSN grows.
#[derive(Debug, Default)]
pub(crate) struct WalSpeed {
    start: Option<(Lsn, Moment)>,
    /// `None` until the LSN has been sampled for a full interval.
    pub(crate) bytes_per_second: Option<u64>,
}

impl WalSpeed {
    fn update(&mut self, lsn: Option<Lsn>, now: Moment) {
        let Some(lsn) = lsn else {
            *self = Self::default();
            return;
        };
        let (from, since) = *self.start.get_or_insert((lsn, now));
        if now.since(since) >= SPEED_INTERVAL {
            let speed = lsn.ahead_of(from).saturating_mul(1_000) / millis(now.since(since));
            *self = Self { start: Some((lsn, now)), bytes_per_second: Some(speed) };
        }
    }
}

#[derive(Debug)]
struct FailingObservations {
    since: Moment,
    reason: Diagnostic,
    is_logged: bool,
}

impl PostgresView {
    /// The last observation, regardless of its age.
    pub(crate) fn last(&self) -> Option<&Observation> {
        self.last.as_ref().map(|(observation, _)| observation)
    }

    /// The last observation. Returns `None` if observations have been failing for longer than
    /// [`ANSWER_LIMIT`].
    pub(crate) fn trusted(&self, now: Moment) -> Option<&Observation> {
        if self.why_unobservable(now).is_some() { None } else { self.last() }
    }

    /// When the current run of failed observations began.
    pub(crate) fn failing_since(&self) -> Option<Moment> {
        self.failing.as_ref().map(|failing| failing.since)
    }

    /// Whether the last observation shows the process in this state.
    pub(crate) fn is(&self, process: Process) -> bool {
        self.last().is_some_and(|seen| seen.process == process)
    }

    /// When the process entered the given state, or `None` if it is now in a different state.
    pub(crate) fn since(&self, process: Process) -> Option<Moment> {
        self.is(process).then_some(self.process_since)
    }

    /// The last observation. Returns `None` if an operation may have made it stale.
    pub(crate) fn current(&self) -> Option<&Observation> {
        let (observation, requested) = self.last.as_ref()?;
        self.is_current(*requested).then_some(observation)
    }

    /// Whether an observation requested at the given time reflects all completed operations.
    pub(crate) fn is_current(&self, requested: Moment) -> bool {
        requested >= self.outdated_before
    }

    /// Whether the last observation shows a primary that accepts clients.
    pub(crate) fn serves_clients(&self) -> bool {
        self.last().is_some_and(|seen| {
            seen.process == Process::Up && seen.role == ServerRole::Primary && seen.accepts_clients
        })
    }

    /// Whether a standby has WAL to replay but has stopped making progress for no known reason.
    pub(crate) fn is_replay_stalled(&self, now: Moment) -> bool {
        self.last().is_some_and(|seen| seen.replay_hold.is_none())
            && now.since(self.replayed_at) > REPLAY_STALL_LIMIT
    }

    pub(crate) fn update(&mut self, observation: Observation, requested: Moment, now: Moment) {
        let last_progress = self.last().and_then(|last| last.progress);
        if observation.progress.is_some() && observation.progress != last_progress {
            self.progressed_at = now;
        }
        if self.last().is_none_or(|last| last.client_commits != observation.client_commits) {
            self.committed_at = now;
        }
        let has_replayed = self.last().is_none_or(|last| last.replay_lsn != observation.replay_lsn);
        if has_replayed || has_nothing_to_replay(&observation) {
            self.replayed_at = now;
        }
        let Observation { flush_lsn, replay_lsn, replay_hold, .. } = observation;
        let is_busy = |at: &Lsn| flush_lsn.is_some_and(|end| end.ahead_of(*at) > BUSY_REPLAY_BYTES);
        self.receiving.update(flush_lsn, now);
        self.replaying.update(replay_lsn.filter(|at| is_busy(at) && replay_hold.is_none()), now);
        self.process_since = self.since(observation.process).unwrap_or(now);
        self.failing = None;
        self.is_stopped = false;
        self.last = Some((observation, requested));
    }

    /// Records a failed observation. Returns true if the failure should be logged. Repeated errors
    /// are suppressed, and new errors are rate-limited.
    pub(crate) fn note_failure(&mut self, reason: &Diagnostic, now: Moment) -> bool {
        let before = self.failing.take();
        let since = before.as_ref().map_or(now, |failing| failing.since);
        let is_known = before.is_some_and(|failing| failing.is_logged && failing.reason == *reason);
        let logged_lately = self.failure_logged_at.is_some_and(|at| now.since(at) < LOG_INTERVAL);
        let is_news = !is_known && !logged_lately;
        if is_news {
            self.failure_logged_at = Some(now);
        }
        let is_logged = is_known || is_news;
        self.failing = Some(FailingObservations { since, reason: reason.clone(), is_logged });
        is_news
    }

    /// Why PostgreSQL cannot be observed. Returns `None` if the failures have only just started,
    /// since the cause could be a load spike.
    pub(crate) fn why_unobservable(&self, now: Moment) -> Option<&Diagnostic> {
        let failing = self.failing.as_ref()?;
        (now.since(failing.since) > ANSWER_LIMIT).then_some(&failing.reason)
    }

    pub(crate) fn note_stopped(&mut self) {
        self.is_stopped = true;
        if let Some((observation, _)) = &mut self.last {
            observation.process = Process::Down { clean: false };
            observation.flush_lsn = None;
            observation.receiver = None;
        }
    }
}

/// A primary flushes only full WAL pages until a commit forces out the rest. The last record can
/// therefore stay incomplete for many seconds, and a healthy standby has to wait for the remainder.
fn has_nothing_to_replay(seen: &Observation) -> bool {
    let awaits_rest_of_record =
        seen.flush_lsn.zip(seen.replay_lsn).is_some_and(|(end, replayed)| {
            end.0.is_multiple_of(WAL_PAGE_BYTES) && end.ahead_of(replayed) <= BUSY_REPLAY_BYTES
        });
    seen.replay_lsn >= seen.flush_lsn || awaits_rest_of_record
}
