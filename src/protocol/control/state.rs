//! The control state: the members, the elected primary, the history of timelines, the synchronous
//! standbys and the operators' requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::control::settings::{Mode, Settings};
use crate::ids::{ClusterId, CommandId, Epoch, NodeId, StoreId, SystemId, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};

use super::access::Grant;
use super::command::{ClusterRequest, EndReason};
use super::history::HistoryEntry;
use super::lost_majority::ForcedQuorum;
use super::outage::Writes;
use super::refusal::Refusal;
use super::release::Release;
use super::switchover::{PendingSwitchover, ScheduledSwitchover};
use super::upgrade::{FormerVersion, Upgrade};

/// How many requests are kept with their outcomes. An older request is answered with "unknown".
pub(super) const REQUESTS_MAX: usize = 64;
/// How many timelines are kept. A member that missed more of them gets a new base backup.
pub(super) const TIMELINES_MAX: usize = 256;

/// The shortest lease while standbys confirm every commit.
const CONFIRMED_LEASE_MIN_MS: u64 = 2_000;
/// How long a primary may take to restart in quorum-sync mode. It is short, because a failover
/// loses no commit there.
const QUORUM_RESTART_LIMIT: Duration = Duration::from_millis(1_500);
/// In async mode the primary's position is written to the control state each time it has advanced
/// by this fraction of `max_lag_bytes`.
const POSITION_STEPS_PER_MAX_LAG: u64 = 4;

/// What a member contributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberKind {
    /// Votes and stores the data.
    Data,
    /// Votes only.
    Witness,
}

impl MemberKind {
    pub(super) fn noun(self) -> &'static str {
        if self == Self::Witness { "witness" } else { "member" }
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// What people call it. Without a name, they use its number.
    pub name: Option<String>,
    /// Whether it stores the data or only votes.
    pub kind: MemberKind,
    /// The address of its node, `host:port`.
    pub address: String,
    /// The address of its PostgreSQL, `host:port`; empty for a witness.
    pub postgres: String,
    /// The ID of the Raft store with which the member was added. A node that has the member's
    /// number and another store ID has lost its votes, and is not accepted as this member (I8).
    pub store_id: StoreId,
    /// Of several candidates with the same WAL, the one with the highest priority is elected.
    pub priority: u32,
    /// Never elected, unless it was the last primary. A primary that gets this tag stays primary.
    pub no_failover: bool,
    /// Further tags.
    pub tags: MemberTags,
    /// Where it is, such as a data centre. Its node reports that.
    pub zone: Option<String>,
}

/// What a member is not used for, although it could be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberTags {
    /// Load balancers send no queries to it.
    pub no_load_balance: bool,
    /// Commits wait for it only while too few other standbys are connected.
    pub no_sync: bool,
    /// It does not vote and never becomes primary, so its loss stops nothing.
    pub no_vote: bool,
    /// It replays each commit only so long after it was made. Needs `no_vote`.
    pub delay_seconds: u32,
}

impl Member {
    /// The priority of a member for which none is given.
    pub const DEFAULT_PRIORITY: u32 = 100;

    /// Whether it may become primary.
    #[must_use]
    pub fn is_candidate(&self) -> bool {
        self.kind == MemberKind::Data && !self.no_failover && !self.tags.no_vote
    }
}

/// The result of the last election, and whether it is still in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectedPrimary {
    /// The epoch of the last election; zero before the first one.
    pub epoch: Epoch,
    /// The elected primary; `None` once the epoch has ended.
    pub primary: Option<NodeId>,
    /// The member that was elected in this epoch, also after the epoch has ended.
    pub last_primary: Option<NodeId>,
    /// Where the elected member's WAL ended at the election. This does not change until the
    /// promotion. `None` if the position was not reported.
    pub wal_end: Option<WalPosition>,
    /// Why the epoch ended; `None` while it lasts.
    pub end_reason: Option<EndReason>,
    /// If the primary has shut down for an upgrade: a member with this WAL has every commit.
    pub shut_down_at: Option<WalPosition>,
    /// Whether the primary failed during a switchover, and may have commits that no standby has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interrupted_switchover: bool,
}

/// The timeline that an elected primary created when it was promoted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineRecord {
    /// The member that was promoted.
    pub primary: NodeId,
    /// The timeline, its epoch and the LSN at which it starts.
    pub origin: TimelineOrigin,
}

/// The sets of synchronous standbys that an election has to consider (I3).
///
/// The last one is the target: PostgreSQL is to wait for these standbys. The earlier ones stay
/// until the standbys of the target are known to have every commit that was acknowledged under
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncConfigs {
    /// Grows with every change.
    pub version: u64,
    /// Oldest first. Never empty after the first election.
    pub configs: Vec<SyncStandbys>,
    /// The [`ControlState::version`] with which the target was set. A report of a member that had
    /// not applied this version is no evidence that the target is in force, even if the report
    /// names the same set: the set may have been the target before, with another one in between.
    pub target_since: u64,
}

impl SyncConfigs {
    /// The set for which PostgreSQL is to wait.
    #[must_use]
    pub fn target(&self) -> Option<&SyncStandbys> {
        self.configs.last()
    }

    /// Whether standbys have confirmed every acknowledged commit. One asynchronous set is enough to
    /// make this `false`, because under it the primary acknowledges commits alone.
    #[must_use]
    pub fn relies_on_standbys(&self) -> bool {
        self.configs.iter().all(|config| config.confirmations > 0)
    }

    /// Whether a change of the synchronous standbys is pending.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.configs.len() > 1
    }
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestOutcome {
    /// It is still in progress.
    Pending,
    /// It was carried out, once.
    Done(String),
    /// It was not carried out and will not be.
    Refused(Refusal),
    /// It may have been carried out, or may still take effect. The text says what is known.
    Unknown(String),
}

impl RequestOutcome {
    /// The request is refused for a reason that is only shown to people.
    pub fn refused(why: impl Into<Refusal>) -> Self {
        Self::Refused(why.into())
    }
}

impl fmt::Display for RequestOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pending => f.write_str("in progress"),
            Self::Done(what) if what.is_empty() => f.write_str("done"),
            Self::Done(what) => write!(f, "done: {what}"),
            Self::Refused(why) => write!(f, "refused: {why}"),
            Self::Unknown(why) => write!(f, "outcome unknown: {why}"),
        }
    }
}

/// A request and its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The ID that the sender gave to the request.
    pub id: CommandId,
    /// The request. Another request with the same ID is refused.
    pub request: ClusterRequest,
    /// Who gave it, as far as that is known.
    pub by: Option<String>,
    /// Its outcome.
    pub outcome: RequestOutcome,
}

impl RequestRecord {
    /// Whether the outcome is final.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.outcome != RequestOutcome::Pending
    }
}

/// Everything that the members agree on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlState {
    /// Grows with every command that changes the state.
    pub version: u64,
    /// The cluster's name; empty before the bootstrap.
    pub cluster: String,
    /// The cluster's identity: the store ID of a member at the bootstrap; zero before that.
    pub id: ClusterId,
    /// The cluster's level, and the release with which it got there.
    pub needs: Release,
    /// The members.
    pub members: BTreeMap<NodeId, Member>,
    /// The members in the order in which they were added.
    pub join_order: Vec<NodeId>,
    /// Data members that were added to a running cluster and do not have its data yet.
    pub joining: BTreeSet<NodeId>,
    /// Only one member has the database. The cluster is to change to quorum-sync as soon as one
    /// standby has a copy. Until then commits cannot wait for standbys.
    pub quorum_sync_after_copy: bool,
    /// The numbers of removed members. They are never used again (I6).
    pub removed_members: BTreeSet<NodeId>,
    /// The names that they had, for the history.
    pub former_names: BTreeMap<NodeId, String>,
    /// The last time that an operator declared a majority lost; `None` if that never happened.
    pub forced_quorum: Option<ForcedQuorum>,
    /// The cluster's settings.
    pub settings: Settings,
    /// This cluster's part of the repository of backups; `None` if it makes no backups.
    pub backup_stanza: Option<String>,
    /// Whether a primary has created that stanza. If it is missing later, a disk is not mounted or
    /// the backups are lost, and creating it again would hide that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_stanza_exists: bool,
    /// The roles of certificates and tokens, by their names.
    pub grants: BTreeMap<String, Grant>,
    /// The elected primary.
    pub elected: ElectedPrimary,
    /// The last epoch whose election may have lost acknowledged commits; zero if there was none.
    /// Routers close the sessions of earlier epochs.
    pub last_lossy_epoch: Epoch,
    /// The last epoch that ended because PostgreSQL failed while its node ran; zero if there was
    /// none. Routers do not repeat a request that may have been the cause.
    pub last_crashed_epoch: Epoch,
    /// Whether clients can commit, as far as the history says.
    pub writes: Writes,
    /// The last epoch whose primary fell silent, and the entry of the history with which that
    /// outage began. `None` once the primary has corrected the time.
    pub estimated_outage: Option<(Epoch, u64)>,
    /// How many epochs in a row have ended because their primary could not serve clients. Each one
    /// doubles the wait before the next such failover.
    pub unserved_epochs: u32,
    /// How many promotions have taken too long since the last one that succeeded. Each doubles the
    /// limit of the next one, because the cause may be the same on all members.
    pub overdue_promotions: u32,
    /// PostgreSQL's system identifier. `None` until the first primary is promoted, unless the
    /// cluster was bootstrapped on an existing database.
    pub system_id: Option<SystemId>,
    /// What the database was before each major upgrade, oldest first.
    pub former_versions: Vec<FormerVersion>,
    /// The values of the cluster's `archive_command` that upgrades have replaced; `None` for one
    /// that was set in the hosts' own files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_archive_commands: Vec<Option<String>>,
    /// The major upgrade in progress.
    pub upgrade: Option<Upgrade>,
    /// The timelines by epoch. An epoch without an entry had no promoted primary, or ended before
    /// the promotion was recorded.
    pub timelines: BTreeMap<Epoch, TimelineRecord>,
    /// The timeline history of the last promoted primary, oldest first. A timeline that a later
    /// primary does not descend from is in `timelines` and not here.
    pub timeline_history: Vec<TimelineOrigin>,
    /// The synchronous standbys.
    pub sync: SyncConfigs,
    /// The members that stream from a standby of their zone in this epoch, each with that standby.
    pub cascades: BTreeMap<NodeId, NodeId>,
    /// A recent WAL position of the primary, so that a new Raft leader that never heard from this
    /// primary can limit the loss of a failover (I4). Recorded each time the primary has written a
    /// certain part of `max_lag_bytes`.
    pub recorded_position: Option<WalPosition>,
    /// L6: WAL that each member was seen to have on its disk, recorded every few seconds. A member
    /// that later has less has lost writes, or was restored from a snapshot.
    pub known_wal: BTreeMap<NodeId, WalPosition>,
    /// The switchover or manual failover in progress.
    pub switchover: Option<PendingSwitchover>,
    /// The switchover that begins at a set time.
    pub scheduled_switchover: Option<ScheduledSwitchover>,
    /// The last requests and their outcomes, oldest first.
    pub requests: VecDeque<RequestRecord>,
    /// The IDs of the requests that were dropped last from `requests`, oldest first (I10).
    pub forgotten_requests: VecDeque<CommandId>,
    /// The highest ID that was dropped from `forgotten_requests` as well. IDs grow with time, so an
    /// request with this ID or a lower one may have been carried out already (I10).
    pub newest_expired_request: Option<CommandId>,
    /// What happened to the cluster, oldest first. The event log in PostgreSQL has older entries.
    pub history: VecDeque<HistoryEntry>,
}

impl ControlState {
    /// Whether no epoch is in force: none has begun yet, or the last one has ended.
    #[must_use]
    pub fn has_no_primary(&self) -> bool {
        self.elected.primary.is_none()
    }

    /// Whether a primary was ever promoted. Before that there are no commits that could be lost.
    #[must_use]
    pub fn has_had_primary(&self) -> bool {
        !self.timelines.is_empty()
    }

    /// Whether this cluster has created a database that names `created_by` as its creator. It
    /// creates none before its first election.
    #[must_use]
    pub fn has_created(&self, created_by: Option<ClusterId>) -> bool {
        created_by == Some(self.id) && self.elected.epoch != Epoch::default()
    }

    /// Whether there is an elected primary whose promotion is recorded.
    #[must_use]
    pub fn primary_is_promoted(&self) -> bool {
        !self.has_no_primary() && self.current_timeline().is_some()
    }

    /// How long a lease lasts that is renewed now. While standbys confirm every commit, no failover
    /// waits for the lease. So a longer one costs nothing, and the primary survives more lost
    /// messages.
    #[must_use]
    pub fn lease_ms(&self) -> u64 {
        let configured = self.settings.timing.lease_ms;
        let is_confirmed = self.sync.target().is_some() && self.sync.relies_on_standbys();
        if is_confirmed { configured.max(CONFIRMED_LEASE_MIN_MS) } else { configured }
    }

    /// L4: after this time, every lease that was renewed before has certainly expired.
    #[must_use]
    pub fn longest_lease_wait(&self) -> Duration {
        self.settings.timing.lease_wait(self.settings.longest_lease_ms)
    }

    /// I4: whether the primary's WAL `position` is so far ahead of the `recorded` one that it has
    /// to be written to disk.
    #[must_use]
    pub fn must_record_position(
        &self,
        position: WalPosition,
        recorded: Option<WalPosition>,
    ) -> bool {
        let step = (self.settings.max_lag_bytes / POSITION_STEPS_PER_MAX_LAG).max(1);
        !self.sync.relies_on_standbys()
            && recorded.is_none_or(|old| {
                old.epoch < position.epoch || position.flush_lsn.ahead_of(old.flush_lsn) > step
            })
    }

    /// L6: if a member's WAL ends at `position` and it is known to have had more, what it had.
    #[must_use]
    pub fn went_back_from(&self, node: NodeId, position: WalPosition) -> Option<WalPosition> {
        self.known_wal.get(&node).copied().filter(|known| position < *known)
    }

    /// How long the cluster waits for a primary whose PostgreSQL restarts.
    #[must_use]
    pub fn restart_limit(&self) -> Duration {
        let limit = Duration::from_millis(self.settings.timing.restart_ms);
        match self.settings.mode {
            Mode::Async => limit,
            Mode::QuorumSync => limit.min(QUORUM_RESTART_LIMIT),
        }
    }

    /// The timeline of the current epoch; `None` until its promotion is recorded.
    #[must_use]
    pub fn current_timeline(&self) -> Option<&TimelineRecord> {
        self.timelines.get(&self.elected.epoch)
    }

    /// The newest recorded timeline.
    #[must_use]
    pub fn last_timeline(&self) -> Option<&TimelineRecord> {
        self.timelines.last_key_value().map(|(_, record)| record)
    }

    /// The outcome of a request; `None` if the cluster does not remember it.
    #[must_use]
    pub fn outcome_of(&self, id: CommandId) -> Option<&RequestOutcome> {
        self.requests.iter().find(|known| known.id == id).map(|known| &known.outcome)
    }
}
