//! The control state: the members, the elected primary, the timeline history, the synchronous
//! standbys, and operator requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::control::settings::{Mode, Settings};
use crate::ids::{ClusterId, CommandId, Epoch, NodeId, StoreId, SystemId, WalPosition};
use crate::postgres::TimelineOrigin;

use super::access::Grant;
use super::avoidable_failover::SilentPrimary;
use super::command::{ClusterRequest, EndReason};
use super::history::HistoryEntry;
use super::lost_majority::ForcedQuorum;
use super::outage::Writes;
use super::refusal::Refusal;
use super::release::Release;
use super::switchover::{PendingSwitchover, ScheduledSwitchover};
use super::sync_configs::SyncConfigs;
use super::upgrade::{FormerVersion, Upgrade};

/// Number of recent requests whose outcomes are retained. The outcome of an older request is
/// reported as unknown.
pub(super) const REQUESTS_MAX: usize = 64;
/// Number of timelines retained. A member that is still on an older timeline needs a new base
/// backup.
pub(super) const TIMELINES_MAX: usize = 256;

/// The minimum lease duration while all commits are synchronous.
const CONFIRMED_LEASE_MIN_MS: u64 = 2_000;
/// How long a primary may take to restart in quorum-sync mode. The limit is short because a
/// failover in this mode loses no commits.
const QUORUM_RESTART_LIMIT: Duration = Duration::from_millis(1_500);
/// Controls how often the primary's WAL position is recorded in async mode. A new position is
/// recorded whenever the WAL has advanced by `max_lag_bytes` divided by this value.
const POSITION_STEPS_PER_MAX_LAG: u64 = 4;

/// Whether a member runs PostgreSQL.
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
    /// The name shown to users. Members without a name are shown by ID.
    pub name: Option<String>,
    /// Whether the member stores the data or only votes.
    pub kind: MemberKind,
    /// The `host:port` that the other members use for peer connections.
    pub address: String,
    /// The PostgreSQL `host:port`; empty for a witness.
    pub postgres: String,
    /// The ID of the Raft store that the member joined with. If the member comes back with a
    /// different store ID, it has lost its voting record and is rejected (I8).
    pub store_id: StoreId,
    /// Breaks ties between candidates with the same WAL position. The highest priority wins.
    pub priority: u32,
    /// Excludes the member from elections. The most recent primary is exempt. Tagging the current
    /// primary does not demote it.
    pub no_failover: bool,
    /// The remaining tags.
    pub tags: MemberTags,
    /// The member's location, such as a data center, as reported by its node.
    pub zone: Option<String>,
}

/// Tags that restrict how a member is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberTags {
    /// Load balancers should not send queries to this member.
    pub no_load_balance: bool,
    /// The member is used as a synchronous standby only while too few other standbys are connected.
    pub no_sync: bool,
    /// The member neither votes nor becomes primary, so losing it does not affect availability.
    pub no_vote: bool,
    /// How long the member delays the replay of each commit. Requires `no_vote`.
    pub delay_seconds: u32,
}

impl Member {
    /// The priority used when none is configured.
    pub const DEFAULT_PRIORITY: u32 = 100;

    /// Whether the member may become primary.
    #[must_use]
    pub fn is_candidate(&self) -> bool {
        self.kind == MemberKind::Data && !self.no_failover && !self.tags.no_vote
    }
}

/// The result of the last election, and whether the elected member is still the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectedPrimary {
    /// The epoch of the last election; zero before the first one.
    pub epoch: Epoch,
    /// The elected primary; `None` once the epoch has ended.
    pub primary: Option<NodeId>,
    /// The member that was elected in this epoch, even if the epoch has ended.
    pub last_primary: Option<NodeId>,
    /// The WAL position that the elected member reported for the election, if any. The position
    /// cannot change until the member is promoted.
    pub wal_end: Option<WalPosition>,
    /// Why the epoch ended; `None` while it is still active.
    pub end_reason: Option<EndReason>,
    /// The primary's final position, if it shut down for an upgrade. A member that has reached this
    /// position has every commit.
    pub shut_down_at: Option<WalPosition>,
    /// Whether the primary failed during a switchover and may hold unreplicated commits.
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

/// The status of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestOutcome {
    /// The request is still in progress.
    Pending,
    /// The request was executed exactly once.
    Done(String),
    /// The request was not executed and never will be.
    Refused(Refusal),
    /// The request may have been executed, or may still take effect. The message explains what is
    /// known.
    Unknown(String),
}

impl RequestOutcome {
    /// Shorthand for a refusal with a message.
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
    /// The client-assigned ID.
    pub id: CommandId,
    /// The request itself. It is stored to detect when an ID is reused for a different request.
    pub request: ClusterRequest,
    /// Who made the request, if known.
    pub by: Option<String>,
    /// The outcome, which is also returned for any retry.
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
    /// Incremented by every command that changes the state.
    pub version: u64,
    /// The cluster's name; empty before the bootstrap.
    pub cluster: String,
    /// The cluster's identity, which is taken from a member's store ID at bootstrap. It is zero
    /// before the bootstrap.
    pub id: ClusterId,
    /// The cluster's format level, together with the release that set the level.
    pub needs: Release,
    /// The current members, including those that are still joining.
    pub members: BTreeMap<NodeId, Member>,
    /// The members in the order in which they were added.
    pub join_order: Vec<NodeId>,
    /// Data members that were added to a running cluster and do not have a copy of the database
    /// yet.
    pub joining: BTreeSet<NodeId>,
    /// Whether to switch to quorum-sync as soon as a standby has caught up. This is set while only
    /// one member has the database, because there is no standby yet to confirm commits.
    pub quorum_sync_after_copy: bool,
    /// The IDs of removed members, which are never reused (I6).
    pub removed_members: BTreeSet<NodeId>,
    /// The names of removed members, kept for displaying the history.
    pub former_names: BTreeMap<NodeId, String>,
    /// The most recent `force-quorum`, if there has been one.
    pub forced_quorum: Option<ForcedQuorum>,
    /// The cluster's settings.
    pub settings: Settings,
    /// The cluster's stanza in the backup repository; `None` if backups are disabled.
    pub backup_stanza: Option<String>,
    /// Whether a primary has created the stanza. If the stanza later goes missing, either a disk is
    /// not mounted or the backups have been lost. Recreating the stanza would only hide that
    /// problem.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_stanza_exists: bool,
    /// The roles granted to certificates and tokens, keyed by name.
    pub grants: BTreeMap<String, Grant>,
    /// The current epoch and its primary.
    pub elected: ElectedPrimary,
    /// The most recent epoch that began with possible data loss, or zero if there is none. Routers
    /// close any sessions that predate this epoch.
    pub last_lossy_epoch: Epoch,
    /// The last epoch that ended because PostgreSQL failed while the node kept running. Zero means
    /// that this has never happened. Routers do not retry a request that may have caused the crash.
    pub last_crashed_epoch: Epoch,
    /// The last primary that was replaced for its silence, until it turns out to have been running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_primary: Option<SilentPrimary>,
    /// Whether clients can commit, according to the history.
    pub writes: Writes,
    /// Number of consecutive epochs that ended because the primary could not serve clients. Each
    /// such failover doubles the timeout for the next one.
    pub unserved_epochs: u32,
    /// Number of consecutive promotions that have timed out. The timeout doubles each time, because
    /// promotion may be equally slow on every member.
    pub overdue_promotions: u32,
    /// PostgreSQL's system identifier. `None` until the first primary is promoted, unless the
    /// cluster was bootstrapped on an existing database.
    pub system_id: Option<SystemId>,
    /// Earlier versions of the database from before each major upgrade, oldest first.
    pub former_versions: Vec<FormerVersion>,
    /// Previous `archive_command` values that were replaced during upgrades. `None` stands for a
    /// command that was set in the hosts' own configuration files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_archive_commands: Vec<Option<String>>,
    /// The major upgrade in progress.
    pub upgrade: Option<Upgrade>,
    /// The timeline created in each epoch. An epoch is absent if it ended before a promotion was
    /// recorded.
    pub timelines: BTreeMap<Epoch, TimelineRecord>,
    /// The timeline history of the last promoted primary, oldest first. Unlike `timelines`, this
    /// omits abandoned timelines.
    pub timeline_history: Vec<TimelineOrigin>,
    /// The synchronous standbys.
    pub sync: SyncConfigs,
    /// For cascading replication, maps each downstream member to its upstream standby in the same
    /// zone. Cleared when the epoch ends.
    pub cascades: BTreeMap<NodeId, NodeId>,
    /// The primary's most recently recorded WAL position. A new Raft leader uses this position to
    /// limit data loss in a failover, even if the primary never reported to that leader (I4). See
    /// [`Self::must_record_position`].
    pub recorded_position: Option<WalPosition>,
    /// L6: how much WAL each member is known to have on disk. The positions are updated every few
    /// seconds. If a member later reports a lower position, it has either lost writes or been
    /// restored from a snapshot.
    pub known_wal: BTreeMap<NodeId, WalPosition>,
    /// The switchover or manual failover in progress.
    pub switchover: Option<PendingSwitchover>,
    /// A switchover scheduled for a later time.
    pub scheduled_switchover: Option<ScheduledSwitchover>,
    /// The most recent requests and their outcomes, oldest first.
    pub requests: VecDeque<RequestRecord>,
    /// The IDs most recently dropped from `requests`, oldest first (I10).
    pub forgotten_requests: VecDeque<CommandId>,
    /// The highest ID that has been dropped from `forgotten_requests`. IDs increase over time, so a
    /// request with this ID or a lower one may already have been executed (I10).
    pub newest_expired_request: Option<CommandId>,
    /// Recent cluster events, oldest first. Older entries are in the event log in PostgreSQL.
    pub history: VecDeque<HistoryEntry>,
}

impl ControlState {
    /// Whether the cluster has no elected primary, either because the epoch has ended or because
    /// there has not been an election yet.
    #[must_use]
    pub fn has_no_primary(&self) -> bool {
        self.elected.primary.is_none()
    }

    /// Whether a primary was ever promoted. Until the first promotion, there are no commits to
    /// lose.
    #[must_use]
    pub fn has_had_primary(&self) -> bool {
        !self.timelines.is_empty()
    }

    /// Whether a database's `created_by` marker shows that this cluster created it. This is always
    /// false before the cluster's first election.
    #[must_use]
    pub fn has_created(&self, created_by: Option<ClusterId>) -> bool {
        created_by == Some(self.id) && self.elected.epoch != Epoch::default()
    }

    /// Whether there is an elected primary whose promotion is recorded.
    #[must_use]
    pub fn primary_is_promoted(&self) -> bool {
        !self.has_no_primary() && self.current_timeline().is_some()
    }

    /// The duration to use for new leases. In quorum-sync mode, a failover does not have to wait
    /// for the lease to expire. In that case a longer lease costs nothing, and it lets the primary
    /// ride out more packet loss.
    #[must_use]
    pub fn lease_ms(&self) -> u64 {
        let configured = self.settings.timing.lease_ms;
        let is_confirmed = self.sync.target().is_some() && self.sync.is_lossless();
        if is_confirmed { configured.max(CONFIRMED_LEASE_MIN_MS) } else { configured }
    }

    /// L4: how long to wait until every previously granted lease has definitely expired.
    #[must_use]
    pub fn longest_lease_wait(&self) -> Duration {
        self.settings.timing.lease_wait(self.settings.longest_lease_ms)
    }

    /// I4: whether the primary has written enough WAL that its position must be recorded again.
    #[must_use]
    pub fn must_record_position(
        &self,
        position: WalPosition,
        recorded: Option<WalPosition>,
    ) -> bool {
        let step = (self.settings.max_lag_bytes / POSITION_STEPS_PER_MAX_LAG).max(1);
        !self.sync.is_lossless()
            && recorded.is_none_or(|old| {
                old.epoch < position.epoch || position.flush_lsn.ahead_of(old.flush_lsn) > step
            })
    }

    /// L6: detects a member that has lost WAL. If the member is now behind its recorded position,
    /// returns the recorded position.
    #[must_use]
    pub fn rolled_back_from(&self, node: NodeId, position: WalPosition) -> Option<WalPosition> {
        self.known_wal.get(&node).copied().filter(|known| position < *known)
    }

    /// How long the cluster waits for PostgreSQL to restart on the primary.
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

    /// The outcome of a request; `None` if the cluster has no record of the request.
    #[must_use]
    pub fn outcome_of(&self, id: CommandId) -> Option<&RequestOutcome> {
        self.requests.iter().find(|known| known.id == id).map(|known| &known.outcome)
    }
}
