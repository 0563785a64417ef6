//! The observations collected during a run. This record is the only input to the rules.
//!
//! All times are relative to the creation of the lab.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::Accuracy;
use pg_replica_protocol::health::Verdict;
use pg_replica_protocol::ids::NodeId;
pub use sim::invariants::{RESOLUTION, Span, gaps};
use sim::report::Violation;

use super::action::{Effect, FaultKind};
use super::blip::Blip;
use super::status::Promise;
use crate::transactions::History;

/// What the cluster did about a blip.
#[derive(Clone, Debug)]
pub struct BlipOutcome {
    pub blip: Blip,
    /// From the beginning of the blip until the cluster had healed.
    pub span: Span,
    /// How many epochs began.
    pub elections: u64,
    /// The members whose PostgreSQL ended.
    pub ended_servers: Vec<NodeId>,
    /// The members on which a session could not commit the transaction that it had begun before.
    pub lost_sessions: Vec<NodeId>,
    /// Whether a router closed a session, or aborted a transaction.
    pub has_disrupted_routers: bool,
}

/// What the actions did to the cluster before the first fault.
#[derive(Clone, Debug, Default)]
pub struct Prelude {
    /// From the first action to the first fault.
    pub span: Span,
    /// Whether a DBA or the platform was among the actors.
    pub is_privileged: bool,
    /// Whether `status` said before the actions that writes would go on.
    pub could_fail_over: bool,
    /// How many epochs began.
    pub elections: u64,
    /// The members whose PostgreSQL ended.
    pub ended_servers: Vec<NodeId>,
    /// What `status` said, if the actions alone stopped all writes. Then there is no fault.
    pub stoppage: Option<Promise>,
}

/// One fault of the primary.
#[derive(Clone, Debug, Default)]
pub struct Round {
    pub fault: String,
    pub kind: FaultKind,
    /// The members whose PostgreSQL ended while it lasted.
    pub ended_servers: Vec<NodeId>,
    /// What `status` said right before it.
    pub promise: Promise,
    /// How long R1 allows writes to stop.
    pub limit: Duration,
    /// Whether the primary keeps running under this fault, but cannot serve.
    pub only_hangs: bool,
    /// Whether only new sessions fail under this fault.
    pub spares_open_sessions: bool,
    /// Whether the primary at its end was the same as before.
    pub primary_stayed: bool,
    /// From the beginning of the fault to its end.
    pub fault_span: Span,
    /// When the cluster had healed, or was given up.
    pub ended: Duration,
}

/// A `check` of an action that did not succeed.
#[derive(Clone, Debug)]
pub struct FailedCheck {
    /// Whether the action's actor has the right to harm the cluster.
    pub is_privileged: bool,
    /// The action, and what its script said.
    pub what: String,
}

/// What one node uses at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub at: Duration,
    /// The sessions of all nodes on its PostgreSQL.
    pub sessions: u64,
    pub open_files: u64,
    pub threads: u64,
    /// The CPU time of its guard so far.
    pub guard_cpu: Duration,
    /// The files in its state directory and beside its data directory.
    pub stored_files: u64,
    pub memory_bytes: u64,
    /// The lines in its log, without those of the level `debug`.
    pub log_lines: u64,
}

/// Everything that was observed in a run.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// The cluster's `failover_timeout_ms`.
    pub failover_timeout: Duration,
    /// What may follow from the plan's actions.
    pub effects: BTreeSet<Effect>,
    /// Whether an action or a fault can make a base backup necessary.
    pub may_take_base_backup: bool,
    /// How many rewinds were in progress when the primary, their source, failed.
    pub interrupted_rewinds: u64,
    /// The plan's own limit for an outage.
    pub writable_within: Option<Duration>,
    /// When a client on the network got a commit acknowledged, in order.
    pub commits: Vec<Duration>,
    /// The same with the side writers, which keep their sessions for as long as they can.
    pub all_commits: Vec<Duration>,
    /// The verdict of `status`, about once a second. `None`: no member answered.
    pub verdicts: Vec<(Duration, Option<Verdict>)>,
    /// When the machine was too busy to let the clients run.
    pub stalls: Vec<Span>,
    /// Why the run proves nothing, if the lab or a script did not work.
    pub trouble: Option<String>,
    /// The drawn actions that an earlier action had made impossible.
    pub impossible: Vec<String>,
    pub blip: Option<BlipOutcome>,
    /// What happened before the first fault.
    pub prelude: Prelude,
    pub rounds: Vec<Round>,
    /// The commands that `status` named, and that were run.
    pub commands: Vec<String>,
    /// What was still wrong when the cluster was given up; `None` if it healed.
    pub unhealed: Option<String>,
    pub failed_checks: Vec<FailedCheck>,
    /// What the simulator's oracle found.
    pub invariants: Vec<Violation>,
    /// The routed transactions, if the plan has any and the cluster has healed.
    pub transactions: Option<History>,
    /// What each node used, in the order of time.
    pub usage: BTreeMap<NodeId, Vec<Usage>>,
    /// The rewinds after the cluster was first ready.
    pub rewinds: u64,
    /// The base backups after the cluster was first ready.
    pub base_backups: u64,
    /// The outages in the history of the healed cluster, or why they could not be read.
    pub history: Option<Result<Vec<(Span, Accuracy)>, String>>,
}

impl Record {
    /// The longest time without a commit while this fault lasted.
    #[must_use]
    pub fn outage(&self, round: &Round) -> Span {
        longest_gap(&self.commits, round.fault_span)
    }

    /// How wrong the length of an outage in this span can be, through no fault of the cluster.
    #[must_use]
    pub fn uncertainty(&self, span: Span) -> Duration {
        RESOLUTION + span.covered_by(&self.stalls)
    }
}

/// The longest part of `within` without one of these commits.
#[must_use]
pub fn longest_gap(commits: &[Duration], within: Span) -> Span {
    gaps(commits, within).into_iter().max_by_key(|gap| gap.length()).unwrap_or(within)
}
