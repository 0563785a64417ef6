//! How PostgreSQL may fail to get on, and since when. [`super::remedies`] has the limits.
//!
//! A symptom is a result and not a cause: a standby has to stream, whatever keeps it from that.
//! Progress makes a wait begin again.

use std::time::Duration;

use crate::ids::{Lsn, Moment};
use crate::postgres::{Observation, Process, Side, StartMode, StopMode};

use super::standby::upstream_to_follow;
use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::context::Context;
use crate::ha::event::{MemberRequest, Standing};

/// A WAL receiver counts once it has run for this long. One that is refused runs for a moment, too.
const STEADY_AFTER: Duration = Duration::from_secs(1);
/// An operation that takes longer than this is no part of a loop of crashes.
const LONG_OPERATION: Duration = Duration::from_secs(5);
/// How many base backups may follow each other without any streaming in between. Each moves a whole
/// data directory aside, so more of them would fill the disk.
const COPIES_MAX: u32 = 2;

/// What is wrong. The log continues each sentence with the limit: "… for 1 s".
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Symptom {
    #[display("an operation has made no progress")]
    NoProgress,
    #[display("an operator's request cannot wait for the operation in progress")]
    Overruled,
    #[display("the election needs this member's WAL position")]
    BlocksElection,
    #[display("the upgrade was given up")]
    UpgradeAborted,
    #[display("the upstream sends no WAL any more")]
    UpstreamLost,
    #[display("another member can take over sooner, because this primary has not been up")]
    PrimaryDown,
    #[display("cannot observe PostgreSQL")]
    Unobservable,
    #[display("it has taken no new sessions")]
    NoLogin,
    #[display("this host is a clone of the member's host, and must receive no WAL")]
    CloneHasUpstream,
    #[display("it has not answered")]
    Hung,
    #[display("its shutdown has made no progress")]
    StuckShutdown,
    #[display("it is starting, and waits for WAL from an upstream that may be outdated")]
    OldUpstream,
    #[display("it has not streamed from the primary")]
    NoStream,
    #[display("its checkpoint has made no progress")]
    StuckCheckpoint,
    #[display("its upstream has refused to stream")]
    StreamRefused,
}

/// How long this standby has waited, and what was tried since it last streamed.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    /// Since when every observation shows a WAL receiver of the present epoch.
    streams_since: Option<Moment>,
    /// Set while it should stream and gets no closer to that. A restart ends the stall.
    pub(crate) stall: Option<Stall>,
    /// The highest replay LSN so far. A server that crashes replays the same WAL again.
    replayed: Option<Lsn>,
    pub(super) restarts: u32,
    copies: u32,
    /// Whether the last observation failed because a file is damaged.
    pub(crate) sees_damage: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    since: Moment,
    has_reconnected: bool,
    /// R6: a restart has not helped on a full or broken disk, so a base backup cannot either.
    awaits_disk: bool,
}

impl Waits {
    pub(super) fn has_reconnected(&self) -> bool {
        self.stall.is_some_and(|stall| stall.has_reconnected)
    }

    pub(super) fn awaits_disk(&self) -> bool {
        self.stall.is_some_and(|stall| stall.awaits_disk)
    }

    /// Whether base backups have not helped, so that only an operator may ask for another one.
    pub(crate) fn has_copied_enough(&self) -> bool {
        self.copies >= COPIES_MAX
    }

    pub(super) fn note_reconnect(&mut self) {
        self.stall = self.stall.map(|stall| Stall { has_reconnected: true, ..stall });
    }

    pub(super) fn note_restart(&mut self) {
        self.restarts = self.restarts.saturating_add(1);
        self.stall = None;
    }

    /// A base backup has replaced the data directory.
    pub(crate) fn note_copy(&mut self) {
        self.copies = self.copies.saturating_add(1);
        self.stall = None;
    }
}

impl Agent {
    /// Since when the symptom has lasted; `None` if it is absent.
    pub(super) fn since(&self, symptom: Symptom, cx: &Context) -> Option<Moment> {
        let postgres = &self.postgres;
        let or_last_progress = |since: Moment| since.max(postgres.progressed_at);
        let now_if = |is_present: bool| is_present.then_some(cx.now);
        match symptom {
            Symptom::NoProgress => self.running.as_ref().map(|it| or_last_progress(it.since)),
            Symptom::Overruled => now_if(self.is_overruled(cx)),
            // An interrupted base backup leaves the old data directory as it was. Without one, this
            // member has no position to report, and the copy may go on if its source does.
            Symptom::BlocksElection => now_if(
                matches!(self.operation(), Some(Operation::BaseBackup(_)))
                    && cx.control.has_no_primary()
                    && postgres.last().is_none_or(Observation::is_usable),
            ),
            Symptom::UpgradeAborted => now_if(self.works_for_aborted_upgrade(cx)),
            Symptom::UpstreamLost => now_if(self.has_lost_upstream(cx)),
            Symptom::PrimaryDown => self.primary.down_since,
            Symptom::Unobservable => postgres.failing_since(),
            // The server answers the node's old session.
            Symptom::NoLogin => {
                let is_stopping = matches!(self.operation(), Some(Operation::Stop(_)));
                let (since, _) = self.checks.dead_login()?;
                (postgres.is(Process::Up) && !is_stopping).then_some(since)
            }
            // One that is up can be detached instead.
            Symptom::CloneHasUpstream => {
                now_if(self.receives_as_clone(cx) && !postgres.is(Process::Up))
            }
            Symptom::Hung => postgres.since(Process::Hung),
            Symptom::StuckShutdown => postgres.since(Process::Stopping).map(or_last_progress),
            Symptom::OldUpstream => now_if(self.starts_from_old_upstream(postgres.last()?, cx)),
            Symptom::NoStream => self.waits.stall.map(|stall| stall.since),
            Symptom::StuckCheckpoint => self.primary.checkpoint_since.map(or_last_progress),
            Symptom::StreamRefused => self.directory.refused_since,
        }
    }

    /// The error behind a symptom, or else the operation that its remedy interrupts.
    pub(super) fn details_of(&self, symptom: Symptom, cx: &Context) -> Option<String> {
        if symptom == Symptom::Unobservable {
            self.postgres.why_unobservable(cx.now).map(ToString::to_string)
        } else if symptom == Symptom::NoLogin {
            self.checks.dead_login().map(|(_, why)| why.into())
        } else {
            self.operation().map(Operation::to_string)
        }
    }

    /// Whether an operator's request cannot wait for the operation, which may take hours.
    fn is_overruled(&self, cx: &Context) -> bool {
        let Some(operation) = self.operation() else { return false };
        let starts_standby = matches!(operation, Operation::Start(StartMode::Standby { .. }));
        let is_pointless = starts_standby || matches!(operation, Operation::Rewind(_));
        let begins_again = starts_standby || matches!(operation, Operation::BaseBackup(_));
        (is_pointless && self.is_reinitialise_due(cx))
            || (begins_again && self.is_requested(MemberRequest::Restart))
    }

    /// The start in progress waits for WAL from an upstream that is no longer primary, or refuses.
    fn has_lost_upstream(&self, cx: &Context) -> bool {
        let Some(running) = &self.running else { return false };
        let has_changed = cx.control.has_no_primary() || cx.epoch() != running.epoch;
        matches!(running.operation, Operation::Start(StartMode::Standby { upstream: Some(_) }))
            && (has_changed || self.directory.refusal.is_some())
    }

    /// A starting standby accepts no session until its upstream answers, so the node cannot change
    /// the upstream. And if it lacks WAL while no `Start` is in progress, its upstream was chosen
    /// earlier and may be wrong.
    fn starts_from_old_upstream(&self, seen: &Observation, cx: &Context) -> bool {
        let is_other = || match &self.instructions.upstream {
            ConfiguredUpstream::Primary(upstream) => {
                Some(upstream) != upstream_to_follow(cx).as_ref()
            }
            ConfiguredUpstream::Unknown => seen.awaits_upstream,
            ConfiguredUpstream::None => false,
        };
        let is_decided = cx.control.has_no_primary() || cx.control.primary_is_promoted();
        let may_judge = is_decided
            && seen.side == Side::Standby
            && cx.rules.restart_standby_of_former_primary();
        seen.process == Process::Starting && (!seen.complete || (may_judge && is_other()))
    }

    /// Begins and ends the waits that depend on more than an observation.
    pub(super) fn note_waits(&mut self, cx: &Context) {
        self.note_primary_down(cx);
        self.note_stall(cx);
        let is_stop_planned = cx.control.planned_switchover().is_some()
            || cx.control.upgrade.is_some()
            || self.is_requested(MemberRequest::Restart);
        if self.is_free(cx) && !is_stop_planned {
            self.primary.checkpoint_since = None;
        }
    }

    /// The wait also lasts while an operation is in progress that is meant to bring PostgreSQL
    /// back. A planned shutdown has a limit of its own.
    fn note_primary_down(&mut self, cx: &Context) {
        let is_up = self.postgres.is(Process::Up)
            || self.operation() == Some(&Operation::Stop(StopMode::Fast));
        // The first primary of a new cluster has no server yet that could be down.
        let is_down = !is_up && cx.is_elected() && cx.control.has_had_primary();
        // A lease that expires and is renewed in between does not restart the clock.
        let since = self.primary.down_since.or_else(|| self.has_lease(cx).then_some(cx.now));
        self.primary.down_since = since.filter(|_| is_down);
    }

    fn note_stall(&mut self, cx: &Context) {
        let (now, seen) = (cx.now, self.postgres.trusted(cx.now));
        // `reconcile` releases the replay, unless this member may be paused or delayed on purpose.
        let is_held = seen.is_some_and(|seen| seen.replay_hold.is_some());
        let is_left_alone =
            (is_held && !cx.control.is_candidate(cx.me)) || self.standing != Standing::Member;
        let is_busy = !cx.should_stream() || is_left_alone || self.is_long_work_in_progress(now);
        let awaits_disk = self.waits.restarts > 0 && self.checks.disk_failure().is_some();
        let streams = seen.and_then(|seen| seen.receiver).is_some_and(|it| it.epoch == cx.epoch());
        let replayed = seen.and_then(|seen| seen.replay_lsn);
        let waits = &mut self.waits;
        waits.streams_since = streams.then(|| waits.streams_since.unwrap_or(now));
        if waits.streams_since.is_some_and(|since| now.since(since) >= STEADY_AFTER) {
            *waits = Waits { streams_since: waits.streams_since, ..Waits::default() };
        } else if is_busy || replayed > waits.replayed {
            waits.stall = None;
            waits.replayed = replayed.max(waits.replayed);
        } else {
            // The wait begins again when the disk fails or recovers.
            waits.stall.take_if(|stall| stall.awaits_disk != awaits_disk);
            waits.stall.get_or_insert(Stall { since: now, has_reconnected: false, awaits_disk });
        }
    }

    /// A copy or a recovery. It has a limit of its own, which is about its progress.
    fn is_long_work_in_progress(&self, now: Moment) -> bool {
        let Some(running) = &self.running else {
            return self.postgres.is(Process::Starting)
                && now.since(self.postgres.progressed_at) < LONG_OPERATION;
        };
        now.since(running.since) > LONG_OPERATION
    }
}
