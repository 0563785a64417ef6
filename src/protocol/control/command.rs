//! The commands that change the control state, including operator requests.
//!
//! Each command refers to a specific epoch, version or request ID, which allows `apply` to refuse
//! stale commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::diagnostic::Diagnostic;
use crate::ids::{CommandId, Epoch, Lsn, NodeId, SystemId, UnixTime, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};

use super::access::{Author, Grant};
use super::outage::{Accuracy, Downtime};
use super::release::Release;
use super::settings::{Settings, SettingsChange};
use super::state::{Member, RequestOutcome};
use super::switchover::{to_member, with_data_loss};
use super::sync_configs::SyncConfig;
use super::upgrade::{UpgradePlan, UpgradeStep};
use super::zones::{cascades_sentence, zone_sentence};

/// Why an epoch ended. The variant names are used as metric labels.
#[derive(Clone, Debug, PartialEq, Eq, Display, IntoStaticStr, Serialize, Deserialize)]
#[strum(serialize_all = "snake_case")]
pub enum EndReason {
    /// The primary's node stopped reporting. In addition, either no standby could reach the
    /// primary's PostgreSQL server, or the lease had definitely expired.
    #[display("the primary stopped responding")]
    Silent,
    /// The primary's node refused connections, and the standbys lost their replication streams.
    /// Both processes have probably exited, so the failover timeout did not apply.
    #[display("the primary refused connections")]
    Refused,
    /// The primary's heartbeats reached the Raft leader, but the responses were lost, so the lease
    /// was not renewed.
    #[display("the primary could not renew its lease")]
    CannotRenew,
    /// The elected member was not promoted in time.
    #[display("the elected primary was not promoted in time")]
    NotPromoted,
    /// PostgreSQL exited on the primary. The server is restarted as a standby, and the election
    /// waits for that member to report its WAL position.
    #[display("PostgreSQL stopped on the primary")]
    PostgresStopped,
    /// PostgreSQL failed on the primary and could not be restarted in time.
    #[display("PostgreSQL failed on the primary: {_0}")]
    PostgresFailed(String),
    /// PostgreSQL was running on the primary, but clients could not connect or commit.
    #[display("the primary could not serve clients: {why}")]
    CannotServe {
        /// The symptom that was observed.
        why: String,
        /// Number of consecutive epochs that have ended this way, including this one.
        in_a_row: u32,
        /// I14: the end of the primary's last commit, after which it has stopped committing. This
        /// is `None` if a broken disk is holding back WAL, which is then abandoned.
        last_commit_lsn: Option<Lsn>,
    },
    /// An operator has declared a majority of the members lost.
    #[display("a majority of the members was lost")]
    MajorityLost,
    /// An operator or a member requested a switchover, failover or upgrade.
    #[display("it was asked to step down")]
    Operator,
}

/// Proof that the former primary cannot acknowledge any more commits. Every election requires such
/// a proof (I1).
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum FencingProof {
    /// L5: so many synchronous standbys have detached that the former primary can no longer
    /// acknowledge commits. This proof does not depend on clocks.
    #[display(
        "the former primary cannot acknowledge commits, because its synchronous standbys no longer \
         follow it"
    )]
    StandbysDetached,
    /// L4: every lease granted by a Raft leader has expired. If a voter has promised a longer
    /// lease, it delays the election until that lease has expired as well.
    #[display("the former primary's lease has expired")]
    LeaseExpired,
    /// The former primary's node has reported that PostgreSQL is no longer running as a primary.
    #[display("the former primary has stopped")]
    PrimaryStopped,
    /// I14: the former primary has stopped committing, and the new one has its last commit. This
    /// proof does not depend on clocks, and needs no other member's report.
    #[display("the former primary has stopped committing, and handed over its last commit")]
    HandedOver,
}

/// An operator request that applies to one member's PostgreSQL server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "lowercase")]
pub enum MemberRequest {
    /// Restart the server.
    Restart,
    /// Reload the server's configuration.
    Reload,
    /// Replace the data directory with a base backup of the primary.
    Reinitialize,
    /// Delete retained data directories and WAL.
    Purge,
    /// Take a backup now. Only the primary accepts this request.
    Backup,
    /// Take a full backup now.
    #[display("full backup")]
    FullBackup,
}

/// An operator request that is replicated through Raft.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// Shut the primary down cleanly and promote another member, without losing a commit.
    #[display("switchover{}", to_member(*to))]
    Switchover {
        /// The new primary; `None` means the most advanced standby.
        to: Option<NodeId>,
    },
    /// Replace the primary without its cooperation.
    #[display("failover{}{}", to_member(*to), with_data_loss(*accept_data_loss))]
    Failover {
        /// The new primary; `None` means the most advanced standby.
        to: Option<NodeId>,
        /// Whether the operator accepts losing any commits that have not reached the new primary.
        accept_data_loss: bool,
    },
    /// Disable automatic failover.
    #[display("pause automatic failover")]
    Pause,
    /// Re-enable automatic failover.
    #[display("resume automatic failover")]
    Resume,
    /// Change settings.
    #[display("change settings: {_0}")]
    Configure(SettingsChange),
    /// Add a member.
    #[display("add {} {node} at {}", member.kind.noun(), member.address)]
    AddMember {
        /// An ID that the cluster has never used.
        node: NodeId,
        /// The new member's kind, addresses and tags.
        member: Member,
    },
    /// Remove a member. Its ID is never reused.
    #[display("remove member {node}")]
    RemoveMember {
        /// The member to remove.
        node: NodeId,
    },
    /// Schedule a switchover. Any previously scheduled switchover is replaced.
    #[display("switchover{} at {at}", to_member(*to))]
    ScheduleSwitchover {
        /// When the switchover should start.
        at: UnixTime,
        /// If set, switch over only if this member is still the primary.
        from: Option<NodeId>,
        /// The new primary; `None` means the most advanced standby.
        to: Option<NodeId>,
    },
    /// Cancel the scheduled switchover.
    #[display("cancel the scheduled switchover")]
    CancelSwitchover {
        /// The ID of the request that scheduled the switchover. If this is set, no other switchover
        /// can be canceled.
        scheduled: Option<CommandId>,
    },
    /// Start the scheduled switchover. The Raft leader submits this request when the switchover is
    /// due.
    #[display("start the switchover scheduled by request {}", scheduled.0)]
    BeginScheduledSwitchover {
        /// The request that scheduled the switchover.
        scheduled: CommandId,
    },
    /// Change a member's name, addresses or tags.
    #[display("change {node}: {change}")]
    ChangeMember {
        /// The member to change.
        node: NodeId,
        /// The new values.
        change: MemberChange,
    },
    /// Grant a role to a certificate, a token or anonymous callers, replacing any previous role.
    #[display("grant the {} role to {name:?}", grant.role)]
    Grant {
        /// The certificate name, the token name, or `anonymous`.
        name: String,
        /// The role and, for a token, its hash.
        grant: Grant,
    },
    /// Revoke a grant.
    #[display("revoke access from {name:?}")]
    Revoke {
        /// The name that the role was granted to.
        name: String,
    },
    /// Upgrade to a new major version of PostgreSQL.
    Upgrade(UpgradePlan),
    /// Abort the upgrade in progress and keep the old version.
    #[display("cancel the upgrade")]
    CancelUpgrade,
    /// Raise the cluster's format level to match the release that all members are running.
    #[display("finalize the release")]
    FinalizeRelease,
    /// Add a [`MemberRequest`] to the history. Such requests are sent directly to the member,
    /// because they must work without Raft.
    #[display("{request} {node}")]
    RecordMemberRequest {
        /// The member that received the request.
        node: NodeId,
        /// What the member was asked to do.
        request: MemberRequest,
        /// The member's response.
        outcome: RequestOutcome,
    },
    /// Record that the primary has created the cluster's stanza in the backup repository.
    #[display("start backups in stanza {stanza}")]
    RecordStanza {
        /// The stanza's name.
        stanza: String,
    },
}

/// A change to a member's name, addresses or tags. Fields that are `None` are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberChange {
    /// See [`Member::name`].
    pub name: Option<String>,
    /// See [`Member::address`].
    pub address: Option<String>,
    /// See [`Member::postgres`].
    pub postgres: Option<String>,
    /// See [`Member::priority`].
    pub priority: Option<u32>,
    /// Whether to exclude the member from elections.
    pub no_failover: Option<bool>,
    /// Whether load balancers should avoid the member.
    pub no_load_balance: Option<bool>,
    /// Whether to avoid using the member as a synchronous standby.
    pub no_sync: Option<bool>,
    /// Whether to exclude the member from the Raft voters.
    pub no_vote: Option<bool>,
    /// The member's replay delay.
    pub delay_seconds: Option<u32>,
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flag = |value: Option<bool>| value.map(|flag| flag.to_string());
        let all = [
            ("name", self.name.as_ref().map(|name| format!("{name:?}"))),
            ("address", self.address.clone()),
            ("postgres", self.postgres.clone()),
            ("priority", self.priority.map(|priority| priority.to_string())),
            ("no_failover", flag(self.no_failover)),
            ("no_load_balance", flag(self.no_load_balance)),
            ("no_sync", flag(self.no_sync)),
            ("no_vote", flag(self.no_vote)),
            ("delay_seconds", self.delay_seconds.map(|seconds| seconds.to_string())),
        ];
        let given = all.into_iter().filter_map(|(name, value)| Some(format!("{name} {}", value?)));
        write!(f, "{}", given.format(", "))
    }
}

/// A change to the control state, replicated through the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum Command {
    /// Creates the cluster. This is always the first command.
    #[display("cluster {cluster} bootstrapped with {}{}", list(members.keys()), adopted(*adopts))]
    Bootstrap {
        /// The cluster's name.
        cluster: String,
        /// The initial members.
        members: BTreeMap<NodeId, Member>,
        /// The initial settings.
        settings: Settings,
        /// The existing database to adopt; `None` to create a new one.
        adopts: Option<SystemId>,
        /// Whether an adopted database starts in quorum-sync mode. If true, clients must wait for
        /// the first standby. If false, the cluster runs in async mode until a standby has caught
        /// up.
        waits_for_first_standby: bool,
        /// The grants to carry over when a cluster is restored; `None` to use the defaults.
        grants: Option<BTreeMap<String, Grant>>,
        /// The members that were removed from the original cluster. A restored cluster must
        /// remember them, because their certificates may still be valid.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        removed_members: BTreeSet<NodeId>,
        /// The oldest release among the initial members.
        release: Release,
    },
    /// The Raft leader deposes the primary. From this point on, the primary's lease is no longer
    /// renewed (L2).
    #[display("epoch {} ended: {why}", epoch.0)]
    EndEpoch {
        /// The epoch to end.
        epoch: Epoch,
        /// The reason, which is recorded in the history.
        why: EndReason,
        /// How long the primary has been out of service.
        #[serde(flatten)]
        down: Downtime,
    },
    /// The primary's own node ends the epoch after PostgreSQL has stopped committing.
    #[display("the primary of epoch {} stepped down: {why}", epoch.0)]
    StepDown {
        /// The epoch to end.
        epoch: Epoch,
        /// The reason, which is recorded in the history.
        why: EndReason,
        /// How long the primary has been out of service.
        #[serde(flatten)]
        down: Downtime,
    },
    /// Elects the primary for the next epoch.
    #[display(
        "{primary} elected primary for epoch {}: {}; commits wait for {}",
        sync.epoch.0,
        election_basis(reports, proof, absent),
        awaited_standbys(sync)
    )]
    Elect {
        /// The epoch that has just ended.
        after: Epoch,
        /// The elected member.
        primary: NodeId,
        /// The synchronous standbys for the new epoch.
        sync: SyncStandbys,
        /// The reports were checked against this version of
        /// [`ControlState::sync`](super::ControlState::sync).
        sync_version: u64,
        /// The WAL position that each member reported after detaching; `None` for a member without
        /// data.
        reports: BTreeMap<NodeId, Option<WalPosition>>,
        /// Why the former primary cannot acknowledge any more commits.
        proof: FencingProof,
        /// L6: the members that had not reported when the election stopped waiting. Without their
        /// reports, the election might not notice that a disk has lost recent commits.
        absent: BTreeSet<NodeId>,
    },
    /// The elected member was promoted.
    #[display("the primary of epoch {} was promoted{}", epoch.0, new_timeline(history))]
    Promoted {
        /// The epoch in which the member was elected.
        epoch: Epoch,
        /// PostgreSQL's system identifier.
        system_id: SystemId,
        /// The primary's complete timeline history, ending with the new timeline.
        history: Vec<TimelineOrigin>,
    },
    /// Starts a change of synchronous standbys. Until the change is settled, an election must
    /// satisfy both the old and the new set.
    #[display("commits in epoch {} will wait for {}", epoch.0, awaited_standbys(&target.setting()))]
    ProposeSync {
        /// The primary's epoch.
        epoch: Epoch,
        /// The expected current version of the synchronous standby configuration.
        version: u64,
        /// The new set.
        target: SyncConfig,
    },
    /// Completes a change of synchronous standbys. The target set now has every acknowledged
    /// commit, so the earlier sets are dropped.
    #[display("synchronous standby change {version} settled in epoch {}", epoch.0)]
    SettleSync {
        /// The primary's epoch.
        epoch: Epoch,
        /// The version of the synchronous standby configuration that the Raft leader verified.
        version: u64,
    },
    /// A new data member has nearly caught up with the primary, and can now become a synchronous
    /// standby.
    #[display("{node} has caught up with the primary of epoch {}", epoch.0)]
    Join {
        /// The epoch of the primary that the member is streaming from.
        epoch: Epoch,
        /// The new member.
        node: NodeId,
    },
    /// A member is unreachable at its recorded address, but has been found at a new one.
    #[display("{node} has moved from {from} to {address}")]
    MemberMoved {
        /// The member that has moved.
        node: NodeId,
        /// The previously recorded peer address.
        from: String,
        /// The new peer address.
        address: String,
        /// The new PostgreSQL address; empty for a witness.
        postgres: String,
    },
    /// Records the zone that a member's node has reported.
    #[display("{}", zone_sentence(*node, zone.as_deref()))]
    NoteZone {
        /// The reporting member.
        node: NodeId,
        /// The zone in the member's configuration, if any.
        zone: Option<String>,
    },
    /// Sets which members stream from a standby instead of the primary.
    #[display("{}", cascades_sentence(cascades))]
    SetCascades {
        /// The primary's epoch.
        epoch: Epoch,
        /// Maps each downstream member to its upstream standby.
        cascades: BTreeMap<NodeId, NodeId>,
    },
    /// Records how much WAL the primary has flushed so far.
    #[display("the primary of epoch {} has flushed WAL to {}", epoch.0, position.flush_lsn)]
    NotePrimaryPosition {
        /// The primary's epoch.
        epoch: Epoch,
        /// The primary's flush position.
        position: WalPosition,
    },
    /// Records how much WAL the members have on disk, so that lost writes can be detected (L6).
    #[display("WAL on disk: {}", wal_ends(known))]
    NoteKnownWal {
        /// The epoch of the primary that wrote the WAL.
        epoch: Epoch,
        /// Each member's flushed WAL position, which is always the end of a WAL record.
        known: BTreeMap<NodeId, WalPosition>,
    },
    /// Records that clients cannot commit, even though the epoch has not ended.
    #[display("clients cannot write in epoch {}: {why}", epoch.0)]
    WritesStopped {
        /// The primary's epoch.
        epoch: Epoch,
        /// The cause of the outage.
        why: String,
        /// How long ago writes stopped.
        #[serde(flatten)]
        down: Downtime,
    },
    /// Records that clients can commit.
    #[display("clients can write in epoch {}", epoch.0)]
    WritesResumed {
        /// The primary's epoch.
        epoch: Epoch,
        /// How long ago writes resumed.
        up_ms: u64,
        /// [`Accuracy::AtMost`] if writes may have resumed earlier.
        #[serde(default, skip_serializing_if = "Accuracy::is_measured")]
        accuracy: Accuracy,
        /// The voters that have been down since the outage began. This is used only if a switchover
        /// caused the outage.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        absent: BTreeSet<NodeId>,
    },
    /// Records that a primary which was replaced for its silence had kept running.
    #[display("the primary of epoch {} was only paused or cut off", epoch.0)]
    NoteAvoidableFailover {
        /// The epoch that was ended.
        epoch: Epoch,
    },
    /// Executes an operator's request.
    #[display("request {}: {request}", id.0)]
    Operate {
        /// The client-assigned ID. A retry reuses the ID, and later requests have higher IDs.
        id: CommandId,
        /// What the operator asked for.
        request: ClusterRequest,
        /// Who made the request, if known.
        by: Option<Author>,
    },
    /// Abandons a switchover or failover that has timed out.
    #[display("request {} {outcome}", id.0)]
    EndSwitchover {
        /// The ID of the request.
        id: CommandId,
        /// The outcome to report to the operator.
        outcome: RequestOutcome,
    },
    /// Moves an upgrade to its next step.
    #[display("upgrade, {step}")]
    AdvanceUpgrade {
        /// The ID of the request.
        id: CommandId,
        /// The step to start.
        step: UpgradeStep,
        /// How long PostgreSQL has been down, if this step ends the epoch.
        down_ms: u64,
    },
    /// Commits the upgrade, after which it cannot be rolled back.
    #[display("the upgrade is complete on the former primary and on [{}]", list(standbys))]
    CommitUpgrade {
        /// The ID of the request.
        id: CommandId,
        /// The failover candidates that are running the new version as standbys.
        standbys: BTreeSet<NodeId>,
    },
    /// Rolls back to the old version.
    #[display("upgrade aborted: {why}")]
    AbortUpgrade {
        /// The ID of the request.
        id: CommandId,
        /// The reason to report to the operator.
        why: Diagnostic,
    },
    /// Resolves the pending removal of a synchronous standby.
    #[display("commits {} the member named in request {}", need(*is_needed), id.0)]
    EndRemoval {
        /// The ID of the request.
        id: CommandId,
        /// Whether commits still need the member. If so, the request is refused.
        is_needed: bool,
    },
    /// Resolves a pending `release finalize` request.
    #[display("release {}", if release.is_ok() { "finalized" } else { "not finalized" })]
    EndFinalization {
        /// The ID of the request.
        id: CommandId,
        /// The release that all members have just reported, or the reason for refusing the request.
        release: Result<Release, Diagnostic>,
    },
}

/// A Raft log entry: a command, plus the context that the leader attached when proposing it.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
#[display("{command}")]
pub struct LogEntry {
    /// The change to apply.
    pub command: Command,
    /// The Raft leader's wall-clock time.
    pub at: UnixTime,
    /// The number of the last history entry that has been written to the event log.
    pub written_history: u64,
}

fn adopted(database: Option<SystemId>) -> String {
    database
        .map(|it| format!(" on the database with system identifier {}", it.0))
        .unwrap_or_default()
}

fn new_timeline(history: &[TimelineOrigin]) -> String {
    let text =
        |it: &TimelineOrigin| format!(": timeline {} starts at {}", it.timeline.0, it.start_lsn);
    history.last().map(text).unwrap_or_default()
}

fn wal_ends(known: &BTreeMap<NodeId, WalPosition>) -> String {
    known.iter().map(|(node, end)| format!("{node} to {}", end.flush_lsn)).join(", ")
}

fn need(is_needed: bool) -> &'static str {
    if is_needed { "still need" } else { "do not need" }
}

/// Describes the evidence behind an election, for the log and the history.
pub(super) fn election_basis(
    reports: &BTreeMap<NodeId, Option<WalPosition>>,
    proof: &FencingProof,
    absent: &BTreeSet<NodeId>,
) -> String {
    if reports.is_empty() {
        return "this is the cluster's first primary".into();
    }
    let basis = format!("{proof}; WAL positions reported by {}", list(reports.keys()));
    if absent.is_empty() {
        return basis;
    }
    format!(
        "{basis}; timed out waiting for {} (election_wait_ms), so recent commits may be missing if \
         a disk lost writes during the restart",
        list(absent)
    )
}

/// Describes the standbys that commits wait for, such as `no standby`, `n3` or `any 1 of n2, n3`.
fn awaited_standbys(sync: &SyncStandbys) -> String {
    match sync.confirmations {
        0 => "no standby".into(),
        count if count as usize == sync.standbys.len() => list(&sync.standbys),
        count => format!("any {count} of {}", list(&sync.standbys)),
    }
}

/// Formats members as a comma-separated list, such as `n1, n2, n3`.
pub(super) fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().join(", ")
}
