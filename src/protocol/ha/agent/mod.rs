//! The agent runs on every member. It decides what this member's own PostgreSQL must be, and
//! whether it may still accept writes.
//!
//! This file holds the agent's state. [`knowledge`] finds out about PostgreSQL, [`decide`] picks
//! the next step, [`operations`] starts operations and handles their outcomes, and [`heartbeat`]
//! renews the lease.

mod decide;
mod heartbeat;
mod knowledge;
mod leader_contact;
mod operations;
mod operator_requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::ControlState;
use crate::ids::{ActionId, Epoch, Lsn, Moment, NodeId, UnixTime, WalPosition};
use crate::postgres::{Observation, Process, Side, StopMode};
use crate::rules::Rules;

use super::action::Operation;
use super::core::PendingProposal;
use super::event::{OperatorRequest, Standing};
use super::lease::Lease;
use super::report::{Activity, ReceiverReport, Report};
use super::role::Role;

pub(super) use decide::fencing::must_fence;
use decide::waits::Waits;
pub(super) use knowledge::checks::CheckPace;
use knowledge::checks::Checks;
use knowledge::continuity::Continuity;
use knowledge::data_directory::DataDirectory;
use knowledge::instructions::{ConfiguredUpstream, Instructions};
use knowledge::postgres_view::PostgresView;
use leader_contact::LeaderContact;

/// After how many crashes within [`CRASH_WINDOW`] an election waits for this member's PostgreSQL.
const CRASHES_MAX: usize = 3;
/// See [`CRASHES_MAX`].
const CRASH_WINDOW: Duration = Duration::from_mins(1);
/// During a failover, clients wait for every operation. Checks and read replicas would compete with
/// these operations for the processor and the disk, so they wait for up to this long.
const FAILOVER_POSTPONES: Duration = Duration::from_secs(2);

/// An operation on PostgreSQL in progress.
#[derive(Clone, Debug)]
pub(super) struct RunningOperation {
    pub(super) id: ActionId,
    /// The epoch for which it was decided.
    pub(super) epoch: Epoch,
    pub(super) operation: Operation,
    pub(super) since: Moment,
}

/// What the agent remembers. None of it has to survive a restart of the node.
#[derive(Debug)]
pub(crate) struct Agent {
    /// What was observed of PostgreSQL.
    pub(super) postgres: PostgresView,
    /// The results of the checks.
    checks: Checks,
    /// What is known of the data directory besides.
    directory: DataDirectory,
    /// Whether the data directory can have gone back in time.
    continuity: Continuity,
    /// The settings that this node gave PostgreSQL last.
    instructions: Instructions,
    /// The operation in progress. Only a stop may start before it has ended.
    pub(super) running: Option<RunningOperation>,
    /// When to try again what has failed.
    pub(super) retry: Retry,
    /// For how long this standby has waited, and what was tried.
    waits: Waits,
    /// Whether this process may act as the member.
    standing: Standing,
    /// The contact with the Raft leader.
    pub(super) leader: LeaderContact,
    /// The next heartbeat is sent after the observation in progress.
    pub(super) awaits_observation: bool,
    /// The lease in force: the guard has confirmed its deadline.
    pub(super) lease: Option<Lease>,
    /// The last action before the guard was disarmed: what the guard answers to an earlier one no
    /// longer gives a lease.
    pub(super) disarmed_at: ActionId,
    /// When this node last learned of an election, or of the end of an epoch.
    epoch_since: Moment,
    /// Since when the elected primary's PostgreSQL has not been up.
    down_since: Option<Moment>,
    /// When the primary was last seen to accept clients; `None` if that was in another epoch.
    last_served: Option<Moment>,
    /// When the Raft leader last said for how long the primary has not served, and what it said.
    told_down: Option<(Moment, Duration)>,
    /// Where the WAL of a new or recovered primary ended when it opened. Clients may connect once
    /// the synchronous standbys have it.
    pub(super) recovered_wal_end: Option<Lsn>,
    /// This standby is detached for the next election.
    pub(super) detached: Option<Detached>,
    /// When the checkpoint before a planned shutdown was requested; `None` if it was not.
    checkpoint_since: Option<Moment>,
    /// The parameters that PostgreSQL refused, and why.
    rejected_parameters: Option<(BTreeMap<String, String>, String)>,
    /// The last epoch in which PostgreSQL can never be promoted, and why.
    refused_promotion: Option<(Epoch, String)>,
    /// What an operator asked of this member's PostgreSQL, and was not done yet.
    pub(super) operator_requests: BTreeSet<OperatorRequest>,
    /// The agent's proposal to Raft that awaits an answer.
    pub(super) proposal: Option<PendingProposal>,
    /// Why this member cannot do what the control state requires.
    problem: Option<String>,
    /// The role.
    pub(super) role: Role,
}

/// The promise that an election relies on: until the next epoch this member receives no WAL and
/// runs no primary, so its WAL position does not change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Detached {
    /// The epoch that has ended.
    pub(super) epoch: Epoch,
    /// Where its WAL ends. `None` if it has no database.
    pub(super) position: Option<WalPosition>,
}

/// When to try again what has failed.
#[derive(Debug, Default)]
pub(super) struct Retry {
    /// Failed operations in a row.
    pub(super) failures: u32,
    /// The earliest time for the next operation.
    pub(super) at: Moment,
    /// The earliest time for the next immediate stop.
    pub(super) stop_at: Moment,
    /// When a crashed primary was last restarted, oldest first.
    crashes: Vec<Moment>,
}

impl Retry {
    /// Whether a crashed primary may be restarted once more.
    fn may_restart(&mut self, now: Moment) -> bool {
        self.crashes.retain(|at| now.since(*at) < CRASH_WINDOW);
        self.crashes.len() < CRASHES_MAX
    }
}

impl Agent {
    pub(super) fn new() -> Self {
        Self {
            postgres: PostgresView::default(),
            checks: Checks::default(),
            directory: DataDirectory::default(),
            continuity: Continuity::default(),
            instructions: Instructions::unknown(),
            running: None,
            retry: Retry::default(),
            waits: Waits::default(),
            standing: Standing::Unproven(None),
            leader: LeaderContact::default(),
            awaits_observation: false,
            lease: None,
            disarmed_at: ActionId::default(),
            epoch_since: Moment::default(),
            down_since: None,
            last_served: None,
            told_down: None,
            recovered_wal_end: None,
            detached: None,
            checkpoint_since: None,
            rejected_parameters: None,
            refused_promotion: None,
            operator_requests: BTreeSet::new(),
            proposal: None,
            problem: None,
            role: Role::Idle,
        }
    }

    /// The operation in progress.
    pub(super) fn operation(&self) -> Option<&Operation> {
        self.running.as_ref().map(|running| &running.operation)
    }

    /// The epoch in which the newest timeline of the data directory was created.
    pub(super) fn newest_epoch(&self) -> Option<Epoch> {
        self.postgres.last()?.history.last().map(|origin| origin.epoch)
    }

    /// Whether this cluster knows nothing of the newest timeline of the data directory: no epoch
    /// created it, and it was not adopted.
    fn is_unmanaged(&self) -> bool {
        self.newest_epoch() == Some(Epoch::default()) && !self.has_adopted_copy()
    }

    /// Whether the data directory was adopted, and has no WAL of this cluster yet.
    fn has_adopted_copy(&self) -> bool {
        self.postgres.last().is_some_and(|seen| {
            seen.is_adopted && seen.history.iter().all(|origin| origin.epoch == Epoch::default())
        })
    }

    /// Whether this member may be running a primary that no observation has shown yet.
    pub(super) fn may_be_promoted(&self) -> bool {
        self.instructions.promotion.is_some()
    }

    /// A primary was elected, or an epoch has ended: what depended on the last primary is void.
    pub(super) fn begin_epoch(&mut self, now: Moment) {
        // An operation may be about to change what the last observation shows.
        self.postgres.outdated_before = now;
        self.epoch_since = now;
        self.detached = None;
        self.down_since = None;
        (self.last_served, self.told_down) = (None, None);
        self.directory.forget_refusal();
        self.waits = Waits::default();
    }

    /// Takes an observation in.
    fn update(&mut self, observation: Observation, requested: Moment, now: Moment) {
        if self.postgres.is_current(requested) {
            let operation = self.running.as_ref().map(|running| &running.operation);
            self.instructions.confirm(&observation, operation);
        }
        self.directory.update(&observation, now);
        self.continuity.update(&observation, now);
        self.postgres.update(observation, requested, now);
        if self.postgres.serves_clients() {
            self.last_served = Some(requested);
        }
    }

    /// L6: says so if the data directory has less WAL than it is known to have had.
    pub(super) fn went_back(&self, me: NodeId, control: &ControlState) -> Option<String> {
        // A running primary is ahead of its last observation, and its standbys may be, too.
        let position = self.postgres.last().filter(|seen| !seen.may_write())?.position()?;
        let known = control.went_back_from(me, position)?;
        Some(format!(
            "the data directory is older than it was, as after a restored snapshot or lost writes: \
             it had WAL to {known}. It gets the rest from the primary, and until then no election \
             relies on it"
        ))
    }

    /// For how long the primary has not accepted clients, for the history.
    fn down_ms(&self, now: Moment) -> u64 {
        let told = self.told_down.map_or(Duration::ZERO, |(at, down)| down + now.since(at));
        let down = self.last_served.map_or(told, |last| now.since(last));
        u64::try_from(down.as_millis()).unwrap_or(u64::MAX)
    }

    /// What the last upstream has refused says nothing about the next one.
    pub(super) fn change_upstream(&mut self) {
        self.directory.forget_refusal();
    }

    /// A stop has returned: no PostgreSQL process runs any more.
    fn note_stopped(&mut self, now: Moment) {
        if self.postgres.note_stopped() && self.down_since.is_some() {
            // A hung server could not come back before it was stopped.
            self.down_since = Some(now);
        }
        self.operator_requests.remove(&OperatorRequest::Restart);
        self.checks.forget();
        self.checkpoint_since = None;
    }

    /// An immediate stop begins. Remembers whether it interrupts a planned one.
    fn note_interrupted_shutdown(&mut self) {
        let stopping = self.postgres.last().is_some_and(|seen| seen.process == Process::Stopping);
        self.directory.shutdown_interrupted |=
            stopping || self.operation() == Some(&Operation::Stop(StopMode::Fast));
    }

    /// Whether PostgreSQL may receive WAL, now or after its next attempt to connect.
    fn may_receive(&self, seen: &Observation, rules: Rules) -> bool {
        let configured = match self.instructions.upstream {
            ConfiguredUpstream::Unknown => rules.clear_upstream_before_report(),
            ConfiguredUpstream::None => false,
            ConfiguredUpstream::Primary(..) => true,
        };
        seen.receiver.is_some() || configured
    }

    /// What the node does to its PostgreSQL.
    fn activity(&self, now: Moment) -> Option<Activity> {
        let progress = self.postgres.last().and_then(|seen| seen.progress);
        let checkpoint = self.checkpoint_since.filter(|_| {
            self.postgres.last().is_some_and(|seen| seen.checkpointing) && self.running.is_none()
        });
        let (what, since) = match (&self.running, checkpoint) {
            (Some(running), _) => (running.operation.to_string(), running.since),
            (None, Some(since)) => ("writing a checkpoint before the shutdown".into(), since),
            (None, None) => return None,
        };
        let for_ms = u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX);
        Some(Activity { what, for_ms, progress })
    }

    /// What this member reports to the Raft leader, except for its problem.
    pub(super) fn report(&self, me: NodeId, control: &ControlState, now: Moment) -> Report {
        let seen = self.postgres.last();
        // An old observation proves no WAL position, and not that the upstream is alive. A member
        // without a position is never elected.
        let trusted = self.postgres.trusted(now);
        let position = trusted.and_then(Observation::position);
        let detached = self.detached.filter(|detached| detached.epoch == control.elected.epoch);
        let detached = detached.filter(|_| trusted.is_some());
        // The observed standbys are in force, and no others can replace them by themselves.
        let sync = self.postgres.current().map(|seen| &seen.sync);
        let sync = sync.filter(|sync| self.instructions.sync_standbys.as_ref() == Some(sync));
        let receiver = trusted.and_then(|seen| seen.receiver).map(|receiver| ReceiverReport {
            upstream: receiver.upstream,
            epoch: receiver.epoch,
            silent_ms: u64::try_from(receiver.silent_for.as_millis()).unwrap_or(u64::MAX),
        });
        Report {
            node: me,
            version: control.version,
            observed: seen.is_some(),
            system_id: seen.and_then(|seen| seen.system_id),
            created_by: seen.and_then(|seen| seen.created_by),
            may_be_first: seen.is_some_and(|it| it.is_adopted && it.is_usable() && !it.restored),
            process: seen.map_or(Process::Down { clean: true }, |seen| seen.process),
            side: seen.map_or(Side::Standby, |seen| seen.side),
            origin: seen.and_then(|seen| seen.history.last().copied()),
            position: detached.map_or(position, |detached| detached.position),
            is_vouched_for: self.continuity.is_vouched_for(),
            replay_lsn: trusted.and_then(Observation::replay_position),
            replay_hold: seen.and_then(|seen| seen.replay_hold),
            is_replay_stalled: self.postgres.is_replay_stalled(now),
            waits_for_wal_disk: seen.is_some_and(|seen| seen.waits_for_wal_disk),
            user_slots: seen.map(|seen| seen.user_slots.clone()).unwrap_or_default(),
            failed_checks: self.checks.failed(now),
            primary_position: self.leader.primary_position,
            receiver,
            detached: detached.map(|detached| detached.epoch),
            attached_standbys: seen.map(|o| o.attached_standbys.clone()).unwrap_or_default(),
            sync: sync.cloned().unwrap_or_default(),
            accepts_clients: seen.is_some_and(|seen| seen.accepts_clients),
            down_ms: self.down_ms(now),
            leased: self.lease.is_some_and(|lease| {
                lease.covers(control.elected.epoch, now, &control.settings.timing)
            }),
            problem: None,
            notices: Vec::new(),
            awaited_voters: BTreeSet::new(),
            leaving: false,
            zone: None,
            started_at: UnixTime::default(),
            activity: self.activity(now),
            written_history: Default::default(),
            details: seen.map(|seen| seen.details.clone()).unwrap_or_default(),
            api: None,
        }
    }
}
