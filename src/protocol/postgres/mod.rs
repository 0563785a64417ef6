//! The protocol's view of a PostgreSQL server: its observed state, and the arguments and results of
//! operations on it.
//!
//! The operations themselves are defined by the `Postgres` trait in `src/node/env/postgres.rs`.

mod details;
mod error;
mod port_activity;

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
pub use error::PostgresError;
pub use port_activity::PortActivity;

/// How long `observe` waits for the server before reporting [`Process::Hung`]. For all other
/// operations, the agent enforces the timeout by stopping the server (`ha::agent::decide::limits`).
pub const OBSERVE_TIMEOUT: Duration = Duration::from_millis(800);
/// How long `base_backup` and `rewind` wait for data from an unresponsive source.
pub const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// A standby contacts a running primary at least this often.
///
/// A failover requires two signals: the primary's node is unresponsive, and no standby can reach
/// the primary's PostgreSQL server. The second signal must be independent of the primary's node. An
/// idle replication connection can be silent for many seconds, so the standby's node probes the
/// primary with small queries.
pub const KEEPALIVE: Duration = Duration::from_millis(300);

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<T> {
    /// The operation succeeded, and any changes that must be durable are on disk.
    Done(T),
    /// The operation did not take effect.
    Failed(PostgresError),
    /// The operation may have taken effect, fully or partially. The core observes the server before
    /// deciding what to do next.
    Unknown,
}

/// The state of the server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Process {
    /// The server is not running.
    Down {
        /// Whether the server was shut down cleanly, according to its control file.
        clean: bool,
    },
    /// The server is replaying local WAL, or streaming the WAL it needs to become consistent. It
    /// cannot accept connections or be promoted yet.
    Starting,
    /// The server is accepting connections.
    ///
    /// A standby that has no upstream may still be rejecting connections because it has not
    /// received a snapshot of running transactions. Such a standby can be promoted, so it is also
    /// reported as `Up`.
    Up,
    /// The server is shutting down.
    Stopping,
    /// The process exists but did not respond within [`OBSERVE_TIMEOUT`].
    Hung,
}

impl Process {
    /// Whether the server has exited, cleanly or not.
    #[must_use]
    pub fn is_down(self) -> bool {
        matches!(self, Self::Down { .. })
    }

    /// Explains why the server is not accepting connections; `None` if it is up.
    #[must_use]
    pub fn why_not_up(self) -> Option<&'static str> {
        match self {
            Self::Up => None,
            Self::Down { .. } => Some("PostgreSQL is down"),
            Self::Starting => Some("PostgreSQL is starting or recovering"),
            Self::Stopping => Some("PostgreSQL is shutting down"),
            Self::Hung => Some("PostgreSQL is not responding"),
        }
    }
}

/// Whether a server is a primary or a standby.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerRole {
    /// The server is not in recovery, so it accepts writes.
    #[display("primary")]
    Primary,
    /// The server is in recovery, or is stopped and has a `standby.signal` file.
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

/// An entry in a data directory's timeline history. It records where a timeline starts and the
/// epoch in which the timeline was created.
///
/// PostgreSQL records the timeline ID and start LSN. The node records the epoch, and makes it
/// durable before the timeline is created. Any server that receives the timeline, whether by
/// streaming, base backup or rewind, also receives its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimelineOrigin {
    /// PostgreSQL's timeline ID.
    pub timeline: Timeline,
    /// The epoch in which this cluster created the timeline. Zero means that the timeline was
    /// created outside the cluster or that its origin is unknown. The control state never records a
    /// promotion with epoch zero.
    pub epoch: Epoch,
    /// The LSN at which the timeline branched off from its parent.
    pub start_lsn: Lsn,
}

/// Computes the timeline ID for a promotion in `epoch`, given the server's timeline history.
///
/// Each epoch maps to a distinct timeline ID, so promotions never collide and all members can share
/// one WAL archive. The ID is the epoch plus an offset. The offset accounts for timelines that
/// predate the cluster, and is the same on every member. For example, suppose that a database was
/// adopted on timeline 7. A promotion in epoch 3 then creates timeline 10, whether or not the
/// previous promotion completed.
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
    /// The member that the standby is streaming from.
    pub upstream: NodeId,
    /// The epoch in the connection's `application_name`.
    pub epoch: Epoch,
    /// Time since the last contact with the upstream server. Both replication messages and
    /// responses to this node's probes reset the timer (see [`KEEPALIVE`]).
    pub silent_for: Duration,
    /// The end of WAL last reported by the upstream; `None` until its first message arrives.
    pub upstream_end: Option<Lsn>,
    /// Whether the upstream is known to be a standby itself, or a primary without a lease.
    pub upstream_is_read_only: bool,
    /// See [`Upstream::is_forwarded`].
    pub is_forwarded: bool,
    /// Whether the process has been suspended, for example with SIGSTOP.
    pub is_stuck: bool,
}

/// The progress of a long-running operation, such as a copy, checkpoint, shutdown or recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Bytes copied, or read and written, so far.
    pub done_bytes: u64,
    /// The expected total, if known.
    pub total_bytes: Option<u64>,
    /// Whether the operation is waiting for the disk, for example in an fsync. The byte count does
    /// not increase during such a wait. This flag is also set while a shutdown is waiting for the
    /// kernel to tear down processes.
    pub waits_for_disk: bool,
    /// A value that changes whenever a recovery or promotion moves on to another table. This lets
    /// us detect progress while the server is syncing thousands of files, which does not increase
    /// the byte count. During a shutdown, the value changes while large processes are exiting.
    pub open_tables: u64,
}

/// A standby that is connected to this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedStandby {
    /// The member that runs the standby.
    pub node: NodeId,
    /// The epoch in the standby's `application_name`.
    pub epoch: Epoch,
    /// The flush LSN that the standby has confirmed.
    pub flush_lsn: Lsn,
}

/// The value of `synchronous_standby_names`: `ANY confirmations (standbys)`.
///
/// The standby names include the epoch, so a standby that connected in an earlier epoch cannot
/// confirm commits. Zero confirmations means asynchronous replication.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SyncStandbys {
    /// The epoch included in the standby names.
    pub epoch: Epoch,
    /// How many of the standbys have to confirm a commit before it is acknowledged.
    pub confirmations: u32,
    /// The standbys that can confirm commits.
    pub standbys: BTreeSet<NodeId>,
}

/// Uses the syntax of `synchronous_standby_names`: "ANY 1 (n2, n3)".
impl fmt::Display for SyncStandbys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.confirmations == 0 {
            return f.write_str("none");
        }
        write!(f, "ANY {} ({})", self.confirmations, self.standbys.iter().format(", "))
    }
}

/// The source server for a base backup, a rewind or streaming replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    /// The primary, or a cascading standby.
    pub node: NodeId,
    /// The upstream's PostgreSQL address.
    pub address: String,
    /// The current epoch, which this server includes in its `application_name`.
    pub epoch: Epoch,
    /// Whether to stream through the two members' nodes, because `address` cannot be reached.
    pub is_forwarded: bool,
    /// The upstream drops the connection, and so frees the replication slot, if the standby does
    /// not reply for this long. The standby reconnects if its packets are not acknowledged for this
    /// long. Neither depends on how long a WAL message takes, so a slow link stays connected.
    pub timeout: Duration,
}

/// How to start the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// Start as a primary. Clients cannot connect until `accept_clients` is called.
    Primary {
        /// The epoch in which this member was elected.
        epoch: Epoch,
        /// The synchronous standbys, which take effect before the first session starts.
        sync: SyncStandbys,
    },
    /// Start in recovery.
    Standby {
        /// The server to stream from after replaying the local WAL. Required if the directory is
        /// not [`complete`](Observation::complete); otherwise the upstream can be set later with
        /// `follow`.
        upstream: Option<Upstream>,
    },
}

/// How to stop the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// PostgreSQL's fast shutdown, which terminates all sessions, writes a checkpoint, and sends
    /// all WAL to the connected standbys.
    Fast,
    /// Kill all processes, which forces crash recovery at the next start.
    Immediate,
}

/// The range of diverged WAL that a rewind removed from the data directory. A copy of this WAL is
/// retained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindReport {
    /// The start of the diverged WAL.
    pub diverged_from: Lsn,
    /// The end of the diverged WAL. Equal to `diverged_from` if there was nothing to rewind.
    pub diverged_to: Lsn,
}

/// A periodic test of whether disk writes and logins still work. Clients and failovers depend on
/// both. Ordinary observations are not enough, because they never open a new session or write to
/// disk.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Check {
    /// Write and sync a small file on the volumes that hold the data, the WAL and the node's state.
    #[display("write to PostgreSQL's disk")]
    Disk,
    /// Open a new session on the local server.
    #[display("log in to its own PostgreSQL server")]
    OwnLogin,
    /// Open a new session on another member's server, at the given address.
    #[display("log in to PostgreSQL on {_0} ({_1})")]
    Login(NodeId, String),
}

/// Why a check failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CheckFailure {
    /// The check was explicitly rejected, for example because of too many clients, a wrong password
    /// or low disk space. A rejection never triggers a failover, because it shows that the server
    /// is alive, and because a client could cause one deliberately.
    #[error("{0}")]
    Refused(Diagnostic),
    /// The server is alive and the node can log in, but the server would be unable to serve clients
    /// as the primary.
    #[error("{0}")]
    Unfit(Diagnostic),
    /// A volume that holds tables is full. The server still responds to queries.
    #[error("no space is left in {directory}")]
    Full {
        /// A directory on the full volume.
        directory: String,
        /// Whether only a tablespace is affected, so that other tables can still grow.
        is_tablespace: bool,
    },
    /// The check either got no response or failed with an error that indicates a broken server or
    /// disk.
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
    /// Describes why `check` failed. The text is worded so that it can follow the member's name.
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

/// Free and total space on a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// The space available to PostgreSQL.
    pub free_bytes: u64,
    /// The total capacity.
    pub size_bytes: u64,
}

impl DiskSpace {
    /// A volume with less free space than this is considered full. Inserts start failing before
    /// free space reaches zero, because PostgreSQL extends a table by many pages at once and the
    /// file system needs room for metadata.
    pub const FULL_BELOW_BYTES: u64 = 1 << 20;

    /// Whether less than 10% is free.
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

/// Why a standby is not replaying the WAL it has received.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplayHold {
    /// `pg_wal_replay_pause` was called, or a parameter is set lower than on the primary.
    #[display("replay is paused")]
    Paused,
    /// `recovery_min_apply_delay` is set.
    #[display("replay is delayed by recovery_min_apply_delay")]
    Delayed,
    /// A running query conflicts with recovery.
    #[display("replay is blocked by a query")]
    Query,
}

/// Information about a running server. Used only for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerFacts {
    /// The version as a number, such as 150004 for 15.4.
    pub version: u32,
    /// When the server started, in milliseconds since 1970.
    pub started_ms: u64,
    /// Commit time of the last replayed transaction, in milliseconds since 1970. This is `None` on
    /// a primary, or if no transaction has been replayed since startup.
    pub replayed_ms: Option<u64>,
    /// Whether WAL replay is paused.
    pub replay_paused: bool,
}

/// Why PostgreSQL cannot be started on a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unusable {
    /// A rewind ran crash recovery but was interrupted before `pg_rewind` changed anything. Crash
    /// recovery has written WAL that is not part of any primary's history, so the rewind must be
    /// repeated.
    AwaitsRewind,
    /// `pg_upgrade` is running or was interrupted. [`UpgradeWork::KeepOld`] repairs the directory.
    InUpgrade,
    /// A file is corrupt or `pg_rewind` stopped partway, so a new base backup is required. The
    /// timeline history is unknown, and the system identifier is reported as zero if it cannot be
    /// read.
    Damaged(Diagnostic),
}

/// The additional data directory that exists during a major upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecondDirectory {
    /// An empty data directory for the new version. The fields are the upgrade request's ID and the
    /// result of the pre-upgrade check. The result is `None` while the check is running.
    Empty(CommandId, Option<Result<(), Diagnostic>>),
    /// A directory left over from an earlier attempt. It is never used.
    Unfinished,
    /// The old version's directory. The new directory is now active, and the two share their table
    /// files.
    Old,
}

/// A step of a major upgrade on one member. Each step syncs its changes to disk before it
/// completes.
#[derive(Clone, Debug, Display, PartialEq, Eq)]
pub enum UpgradeWork {
    /// Starts a background task that creates and checks a [`SecondDirectory::Empty`]. The server
    /// keeps running in the meantime.
    #[display("checking PostgreSQL {}", plan.to)]
    Check {
        /// The ID of the upgrade request.
        id: CommandId,
        /// The target version and options.
        plan: UpgradePlan,
        /// Whether this member will take a base backup.
        copies: bool,
    },
    /// Runs `pg_upgrade` on the stopped primary and installs the result as a standby's data
    /// directory. The first timeline of the new database is assigned to the epoch that has just
    /// ended.
    #[display("running pg_upgrade")]
    Convert {
        /// The cluster that owns the database.
        cluster: ClusterId,
        /// The target version and options.
        plan: UpgradePlan,
        /// Whether the standbys must be able to relink for this step to succeed.
        needs_standbys: bool,
    },
    /// Builds and installs the upgraded database from the upstream's catalogs and the local table
    /// files. This step fails permanently if the standby did not stop at the primary's shutdown
    /// checkpoint.
    #[display("fetching the new version's catalogs from {}", _0.node)]
    Relink(Upstream, SystemId),
    /// Deletes the new directory. If it is the active directory, PostgreSQL must be stopped first.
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
    /// The cluster that created this database with `initdb`; `None` if the database was not created
    /// by pg_replica.
    pub created_by: Option<ClusterId>,
    /// Whether `pg_replica adopt` has prepared the directory. A base backup inherits this flag.
    pub is_adopted: bool,
    /// The problem, if any, that prevents PostgreSQL from starting on this directory. An unusable
    /// directory has no `flush_lsn`.
    pub unusable: Option<Unusable>,
    /// The additional directory created by a major upgrade, if any.
    pub second_directory: Option<SecondDirectory>,
    /// Whether PostgreSQL has ever been started on the directory. If not, the directory is fresh
    /// from `initdb` and holds no user data.
    pub ever_started: bool,
    /// Whether the server is running and responding.
    pub process: Process,
    /// Whether the server is a primary or a standby.
    pub role: ServerRole,
    /// The epoch of a pending promotion. The server will become a primary as soon as it has
    /// replayed its WAL, even if the node that requested the promotion has died.
    pub promoting: Option<Epoch>,
    /// The directory's timeline history, oldest first.
    pub history: Vec<TimelineOrigin>,
    /// Whether the directory has all the WAL it needs to reach consistency. After a rewind, this is
    /// false until the server has streamed the WAL that the source wrote during the rewind.
    pub complete: bool,
    /// Whether the directory may be missing commits that this member previously confirmed. The flag
    /// is set when the directory is restored from a backup or adopted without the latest commits.
    /// It is cleared once the member has caught up with a primary.
    pub restored: bool,
    /// The end of the last complete WAL record on disk.
    ///
    /// `None` if the position cannot be determined without recovery. The position is unknown while
    /// the server is starting, or while a standby is still replaying the WAL it had at startup. It
    /// is also unknown for a stopped server, unless that server was a primary that shut down
    /// cleanly. Underreporting the position could cause data loss in a failover, whereas `None`
    /// only delays the election.
    pub flush_lsn: Option<Lsn>,
    /// The replay LSN. On a primary it equals `flush_lsn`.
    pub replay_lsn: Option<Lsn>,
    /// What is blocking WAL replay on a standby, if anything.
    pub replay_hold: Option<ReplayHold>,
    /// Whether any session on the primary is waiting for a WAL write or sync.
    pub waits_for_wal_disk: bool,
    /// How many transactions the primary's clients have committed through the PostgreSQL port since
    /// the server started. Read-only transactions and the nodes' own sessions are not counted.
    pub client_commits: u64,
    /// I14: the end of the last commit that a client of this primary may know of. Before the first
    /// commit, this is the end of the WAL that the primary started with.
    pub last_commit_lsn: Option<Lsn>,
    /// Whether the commit fence holds back commits for the rest of the epoch, so that
    /// `last_commit_lsn` is final.
    pub has_stopped_commits: bool,
    /// What the server has heard from other hosts.
    pub port: PortActivity,
    /// The names of user-created replication slots. On a standby, these are the copies of the
    /// primary's slots.
    pub user_slots: BTreeSet<String>,
    /// Whether the server is starting up with an upstream configured.
    pub awaits_upstream: bool,
    /// The WAL receiver, if one is running.
    pub receiver: Option<WalReceiver>,
    /// The upstream's error message if streaming is permanently impossible. This happens when the
    /// required WAL has been removed, or when this server's position is not in the upstream's
    /// history. The remedy is a new base backup. The text is safe to make public, because only a
    /// fixed list of WAL-related messages is recognized.
    ///
    /// This is `None` while the server is streaming, and also when the problem may be temporary.
    /// For example, the upstream may be unreachable, still starting, or not a primary.
    pub stream_refusal: Option<String>,
    /// The standbys that are connected to this server.
    pub attached_standbys: Vec<AttachedStandby>,
    /// The synchronous standbys that commits are actually waiting for.
    pub sync: SyncStandbys,
    /// Whether clients can connect.
    pub accepts_clients: bool,
    /// The cluster parameters most recently applied by `set_parameters`.
    pub parameters: BTreeMap<String, String>,
    /// Whether a checkpoint requested by the node is still in progress.
    pub checkpointing: bool,
    /// The progress of a copy, rewind, checkpoint, start or shutdown; `None` if none of these is
    /// running, or if its progress is unknown.
    pub progress: Option<Progress>,
    /// Additional information for `status`.
    pub details: Details,
    /// Monitoring data; `None` if the server is not responding.
    pub server: Option<ServerFacts>,
}

impl Observation {
    /// Creates an observation for an empty data directory.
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
            role: ServerRole::Standby,
            promoting: None,
            history: Vec::new(),
            complete: true,
            restored: false,
            flush_lsn: None,
            replay_lsn: None,
            replay_hold: None,
            waits_for_wal_disk: false,
            client_commits: 0,
            last_commit_lsn: None,
            has_stopped_commits: false,
            port: PortActivity::default(),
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

    /// Creates an observation for a damaged directory, which must be replaced with a base backup.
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

    /// Describes the damage to the directory, if any.
    #[must_use]
    pub fn damage(&self) -> Option<&Diagnostic> {
        match &self.unusable {
            Some(Unusable::Damaged(why)) => Some(why),
            Some(Unusable::AwaitsRewind | Unusable::InUpgrade) | None => None,
        }
    }

    /// Whether the directory holds a database that can be started.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.system_id.is_some() && self.unusable.is_none()
    }

    /// The end of the local WAL. Returns `None` if the position cannot be determined without
    /// recovery, or is about to change because of a pending promotion. Also returns `None` for a
    /// restored directory that is missing commits.
    #[must_use]
    pub fn position(&self) -> Option<WalPosition> {
        if self.promoting.is_some() || self.restored {
            return None;
        }
        let last = self.history.last()?;
        Some(WalPosition { epoch: last.epoch, timeline: last.timeline, flush_lsn: self.flush_lsn? })
    }

    /// How far the server has replayed. Unlike [`Self::position`], this is available during a
    /// promotion.
    #[must_use]
    pub fn replay_position(&self) -> Option<WalPosition> {
        let last = self.history.last()?;
        Some(WalPosition {
            epoch: last.epoch,
            timeline: last.timeline,
            flush_lsn: self.replay_lsn?,
        })
    }

    /// The WAL receiver, unless it is stuck.
    #[must_use]
    pub fn running_receiver(&self) -> Option<WalReceiver> {
        self.receiver.filter(|receiver| !receiver.is_stuck)
    }

    /// Whether the server can acknowledge commits, or will be able to once a pending promotion
    /// completes.
    #[must_use]
    pub fn may_write(&self) -> bool {
        let writes = self.role == ServerRole::Primary || self.promoting.is_some();
        writes && !self.process.is_down()
    }
}
