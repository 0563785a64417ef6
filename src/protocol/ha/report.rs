//! The status report that each member sends to the Raft leader several times per second.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::control::{EndReason, Release, Timing};
use crate::diagnostic;
use crate::diagnostic::{Diagnostic, ToDiagnostic};
use crate::health::{Finding, HealthCode};
use crate::ids::{ClusterId, CommandId, Epoch, Lsn, NodeId, SystemId, UnixTime, WalPosition};
use crate::postgres::{
    AttachedStandby, Check, CheckFailure, Details, DiskSpace, PortActivity, Process, Progress,
    ReplayHold, ServerRole, SyncStandbys, TimelineOrigin,
};

/// Number of consecutive heartbeats that may be lost before a member is considered dead.
const HEARTBEATS_LOST_MAX: u32 = 4;
/// A member must be silent for at least this long to be considered dead, regardless of the
/// heartbeat interval.
const REPORT_LIMIT_MIN: Duration = Duration::from_secs(1);

/// How long a member is considered alive after its last report.
#[must_use]
pub fn report_limit(timing: &Timing) -> Duration {
    let heartbeat = Duration::from_millis(timing.heartbeat_ms);
    (heartbeat * (HEARTBEATS_LOST_MAX + 1)).max(REPORT_LIMIT_MIN)
}

/// A standby's WAL receiver. Times are relative, because clocks differ between hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiverReport {
    /// The member that the standby is streaming from.
    pub upstream: NodeId,
    /// The epoch in the connection's `application_name`.
    pub epoch: Epoch,
    /// Time since the last contact with the upstream.
    pub silent_ms: u64,
    /// Whether the WAL comes through the upstream's node rather than its PostgreSQL port.
    pub is_forwarded: bool,
}

/// The state of the connections that one member opens to another member's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkState {
    /// The other member responds in time.
    Up {
        /// The mean response time, including retransmissions.
        round_trip_ms: u64,
    },
    /// The other member responds, but too slowly for this member's Raft timeouts.
    TooSlow {
        /// The shortest recent response time.
        round_trip_ms: u64,
    },
    /// Many responses are late or missing, usually because of packet loss.
    Lossy,
    /// The other member does not respond.
    Down,
}

impl LinkState {
    /// The measured round trip, or zero if the link is too unreliable to have one.
    #[must_use]
    pub fn round_trip(self) -> Duration {
        match self {
            Self::Up { round_trip_ms } | Self::TooSlow { round_trip_ms } => {
                Duration::from_millis(round_trip_ms)
            }
            Self::Lossy | Self::Down => Duration::ZERO,
        }
    }
}

/// The operation that a node is currently performing on its PostgreSQL server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// A description, such as "taking a base backup".
    pub what: String,
    /// How long the operation has been running.
    pub for_ms: u64,
    /// The operation's progress, if it can be determined.
    pub progress: Option<Progress>,
}

/// A check whose latest attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{}", failure.sentence(check))]
pub struct FailedCheck {
    /// The check that was run.
    pub check: Check,
    /// Why the check failed.
    pub failure: CheckFailure,
    /// Time since the check last got a response, or else since its first attempt.
    pub silent_ms: u64,
    /// Whether the check has ever got a response since this member's server started.
    pub was_answered: bool,
}

impl FailedCheck {
    /// Converts a failed local check to a finding for `status`.
    #[must_use]
    pub fn finding(&self, member: NodeId) -> Finding {
        let code = match (&self.check, &self.failure) {
            (Check::Disk, CheckFailure::Dead(_)) => HealthCode::DiskFailing,
            (Check::Disk, _) => HealthCode::DiskFull,
            (_, CheckFailure::Unfit(_)) => HealthCode::MemberUnfit,
            _ => HealthCode::LoginFailing,
        };
        code.quoting(member, diagnostic!("it {}", self.failure.sentence(&self.check)))
    }
}

/// A member's report about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The reporting member.
    pub node: NodeId,
    /// The version of the control state that the member has applied. Versions never decrease, so a
    /// lower version identifies an outdated report.
    pub version: u64,
    /// Whether the node has made its first observation of PostgreSQL. Until it has, the fields
    /// below may wrongly describe the data directory as empty.
    pub observed: bool,
    /// The database's system identifier; `None` if the data directory is empty.
    pub system_id: Option<SystemId>,
    /// The cluster that created this database with `initdb`; `None` if the database was created
    /// some other way.
    pub created_by: Option<ClusterId>,
    /// Whether this member can become the first primary when the cluster adopts an existing
    /// database.
    pub may_be_first: bool,
    /// The upgrade request's ID, once this member has passed the pre-upgrade check.
    pub checked_upgrade: Option<CommandId>,
    /// The state of the PostgreSQL process.
    pub process: Process,
    /// Whether PostgreSQL is in recovery.
    pub role: ServerRole,
    /// The latest timeline in the data directory.
    pub origin: Option<TimelineOrigin>,
    /// The end of the local WAL; `None` if it cannot be determined without crash recovery.
    pub position: Option<WalPosition>,
    /// L6: whether we are certain that the member has not lost any WAL that it wrote or confirmed.
    /// After the node restarts, this becomes true once the member has caught up with a primary.
    pub has_caught_up: bool,
    /// How far the WAL has been replayed.
    pub replay_lsn: Option<WalPosition>,
    /// What is blocking WAL replay, if anything.
    pub replay_hold: Option<ReplayHold>,
    /// Whether replay has been stalled for several seconds for no known reason.
    pub is_replay_stalled: bool,
    /// The recent rate at which WAL has been arriving, in bytes per second, if known.
    pub receive_speed: Option<u64>,
    /// The recent replay rate in bytes per second; `None` unless replay is running at full speed.
    pub replay_speed: Option<u64>,
    /// Whether any session on this primary is waiting for a WAL write or sync.
    pub waits_for_wal_disk: bool,
    /// Names of the user-created replication slots on this member.
    pub user_slots: BTreeSet<String>,
    /// The checks that are currently failing. A member checks its own server and disks only while
    /// PostgreSQL is up.
    pub failed_checks: Vec<FailedCheck>,
    /// The latest WAL position that the primary sent to this member while no Raft leader was
    /// responding. The next leader needs it to bound data loss (I4).
    pub primary_position: Option<WalPosition>,
    /// Time since the primary last told this member that it holds a lease. The primary contacts
    /// all voters whenever the Raft leader does not respond.
    pub primary_heard_ms: Option<u64>,
    /// The WAL receiver, if one is running.
    pub receiver: Option<ReceiverReport>,
    /// The epoch that the member has detached from. This is the promise that elections rely on
    /// (L3): until the next epoch starts, the member will neither receive WAL nor run as a primary.
    pub detached: Option<Epoch>,
    /// The standbys that are connected to this primary.
    pub attached_standbys: Vec<AttachedStandby>,
    /// The synchronous standbys that this primary's commits wait for. This is empty while a change
    /// is in progress or its outcome is unknown.
    pub sync: SyncStandbys,
    /// Whether clients can connect.
    pub accepts_clients: bool,
    /// Time since this primary was last seen accepting connections; zero if it has not accepted any
    /// in this epoch.
    pub down_ms: u64,
    /// Set if this primary knows of an outage that is still missing from the history: a Raft leader
    /// has told it of one, or its lease has lapsed. The first value is the duration, and the second
    /// is the time since its end. Both are in milliseconds.
    pub unrecorded_outage: Option<(u64, u64)>,
    /// Time since a client last committed through the PostgreSQL port, or since the node started.
    pub idle_ms: u64,
    /// I14: the end of the last commit that a client of this primary may know of.
    pub last_commit_lsn: Option<Lsn>,
    /// What PostgreSQL has heard from other hosts.
    pub port: PortActivity,
    /// Set once this primary has finished a graceful step-down, and is waiting for its epoch to
    /// end. Unlike a proposal, a report reaches the Raft leader even if their own link is broken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stepped_down: Option<(Epoch, EndReason)>,
    /// Whether the member holds a lease for the current epoch.
    pub leased: bool,
    /// The last epoch whose primary was still running on this member when it had to be killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlived_epoch: Option<Epoch>,
    /// Problems that the member has detected, usually about itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
    /// Disk space by volume: `data`, `wal`, `state` or a tablespace.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disks: BTreeMap<String, DiskSpace>,
    /// The host's wall-clock time when the report was sent. Used only by the health checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wall_clock: Option<UnixTime>,
    /// The voters that this member has already waited for after booting. That wait lasted the full
    /// `election_wait_ms`, so the election does not repeat it.
    pub awaited_voters: BTreeSet<NodeId>,
    /// Members whose nodes are running, but whose TLS connections fail with a certificate error.
    pub untrusted: BTreeSet<NodeId>,
    /// This member's links to the members that it has pinged so far.
    pub links: BTreeMap<NodeId, LinkState>,
    /// How long a durable write to the Raft store takes; zero if that is unknown.
    pub raft_write_ms: u64,
    /// Whether both the node and PostgreSQL are about to shut down.
    pub leaving: bool,
    /// The zone in the member's configuration.
    pub zone: Option<String>,
    /// When the node started.
    pub started_at: UnixTime,
    /// The release that the node is running.
    pub release: Release,
    /// The PostgreSQL operation in progress, if any.
    pub activity: Option<Activity>,
    /// Additional information for `status`.
    pub details: Details,
    /// The version of the settings that `details` reflects; `None` while the member has yet to
    /// apply the parameters of its current settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings_version: Option<u64>,
    /// The URL of the member's HTTP API, such as `https://10.0.0.1:8008`.
    pub api: Option<String>,
    /// This member's progress in copying the history to the event log. The values are the epoch of
    /// the last write and the number of the last entry.
    pub written_history: (Epoch, u64),
}

impl Report {
    /// Why this member could not serve clients as the primary; `None` if it could.
    #[must_use]
    pub fn unfitness(&self) -> Option<Diagnostic> {
        let mut failures = self.own_failures().map(|failed| &failed.failure);
        let unfit = failures.find(|failure| matches!(failure, CheckFailure::Unfit(_)));
        match unfit.or(self.full_volume()) {
            Some(failure) => Some(failure.to_diagnostic()),
            None => self.rejected_parameters().map(|finding| finding.detail.clone()),
        }
    }

    /// Failed checks of the local server and disks, excluding logins to other members.
    pub fn own_failures(&self) -> impl Iterator<Item = &FailedCheck> {
        self.failed_checks.iter().filter(|failed| !matches!(failed.check, Check::Login(..)))
    }

    /// Whether one of this member's disks hangs or reports I/O errors.
    #[must_use]
    pub fn has_dead_disk(&self) -> bool {
        self.own_failures()
            .any(|it| it.check == Check::Disk && matches!(it.failure, CheckFailure::Dead(_)))
    }

    /// Returns the check failure if a volume is so full that tables cannot grow.
    #[must_use]
    pub fn full_volume(&self) -> Option<&CheckFailure> {
        let mut failures = self.own_failures().map(|failed| &failed.failure);
        failures.find(|failure| matches!(failure, CheckFailure::Full { .. }))
    }

    /// Returns the finding if PostgreSQL has rejected any of the cluster's parameters.
    #[must_use]
    pub fn rejected_parameters(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code == HealthCode::ParametersRejected)
    }

    /// A problem that prevents the member from performing its assigned role.
    #[must_use]
    pub fn blocker(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code.blocks_member())
    }

    /// Whether this member has no known problem with its link to `node`.
    #[must_use]
    pub fn reaches(&self, node: NodeId) -> bool {
        matches!(self.links.get(&node), None | Some(LinkState::Up { .. }))
    }

    /// Whether the data directory holds a database.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.system_id.is_some()
    }

    /// Whether PostgreSQL is up and not in recovery.
    #[must_use]
    pub fn runs_as_primary(&self) -> bool {
        self.process == Process::Up && self.role == ServerRole::Primary
    }

    /// Returns the WAL receiver if its upstream and epoch match the arguments.
    #[must_use]
    pub fn receiver_from(&self, upstream: NodeId, epoch: Epoch) -> Option<ReceiverReport> {
        self.receiver.filter(|it| it.upstream == upstream && it.epoch == epoch)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ({})", self.node, self.role, self.process)?;
        if let Some(position) = self.position {
            write!(f, ", WAL to {position}")?;
        }
        if let Some(receiver) = self.receiver {
            write!(f, ", streams from {} (epoch {})", receiver.upstream, receiver.epoch.0)?;
        }
        if let Some(epoch) = self.detached {
            write!(f, ", detached after epoch {}", epoch.0)?;
        }
        Ok(())
    }
}
