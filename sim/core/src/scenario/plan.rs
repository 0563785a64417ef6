//! A plan: the complete description of one run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use pg_replica_protocol::control::{Mode, Timing};
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::rules::Mutant;

use crate::record::sometimes::RareState;

use super::fault::Fault;
use super::order::Order;
use super::read::{Document, read};
use super::write::plan_table;

/// The version of the file format that this program writes, and the newest that it can read.
pub const FORMAT: u64 = 1;

/// The complete description of one run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The name of the scenario or profile.
    pub name: String,
    /// What the run proves.
    pub claim: String,
    /// The seed of all random choices that the plan leaves open.
    pub seed: u64,
    /// Whether the plan was generated from a profile. In a generated plan an event may have no
    /// effect, for example because its target does not exist. In a scenario that is an error.
    pub is_generated: bool,
    /// Why the plan proves nothing over real or simulated TCP, if so.
    pub messages_only: Option<String>,
    /// Why the plan proves nothing in the messages world, if so.
    pub sockets_only: Option<String>,
    /// The cluster at the start.
    pub cluster: Cluster,
    /// The clients.
    pub workload: Workload,
    /// The events, in order of time.
    pub events: Vec<PlanEvent>,
    /// When all faults heal.
    pub duration: Duration,
    /// The expected result.
    pub expect: Expect,
    /// The safety rule that the run breaks, to test a check.
    pub mutant: Option<Mutant>,
}

/// The cluster at the start of a run. Data members are numbered from 1, witnesses after them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Number of data members.
    pub nodes: u64,
    /// Number of witnesses.
    pub witnesses: u64,
    /// The replication mode.
    pub mode: Mode,
    /// Whether PostgreSQL has the commit fence.
    pub commit_fence: bool,
    /// Whether the plan begins before the bootstrap, and not when the cluster is ready.
    pub before_bootstrap: bool,
    /// The members whose hosts have an existing database, from which the cluster is bootstrapped.
    /// Only the last one has all of it; the others are standbys that were behind.
    pub existing: BTreeSet<NodeId>,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// How much WAL a new primary may lack in async mode.
    pub max_lag_bytes: u64,
    /// How many times larger than usual the database is. Copies, rewinds, checkpoints and
    /// recoveries take so many times longer.
    pub size: u32,
    /// Number of Raft log entries after which a snapshot is made.
    pub snapshot_every: u64,
    /// Priorities that differ from the default.
    pub priorities: BTreeMap<NodeId, u32>,
    /// Members that automatic failover never elects.
    pub no_failover: BTreeSet<NodeId>,
    /// Members that do not vote.
    pub no_vote: BTreeSet<NodeId>,
    /// The members of zone 1, zone 2, and so on.
    pub zones: Vec<BTreeSet<NodeId>>,
}

/// The clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Workload {
    /// Number of clients that write rows.
    pub writers: u32,
    /// Number of clients that read rows.
    pub readers: u32,
    /// Number of writers that keep their connection to a server for as long as it answers.
    pub stale: u32,
    /// Pause of a client between two transactions.
    pub think: Duration,
}

impl Workload {
    /// Number of clients. They are numbered from 0, writers first.
    #[must_use]
    pub fn clients(&self) -> u32 {
        self.writers + self.readers
    }
}

/// A fault or an order and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanEvent {
    /// When it happens, in true time since the clients started. They start when the cluster is
    /// ready, or at once if the plan begins before the bootstrap.
    pub at: Duration,
    /// The fault.
    pub fault: Fault,
    /// How long it lasts. `None`: to the end of the plan, or no duration.
    pub lasts: Option<Duration>,
}

/// The expected result of a run, besides the invariants, which always hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expect {
    /// After the first event, the longest time without an acknowledged commit.
    pub writable_within: Option<Duration>,
    /// After all faults have healed, the longest time until a commit is acknowledged.
    pub writable_after: Option<Duration>,
    /// Spans in which no commit may be acknowledged.
    pub silent: Vec<(Duration, Duration)>,
    /// The largest number of acknowledged rows that may be lost.
    pub lost_acknowledged: Option<u64>,
    /// How long two servers may be able to acknowledge writes at the same time.
    pub overlap: Overlap,
    /// The primary at the end.
    pub primary: Option<EndPrimary>,
    /// Number of elected primaries after the first one.
    pub failovers: Option<Bounds>,
    /// Number of rewinds.
    pub rewinds: Option<Bounds>,
    /// Number of base backups after the bootstrap.
    pub base_backups: Option<Bounds>,
    /// How often a running server read its configuration again, for a parameter or an operator.
    pub reloads: Option<Bounds>,
    /// Rare states that must be reached.
    pub sometimes: BTreeSet<RareState>,
    /// The first violation of the run must be of this kind: `I1` to `I10`, `expect`, `client`,
    /// `health`, `log` or `panic`.
    pub violation: Option<String>,
}

/// How long two servers may acknowledge writes at the same time, if the guarantee excludes the
/// plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Overlap {
    /// Never. The guarantee covers the plan.
    #[default]
    None,
    /// At most for this time.
    AtMost(Duration),
    /// For any time. It is only measured.
    Reported,
}

/// The expected primary at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndPrimary {
    /// The same member as at the start.
    Same,
    /// Another member.
    Other,
    /// This member.
    Node(NodeId),
}

/// A range of numbers, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The smallest allowed number.
    pub least: u64,
    /// The largest allowed number.
    pub most: u64,
}

impl Bounds {
    /// Whether the range contains `number`.
    #[must_use]
    pub fn holds(self, number: u64) -> bool {
        (self.least..=self.most).contains(&number)
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.least == self.most {
            write!(f, "{}", self.least)
        } else {
            write!(f, "{}..{}", self.least, self.most)
        }
    }
}

impl Cluster {
    /// The numbers of all members.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        (1..=self.nodes + self.witnesses).map(NodeId)
    }

    /// Whether this member is a data member.
    #[must_use]
    pub fn keeps_data(&self, node: NodeId) -> bool {
        (1..=self.nodes).contains(&node.0)
    }

    /// The name of this member's zone; `None` if it is in none.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> Option<String> {
        let index = self.zones.iter().position(|zone| zone.contains(&node))?;
        Some(format!("z{}", index + 1))
    }
}

impl Plan {
    /// The servers whose addresses clients know: those of all data members, and of the hosts that
    /// the plan adds later.
    #[must_use]
    pub fn servers_of_clients(&self) -> Vec<NodeId> {
        let data = self.cluster.members().filter(|node| self.cluster.keeps_data(*node));
        data.chain(self.joining().filter(|(_, witness)| !witness).map(|(node, _)| node)).collect()
    }

    /// The hosts that the plan adds later, and whether the plan adds each as a witness.
    pub fn joining(&self) -> impl Iterator<Item = (NodeId, bool)> + '_ {
        self.events.iter().filter_map(|event| match &event.fault {
            Fault::ReplaceHost { node, .. } => Some((*node, false)),
            Fault::Order { order: Order::Add { node, witness }, .. } => Some((*node, *witness)),
            Fault::Order { .. }
            | Fault::Partition { .. }
            | Fault::Link { .. }
            | Fault::Crash { .. }
            | Fault::CrashLoop { .. }
            | Fault::Freeze { .. }
            | Fault::PowerLoss { .. }
            | Fault::HostCopy { .. }
            | Fault::Older { .. }
            | Fault::ClockRate { .. }
            | Fault::ClockJump { .. }
            | Fault::Disk { .. }
            | Fault::Postgres { .. }
            | Fault::Sockets { .. } => None,
        })
    }

    /// Whether the operator schedules a switchover.
    #[must_use]
    pub fn schedules_switchover(&self) -> bool {
        self.events.iter().any(|event| {
            matches!(event.fault, Fault::Order { order: Order::ScheduleSwitchover { .. }, .. })
        })
    }

    /// The plan as a scenario file. Reading the file returns the same plan.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string(&plan_table(self, true)).expect("a table of plain values is written")
    }

    /// Whether the file of this plan can be read and contains the same plan.
    #[must_use]
    pub fn reads_back(&self) -> bool {
        let again = read(&self.name, &self.to_toml());
        matches!(again, Ok(Document::Plan(again)) if *again == *self)
    }

    /// A hash of the plan without its seed. It is the same on every computer.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let text =
            toml::to_string(&plan_table(self, false)).expect("a table of plain values is written");
        fnv1a(text.as_bytes())
    }
}

/// The FNV-1a hash. Unlike the standard library's hasher, it never changes.
#[must_use]
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
