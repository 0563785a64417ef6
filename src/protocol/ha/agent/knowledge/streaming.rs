//! Tracks whether a standby is streaming, and which remedies have been tried since streaming
//! stopped.
//!
//! A standby can fail to stream for many reasons, and PostgreSQL reports few of them in a usable
//! form. We therefore ignore the cause, and treat a standby as stalled if it is neither streaming
//! nor making progress. `decide::remedies` acts on a stall that persists.

use std::time::Duration;

use crate::ids::{Lsn, Moment};
use crate::postgres::{Observation, Process};

use crate::ha::agent::Agent;
use crate::ha::agent::role_state::RoleState;
use crate::ha::context::Context;
use crate::ha::event::IdentityStatus;

/// How long a WAL receiver must run before the standby is considered to be streaming. The delay is
/// needed because a receiver is briefly visible even if the upstream rejects it.
const STEADY_AFTER: Duration = Duration::from_secs(1);
/// An operation that runs for longer than this is doing real work, and is not part of a crash loop.
const LONG_OPERATION: Duration = Duration::from_secs(5);
/// If a standby still cannot stream after this many base backups, we stop taking them. Each backup
/// retains the previous data directory, so further attempts would fill the disk.
const BASE_BACKUPS_MAX: u32 = 2;
/// How long the upstream must keep refusing to stream before we treat the refusal as permanent. An
/// upstream that is starting or being promoted may refuse temporarily.
const REFUSAL_LIMIT: Duration = Duration::from_secs(5);

/// Everything here is reset once the standby streams steadily.
#[derive(Debug, Default)]
pub(crate) struct StreamWatch {
    /// When the running WAL receiver was first seen. Receivers from earlier epochs are ignored.
    streams_since: Option<Moment>,
    pub(crate) stall: Option<Stall>,
    /// The highest replay LSN so far. A server in a crash loop replays the same WAL repeatedly,
    /// which must not be mistaken for progress.
    replayed: Option<Lsn>,
    pub(crate) restarts: u32,
    base_backups: u32,
    /// Whether the last observation failed because of a damaged file.
    pub(crate) sees_damage: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    pub(crate) since: Moment,
    pub(crate) has_reconnected: bool,
    /// R6: the disk is full or broken and a restart has not helped, so a base backup would not help
    /// either.
    pub(crate) awaits_disk: bool,
}

impl StreamWatch {
    /// Whether the limit on automatic base backups has been reached. Any further backup must be
    /// requested by an operator.
    pub(crate) fn has_exhausted_base_backups(&self) -> bool {
        self.base_backups >= BASE_BACKUPS_MAX
    }

    pub(crate) fn note_reconnect(&mut self) {
        if let Some(stall) = &mut self.stall {
            stall.has_reconnected = true;
        }
    }

    pub(crate) fn note_restart(&mut self) {
        self.restarts = self.restarts.saturating_add(1);
        self.stall = None;
    }

    pub(crate) fn note_base_backup(&mut self) {
        self.base_backups = self.base_backups.saturating_add(1);
        self.stall = None;
    }
}

/// Records that the upstream explicitly refused to stream. For example, it may have removed WAL
/// that this standby needs. Connection failures are never treated as a refusal, no matter how long
/// they last.
#[derive(Debug, Default)]
pub(crate) struct StreamRefusal {
    since: Option<Moment>,
    /// The upstream's error message. It is set once the refusal is considered permanent, at which
    /// point a base backup is required.
    pub(crate) permanent: Option<String>,
}

impl StreamRefusal {
    pub(crate) fn update(&mut self, seen: &Observation, now: Moment) {
        if seen.stream_refusal.is_some() {
            self.since.get_or_insert(now);
        } else {
            self.since = None;
        }
        if seen.receiver.is_some() {
            self.permanent = None;
        } else if self.since.is_some_and(|since| now.since(since) > REFUSAL_LIMIT) {
            self.permanent.clone_from(&seen.stream_refusal);
        }
    }
}

impl Agent {
    /// A refusal applies only to one upstream and one data directory, so it is discarded when
    /// either changes.
    pub(crate) fn forget_refusal(&mut self) {
        if let RoleState::Standby(standby) = &mut self.state {
            standby.refusal = StreamRefusal::default();
        }
    }

    pub(crate) fn permanent_refusal(&self) -> Option<&String> {
        self.state.standby()?.refusal.permanent.as_ref()
    }

    pub(crate) fn note_stall(&mut self, cx: &Context) {
        let is_expected_to_stream = self.is_expected_to_stream(cx);
        let RoleState::Standby(standby) = &mut self.state else { return };
        let watch = &mut standby.stream;
        let seen = self.postgres.trusted(cx.now);
        if seen.and_then(Observation::running_receiver).is_some_and(|it| it.epoch == cx.epoch()) {
            watch.streams_since.get_or_insert(cx.now);
        } else {
            watch.streams_since = None;
        }
        let replayed = seen.and_then(|seen| seen.replay_lsn);
        if watch.streams_since.is_some_and(|since| cx.now.since(since) >= STEADY_AFTER) {
            *watch = StreamWatch { streams_since: watch.streams_since, ..StreamWatch::default() };
        } else if !is_expected_to_stream || replayed > watch.replayed {
            watch.stall = None;
            watch.replayed = replayed.max(watch.replayed);
        } else {
            // Restart the stall timer whenever the disk fails or recovers.
            let awaits_disk = watch.restarts > 0 && self.checks.disk_failure().is_some();
            watch.stall.take_if(|stall| stall.awaits_disk != awaits_disk);
            watch.stall.get_or_insert(Stall { since: cx.now, has_reconnected: false, awaits_disk });
        }
    }

    fn is_expected_to_stream(&self, cx: &Context) -> bool {
        // Replay may be paused or delayed deliberately on a member that cannot become primary.
        let is_held = self.postgres.trusted(cx.now).is_some_and(|seen| seen.replay_hold.is_some());
        let is_held_on_purpose = is_held && !cx.control.is_candidate(cx.me);
        cx.should_stream()
            && self.identity == IdentityStatus::Verified
            && !is_held_on_purpose
            && !self.is_long_work_in_progress(cx.now)
    }

    /// Whether a base backup or a crash recovery is running. Both have their own progress timeout.
    fn is_long_work_in_progress(&self, now: Moment) -> bool {
        let Some(running) = &self.running else {
            return self.postgres.is(Process::Starting)
                && now.since(self.postgres.progressed_at) < LONG_OPERATION;
        };
        now.since(running.since) > LONG_OPERATION
    }
}
