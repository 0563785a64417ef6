//! The table of waits and remedies: what the node does, and when, if PostgreSQL hangs or stalls.
//!
//! The remedies are always the same, and each costs more than the last: connect again, restart
//! PostgreSQL, take a base backup or step down, and tell the operator. [`super::symptoms`] says
//! since when each symptom has lasted. `docs/reference/failure-detection.md` describes the same for
//! operators.

use std::time::Duration;

use crate::control::{EndReason, Timing};
use crate::postgres::{Process, StartMode, StopMode, UpgradeWork};

use super::stop::{Overdue, StopReason};
use super::symptoms::Symptom;
use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::agent::knowledge::instructions::ConfiguredUpstream;
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

/// The limit of a symptom that does not go away by itself.
const AT_ONCE: Duration = Duration::ZERO;
/// How long PostgreSQL may fail to answer: longer than a moment of high load, and short enough for
/// a failover within seconds.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// The pause between restarts doubles this often, which makes it most of an hour.
const DOUBLINGS_MAX: u32 = 6;

/// What the node does about a symptom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Stop PostgreSQL immediately. `reconcile` goes on from there.
    Kill,
    /// Stop PostgreSQL, and wait twice as long before the next restart.
    Restart(StopMode),
    /// Tell the standby its upstream again. That creates a lost replication slot, or fails with the
    /// reason why the primary cannot be reached.
    Reconnect,
    /// Have the data directory replaced. If the primary is at fault instead, the copy fails, too,
    /// and replaces nothing.
    BaseBackup,
    /// End this member's epoch.
    StepDown,
    /// No step of its own: other decisions ask for it with [`Agent::symptom_for`].
    Meanwhile(Stance),
}

/// What holds for as long as a symptom is overdue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stance {
    /// Ask for no renewal, so that the lease expires and the guard kills PostgreSQL.
    GiveUpLease,
    /// Shut down without waiting for the checkpoint.
    SkipCheckpoint,
    /// Believe the upstream that only a base backup helps.
    AcceptRefusal,
    /// Report a finding, which fails a health check.
    TellOperator,
}

/// A row of the table: the symptom, whether the row applies, the limit, and the remedy.
type RemedyRow = (Symptom, bool, Duration, Remedy);

impl Agent {
    /// The table. Of the rows that apply and whose symptom has outlasted its limit, the first one
    /// wins. `is_idle` says that `reconcile` has nothing to do for a server that is up.
    #[rustfmt::skip]
    fn table(&self, is_idle: bool, cx: &Context) -> [RemedyRow; 31] {
        use {Process::{Starting, Stopping}, Remedy::*, Stance::*, StopMode::*, Symptom::*};
        let (waits, secs, millis) = (&self.waits, Duration::from_secs, Duration::from_millis);
        let doubling_s = |first| secs(first) * (1 << waits.restarts.min(DOUBLINGS_MAX));
        let (stop, restart) = (millis(cx.timing().stop_ms), cx.control.restart_limit());
        let unresponsive = millis(cx.timing().unresponsive_ms);
        let of_operation = self.or_pause_of_upgrade(self.operation_limit(cx), cx);
        let restart = self.or_pause_of_upgrade(restart, cx);
        let (of_answer, restart) = (self.or_one_sync(ANSWER_LIMIT), self.or_one_sync(restart));

        let (elected, free, down) = (cx.is_elected(), self.is_free(cx), self.is_down(cx));
        let (operation, promoted) = (self.operation(), cx.control.primary_is_promoted());
        let may_run = operation.is_none() && !down;
        let blocks_failover = !promoted && self.retry.failures > 0;
        // A requested purge goes first, because the next base backup may need the space.
        let has_turn = free && !self.is_requested(MemberRequest::Purge);
        let may_stop = has_turn && !self.postgres.is_stopped;
        let reinit = self.is_reinitialise_due(cx);
        let reinit_waits = may_stop && reinit && self.leader.is_current(cx);
        let restart_waits = may_stop && !reinit && self.is_requested(MemberRequest::Restart);
        let may_restart = may_stop && !reinit && self.may_restart_unobserved(cx);
        let confirms_nothing = may_restart && !self.may_confirm_commits(cx);
        let managed = has_turn && self.manages_server(cx);
        let in_transition = self.postgres.is(Starting) || self.postgres.is(Stopping);
        let (reconnected, has_restarted) = (waits.has_reconnected(), waits.restarts > 0);
        let may_escalate = is_idle && !waits.awaits_disk();
        let may_copy = may_escalate && has_restarted && !waits.has_copied_enough();
        // Before its promotion, a primary keeps trying to start: the Raft leader limits that time.
        let should_step_down = promoted || operation.is_some();
        [
            // An operation must not block the member: only a stop may start before it has ended.
            (NoProgress,      true,                     of_operation,     Kill),
            (Overruled,       true,                     AT_ONCE,          Kill),
            (BlocksElection,  true,                     AT_ONCE,          Kill),
            (UpgradeAborted,  true,                     AT_ONCE,          Kill),
            (UpstreamLost,    true,                     AT_ONCE,          Kill),
            // Crash recovery may take hours, and another member can take over within seconds.
            (PrimaryDown,     self.starts_primary(),    restart,          Kill),
            // I5: a primary that cannot be observed may write, or may be dead.
            (Unobservable,    elected && may_run,       ANSWER_LIMIT,     Kill),
            // A primary gets twice the time, so that a failover can come before the kill.
            (NoLogin,         blocks_failover,          AT_ONCE,          Kill),
            (NoLogin,         elected,                  unresponsive * 2, Kill),
            (NoLogin,         !elected,                 unresponsive,     Kill),
            (Unobservable,    elected && free,          ANSWER_LIMIT,     StepDown),
            (CloneHasUpstream, free,                     AT_ONCE,          Kill),
            // Once the server is stopped, its files are observed: they show damage, or allow a
            // start. A standby that may still confirm commits gets more time.
            (Unobservable,    reinit_waits,             ANSWER_LIMIT,     Kill),
            (Unobservable,    restart_waits,            ANSWER_LIMIT,     Restart(Immediate)),
            (Unobservable,    confirms_nothing,         doubling_s(3),    Restart(Immediate)),
            (Unobservable,    may_restart,              doubling_s(45),   Restart(Immediate)),
            // Without an operation in progress, the first row does not cover these.
            (Hung,            managed,                  of_answer,        Kill),
            (StuckShutdown,   managed,                  stop,             Kill),
            (PrimaryDown,     managed && in_transition, restart,          Kill),
            (OldUpstream,     managed && !elected,      AT_ONCE,          Kill),
            // The first limit is longer than a restart of the primary. A standby that cannot reach
            // the primary is not idle, so it is not restarted, and keeps serving its clients.
            (NoStream,        is_idle && !reconnected,  secs(15),         Reconnect),
            (NoStream,        may_copy,                 doubling_s(45),   BaseBackup),
            (NoStream,        may_escalate,             doubling_s(45),   Restart(Fast)),
            // A primary that is down keeps its lease, to restart or step down at once. But a
            // stalled disk can block the start, the stop, or this member's part in Raft.
            (Unobservable,    true,             ANSWER_LIMIT,      Meanwhile(GiveUpLease)),
            (PrimaryDown,     !down,            restart,           Meanwhile(GiveUpLease)),
            (PrimaryDown,     should_step_down, restart + secs(2), Meanwhile(GiveUpLease)),
            // One sync may take seconds.
            (StuckCheckpoint, true,             secs(5),           Meanwhile(SkipCheckpoint)),
            // An upstream that is starting or being promoted may refuse at first.
            (StreamRefused,   true,             secs(5),           Meanwhile(AcceptRefusal)),
            (NoProgress,      true,             secs(60),          Meanwhile(TellOperator)),
            (NoStream,        true,             secs(15),          Meanwhile(TellOperator)),
            (NoStream,        has_restarted,    secs(2),           Meanwhile(TellOperator)),
        ]
    }

    fn starts_primary(&self) -> bool {
        matches!(self.operation(), Some(Operation::Start(StartMode::Primary { .. })))
    }

    /// The limit of the operation in progress. One sync may take seconds on a busy host, and
    /// killing the server would only add a recovery.
    fn operation_limit(&self, cx: &Context) -> Duration {
        let limit = self.operation().map_or(Duration::MAX, |it| limits_of(it, cx.timing()).0);
        let progress = self.postgres.last().and_then(|seen| seen.progress);
        let waits_for_disk = progress.is_some_and(|progress| progress.waits_for_disk);
        if waits_for_disk { limit.max(Duration::from_secs(10)) } else { limit }
    }

    /// A longer limit for a server that does not answer while it waits for its disk. A new session
    /// needs the disk, so one slow sync looks like a hang if the node has just lost its sessions.
    fn or_one_sync(&self, limit: Duration) -> Duration {
        let hung = self.postgres.last().filter(|seen| seen.process == Process::Hung);
        let waits = hung.and_then(|seen| seen.progress).is_some_and(|it| it.waits_for_disk);
        if waits { limit.max(Duration::from_secs(5)) } else { limit }
    }

    /// Whether no PostgreSQL process runs: by the last observation, or because a stop has returned
    /// since. After a restart of the node there may never have been an observation.
    pub(crate) fn is_down(&self, cx: &Context) -> bool {
        (self.postgres.is_stopped && cx.rules.remember_stopped_postgres())
            || self.postgres.last().is_some_and(|seen| seen.process.is_down())
    }

    /// Whether a current observation shows a server that this node is to run.
    fn manages_server(&self, cx: &Context) -> bool {
        let Some(seen) = self.postgres.trusted(cx.now).and(self.postgres.current()) else {
            return false;
        };
        if cx.is_elected() {
            let has_lease = self.has_lease(cx) || !cx.rules.require_lease_to_write();
            return has_lease && seen.is_usable() && !self.has_other_system_id(cx);
        }
        cx.control.keeps_data(cx.me) && cx.epoch().0 > 0 && !self.is_of_other_cluster(cx)
    }

    /// The directory of a new member may hold somebody else's database, which is never stopped.
    fn may_restart_unobserved(&self, cx: &Context) -> bool {
        (self.postgres.last().is_some() || !cx.control.joining.contains(&cx.me))
            && cx.control.keeps_data(cx.me)
            && cx.control.has_had_primary()
            && !self.is_of_other_cluster(cx)
            && cx.rules.stop_unobservable_standby()
    }

    /// Whether the standby may be following the present primary, with files that are not damaged.
    fn may_confirm_commits(&self, cx: &Context) -> bool {
        let may_follow = match &self.instructions.upstream {
            ConfiguredUpstream::Primary(upstream) => {
                (Some(upstream.node), upstream.epoch) == (cx.control.elected.primary, cx.epoch())
            }
            ConfiguredUpstream::Unknown => !cx.control.has_no_primary(),
            ConfiguredUpstream::None => false,
        };
        may_follow && !self.waits.sees_damage
    }

    /// The first row that is due, of those whose remedy is wanted.
    fn first_due(
        &self,
        is_wanted: impl Fn(Remedy) -> bool,
        is_idle: bool,
        cx: &Context,
    ) -> Option<RemedyRow> {
        self.table(is_idle, cx).into_iter().find(|&(symptom, applies, limit, remedy)| {
            let is_overdue = |since| limit == AT_ONCE || cx.now.since(since) > limit;
            applies && is_wanted(remedy) && self.since(symptom, cx).is_some_and(is_overdue)
        })
    }

    /// The symptom because of which this stance is due, if it is.
    pub(crate) fn symptom_for(&self, stance: Stance, cx: &Context) -> Option<Symptom> {
        let row = self.first_due(|remedy| remedy == Remedy::Meanwhile(stance), false, cx);
        row.map(|(symptom, ..)| symptom)
    }

    /// The row whose remedy is the next step, if there is one.
    pub(super) fn due_remedy(&self, cx: &Context) -> Option<RemedyRow> {
        let is_idle = self.waits.stall.is_some() && self.is_idle(cx);
        self.first_due(|remedy| !matches!(remedy, Remedy::Meanwhile(_)), is_idle, cx)
    }

    pub(super) fn apply(&mut self, (symptom, _, limit, remedy): RemedyRow, cx: &mut Context) {
        let why = Overdue { symptom, limit, details: self.details_of(symptom, cx) };
        self.primary.start_was_too_slow |= symptom == Symptom::PrimaryDown && self.starts_primary();
        match remedy {
            Remedy::Kill => self.kill(StopReason::Overdue(why), cx),
            Remedy::Restart(how) => {
                self.waits.note_restart();
                self.stop(how, StopReason::Overdue(why), cx);
            }
            Remedy::Reconnect => {
                self.waits.note_reconnect();
                self.instructions.upstream = ConfiguredUpstream::Unknown;
            }
            Remedy::BaseBackup => {
                cx.log("a restart did not make PostgreSQL stream");
                self.directory.needs_base_backup = true;
            }
            Remedy::StepDown => {
                let why = format!("{symptom}: {}", why.details.unwrap_or_default());
                self.propose(self.end_epoch(EndReason::PostgresFailed(why), cx), cx);
            }
            Remedy::Meanwhile(_) => {}
        }
    }
}

/// The table's part for operations: how long one may make no progress that can be observed, and the
/// longest pause after it has failed.
pub(crate) fn limits_of(operation: &Operation, timing: &Timing) -> (Duration, Duration) {
    let (millis, secs) = (Duration::from_millis, Duration::from_secs);
    match operation {
        // The server may still accept writes. The pause only lets other events be handled.
        Operation::Stop(StopMode::Fast) => (millis(timing.stop_ms), millis(50)),
        // It waits for the operating system only.
        Operation::Stop(StopMode::Immediate) => (secs(10), millis(50)),
        // It costs little, and commits may wait for it.
        Operation::SetSyncStandbys(_) => (secs(60), secs(1)),
        Operation::Initdb(_)
        | Operation::Follow(_)
        | Operation::Detach
        | Operation::Checkpoint
        | Operation::ReleaseReplay
        | Operation::AcceptClients
        | Operation::SetParameters(_)
        | Operation::Purge => (secs(60), secs(3)),
        // Crash recovery, of the WAL of a busy day on a slow disk. `pg_rewind` begins with one, and
        // needs a base backup if it is interrupted.
        Operation::Start(_) | Operation::Promote(_) | Operation::Rewind(_) => {
            (Duration::from_hours(12), secs(3))
        }
        // Its source may be writing a checkpoint, or the disk here may be syncing the copy.
        Operation::BaseBackup(_) | Operation::Upgrade(UpgradeWork::Relink(..)) => {
            (Duration::from_hours(1), secs(3))
        }
        // The Raft leader limits an upgrade.
        Operation::Upgrade(_) => (Duration::from_hours(24), secs(1)),
    }
}
