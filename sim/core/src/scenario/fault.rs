//! All faults that a scenario can contain.
//!
//! A fault describes only what happens. The plan schedules it, and the world implements it. Variant
//! and field names are also used in scenario files, following the rules in `format`.

use std::fmt;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::format::{values, write_duration};
use super::request::ClusterRequest;
use super::target::{Side, Target};

/// A fault or an operator's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Some hosts or clients cannot reach others.
    Partition {
        /// Who is separated from whom.
        #[serde(alias = "sides")]
        shape: Shape,
        /// Which traffic is blocked.
        #[serde(default, skip_serializing_if = "values::is_default")]
        ports: Ports,
    },
    /// A firewall blocks the connections that are opened to some members. The connections that
    /// those members open themselves keep working.
    Firewall {
        /// Whose connections are blocked. `None`: those of all members and clients.
        from: Option<Target>,
        to: Target,
        #[serde(default, skip_serializing_if = "values::is_default")]
        ports: Ports,
        /// Whether the firewall responds with a reset. Otherwise it drops the packets.
        #[serde(default, skip_serializing_if = "values::is_default")]
        refuses: bool,
    },
    /// A firewall forgets the established connections of some members, once. Whatever is sent on
    /// them is lost without an error. New connections work.
    HalfOpen {
        target: Target,
        #[serde(default, skip_serializing_if = "values::is_default")]
        ports: Ports,
    },
    /// Nothing reads the node's standard error, so every write to it blocks.
    LogStall { target: Target },
    /// Links are disturbed but not blocked.
    Link {
        #[serde(rename = "*")]
        links: Links,
        #[serde(rename = "fault")]
        flaw: LinkFlaw,
    },
    /// A process is killed. It restarts after the event's `for`, if there is one. PostgreSQL
    /// restarts when its node starts it.
    Crash { process: Process, target: Target },
    /// A process is killed again and again. Each time it restarts after half a period.
    CrashLoop {
        process: Process,
        target: Target,
        /// Time from one crash to the next.
        period: Duration,
    },
    /// A process or a host is frozen, and continues later without noticing.
    Freeze {
        process: Process,
        target: Target,
        /// The monotonic clock is frozen too, as when a hypervisor pauses a virtual machine.
        #[serde(default)]
        with_clock: bool,
    },
    /// The host loses power: writes that were not synced are lost, and the last one may be torn.
    PowerLoss { target: Target },
    /// A disk is put back to a snapshot, or has lost its last writes.
    Older {
        target: Target,
        /// How long before the event the snapshot was taken.
        by: Duration,
        /// `false`: PostgreSQL and the node restart, with an older data directory. `true`: the host
        /// loses power, its Raft store is older as well, and it boots after the event's `for`.
        #[serde(rename = "fault", with = "values::whole_host")]
        whole_host: bool,
        /// Whether the data directory comes from `pg_replica restore --standby`.
        #[serde(default, skip_serializing_if = "values::is_default")]
        from_backup: bool,
    },
    /// A second host boots from a snapshot of this one's disks, under another address. It runs
    /// until the event ends.
    HostCopy { target: Target },
    /// The host is destroyed with its disk. After the event's `for`, the operator adds an empty
    /// host with a new number to the cluster and removes the old member.
    ReplaceHost {
        target: Target,
        /// Number of the new member. The old number again means that the host lost its disk only.
        #[serde(default)]
        node: NodeId,
    },
    /// Another release of pg_replica is installed, and a running node restarts.
    Install {
        target: Target,
        /// `true`: an invented release of the next level. `false`: the present one again.
        next: bool,
    },
    /// The monotonic clock runs fast or slow.
    ClockRate {
        target: Target,
        /// Deviation in parts per million; negative is slow.
        ppm: i64,
    },
    /// The wall clock jumps.
    ClockJump {
        target: Target,
        /// Length of the jump in milliseconds; negative is backward.
        #[serde(rename = "by", with = "values::signed_duration")]
        by_ms: i64,
    },
    /// The disk with the member's Raft store has a fault.
    Disk {
        target: Target,
        #[serde(rename = "fault")]
        flaw: DiskFlaw,
    },
    /// PostgreSQL or one of its tools has a fault.
    Postgres {
        target: Target,
        #[serde(rename = "fault")]
        flaw: PostgresFlaw,
    },
    /// The network connections of the node have a fault. Exists in the sockets world only.
    Sockets {
        target: Target,
        #[serde(rename = "fault")]
        flaw: SocketFlaw,
    },
    /// An operator sends a request.
    Request {
        request: ClusterRequest,
        /// How the request must end.
        #[serde(default, skip_serializing_if = "values::is_default")]
        answer: Answer,
        /// How many times the request is sent.
        #[serde(default = "once", skip_serializing_if = "is_once")]
        times: u32,
        /// The request's ID. `None`: an ID that no other request has.
        name: Option<u32>,
    },
}

fn once() -> u32 {
    1
}

fn is_once(times: &u32) -> bool {
    *times == 1
}

/// Who is separated from whom.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Shape {
    /// Two random halves of the members, and of the clients.
    Halves,
    /// A random minority of the members with its share of the clients, and all others.
    Minority,
    /// These members with some clients, and all others.
    Isolate {
        target: Target,
        /// Number of clients that stay with them.
        #[serde(default)]
        clients: u32,
    },
    /// Every member reaches a majority, but no two members reach the same one.
    MajoritiesRing,
    /// One direction: messages from `from` to `to` are lost.
    OneWay { from: Target, to: Target },
    /// These members and all other members. All clients still reach everyone.
    PeersOnly { target: Target },
    /// The sides as written in the scenario.
    Sides(Vec<Side>),
}

/// The traffic that a partition blocks.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Default,
    strum::Display,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Ports {
    #[default]
    All,
    /// Traffic between nodes.
    Node,
    /// Connections to PostgreSQL: replication and clients.
    Postgres,
}

/// Some network links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display, Serialize, Deserialize)]
#[serde(try_from = "LinkKeys", into = "LinkKeys")]
pub enum Links {
    #[display("all links")]
    All,
    /// All links of these members.
    #[display("the links of {_0}")]
    Of(Target),
    #[display("the link from {from} to {to}")]
    OneWay { from: Target, to: Target },
}

/// The keys of a file that name [`Links`].
#[derive(Serialize, Deserialize)]
struct LinkKeys {
    target: Option<Target>,
    from: Option<Target>,
    to: Option<Target>,
}

impl TryFrom<LinkKeys> for Links {
    type Error = &'static str;

    fn try_from(keys: LinkKeys) -> Result<Self, Self::Error> {
        match (keys.target, keys.from, keys.to) {
            (None, None, None) => Ok(Self::All),
            (Some(target), None, None) => Ok(Self::Of(target)),
            (None, Some(from), Some(to)) => Ok(Self::OneWay { from, to }),
            _ => Err("give either `target`, or both `from` and `to`, or neither"),
        }
    }
}

impl From<Links> for LinkKeys {
    fn from(links: Links) -> Self {
        match links {
            Links::All => Self { target: None, from: None, to: None },
            Links::Of(target) => Self { target: Some(target), from: None, to: None },
            Links::OneWay { from, to } => Self { target: None, from: Some(from), to: Some(to) },
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkFlaw {
    /// Messages are lost.
    #[display("{percent} % message loss")]
    Loss { percent: u32 },
    #[display("delay of up to {}", write_duration(*delay))]
    Delay {
        /// The maximum delay. Each message has a random delay.
        #[serde(rename = "by")]
        delay: Duration,
    },
    /// The link is long: all messages take the same time, so they stay in order.
    #[display("latency of {}", write_duration(*delay))]
    Latency {
        #[serde(rename = "by")]
        delay: Duration,
    },
    /// The link is slow: a message takes longer the larger it is.
    #[display("bandwidth of {kbit} kbit/s")]
    Bandwidth { kbit: u32 },
    /// Messages arrive twice.
    #[display("{percent} % duplicated messages")]
    Duplicate { percent: u32 },
    /// Messages arrive out of order.
    #[display("{percent} % reordered messages")]
    Reorder {
        /// Percentage of the messages that are held back.
        percent: u32,
    },
}

/// A process on a member's host.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Process {
    /// The node, `pg_replica` itself.
    Node,
    Postgres,
    Guard,
    /// The whole host with all its processes.
    Host,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DiskFlaw {
    /// Every write and sync is slow.
    #[serde(rename = "disk-slow")]
    Slow {
        /// How long it takes.
        #[serde(rename = "by")]
        latency: Duration,
    },
    /// Writes and syncs wait until the fault ends.
    #[serde(rename = "disk-stall")]
    Stall,
    /// Writes fail because the disk is full.
    #[serde(rename = "disk-full")]
    Full,
    /// The node restarts, and finds some bits of its Raft store flipped. If it refuses the store,
    /// they flip back when the fault ends.
    #[serde(rename = "disk-bit-flips")]
    BitFlips,
    #[serde(rename = "disk-error")]
    Errors {
        #[serde(default)]
        writes: bool,
        #[serde(default)]
        syncs: bool,
    },
}

/// A fault of PostgreSQL or one of its tools.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::Display,
    strum::EnumString,
    strum::VariantNames,
)]
#[strum(serialize_all = "kebab-case")]
pub enum PostgresFlaw {
    /// The server's processes exist but do not respond.
    #[strum(to_string = "postgres-hang")]
    Hang,
    /// A planned shutdown takes very long.
    #[strum(to_string = "postgres-slow-stop")]
    SlowStop,
    /// Large sessions take very long to exit, which no checkpoint before the shutdown can shorten.
    #[strum(to_string = "postgres-slow-exit")]
    SlowExit,
    /// A planned shutdown never ends.
    #[strum(to_string = "postgres-stop-hangs")]
    StopHangs,
    /// A shutdown fails at once, and the server continues.
    #[strum(to_string = "postgres-stop-fails")]
    StopFails,
    /// A start takes very long.
    #[strum(to_string = "postgres-slow-start")]
    SlowStart,
    /// A start after a crash takes even longer, because much WAL must be replayed.
    #[strum(to_string = "postgres-slow-recovery")]
    SlowRecovery,
    /// A promotion takes longer and shows progress, because it resets many unlogged tables.
    #[strum(to_string = "postgres-slow-promotion")]
    SlowPromotion,
    /// The node cannot read the server's state. The server works normally.
    #[strum(to_string = "postgres-observation-fails")]
    ObservationFails,
    InitdbFails,
    /// The walsenders send no WAL, but keep their connections.
    WalsenderStuck,
    /// The WAL receiver is stopped, as by SIGSTOP. It neither receives WAL nor notices a timeout.
    WalreceiverStopped,
    /// An asynchronous primary that is told to wait for standbys does not do so: its checkpointer,
    /// which must update the shared setting, is busy.
    CheckpointerStuck,
    /// A standby replays nothing, as after `pg_wal_replay_pause`. Its WAL receiver goes on, but no
    /// new one starts. The node can end this.
    ReplayStuck,
    /// A transaction with many subtransactions is open. A standby that starts without an upstream
    /// then accepts no connections until it has received WAL from a primary.
    LongTransaction,
    /// A rewind fails half-way.
    RewindFails,
    /// A rewind fails before it has changed anything.
    RewindRefused,
    /// A base backup fails half-way.
    BaseBackupFails,
    /// A primary writes 4 MB of WAL in one go, once.
    BulkLoad,
    /// The WAL that a standby would need is deleted, once.
    WalRecycled,
    /// A file of the data directory that the node reads is emptied, once. Only a base backup
    /// repairs it.
    FileDamaged,
    /// The disk with the WAL is full: the server panics and cannot restart.
    #[strum(to_string = "postgres-disk-full")]
    DiskFull,
    /// The disk with the tables is full, but not that with the WAL: inserts fail, and a primary
    /// keeps running. A standby stops when it receives WAL, and no server can start.
    DataVolumeFull,
    /// The disk with the data directory hangs: no write or sync ends. The server answers queries.
    #[strum(to_string = "postgres-disk-stall")]
    DiskStall,
    /// Only the postmaster is stopped: sessions go on, and new connections get no answer.
    PostmasterHang,
    /// A member without data finds the database of another cluster in its data directory.
    ForeignData,
}

impl PostgresFlaw {
    /// Whether it has no end, because it writes or destroys something.
    #[must_use]
    pub fn happens_once(self) -> bool {
        matches!(self, Self::BulkLoad | Self::WalRecycled | Self::FileDamaged)
    }

    /// How much longer an operation takes if it begins during this fault.
    #[must_use]
    pub fn slowdown(self) -> Duration {
        let seconds = [
            (Self::SlowStart, 4),
            (Self::SlowStop, 4),
            (Self::SlowPromotion, 8),
            (Self::SlowExit, 12),
            (Self::SlowRecovery, 20),
        ];
        let own = seconds.into_iter().find(|(flaw, _)| *flaw == self);
        Duration::from_secs(own.map_or(0, |(_, seconds)| seconds))
    }

    /// Whether a running server shows no sign of it.
    fn is_latent(self) -> bool {
        matches!(
            self,
            Self::SlowStop
                | Self::SlowExit
                | Self::StopHangs
                | Self::StopFails
                | Self::SlowStart
                | Self::SlowRecovery
                | Self::SlowPromotion
                | Self::CheckpointerStuck
                | Self::LongTransaction
                | Self::RewindFails
                | Self::RewindRefused
                | Self::BaseBackupFails
                | Self::WalsenderStuck
        )
    }
}

/// A fault of a node's network connections.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::Display,
    strum::EnumString,
    strum::VariantNames,
)]
#[strum(serialize_all = "kebab-case")]
pub enum SocketFlaw {
    /// DNS lookups fail on the host, and on the hosts of all routers.
    DnsOutage,
    /// Connections sometimes break in the middle of a message.
    CutFrames,
    /// The host reads incoming data slowly, a few bytes at a time.
    SlowReaders,
    /// Hostile clients keep as many connections to the host open as they can, and send nothing.
    #[strum(to_string = "connection-flood")]
    Flood,
    /// Hostile clients connect to the host and send garbage.
    Garbage,
}

impl Fault {
    #[must_use]
    pub fn targets(&self) -> Vec<Target> {
        match self {
            Self::Partition { shape, .. } => shape.targets(),
            Self::Firewall { from, to, .. } => from.iter().copied().chain([*to]).collect(),
            Self::Link { links: Links::All, .. } => Vec::new(),
            Self::Link { links: Links::Of(target), .. } => vec![*target],
            Self::Link { links: Links::OneWay { from, to }, .. } => vec![*from, *to],
            Self::Crash { target, .. }
            | Self::CrashLoop { target, .. }
            | Self::Freeze { target, .. }
            | Self::PowerLoss { target }
            | Self::HostCopy { target }
            | Self::HalfOpen { target, .. }
            | Self::LogStall { target }
            | Self::Older { target, .. }
            | Self::ReplaceHost { target, .. }
            | Self::ClockRate { target, .. }
            | Self::ClockJump { target, .. }
            | Self::Install { target, .. }
            | Self::Disk { target, .. }
            | Self::Sockets { target, .. }
            | Self::Postgres { target, .. } => vec![*target],
            Self::Request { request, .. } => request.target().into_iter().collect(),
        }
    }

    /// The host that the fault adds to the cluster, and whether it becomes a witness.
    #[must_use]
    pub fn joining(&self) -> Option<(NodeId, bool)> {
        if let Self::Request { request: ClusterRequest::Add { node, witness }, .. } = self {
            return Some((*node, *witness));
        }
        if let Self::ReplaceHost { node, .. } = self { Some((*node, false)) } else { None }
    }

    /// Whether the fault has no end, so that its event has no `for`.
    pub(super) fn happens_once(&self) -> bool {
        matches!(self, Self::Postgres { flaw, .. } if flaw.happens_once())
            || matches!(
                self,
                Self::ClockJump { .. }
                    | Self::Install { .. }
                    | Self::Older { whole_host: false, .. }
                    | Self::HalfOpen { .. }
                    | Self::Request { .. }
            )
    }

    /// Whether it is over as soon as it has happened. A killed server is restarted by its node.
    #[must_use]
    pub fn is_momentary(&self) -> bool {
        self.happens_once() || matches!(self, Self::Crash { process: Process::Postgres, .. })
    }

    /// Whether it has no symptom until an operation runs into it, or keeps recurring. No
    /// forecast can know about such a fault.
    #[must_use]
    pub fn is_unforeseeable(&self) -> bool {
        matches!(self, Self::Postgres { flaw, .. } if flaw.is_latent())
            || matches!(self, Self::CrashLoop { .. })
    }

    /// Whether the fault has no effect on a member without PostgreSQL.
    #[must_use]
    pub fn is_about_postgres(&self) -> bool {
        match self {
            Self::Crash { process, .. }
            | Self::CrashLoop { process, .. }
            | Self::Freeze { process, .. } => *process == Process::Postgres,
            Self::Older { whole_host, .. } => !whole_host,
            Self::Postgres { .. } => true,
            Self::Partition { .. }
            | Self::Firewall { .. }
            | Self::HalfOpen { .. }
            | Self::LogStall { .. }
            | Self::Link { .. }
            | Self::PowerLoss { .. }
            | Self::HostCopy { .. }
            | Self::ReplaceHost { .. }
            | Self::ClockRate { .. }
            | Self::ClockJump { .. }
            | Self::Install { .. }
            | Self::Disk { .. }
            | Self::Sockets { .. }
            | Self::Request { .. } => false,
        }
    }
}

impl Shape {
    fn targets(&self) -> Vec<Target> {
        match self {
            Self::Halves | Self::MajoritiesRing => Vec::new(),
            Self::Minority => vec![Target::Minority],
            Self::Isolate { target, .. } | Self::PeersOnly { target } => vec![*target],
            Self::OneWay { from, to } => vec![*from, *to],
            Self::Sides(sides) => sides.iter().flat_map(|side| side.members.clone()).collect(),
        }
    }
}

/// How a request must end.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Default,
    strum::Display,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Answer {
    /// It is carried out, once.
    Done,
    Refused,
    /// Any outcome is accepted.
    #[default]
    Any,
}

impl Fault {
    /// What happens, without the members that it hits.
    #[must_use]
    pub fn title(&self) -> String {
        match self {
            Self::Partition { ports: Ports::All, .. } => "partition".into(),
            Self::Partition { ports, .. } => format!("partition of {ports} traffic"),
            Self::Firewall { ports, refuses: true, .. } => {
                format!("firewall refuses {ports} connections")
            }
            Self::Firewall { ports, .. } => format!("firewall drops {ports} connections"),
            Self::HalfOpen { ports, .. } => format!("firewall forgets {ports} connections"),
            Self::LogStall { .. } => "stalled log reader".into(),
            Self::Link { flaw, .. } => flaw.to_string(),
            Self::Crash { process, .. } => format!("{process} crash"),
            Self::CrashLoop { process, period, .. } => {
                format!("{process} crash every {}", write_duration(*period))
            }
            Self::Freeze { process, with_clock: false, .. } => format!("{process} freeze"),
            Self::Freeze { process, .. } => format!("{process} freeze with its clock"),
            Self::PowerLoss { .. } => "power loss".into(),
            Self::HostCopy { .. } => "a clone of the host runs".into(),
            Self::Older { by, whole_host, .. } => {
                let what = if *whole_host { "host" } else { "data directory" };
                format!("{what} older by {}", write_duration(*by))
            }
            Self::ReplaceHost { node, .. } => format!("host destroyed and replaced by {node}"),
            Self::ClockRate { ppm, .. } => {
                let speed = if *ppm < 0 { "slow" } else { "fast" };
                format!("clock {} ppm too {speed}", ppm.unsigned_abs())
            }
            Self::Install { next: true, .. } => "update to the next release".into(),
            Self::Install { .. } => "back to the present release".into(),
            Self::ClockJump { by_ms, .. } => format!("wall clock jumps by {by_ms:+} ms"),
            Self::Disk { flaw, .. } => flaw.to_string(),
            Self::Postgres { flaw, .. } => flaw.to_string(),
            Self::Sockets { flaw, .. } => flaw.to_string(),
            Self::Request { request, .. } => format!("request: {request}"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.title())?;
        match (self, self.targets().as_slice()) {
            (Self::Partition { shape, .. }, _) => write!(f, " {shape}"),
            (Self::Link { links, .. }, _) => write!(f, " on {links}"),
            (Self::Firewall { from: None, to, .. }, _) => write!(f, " to {to}"),
            (Self::Firewall { from: Some(from), to, .. }, _) => write!(f, " from {from} to {to}"),
            (Self::Request { .. }, _) | (_, []) => Ok(()),
            (_, [target, ..]) => write!(f, ": {target}"),
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Halves => f.write_str("into two halves"),
            Self::Minority => f.write_str("of a minority"),
            Self::Isolate { target, clients: 0 } => write!(f, "of {target} from all others"),
            Self::Isolate { target, clients: 1 } => {
                write!(f, "of {target} with 1 client from all others")
            }
            Self::Isolate { target, clients } => {
                write!(f, "of {target} with {clients} clients from all others")
            }
            Self::MajoritiesRing => f.write_str("into overlapping majorities"),
            Self::OneWay { from, to } => write!(f, "one way, from {from} to {to}"),
            Self::PeersOnly { target } => write!(f, "of {target} from the other members only"),
            Self::Sides(sides) => write!(f, "between {}", sides.iter().format(" and ")),
        }
    }
}

impl fmt::Display for DiskFlaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slow { latency } => write!(f, "slow disk ({})", write_duration(*latency)),
            Self::Stall => f.write_str("stalled disk"),
            Self::BitFlips => f.write_str("flipped bits"),
            Self::Full => f.write_str("full disk"),
            Self::Errors { writes: true, syncs: true } => f.write_str("disk errors"),
            Self::Errors { writes: true, .. } => f.write_str("disk errors on writes"),
            Self::Errors { .. } => f.write_str("disk errors on syncs"),
        }
    }
}
