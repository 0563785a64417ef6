//! A plan: the complete description of one run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use itertools::iproduct;
use pg_replica_node::runtime::{RAFT_ELECTION_MS, RAFT_HEARTBEAT_MS, SNAPSHOT_EVERY};
use pg_replica_protocol::control::{Mode, Settings, Timing};
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::rules::Mutant;
use serde::{Deserialize, Serialize};
use toml::Table;

use crate::record::sometimes::RareState;

use super::fault::Fault;
use super::format::{parse_duration, to_table, values, without_needless_keys, write_duration};
use super::read::{Document, read};
use super::request::ClusterRequest;
use super::target::Target;

/// The version of the file format that this program writes, and the newest that it can read.
pub const FORMAT: u32 = 1;

/// The complete description of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The name of the scenario or profile.
    pub name: String,
    /// What the run proves.
    pub claim: String,
    /// The seed of all random choices that the plan leaves open.
    #[serde(default, with = "values::seed")]
    pub seed: u64,
    /// Whether the plan was generated from a profile. In a generated plan an event may have no
    /// effect, for example because its target does not exist. In a scenario that is an error.
    #[serde(rename = "generated", default, skip_serializing_if = "values::is_default")]
    pub is_generated: bool,
    /// Why the plan proves nothing over real or simulated TCP, if so.
    pub messages_only: Option<String>,
    /// Why the plan proves nothing in the messages world, if so.
    pub sockets_only: Option<String>,
    /// Why the claim holds only in the cluster's mode, if so. See [`Plan::in_other_mode`].
    pub one_mode_only: Option<String>,
    /// The cluster at the start.
    #[serde(default)]
    pub cluster: Cluster,
    #[serde(default)]
    pub workload: Workload,
    /// The events, in order of time.
    #[serde(rename = "event", default)]
    pub events: Vec<PlanEvent>,
    /// When all faults heal. With a `core`, the faults outside it last until I13 has been checked.
    pub duration: Duration,
    pub core: Option<Core>,
    #[serde(default)]
    pub expect: Expect,
    /// The safety rule that the run breaks, to test a check.
    #[serde(default, with = "values::mutant")]
    pub mutant: Option<Mutant>,
}

/// I13: a majority of the members whose faults heal, while the faults of all others stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Core {
    /// When the core is chosen.
    pub at: Duration,
    /// The members outside the core.
    pub without: Target,
}

/// The cluster at the start of a run. Data members are numbered from 1, witnesses after them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cluster {
    /// Number of data members.
    pub nodes: u64,
    pub witnesses: u64,
    pub mode: Mode,
    /// Whether the primary commits on its own while no standby is available.
    #[serde(skip_serializing_if = "values::is_default")]
    pub allow_single_copy: bool,
    /// Whether the plan begins before the bootstrap, and not when the cluster is ready.
    pub before_bootstrap: bool,
    /// The members whose hosts have an existing database, from which the cluster is bootstrapped.
    /// Only the last one has all of it; the others are standbys that were behind.
    #[serde(rename = "existing_database")]
    pub existing: BTreeSet<NodeId>,
    /// Whether that database was restored from a backup, so that clients wait for its first copy.
    #[serde(skip_serializing_if = "values::is_default")]
    pub restored: bool,
    /// The members that have kept a data directory of the cluster that made that backup.
    #[serde(skip_serializing_if = "values::is_default")]
    pub left_over: BTreeSet<NodeId>,
    /// Timeouts and intervals.
    #[serde(rename = "*", with = "values::timing")]
    pub timing: Timing,
    /// How often the Raft leader contacts the other members.
    pub raft_heartbeat: Duration,
    /// The shortest and the longest time that a member waits before it starts a Raft election.
    pub raft_election_min: Duration,
    pub raft_election_max: Duration,
    /// How much WAL a new primary may lack in async mode.
    #[serde(rename = "max_lag")]
    pub max_lag_bytes: u64,
    /// Whether an election after a restart of most voters waits for every member with data.
    #[serde(skip_serializing_if = "values::is_default")]
    pub wait_for_all: bool,
    /// How many times larger than usual the database is. Copies, rewinds, checkpoints and
    /// forced_quorums take so many times longer.
    pub size: u32,
    /// Number of Raft log entries after which a snapshot is made.
    pub snapshot_every: u64,
    /// The control state keeps so many times fewer requests, timelines and entries of the history.
    pub limit_divisor: Option<u16>,
    /// Priorities that differ from the default.
    #[serde(with = "values::by_member")]
    pub priorities: BTreeMap<NodeId, u32>,
    /// Members that automatic failover never elects.
    pub no_failover: BTreeSet<NodeId>,
    /// Members that do not vote.
    #[serde(skip_serializing_if = "values::is_default")]
    pub no_vote: BTreeSet<NodeId>,
    /// The members of zone 1, zone 2, and so on.
    #[serde(skip_serializing_if = "values::is_default")]
    pub zones: Vec<BTreeSet<NodeId>>,
    /// The round-trip time between two zones. Zones that are not listed are next to each other.
    #[serde(skip_serializing_if = "values::is_default")]
    pub round_trips: BTreeMap<ZonePair, Duration>,
}

/// The numbers of two zones, written as `1-2`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{_0}-{_1}")]
pub struct ZonePair(pub usize, pub usize);

impl FromStr for ZonePair {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pair = |(one, other): (&str, &str)| Some(Self(one.parse().ok()?, other.parse().ok()?));
        let pair = text.split_once('-').and_then(pair);
        pair.ok_or_else(|| format!("invalid pair of zones {text:?}; write for example 1-2"))
    }
}

impl Default for Cluster {
    fn default() -> Self {
        let Settings { mode, timing, max_lag_bytes, .. } = Settings::default();
        Self {
            nodes: 3,
            witnesses: 0,
            mode,
            allow_single_copy: false,
            before_bootstrap: false,
            existing: BTreeSet::new(),
            restored: false,
            left_over: BTreeSet::new(),
            timing,
            raft_heartbeat: Duration::from_millis(RAFT_HEARTBEAT_MS),
            raft_election_min: Duration::from_millis(RAFT_ELECTION_MS.0),
            raft_election_max: Duration::from_millis(RAFT_ELECTION_MS.1),
            max_lag_bytes,
            wait_for_all: false,
            size: 1,
            snapshot_every: SNAPSHOT_EVERY,
            limit_divisor: None,
            priorities: BTreeMap::new(),
            no_failover: BTreeSet::new(),
            no_vote: BTreeSet::new(),
            zones: Vec::new(),
            round_trips: BTreeMap::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Workload {
    /// Number of clients that write rows.
    pub writers: u32,
    /// Number of clients that read rows.
    pub readers: u32,
    /// Number of writers that keep their connection to a server for as long as it answers.
    pub stale: u32,
    /// Number of further clients that write through a router each.
    #[serde(skip_serializing_if = "values::is_default")]
    pub routers: u32,
    /// Pause of a client between two transactions.
    pub think: Duration,
    /// How long a writer that is not `stale` waits for a commit.
    pub timeout: Duration,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            writers: 4,
            readers: 1,
            stale: 0,
            routers: 0,
            think: Duration::from_millis(100),
            timeout: Duration::from_millis(250),
        }
    }
}

impl Workload {
    /// Number of clients. They are numbered from 0, writers first.
    #[must_use]
    pub fn clients(&self) -> u32 {
        self.writers + self.readers
    }
}

/// A fault or a request and its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanEvent {
    /// When it happens, in true time since the clients started. They start when the cluster is
    /// ready, or at once if the plan begins before the bootstrap.
    pub at: Duration,
    pub fault: Fault,
    /// How long it lasts. `None`: to the end of the plan, or no duration.
    #[serde(rename = "for")]
    pub lasts: Option<Duration>,
}

/// The expected result of a run, besides the invariants, which always hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Expect {
    /// After the first event, the longest time without an acknowledged commit.
    pub writable_within: Option<Duration>,
    /// After all faults have healed, the longest time until a commit is acknowledged.
    pub writable_after: Option<Duration>,
    /// Spans in which no commit may be acknowledged.
    #[serde(with = "values::spans", skip_serializing_if = "values::is_default")]
    pub silent: Vec<(Duration, Duration)>,
    /// The largest number of acknowledged rows that may be lost.
    pub lost_acknowledged: Option<u64>,
    /// The largest number of errors that the clients of routers may get.
    pub router_errors: Option<u64>,
    /// How long two servers may be able to acknowledge writes at the same time.
    #[serde(skip_serializing_if = "values::is_default")]
    pub overlap: Overlap,
    /// The primary at the end.
    pub primary: Option<EndPrimary>,
    /// Number of elected primaries after the first one.
    pub failovers: Option<Bounds>,
    pub rewinds: Option<Bounds>,
    /// Number of base backups after the bootstrap.
    pub base_backups: Option<Bounds>,
    /// How often a running server read its configuration again, for a parameter or an operator.
    pub reloads: Option<Bounds>,
    /// Rare states that must be reached.
    #[serde(rename = "rare_states", skip_serializing_if = "values::is_default")]
    pub sometimes: BTreeSet<RareState>,
    /// The first violation of the run must be of this kind: `I1` to `I15`, `expect`, `client`,
    /// `health`, `log`, `panic`, `R1`, `R7` or `R10`.
    pub violation: Option<String>,
}

/// How long two servers may acknowledge writes at the same time, if the guarantee excludes the
/// plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "kebab-case")]
pub enum Overlap {
    /// Never. The guarantee covers the plan.
    #[default]
    None,
    /// At most for this time.
    #[display("<={}", write_duration(*_0))]
    AtMost(Duration),
    /// For any time. It is only measured.
    Reported,
}

impl FromStr for Overlap {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.strip_prefix("<=").map(parse_duration)) {
            ("none", _) => Ok(Self::None),
            ("reported", _) => Ok(Self::Reported),
            (_, Some(Ok(most))) => Ok(Self::AtMost(most)),
            _ => Err("write \"none\", \"reported\" or a limit such as \"<=2s\""),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "kebab-case")]
pub enum EndPrimary {
    /// The same member as at the start.
    Same,
    /// Another member.
    Other,
    #[display("{}", Target::Node(*_0))]
    Node(NodeId),
}

impl FromStr for EndPrimary {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.parse()) {
            ("same", _) => Ok(Self::Same),
            ("other", _) => Ok(Self::Other),
            (_, Ok(Target::Node(node))) => Ok(Self::Node(node)),
            _ => Err("write \"same\", \"other\" or \"node:N\""),
        }
    }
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

impl FromStr for Bounds {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (least, most) = values::split_range(text).unwrap_or((text, text));
        match (least.parse(), most.parse()) {
            (Ok(least), Ok(most)) if least <= most => Ok(Self { least, most }),
            _ => Err("write a number or a range such as \"1..3\""),
        }
    }
}

impl Cluster {
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        (1..=self.nodes + self.witnesses).map(NodeId)
    }

    /// Whether this member is a data member.
    #[must_use]
    pub fn keeps_data(&self, node: NodeId) -> bool {
        (1..=self.nodes).contains(&node.0)
    }

    pub(super) fn is_witness(&self, node: NodeId) -> bool {
        (self.nodes + 1..=self.nodes + self.witnesses).contains(&node.0)
    }

    /// The time that a message takes between two members, for all members in distant zones.
    pub fn distances(&self) -> impl Iterator<Item = ((NodeId, NodeId), Duration)> {
        self.round_trips.iter().flat_map(|(ZonePair(one, other), round_trip)| {
            let pairs = iproduct!(&self.zones[one - 1], &self.zones[other - 1]);
            let directions = pairs.flat_map(|(one, other)| [(*one, *other), (*other, *one)]);
            directions.map(|direction| (direction, *round_trip / 2))
        })
    }

    /// The name of this member's zone; `None` if it is in none.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> Option<String> {
        let index = self.zones.iter().position(|zone| zone.contains(&node))?;
        Some(format!("z{}", index + 1))
    }
}

impl Plan {
    /// The same scenario in the other replication mode; `None` if its claim depends on the mode.
    /// That is assumed if its name begins with the mode, or if it changes the mode.
    #[must_use]
    pub fn in_other_mode(&self) -> Option<Self> {
        let (prefix, mode) = match self.cluster.mode {
            Mode::Async => ("async-", Mode::QuorumSync),
            Mode::QuorumSync => ("quorum-", Mode::Async),
        };
        let mut faults = self.events.iter().map(|event| &event.fault);
        let sets_mode = faults.any(|fault| {
            matches!(fault, Fault::Request { request: ClusterRequest::SetMode { .. }, .. })
        });
        if self.one_mode_only.is_some()
            || self.is_generated
            || self.name.starts_with(prefix)
            || sets_mode
        {
            return None;
        }
        let mut plan = self.clone();
        plan.name = format!("{}-in-{mode}-mode", self.name);
        plan.cluster.mode = mode;
        if mode == Mode::Async {
            // Only quorum-sync mode promises these.
            plan.expect.lost_acknowledged = None;
            plan.expect.router_errors = None;
        }
        // For example, `sync-standby` does not exist in async mode.
        plan.reads_back().then_some(plan)
    }

    /// Whether an operator tries to finish an update to the next release.
    #[must_use]
    pub fn finalizes_release(&self) -> bool {
        let mut faults = self.events.iter().map(|event| &event.fault);
        faults.any(|fault| {
            matches!(fault, Fault::Request { request: ClusterRequest::FinalizeRelease, .. })
        })
    }

    /// The servers whose addresses clients know: those of all data members, and of the hosts that
    /// the plan adds later.
    #[must_use]
    pub fn servers_of_clients(&self) -> Vec<NodeId> {
        let data = self.cluster.members().filter(|node| self.cluster.keeps_data(*node));
        data.chain(self.joining().filter(|(_, witness)| !witness).map(|(node, _)| node)).collect()
    }

    /// The hosts that the plan adds later, and whether the plan adds each as a witness.
    pub fn joining(&self) -> impl Iterator<Item = (NodeId, bool)> + '_ {
        self.events.iter().filter_map(|event| event.fault.joining())
    }

    /// Whether the cluster begins in this mode, or a request changes to it.
    #[must_use]
    pub fn is_ever_in(&self, wanted: Mode) -> bool {
        let request = ClusterRequest::SetMode { mode: wanted };
        let gives_it =
            |fault: &Fault| matches!(fault, Fault::Request { request: it, .. } if *it == request);
        self.cluster.mode == wanted || self.events.iter().any(|event| gives_it(&event.fault))
    }

    #[must_use]
    pub fn schedules_switchover(&self) -> bool {
        self.events.iter().any(|event| {
            matches!(
                event.fault,
                Fault::Request { request: ClusterRequest::ScheduleSwitchover { .. }, .. }
            )
        })
    }

    /// The plan as a scenario file. Reading the file returns the same plan.
    #[must_use]
    pub fn to_toml(&self) -> String {
        self.table().to_string()
    }

    /// The same, without the keys that have their default values.
    #[must_use]
    pub fn to_short_toml(&self) -> String {
        let is_same = |table: &Table| self.is_in(&table.to_string());
        without_needless_keys(self.table(), &["name", "version"], is_same).to_string()
    }

    /// Whether the file of this plan can be read and contains the same plan.
    #[must_use]
    pub fn reads_back(&self) -> bool {
        self.is_in(&self.to_toml())
    }

    fn is_in(&self, text: &str) -> bool {
        matches!(read(&self.name, text), Ok(Document::Plan(plan)) if *plan == *self)
    }

    /// A hash of the plan without its seed. It is the same on every computer.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut table = self.table();
        table.remove("seed");
        fnv1a(table.to_string().as_bytes())
    }

    fn table(&self) -> Table {
        let mut table = to_table(self);
        table.insert("version".into(), FORMAT.into());
        table
    }
}

/// The FNV-1a hash. Unlike the standard library's hasher, it never changes.
#[must_use]
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
