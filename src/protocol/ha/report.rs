//! What a member reports about itself to the Raft leader, several times per second.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::control::{Release, Timing};
use crate::diagnostic;
use crate::diagnostic::{Diagnostic, ToDiagnostic};
use crate::health::{Finding, HealthCode};
use crate::ids::{ClusterId, CommandId, Epoch, NodeId, SystemId, UnixTime, WalPosition};
use crate::postgres::{
    AttachedStandby, Check, CheckFailure, Details, DiskSpace, Process, Progress, ReplayHold, Side,
    SyncStandbys, TimelineOrigin,
};

/// How many heartbeats in a row may be lost before a member counts as dead.
const HEARTBEATS_LOST_MAX: u32 = 4;
/// A member that is silent for less than this counts as alive, however short the heartbeats are.
const REPORT_LIMIT_MIN: Duration = Duration::from_secs(1);

/// How long a member counts as alive after a report.
#[must_use]
pub fn report_limit(timing: &Timing) -> Duration {
    let heartbeat = Duration::from_millis(timing.heartbeat_ms);
    (heartbeat * (HEARTBEATS_LOST_MAX + 1)).max(REPORT_LIMIT_MIN)
}

/// A standby's WAL receiver. The time is an age, because clocks differ between hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiverReport {
    /// The server that it streams from.
    pub upstream: NodeId,
    /// The epoch under whose name it is connected.
    pub epoch: Epoch,
    /// How long ago it last heard from that server, in milliseconds.
    pub silent_ms: u64,
}

/// What a node does to its PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// What it does: "taking a base backup from n1".
    pub what: String,
    /// For how long, in milliseconds.
    pub for_ms: u64,
    /// How far it is; `None` if that cannot be determined.
    pub progress: Option<Progress>,
}

/// A check whose last attempt has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{}", failure.sentence(check))]
pub struct FailedCheck {
    /// What was tried.
    pub check: Check,
    /// Why it failed.
    pub failure: CheckFailure,
    /// The time since its last sign of life, in milliseconds.
    pub silent_ms: u64,
}

impl FailedCheck {
    /// This failure of one of the member's own checks, as `status` shows it.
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
    /// The member.
    pub node: NodeId,
    /// The version of the control state that it has applied. It only grows, so it tells which of
    /// two reports is older.
    pub version: u64,
    /// Whether it has observed PostgreSQL since its node started. Until then its data directory may
    /// have a database although the fields below do not say so.
    pub observed: bool,
    /// The system identifier of its database. `None` if the data directory is empty.
    pub system_id: Option<SystemId>,
    /// The cluster whose node created that database; `None` if no node did.
    pub created_by: Option<ClusterId>,
    /// Whether that database may become the first primary of a cluster that takes it over.
    pub may_be_first: bool,
    /// The request to upgrade whose check it has passed.
    pub checked_upgrade: Option<CommandId>,
    /// What its PostgreSQL process is doing.
    pub process: Process,
    /// Whether PostgreSQL is in recovery.
    pub side: Side,
    /// The newest timeline of its data directory.
    pub origin: Option<TimelineOrigin>,
    /// The end of its WAL. `None` if only crash recovery can tell.
    pub position: Option<WalPosition>,
    /// L6: whether its node has seen that it has all WAL that it ever wrote or confirmed. After a
    /// start of the node, that is so once it has caught up with a primary.
    pub has_caught_up: bool,
    /// How far it has replayed its WAL.
    pub replay_lsn: Option<WalPosition>,
    /// Why it does not replay; `None` if nothing holds the replay up.
    pub replay_hold: Option<ReplayHold>,
    /// Whether its replay has stood still for seconds without such a reason.
    pub is_replay_stalled: bool,
    /// How many bytes of WAL it has lately received in a second; `None` if that is not known.
    pub receive_speed: Option<u64>,
    /// The same for its replay; `None` unless that runs as fast as it can.
    pub replay_speed: Option<u64>,
    /// Whether a session of this primary waits until WAL is written or synced.
    pub waits_for_wal_disk: bool,
    /// The names of the users' replication slots that it has.
    pub user_slots: BTreeSet<String>,
    /// The checks that fail. A member checks only while its PostgreSQL is up.
    pub failed_checks: Vec<FailedCheck>,
    /// The newest end of the primary's WAL that the primary has sent to this member, because no
    /// Raft leader answered. The next leader needs it (I4).
    pub primary_position: Option<WalPosition>,
    /// Its WAL receiver, if one is running.
    pub receiver: Option<ReceiverReport>,
    /// The promise that an election relies on: this epoch has ended, and before the next one begins
    /// this member receives no WAL and runs no primary.
    pub detached: Option<Epoch>,
    /// The standbys that are connected to this primary.
    pub attached_standbys: Vec<AttachedStandby>,
    /// The synchronous standbys that this primary's commits wait for. Empty unless it is certain
    /// that no other set can come into force.
    pub sync: SyncStandbys,
    /// Whether clients can connect.
    pub accepts_clients: bool,
    /// How long ago this primary was last seen to accept clients, in milliseconds; zero if it never
    /// was in this epoch.
    pub down_ms: u64,
    /// An outage that a Raft leader has told this primary of, and that the history lacks: how long
    /// it had lasted, and how long ago that was, in milliseconds.
    pub unrecorded_outage: Option<(u64, u64)>,
    /// The last epoch in which it committed although its lease was not being renewed, and how many
    /// milliseconds ago. The others may have counted that time as an outage.
    pub unheard_commit: Option<(Epoch, u64)>,
    /// Whether it has a lease of the current epoch.
    pub leased: bool,
    /// What it has found to be wrong, usually with itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
    /// The space on its disks, by their purpose: `data`, `wal`, `state` or a tablespace.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disks: BTreeMap<String, DiskSpace>,
    /// The time on its host when it sent this report. Only the health checks use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wall_clock: Option<UnixTime>,
    /// The voters for which it has just waited `election_wait_ms` after a boot of its host.
    pub awaited_voters: BTreeSet<NodeId>,
    /// The members whose nodes run, but with which its TLS fails because of a certificate.
    pub untrusted: BTreeSet<NodeId>,
    /// The members whose nodes do not answer it. Only the forecast uses this.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable: BTreeSet<NodeId>,
    /// Whether its node is about to shut down, and PostgreSQL with it.
    pub leaving: bool,
    /// The zone in its configuration.
    pub zone: Option<String>,
    /// When its node was started.
    pub started_at: UnixTime,
    /// The program that its node runs.
    pub release: Release,
    /// What its node does to PostgreSQL now.
    pub activity: Option<Activity>,
    /// What `status` shows besides.
    pub details: Details,
    /// The address of its HTTP interface, such as `https://10.0.0.1:8008`.
    pub api: Option<String>,
    /// The last epoch in which it has written the cluster's history to the event log, and the
    /// number of the last entry that it wrote.
    pub written_history: (Epoch, u64),
}

impl Report {
    /// Why clients could not use this member as their primary; `None` if they could.
    #[must_use]
    pub fn unfitness(&self) -> Option<Diagnostic> {
        let mut failures = self.own_failures().map(|failed| &failed.failure);
        let unfit = failures.find(|failure| matches!(failure, CheckFailure::Unfit(_)));
        match unfit.or(self.full_volume()) {
            Some(failure) => Some(failure.to_diagnostic()),
            None => self.rejected_parameters().map(|finding| finding.detail.clone()),
        }
    }

    /// The failed checks of its own server and disks, without its logins to other members.
    pub fn own_failures(&self) -> impl Iterator<Item = &FailedCheck> {
        self.failed_checks.iter().filter(|failed| !matches!(failed.check, Check::Login(..)))
    }

    /// The volume on which its tables cannot grow, if there is one.
    #[must_use]
    pub fn full_volume(&self) -> Option<&CheckFailure> {
        let mut failures = self.own_failures().map(|failed| &failed.failure);
        failures.find(|failure| matches!(failure, CheckFailure::Full { .. }))
    }

    /// Why its PostgreSQL is running without some of the cluster's parameters, if it is.
    #[must_use]
    pub fn rejected_parameters(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code == HealthCode::ParametersRejected)
    }

    /// Why it cannot do what the control state requires.
    #[must_use]
    pub fn blocker(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.code.blocks_member())
    }

    /// Whether its data directory has a database.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.system_id.is_some()
    }

    /// Whether its PostgreSQL is up and not in recovery.
    #[must_use]
    pub fn runs_as_primary(&self) -> bool {
        self.process == Process::Up && self.side == Side::Primary
    }

    /// Its WAL receiver, if that streams from `upstream` under the name of `epoch`.
    #[must_use]
    pub fn receiver_from(&self, upstream: NodeId, epoch: Epoch) -> Option<ReceiverReport> {
        self.receiver.filter(|it| it.upstream == upstream && it.epoch == epoch)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ({})", self.node, self.side, self.process)?;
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
