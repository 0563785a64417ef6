//! The counters exported by `/metrics`.
//!
//! The status board updates the counters. They are not persisted, so a restart resets them to zero.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::control::{Applied, Command, ControlState, Writes};
use pg_replica_protocol::ha::{Action, Event, Operation, Role};
use pg_replica_protocol::ids::{ActionId, Moment};
use pg_replica_protocol::postgres::{Outcome, StopMode};

/// Totals since the node started, as seen by this member.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    /// Main loop iterations.
    pub steps: u64,
    /// Role changes, by the new role.
    pub role_changes: BTreeMap<Role, u64>,
    /// Operations on PostgreSQL, by name and outcome.
    pub operations: BTreeMap<(&'static str, &'static str), u64>,
    /// Number of times this member lost its lease or was killed as primary.
    pub fences: u64,
    /// Primary elections, not counting Raft leader elections.
    pub elections: u64,
    /// Number of finished epochs, grouped by the reason they ended.
    pub epochs_ended: BTreeMap<&'static str, u64>,
    /// Promotions that were recorded in the control state.
    pub promotions: u64,
    /// Number of write outages. An ongoing outage is not counted.
    pub outages: u64,
    /// Total duration of all finished outages, in milliseconds.
    pub outage_ms: u64,
    /// The duration of the last outage, in milliseconds.
    pub last_outage_ms: u64,
    /// Lease renewals acknowledged by the guard.
    pub renewals: u64,
    /// Lease renewals that the guard failed to acknowledge.
    pub renewals_failed: u64,
    /// Heartbeats that received no response.
    pub unanswered: u64,
    /// Requests that were sent through this member, by outcome.
    pub requests: BTreeMap<&'static str, u64>,
    /// The index of the last Raft log entry that this member applied.
    pub applied_index: u64,
    /// Number of control state snapshots installed on this member.
    pub snapshots: u64,
    operation: Option<(ActionId, &'static str)>,
    outage_since: Option<Moment>,
}

impl Counters {
    pub(super) fn request_ended(&mut self, outcome: &'static str) {
        *self.requests.entry(outcome).or_default() += 1;
    }

    pub(super) fn role_changed(&mut self, to: Role) {
        *self.role_changes.entry(to).or_default() += 1;
        if to == Role::Fencing {
            self.fences += 1;
        }
    }

    pub(super) fn stepped(&mut self, now: Moment, event: &Event, actions: &[Action]) {
        self.steps += 1;
        match event {
            Event::OperationDone { id, outcome } => self.operation_ended(*id, outcome),
            Event::GuardArmed { ok: true, .. } => self.renewals += 1,
            Event::GuardArmed { ok: false, .. } => self.renewals_failed += 1,
            Event::HeartbeatAnswered { answer: None, .. } => self.unanswered += 1,
            Event::Control(control) => self.note_outage(now, control),
            Event::HeartbeatAnswered { answer: Some(_), .. }
            | Event::Started { .. }
            | Event::Wake
            | Event::Raft(_)
            | Event::LeadershipReady { .. }
            | Event::MemberRequest { .. }
            | Event::Observed { .. }
            | Event::Heartbeat { .. }
            | Event::ReadConfirmed { .. }
            | Event::ReportRequested
            | Event::Checked { .. }
            | Event::IdentityStatus(_)
            | Event::PostgresEnded
            | Event::Proposed { .. } => {}
        }
        for action in actions {
            if let Action::Postgres { id, operation, .. } = action {
                // Stopping PostgreSQL interrupts the operation that was in progress.
                if let Some((_, interrupted)) = self.operation.replace((*id, label(operation))) {
                    *self.operations.entry((interrupted, "interrupted")).or_default() += 1;
                }
            }
        }
    }

    pub(super) fn applied(&mut self, index: u64, command: &Command, applied: &Applied) {
        self.applied_index = self.applied_index.max(index);
        if *applied != Applied::Done {
            return;
        }
        match command {
            Command::Elect { .. } => self.elections += 1,
            Command::Promoted { .. } => self.promotions += 1,
            Command::EndEpoch { why, .. } | Command::StepDown { why, .. } => {
                *self.epochs_ended.entry(why.into()).or_default() += 1;
            }
            Command::Bootstrap { .. }
            | Command::ProposeSync { .. }
            | Command::SettleSync { .. }
            | Command::Join { .. }
            | Command::MemberMoved { .. }
            | Command::NoteZone { .. }
            | Command::SetCascades { .. }
            | Command::NotePrimaryPosition { .. }
            | Command::NoteKnownWal { .. }
            | Command::NoteAvoidableFailover { .. }
            | Command::WritesStopped { .. }
            | Command::WritesResumed { .. }
            | Command::Operate { .. }
            | Command::AdvanceUpgrade { .. }
            | Command::CommitUpgrade { .. }
            | Command::AbortUpgrade { .. }
            | Command::EndSwitchover { .. }
            | Command::EndFinalization { .. }
            | Command::EndRemoval { .. } => {}
        }
    }

    pub(super) fn installed(&mut self, index: u64) {
        self.applied_index = self.applied_index.max(index);
        self.snapshots += 1;
    }

    fn operation_ended<T>(&mut self, id: ActionId, outcome: &Outcome<T>) {
        let Some((_, operation)) = self.operation.take_if(|(known, _)| *known == id) else {
            return;
        };
        let end = match outcome {
            Outcome::Done(_) => "done",
            Outcome::Failed(_) => "failed",
            Outcome::Unknown => "unknown",
        };
        *self.operations.entry((operation, end)).or_default() += 1;
    }

    fn note_outage(&mut self, now: Moment, control: &ControlState) {
        if let Writes::Stopped { down_ms, .. } = control.writes {
            self.outage_since.get_or_insert(now.before(Duration::from_millis(down_ms)));
        } else if let Some(since) = self.outage_since.take() {
            let lasted = u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX);
            self.outages += 1;
            self.outage_ms = self.outage_ms.saturating_add(lasted);
            self.last_outage_ms = lasted;
        }
    }
}

fn label(operation: &Operation) -> &'static str {
    match operation {
        Operation::Initdb(_) => "initdb",
        Operation::BaseBackup(_) => "base_backup",
        Operation::Rewind(_) => "rewind",
        Operation::Start(_) => "start",
        Operation::Promote(_) => "promote",
        Operation::Follow(_) => "follow",
        Operation::Detach => "detach",
        Operation::ReleaseReplay => "release_replay",
        Operation::SetSyncStandbys(_) => "set_sync_standbys",
        Operation::AcceptClients => "accept_clients",
        Operation::Checkpoint => "checkpoint",
        Operation::Upgrade(_) => "upgrade",
        Operation::Purge => "purge",
        Operation::SetParameters(_) => "set_parameters",
        Operation::Stop(StopMode::Fast) => "stop_fast",
        Operation::Stop(StopMode::Immediate) => "stop_immediate",
    }
}
