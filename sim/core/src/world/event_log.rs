//! The important events of a run, which `sim run --trace` prints and snapshot tests compare.
//!
//! The full trace is very repetitive, because every member logs each change that it observes. This
//! log contains only faults, decisions, and PostgreSQL operations and their failures.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use pg_replica_protocol::ha::{Action, Event};
use pg_replica_protocol::ids::{ActionId, NodeId};
use pg_replica_protocol::postgres::Outcome;

use crate::env::clock::true_now;
use crate::record::plan_time::PlanTime;
use crate::report::ImportantEvent;

/// A line is left out if it is among so many last lines of the same member: the member repeats
/// something until it succeeds.
const REPEATED_WITHIN: usize = 8;

/// The important events so far. Remains empty unless a trace is wanted.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    is_wanted: bool,
    events: Vec<(Duration, Option<NodeId>, String)>,
    recent: BTreeMap<Option<NodeId>, VecDeque<String>>,
    /// The operations on PostgreSQL that have not ended, to name those that fail.
    operations: BTreeMap<(NodeId, ActionId), String>,
}

impl EventLog {
    pub(super) fn new(is_wanted: bool) -> Self {
        Self { is_wanted, ..Self::default() }
    }

    /// Adds an event of a member, or of the world.
    pub(super) fn push(&mut self, node: Option<NodeId>, text: fmt::Arguments<'_>) {
        if !self.is_wanted {
            return;
        }
        let text = text.to_string();
        let recent = self.recent.entry(node).or_default();
        if recent.contains(&text) {
            return;
        }
        recent.push_back(text.clone());
        if recent.len() > REPEATED_WITHIN {
            recent.pop_front();
        }
        self.events.push((true_now(), node, text));
    }

    /// Adds what is important of a step of a member's node.
    pub(super) fn stepped(&mut self, node: NodeId, event: &Event, actions: &[Action]) {
        if !self.is_wanted {
            return;
        }
        match event {
            Event::Started { .. }
            | Event::LeadershipReady { .. }
            | Event::GuardArmed { ok: false, .. }
            | Event::MemberRequest { .. } => self.push(Some(node), format_args!("{event}")),
            Event::OperationDone { id, outcome } => self.operation_ended(node, *id, outcome),
            Event::Control(_)
            | Event::Raft(_)
            | Event::Proposed { .. }
            | Event::Wake
            | Event::Observed { .. }
            | Event::Checked { .. }
            | Event::IdentityStatus(_)
            | Event::PostgresEnded
            | Event::GuardArmed { ok: true, .. }
            | Event::Heartbeat { .. }
            | Event::HeartbeatAnswered { .. }
            | Event::ReadConfirmed { .. }
            | Event::ReportRequested => {}
        }
        for action in actions {
            self.acted(node, action);
        }
    }

    fn operation_ended<T>(&mut self, node: NodeId, id: ActionId, outcome: &Outcome<T>) {
        let operation = self.operations.remove(&(node, id)).unwrap_or_default();
        match outcome {
            Outcome::Done(_) => {}
            Outcome::Failed(why) => {
                self.push(Some(node), format_args!("{operation} failed: {why}"))
            }
            Outcome::Unknown => {
                self.push(Some(node), format_args!("{operation}: the outcome is unknown"));
            }
        }
    }

    fn acted(&mut self, node: NodeId, action: &Action) {
        match action {
            Action::Postgres { id, operation, .. } => {
                self.push(Some(node), format_args!("PostgreSQL: {operation}"));
                self.operations.insert((node, *id), operation.to_string());
            }
            Action::Propose { command, .. } => {
                self.push(Some(node), format_args!("proposes: {command}"));
            }
            Action::TransferLeadership { .. }
            | Action::ChangeVoters { .. }
            | Action::AnswerOperator { .. }
            | Action::AnnounceRole { .. }
            | Action::Log(_)
            | Action::Warn(_) => self.push(Some(node), format_args!("{action}")),
            // A line of the log says the same.
            Action::AnnounceDivergence(_)
            | Action::Observe { .. }
            | Action::Check { .. }
            | Action::ArmGuard { .. }
            | Action::DisarmGuard { .. }
            | Action::PassLeaseToFence { .. }
            | Action::StopCommits { .. }
            | Action::SendHeartbeat { .. }
            | Action::ConfirmLeadership { .. }
            | Action::RequestReport { .. }
            | Action::AnswerHeartbeat { .. } => {}
        }
    }

    /// All events, with times relative to the clients' start at `began`.
    pub(super) fn events(&self, began: Duration) -> Vec<ImportantEvent> {
        let event = |(at, node, text): &(Duration, Option<NodeId>, String)| ImportantEvent {
            at: PlanTime::of(*at, began),
            member: *node,
            what: text.clone(),
        };
        self.events.iter().map(event).collect()
    }
}
