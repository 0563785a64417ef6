//! What the protocol knows about a PostgreSQL server: its observed state, the arguments of
//! operations, and their results.
//!
//! The operations themselves are the trait `Postgres` in `src/node/env/postgres.rs`.

mod details;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::control::UpgradePlan;
use crate::diagnostic;
use crate::diagnostic::{Diagnostic, ToDiagnostic};
use crate::ids::{ClusterId, CommandId, Epoch, Lsn, NodeId, SystemId, Timeline, WalPosition};

pub use details::{ArchiveState, ClientLimit, Details};

/// How long `observe` waits for the server. After that it reports [`Process::Hung`]. The limits of
/// the other operations are in `ha::agent::decide::limits`, which ends them with a stop.
pub const OBSERVE_TIMEOUT: Duration = Duration::from_millis(800);
/// How long `base_backup` and `rewind` wait for a source that sends nothing.
pub const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// A standby hears from a running primary at least this often.
///
/// Whether standbys still hear the primary's PostgreSQL is the second of the two signals that a
/// failover needs, so it must not depend on the primary's node. PostgreSQL itself is silent for
/// many seconds on an idle connection. The standby's node therefore sends it small queries.
pub const KEEPALIVE: Duration = Duration::from_millis(300);
/// PostgreSQL's `wal_sender_timeout`: after this silence the primary disconnects a standby, and its
/// replication slot is free for the next connection. Long enough for a network that loses packets.
pub const WAL_SENDER_TIMEOUT: Duration = Duration::from_millis(2_500);

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<T> {
    /// It is done, and as durable as the operation promises.
    Done(T),
    /// It was not done.
    Failed(PostgresError),
    /// It may have been done, completely or in part. The core observes the server before it decides
    /// what to do next.
    Unknown,
}

/// Why an operation failed.
///
/// `Display` gives the full text, for the log and for commands that run on the host. What leaves
/// the host is a [`Diagnostic`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PostgresError {
    /// The same operation may succeed later, for instance when the other server answers again.
    #[error("{}", .0.reveal())]
    Transient(Diagnostic),
    /// `pg_basebackup` ran and failed. The error is transient, but each attempt forces a checkpoint
    /// on the primary, so repeated failures get a longer backoff.
    #[error("{}", .0.reveal())]
    CopyFailed(Diagnostic),
    /// The same operation will always fail: the two histories have no common ancestor, the required
    /// WAL was removed, or the directory belongs to another cluster.
    #[error("{}", .0.reveal())]
    Permanent(Diagnostic),
    /// The operation may or may not have been done, for instance because its deadline passed.
    #[error("outcome unknown: {}", .0.reveal())]
    Unknown(Diagnostic),
}

impl ToDiagnostic for PostgresError {
    fn to_diagnostic(&self) -> Diagnostic {
        match self {
            Self::Transient(why) | Self::CopyFailed(why) | Self::Permanent(why) => why.clone(),
            Self::Unknown(why) => diagnostic!("outcome unknown: {}", why),
        }
    }
}

impl PostgresError {
    /// Whether the same operation may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Transient(_) | Self::CopyFailed(_) | Self::Unknown(_))
    }

    /// Whether the operation may have been done.
    #[must_use]
    pub fn outcome_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

/// The state of the server's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Process {
    /// There is no process.
    Down {
        /// Whether the server was shut down cleanly, according to its control file.
        clean: bool,
    },
    /// It recovers from its own WAL, or streams WAL that it needs to become consistent. It accepts
    /// no connections and cannot be promoted.
    Starting,
    /// It accepts connections.
    ///
    /// A standby without an upstream can also be up and still reject connections, because it has
    /// not yet heard from a primary which transactions are running. It can be promoted.
    Up,
    /// It is shutting down.
    Stopping,
    /// The process exists and did not answer within [`OBSERVE_TIMEOUT`].
    Hung,
}

impl Process {
    /// Whether there is no process.
    #[must_use]
    pub fn is_down(self) -> bool {
        matches!(self, Self::Down { .. })
    }

    /// What the server does instead of accepting connections; `None` if it is up.
    #[must_use]
    pub fn why_not_up(self) -> Option<&'static str> {
        match self {
            Self::Up => None,
            Self::Down { .. } => Some("PostgreSQL is down"),
            Self::Starting => Some("PostgreSQL is starting or recovering"),
            Self::Stopping => Some("PostgreSQL is shutting down"),
            Self::Hung => Some("PostgreSQL does not respond"),
        }
    }
}

/// Whether a server is a primary or a standby.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    /// It is not in recovery: it accepts writes.
    #[display("primary")]
    Primary,
    /// It is in recovery. A stopped server is a standby if its directory has `standby.signal`.
    #[display("standby")]
    Standby,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down { clean: true } => "shut down",
            Self::Down { clean: false } => "down",
            Self::Starting => "starting",
            Self::Up => "up",
            Self::Stopping => "stopping",
            Self::Hung => "hung",
        })
    }
}

/// One entry of a data directory's timeline history: where a timeline starts, and in which epoch it
/// was created.
///
/// PostgreSQL knows the timeline and its start; the epoch is recorded by the node. The epoch is
/// durable before the timeline exists. Every server that gets the timeline, by streaming, base
/// backup or rewind, gets its epoch as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimelineOrigin {
    /// The timeline.
    pub timeline: Timeline,
    /// The epoch in which a primary of this cluster created it. Zero if no primary of this cluster
    /// did, or if that is unknown. The control state has no timeline with epoch zero.
    pub epoch: Epoch,
    /// The LSN at which it starts, which is where it left the previous timeline.
    pub start_lsn: Lsn,
}

/// The timeline that a promotion in `epoch` creates on a server with this history.
///
/// Every epoch has its own number, so no two promotions of a cluster ever use the same one, and all
/// members can share one WAL archive. Timelines from before the cluster, which all members have in
/// common, come first.
#[must_use]
pub fn timeline_of_promotion(history: &[TimelineOrigin], epoch: Epoch) -> Timeline {
    let number = |epoch: Epoch| u32::try_from(epoch.0).unwrap_or(u32::MAX);
    let before = |origin: &TimelineOrigin| origin.timeline.0.saturating_sub(number(origin.epoch));
    let before_cluster = history.iter().map(before).max().unwrap_or_default();
    Timeline(before_cluster.saturating_add(number(epoch)))
}

/// The WAL receiver of a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalReceiver {
    /// The member that it streams from.
    pub upstream: NodeId,
    /// The epoch that is part of the name under which it connected.
    pub epoch: Epoch,
    /// The time since the upstream's PostgreSQL was last heard: by a message of the stream, or by
    /// an answer to one of this node's queries (see [`KEEPALIVE`]).
    pub silent_for: Duration,
    /// Where the upstream's WAL ended when it last said so; `None` before its first message.
    pub upstream_end: Option<Lsn>,
    /// Whether the upstream has reported that it is a standby itself. `false` if that is unknown.
    pub is_cascading: bool,
}

/// How far something is that takes long: a copy, a checkpoint, a shutdown, a recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// How many bytes were copied, or read and written, so far.
    pub done_bytes: u64,
    /// How many there are in total; `None` if that is not known.
    pub total_bytes: Option<u64>,
    /// Whether it waits for the disk, for example during a sync. No bytes are counted then. It is
    /// also set while a shutdown waits for the kernel to end processes.
    pub waits_for_disk: bool,
    /// A number that changes when a recovery or promotion goes on to another table. Syncing
    /// thousands of files moves no bytes. In a shutdown, it changes while large processes exit.
    pub open_tables: u64,
}

/// A standby that is connected to this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedStandby {
    /// The member.
    pub node: NodeId,
    /// The epoch that is part of the name under which it connected.
    pub epoch: Epoch,
    /// The flush LSN that it confirmed.
    pub flush_lsn: Lsn,
}

/// The value of `synchronous_standby_names`: `ANY confirmations (standbys)`.
///
/// The names in it contain an epoch, so a standby that connected in an earlier epoch does not
/// count. With zero confirmations, replication is asynchronous.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SyncStandbys {
    /// The epoch in the names.
    pub epoch: Epoch,
    /// How many of the standbys have to confirm a commit before it is acknowledged.
    pub confirmations: u32,
    /// The standbys whose confirmations count.
    pub standbys: BTreeSet<NodeId>,
}

/// In the syntax of `synchronous_standby_names`: "ANY 1 (n2, n3)".
impl fmt::Display for SyncStandbys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.confirmations == 0 {
            return f.write_str("none");
        }
        write!(f, "ANY {} ({})", self.confirmations, self.standbys.iter().format(", "))
    }
}

/// The server to copy, to rewind to, or to stream from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    /// The member: the primary, or a standby that passes its WAL on.
    pub node: NodeId,
    /// The address of its PostgreSQL.
    pub address: String,
    /// The current epoch. It becomes part of the name under which this server connects.
    pub epoch: Epoch,
}

/// How to start the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// As a primary. Clients cannot connect until `accept_clients`.
    Primary {
        /// The epoch in which this member was elected.
        epoch: Epoch,
        /// The synchronous standbys. They are in force before the first session exists.
        sync: SyncStandbys,
    },
    /// As a standby.
    Standby {
        /// The server to stream from once the WAL on the own disk is replayed. A directory that is
        /// not [`complete`](Observation::complete) cannot start without it. Any other directory
        /// can, and `follow` can be called later.
        upstream: Option<Upstream>,
    },
}

/// How to stop the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// PostgreSQL's fast shutdown: end all sessions, send all WAL to the connected standbys, write
    /// a checkpoint.
    Fast,
    /// Kill all processes. The next start has to recover.
    Immediate,
}

/// What a rewind removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindReport {
    /// The first LSN that only the rewound directory had.
    pub diverged_from: Lsn,
    /// The end of the WAL that only the rewound directory had. The WAL between the two was moved
    /// aside. Equal to `diverged_from` if there was nothing to rewind.
    pub diverged_to: Lsn,
}

/// Something that a client or a failover needs. The node tries it regularly, because an
/// observation uses an old session and writes nothing, and so cannot show that it works.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Check {
    /// Write and sync a small file on the disks with the data, the WAL and the node's state.
    #[display("write to the disk of PostgreSQL")]
    Disk,
    /// Open a new session with this host's server.
    #[display("log in to its own PostgreSQL")]
    OwnLogin,
    /// Open a new session with the server of this member, at this address.
    #[display("log in to PostgreSQL on {_0} ({_1})")]
    Login(NodeId, String),
}

/// Why a check failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CheckFailure {
    /// The answer was no: too many clients, a wrong password, too little free space. That is a
    /// sign of life, and a client can cause it, so it never causes a failover.
    #[error("{0}")]
    Refused(Diagnostic),
    /// The node gets in, but as primary this server would fail its clients. That is a sign of life.
    #[error("{0}")]
    Unfit(Diagnostic),
    /// A volume with tables has no room for new data. The server keeps answering queries.
    #[error("no space is left in {directory}")]
    Full {
        /// A directory on that volume.
        directory: String,
        /// Whether only a tablespace is affected, so that other tables can still grow.
        is_tablespace: bool,
    },
    /// No answer came, or one that shows a damaged server or disk.
    #[error("{0}")]
    Dead(Diagnostic),
}

impl ToDiagnostic for CheckFailure {
    fn to_diagnostic(&self) -> Diagnostic {
        match self {
            Self::Refused(why) | Self::Unfit(why) | Self::Dead(why) => why.clone(),
            Self::Full { .. } => Diagnostic::public(self),
        }
    }
}

impl CheckFailure {
    /// What a member cannot do if `check` fails in this way.
    #[must_use]
    pub fn sentence(&self, check: &Check) -> Diagnostic {
        match self {
            Self::Unfit(why) => diagnostic!("cannot serve as primary: {}", why),
            Self::Refused(_) | Self::Full { .. } | Self::Dead(_) => {
                diagnostic!("cannot {}: {}", Diagnostic::public(check), self)
            }
        }
    }
}

/// The space on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// How much of it PostgreSQL can still use.
    pub free_bytes: u64,
    /// Its size.
    pub size_bytes: u64,
}

impl DiskSpace {
    /// Inserts fail before the last byte is gone, because PostgreSQL extends a table by many pages
    /// at once, and the file system needs blocks for its own metadata.
    pub const FULL_BELOW_BYTES: u64 = 1 << 20;

    /// Whether less than a tenth is free.
    #[must_use]
    pub fn is_low(self) -> bool {
        self.free_bytes < self.size_bytes / 10
    }

    /// Whether tables can no longer grow.
    #[must_use]
    pub fn is_full(self) -> bool {
        self.free_bytes < Self::FULL_BELOW_BYTES
    }
}

/// Why a standby does not replay the WAL that it has.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplayHold {
    /// Somebody has called `pg_wal_replay_pause`, or a parameter is lower than on the primary.
    #[display("replay is paused")]
    Paused,
    /// `recovery_min_apply_delay` is set.
    #[display("recovery_min_apply_delay delays the replay")]
    Delayed,
    /// A query needs rows or locks that the replay would take away.
    #[display("replay waits for a query")]
    Query,
}

/// What only monitoring asks about a running server. The protocol does not use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerFacts {
    /// The version as a number, such as 150004 for 15.4.
    pub version: u32,
    /// When the server started, in milliseconds since 1970.
    pub started_ms: u64,
    /// When the last transaction that a standby has replayed was committed, in milliseconds since
    /// 1970; `None` on a primary, and if there was none since the start.
    pub replayed_ms: Option<u64>,
    /// Whether somebody has paused the replay of a standby.
    pub replay_paused: bool,
}

/// Why no server can be started on a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unusable {
    /// A rewind has begun with crash recovery, and ended before `pg_rewind` changed anything. The
    /// recovery has added WAL that no primary wrote, so the rewind has to be repeated.
    AwaitsRewind,
    /// `pg_upgrade` works on it, or was interrupted. [`UpgradeWork::KeepOld`] repairs it.
    InUpgrade,
    /// A file is damaged, or `pg_rewind` stopped halfway. Only a base backup helps. The history is
    /// unknown, and the system identifier is zero if that is unknown, too.
    Damaged(Diagnostic),
}

/// The data directory that a major upgrade has put beside the one in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecondDirectory {
    /// An empty one of the new version, for this request. It comes with the result of the check,
    /// which is `None` while that runs.
    Empty(CommandId, Option<Result<(), Diagnostic>>),
    /// What is left of an attempt. It is never used.
    Unfinished,
    /// The old version's directory. It shares its table files with the new one, which is in use.
    Old,
}

/// What a major upgrade does on one member. Each step is durable when it returns.
#[derive(Clone, Debug, Display, PartialEq, Eq)]
pub enum UpgradeWork {
    /// Begins to create and check a [`SecondDirectory::Empty`], and returns. The server runs on.
    #[display("checking PostgreSQL {}", plan.to)]
    Check {
        /// The ID of the request.
        id: CommandId,
        /// The request.
        plan: UpgradePlan,
        /// Whether this member will take a base backup.
        copies: bool,
    },
    /// Runs `pg_upgrade` on a stopped primary of this cluster, and puts the result in use as a
    /// standby. Its first timeline belongs to the epoch that has ended.
    #[display("running pg_upgrade")]
    Convert {
        /// The cluster.
        cluster: ClusterId,
        /// The request.
        plan: UpgradePlan,
        /// Whether it fails unless standbys can relink.
        needs_standbys: bool,
    },
    /// Makes the database with this identifier from a member's catalogs and the own table files,
    /// and puts it in use. It fails for good unless the server stopped at the right checkpoint.
    #[display("fetching the new version's catalogs from {}", _0.node)]
    Relink(Upstream, SystemId),
    /// Deletes the new directory. If that one is in use, its server has to be down.
    #[display("deleting the new version's data directory")]
    KeepOld,
    /// Deletes the old directory.
    #[display("deleting the old version's data directory")]
    KeepNew,
}

/// The state of the server and its data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The system identifier of the database; `None` if the data directory is empty.
    pub system_id: Option<SystemId>,
    /// The cluster whose node ran `initdb` for this database; `None` if no node did.
    pub created_by: Option<ClusterId>,
    /// Whether `pg_replica adopt` has prepared the directory. A base backup inherits this.
    pub is_adopted: bool,
    /// Why no server can be started on the directory; `None` if one can, or runs. An unusable
    /// directory has no `flush_lsn`.
    pub unusable: Option<Unusable>,
    /// `None` unless a major upgrade has made one.
    pub second_directory: Option<SecondDirectory>,
    /// Whether a server was ever started in the directory. If not, it holds only what `initdb`
    /// created, and no user data.
    pub ever_started: bool,
    /// The process.
    pub process: Process,
    /// Primary or standby.
    pub side: Side,
    /// The epoch of a promotion that was requested and is not finished. The server becomes a
    /// primary when it has replayed its WAL, even if the node that asked for it is dead.
    pub promoting: Option<Epoch>,
    /// The timelines of the directory, oldest first.
    pub history: Vec<TimelineOrigin>,
    /// Whether the directory has all the WAL that it needs to become consistent. After a rewind it
    /// has not, until it has streamed the WAL that the source wrote during the rewind.
    pub complete: bool,
    /// Whether the directory was restored from a backup or adopted without the last commits, and
    /// has not caught up with a primary since. Commits that it had confirmed may be missing.
    pub restored: bool,
    /// The flush LSN: the end of the last whole record on this disk.
    ///
    /// `None` if only a recovery can tell: while the server is starting, while it is down (unless
    /// it was a primary and was shut down cleanly), and while a standby still replays the WAL that
    /// it had when it started. A value that is too small could lose commits in an election; `None`
    /// only costs time.
    pub flush_lsn: Option<Lsn>,
    /// The replay LSN. On a primary it equals `flush_lsn`.
    pub replay_lsn: Option<Lsn>,
    /// Why a standby does not replay; `None` if nothing holds the replay up.
    pub replay_hold: Option<ReplayHold>,
    /// Whether a session of a primary waits until WAL is written or synced.
    pub waits_for_wal_disk: bool,
    /// The names of the users' replication slots: originals on a primary, copies on a standby.
    pub user_slots: BTreeSet<String>,
    /// Whether the server is starting and its configuration names an upstream.
    pub awaits_upstream: bool,
    /// The WAL receiver; `None` if there is none.
    pub receiver: Option<WalReceiver>,
    /// Why the upstream will never stream to this server, in the upstream's words: the required WAL
    /// was removed, or this server's position is not in the upstream's history. A base backup
    /// helps. It is public, because only a fixed list of messages about WAL qualifies.
    ///
    /// `None` while it streams, and while waiting may help: the upstream cannot be reached, is
    /// starting, or is not a primary.
    pub stream_refusal: Option<String>,
    /// The standbys that are connected to this server.
    pub attached_standbys: Vec<AttachedStandby>,
    /// The synchronous standbys in force: every commit really waits for them.
    pub sync: SyncStandbys,
    /// Whether clients can connect.
    pub accepts_clients: bool,
    /// The cluster's parameters that `set_parameters` set last.
    pub parameters: BTreeMap<String, String>,
    /// Whether the last checkpoint that the node began is still in progress.
    pub checkpointing: bool,
    /// The progress of a copy, rewind, checkpoint, start or shutdown; `None` if none of these is
    /// running, or if its progress is unknown.
    pub progress: Option<Progress>,
    /// What `status` shows besides.
    pub details: Details,
    /// More about the running server; `None` if it does not answer.
    pub server: Option<ServerFacts>,
}

impl Observation {
    /// The observation of an empty data directory.
    #[must_use]
    pub fn of_empty_directory() -> Self {
        Self {
            system_id: None,
            created_by: None,
            is_adopted: false,
            unusable: None,
            second_directory: None,
            ever_started: false,
            process: Process::Down { clean: true },
            side: Side::Standby,
            promoting: None,
            history: Vec::new(),
            complete: true,
            restored: false,
            flush_lsn: None,
            replay_lsn: None,
            replay_hold: None,
            waits_for_wal_disk: false,
            user_slots: BTreeSet::new(),
            awaits_upstream: false,
            receiver: None,
            stream_refusal: None,
            attached_standbys: Vec::new(),
            sync: SyncStandbys::default(),
            accepts_clients: false,
            parameters: BTreeMap::new(),
            checkpointing: false,
            progress: None,
            details: Details::default(),
            server: None,
        }
    }

    /// The observation of a directory that only a base backup repairs.
    #[must_use]
    pub fn of_damaged_directory(system_id: SystemId, why: Diagnostic) -> Self {
        Self {
            system_id: Some(system_id),
            unusable: Some(Unusable::Damaged(why)),
            ever_started: true,
            process: Process::Down { clean: false },
            ..Self::of_empty_directory()
        }
    }

    /// What is damaged in the directory; `None` if nothing is.
    #[must_use]
    pub fn damage(&self) -> Option<&Diagnostic> {
        match &self.unusable {
            Some(Unusable::Damaged(why)) => Some(why),
            Some(Unusable::AwaitsRewind | Unusable::InUpgrade) | None => None,
        }
    }

    /// Whether the directory has a database on which a server can be started.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.system_id.is_some() && self.unusable.is_none()
    }

    /// The end of the WAL on this disk; `None` if only a recovery can tell, if a promotion is about
    /// to change it, or if the directory was restored and lacks commits.
    #[must_use]
    pub fn position(&self) -> Option<WalPosition> {
        if self.promoting.is_some() || self.restored {
            return None;
        }
        let last = self.history.last()?;
        Some(WalPosition { epoch: last.epoch, timeline: last.timeline, flush_lsn: self.flush_lsn? })
    }

    /// How far this server has replayed its WAL, also during a promotion.
    #[must_use]
    pub fn replay_position(&self) -> Option<WalPosition> {
        let last = self.history.last()?;
        Some(WalPosition {
            epoch: last.epoch,
            timeline: last.timeline,
            flush_lsn: self.replay_lsn?,
        })
    }

    /// Whether this server can acknowledge commits now, or after a promotion that was requested.
    #[must_use]
    pub fn may_write(&self) -> bool {
        let writes = self.side == Side::Primary || self.promoting.is_some();
        writes && !self.process.is_down()
    }
}
