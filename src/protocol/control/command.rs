//! The commands that change the control state, and the operators' requests.
//!
//! Each command names the epoch, version or request for which it was made; `apply` refuses it if
//! the state has changed since.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::diagnostic::Diagnostic;
use crate::ids::{CommandId, Epoch, NodeId, SystemId, UnixTime, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};

use super::access::{Author, Grant};
use super::release::Release;
use super::settings::{Settings, SettingsChange};
use super::state::{Member, RequestOutcome};
use super::switchover::{to_member, with_data_loss};
use super::upgrade::{UpgradePlan, UpgradeStep};
use super::zones::{cascades_sentence, zone_sentence};

/// Why an epoch ended. The name of the variant is a label of a metric.
#[derive(Clone, Debug, PartialEq, Eq, Display, IntoStaticStr, Serialize, Deserialize)]
#[strum(serialize_all = "snake_case")]
pub enum EndReason {
    /// The primary's node was silent for too long. In addition no standby could reach its
    /// PostgreSQL, or its lease had certainly expired.
    #[display("the primary stopped responding")]
    Silent,
    /// The primary's requests arrive, but it does not receive the renewals of its lease.
    #[display("the primary could not renew its lease")]
    CannotRenew,
    /// The elected member was not promoted in time.
    #[display("the elected primary was not promoted in time")]
    NotPromoted,
    /// PostgreSQL stopped on the primary. It restarts as a standby, and the election waits for it.
    #[display("PostgreSQL stopped on the primary")]
    PostgresStopped,
    /// PostgreSQL failed on the primary and could not be restarted in time.
    #[display("PostgreSQL failed on the primary: {_0}")]
    PostgresFailed(String),
    /// PostgreSQL ran on the primary, but clients could not connect or commit.
    #[display("the primary could not serve clients: {why}")]
    CannotServe {
        /// The evidence.
        why: String,
        /// How many epochs in a row have ended like this, this one included.
        in_a_row: u32,
    },
    /// An operator has declared a majority of the members lost.
    #[display("a majority of the members was lost")]
    MajorityLost,
    /// A switchover, a failover or an upgrade was requested, by an operator or by a member.
    #[display("it was asked to step down")]
    Operator,
}

/// Why the former primary cannot acknowledge any more commits. An election needs one of these (I1).
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum FencingProof {
    /// L5: so many synchronous standbys have disconnected from the former primary that it cannot
    /// get the confirmations that a commit needs. This proof needs no clock.
    #[display(
        "the former primary cannot acknowledge commits, because its synchronous standbys no longer \
         follow it"
    )]
    StandbysDetached,
    /// L4: its lease is over, as far as the Raft leader that proposes the election can tell. Voters
    /// that have promised a longer lease delay the election until it is over.
    #[display("the lease of the former primary has expired")]
    LeaseExpired,
    /// Its own node has reported that PostgreSQL does not run as a primary any more.
    #[display("the former primary has stopped")]
    PrimaryStopped,
}

/// What an operator may request for the PostgreSQL of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "lowercase")]
pub enum MemberRequest {
    /// Restart it.
    Restart,
    /// Reload its configuration.
    Reload,
    /// Replace its data directory by a base backup of the primary.
    Reinitialise,
    /// Delete the data directories and WAL that were retained.
    Purge,
    /// Make a backup now. Only the primary does that.
    Backup,
    /// The same, and copy all files.
    #[display("full backup")]
    FullBackup,
}

/// What an operator may request.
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
        /// Whether commits that the new primary does not have may be lost.
        accept_data_loss: bool,
    },
    /// Turn automatic failover off.
    #[display("pause automatic failover")]
    Pause,
    /// Turn automatic failover on again.
    #[display("resume automatic failover")]
    Resume,
    /// Change settings.
    #[display("change settings: {_0}")]
    Configure(SettingsChange),
    /// Add a member.
    #[display("add {} {node} at {}", member.kind.noun(), member.address)]
    AddMember {
        /// Its number.
        node: NodeId,
        /// Its kind, addresses and tags.
        member: Member,
    },
    /// Remove a member. Its number is never used again.
    #[display("remove member {node}")]
    RemoveMember {
        /// Its number.
        node: NodeId,
    },
    /// Switch over at a set time. Replaces the last such request.
    #[display("switchover{} at {at}", to_member(*to))]
    ScheduleSwitchover {
        /// When.
        at: UnixTime,
        /// The member that has to be the primary then; `None` means any.
        from: Option<NodeId>,
        /// The new primary; `None` means the most advanced standby.
        to: Option<NodeId>,
    },
    /// Forget the scheduled switchover.
    #[display("cancel the scheduled switchover")]
    CancelSwitchover {
        /// The ID of the request that scheduled it; `None` means any.
        scheduled: Option<CommandId>,
    },
    /// Begin the scheduled switchover, because it is due. The Raft leader's node gives this
    /// request.
    #[display("begin the switchover that request {} scheduled", scheduled.0)]
    BeginScheduledSwitchover {
        /// The ID of the request that scheduled it.
        scheduled: CommandId,
    },
    /// Change a member's addresses or tags. What is `None` stays as it is.
    #[display("change {node}: {change}")]
    ChangeMember {
        /// Its number.
        node: NodeId,
        /// The changes.
        change: MemberChange,
    },
    /// Give a role to a certificate, a token or everybody. It replaces an earlier role.
    #[display("grant the role {} to {}", grant.role, name.escape_debug())]
    Grant {
        /// Its name.
        name: String,
        /// The role.
        grant: Grant,
    },
    /// Take that role away.
    #[display("revoke the role of {}", name.escape_debug())]
    Revoke {
        /// The name that was given the role.
        name: String,
    },
    /// Change to another major version of PostgreSQL.
    Upgrade(UpgradePlan),
    /// End the upgrade in progress, and keep the old version.
    #[display("cancel the upgrade")]
    CancelUpgrade,
    /// Raise the level to that of the release that all members run.
    #[display("finish the update")]
    FinalizeRelease,
    /// Record a request that went to one member directly, because it must work without Raft.
    #[display("{request} {node}")]
    RecordMemberRequest {
        /// The member.
        node: NodeId,
        /// What it was asked to do.
        request: MemberRequest,
        /// Its answer.
        outcome: RequestOutcome,
    },
    /// Record that the primary has created the cluster's stanza in the backup repository.
    #[display("begin backups in stanza {stanza}")]
    RecordStanza {
        /// The stanza's name.
        stanza: String,
    },
}

/// A change of a member's addresses and tags.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberChange {
    /// Its new name.
    pub name: Option<String>,
    /// The new address of its node.
    pub address: Option<String>,
    /// The new address of its PostgreSQL.
    pub postgres: Option<String>,
    /// Its new priority.
    pub priority: Option<u32>,
    /// Whether the member must not be elected any more.
    pub no_failover: Option<bool>,
    /// Whether load balancers are to send no queries to it.
    pub no_load_balance: Option<bool>,
    /// Whether commits are not to wait for it.
    pub no_sync: Option<bool>,
    /// Whether it is not to vote.
    pub no_vote: Option<bool>,
    /// For how long it is to delay its replay.
    pub delay_seconds: Option<u32>,
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flag = |value: Option<bool>| value.map(|flag| flag.to_string());
        let all = [
            ("name", self.name.clone()),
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

/// An entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster.
    #[display("cluster {cluster} bootstrapped with {}{}", list(members.keys()), adopted(*adopts))]
    Bootstrap {
        /// The cluster's name.
        cluster: String,
        /// Its first members.
        members: BTreeMap<NodeId, Member>,
        /// Its first settings.
        settings: Settings,
        /// The existing database on which the cluster is built; `None` for a new database.
        adopts: Option<SystemId>,
        /// Whether quorum-sync holds from the start for an existing database, too. Clients then
        /// wait for its first copy. Otherwise the mode is async until then.
        waits_for_first_standby: bool,
        /// The rights of a restored cluster; `None` for those of a new one.
        grants: Option<BTreeMap<String, Grant>>,
        /// The members that a restored cluster had removed. Their certificates may still be valid.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        removed_members: BTreeSet<NodeId>,
        /// The oldest release among its members.
        release: Release,
    },
    /// The Raft leader gives the primary up. From here on, its lease is not renewed (L2).
    #[display("epoch {} ended: {why}", epoch.0)]
    EndEpoch {
        /// The epoch that ends.
        epoch: Epoch,
        /// Why.
        why: EndReason,
        /// For how long the primary has not been heard.
        down_ms: u64,
    },
    /// The primary's own node ends the epoch, after its PostgreSQL has stopped.
    #[display("the primary of epoch {} stepped down: {why}", epoch.0)]
    StepDown {
        /// The epoch that ends.
        epoch: Epoch,
        /// Why.
        why: EndReason,
        /// For how long PostgreSQL has been down.
        down_ms: u64,
    },
    /// Elects the primary of the next epoch.
    #[display(
        "{primary} elected primary of epoch {}: {}; commits wait for {}",
        sync.epoch.0,
        election_basis(reports, proof, not_gathered),
        awaited_standbys(sync)
    )]
    Elect {
        /// The epoch that ended; the new one follows it.
        after: Epoch,
        /// The elected member.
        primary: NodeId,
        /// The synchronous standbys of the new epoch.
        sync: SyncStandbys,
        /// The version of [`ControlState::sync`](super::ControlState::sync) against which the
        /// reports were checked.
        sync_version: u64,
        /// The members that reported after they had stopped receiving WAL, each with the end of its
        /// WAL on disk; `None` for a member without data.
        reports: BTreeMap<NodeId, Option<WalPosition>>,
        /// Why the former primary cannot acknowledge any more commits.
        proof: FencingProof,
        /// L6: the members for which the election has waited too long. Only their reports could
        /// have shown that no disk has lost its last commits.
        not_gathered: BTreeSet<NodeId>,
    },
    /// The elected member was promoted.
    #[display("the primary of epoch {} was promoted{}", epoch.0, new_timeline(history))]
    Promoted {
        /// Its epoch.
        epoch: Epoch,
        /// PostgreSQL's system identifier.
        system_id: SystemId,
        /// Its complete timeline history, the new timeline last.
        history: Vec<TimelineOrigin>,
    },
    /// Starts a change of the synchronous standbys. Until it is settled, an election has to satisfy
    /// the old and the new set.
    #[display("commits of epoch {} are to wait for {}", epoch.0, awaited_standbys(target))]
    ProposeSync {
        /// The epoch of the primary.
        epoch: Epoch,
        /// The version of the synchronous standbys that this command replaces.
        version: u64,
        /// The new set.
        target: SyncStandbys,
    },
    /// Ends a change of the synchronous standbys: those of the target have every acknowledged
    /// commit, so the earlier sets are dropped.
    #[display("change {version} of the synchronous standbys settled in epoch {}", epoch.0)]
    SettleSync {
        /// The epoch of the primary.
        epoch: Epoch,
        /// The version of the synchronous standbys for which this was shown.
        version: u64,
    },
    /// A new data member has almost caught up with the primary. From here on commits may wait for
    /// it.
    #[display("{node} has caught up with the primary of epoch {}", epoch.0)]
    Join {
        /// The epoch of the primary from which it receives WAL.
        epoch: Epoch,
        /// The new member.
        node: NodeId,
    },
    /// A member does not answer at its recorded address, and another member has found it elsewhere.
    #[display("{node} has moved from {from} to {address}")]
    MemberMoved {
        /// The member that has moved.
        node: NodeId,
        /// The recorded address of its node.
        from: String,
        /// The new address of its node.
        address: String,
        /// The new address of its PostgreSQL; empty for a witness.
        postgres: String,
    },
    /// Records the zone that a member's node has reported.
    #[display("{}", zone_sentence(*node, zone.as_deref()))]
    NoteZone {
        /// The member.
        node: NodeId,
        /// Its zone.
        zone: Option<String>,
    },
    /// Says which members stream from a standby instead of the primary.
    #[display("{}", cascades_sentence(cascades))]
    SetCascades {
        /// The epoch of the primary.
        epoch: Epoch,
        /// Each such member, and that standby.
        cascades: BTreeMap<NodeId, NodeId>,
    },
    /// Records a recent WAL position of the primary.
    #[display("the primary of epoch {} has flushed WAL to {}", epoch.0, position.flush_lsn)]
    NotePrimaryPosition {
        /// The epoch of the primary.
        epoch: Epoch,
        /// The end of its WAL on disk.
        position: WalPosition,
    },
    /// Records WAL that members have on their disks.
    #[display("members have WAL: {}", wal_ends(known))]
    NoteKnownWal {
        /// The epoch of the primary that wrote it.
        epoch: Epoch,
        /// For each member, the end of a record that it has.
        known: BTreeMap<NodeId, WalPosition>,
    },
    /// Clients cannot commit, although the epoch goes on.
    #[display("clients cannot write in epoch {}: {why}", epoch.0)]
    WritesStopped {
        /// The epoch of the primary.
        epoch: Epoch,
        /// Why.
        why: String,
        /// For how long they have not been able to.
        down_ms: u64,
    },
    /// Clients can commit.
    #[display("clients can write in epoch {}", epoch.0)]
    WritesResumed {
        /// The epoch of the primary.
        epoch: Epoch,
        /// For how long they have been able to.
        up_ms: u64,
        /// If the outage began with a switchover, the voters that have been down since then.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        absent: BTreeSet<NodeId>,
    },
    /// A primary that was cut off is back, and has committed for longer than the others knew.
    #[display("the primary of epoch {} committed after its last report", epoch.0)]
    CorrectOutage {
        /// The epoch of that primary.
        epoch: Epoch,
        /// The time since its last commit.
        ago_ms: u64,
    },
    /// Carries out an operator's request.
    #[display("request {}: {request}", id.0)]
    Operate {
        /// The ID that the sender gave to the request. A repetition has the same ID; later requests
        /// have higher ones.
        id: CommandId,
        /// The request.
        request: ClusterRequest,
        /// Who gave it; `None` if that is not known.
        by: Option<Author>,
    },
    /// Gives up a switchover or failover that did not finish in time.
    #[display("request {} ended: {outcome}", id.0)]
    EndSwitchover {
        /// The ID of the request.
        id: CommandId,
        /// How it ended.
        outcome: RequestOutcome,
    },
    /// An upgrade goes on to its next step.
    #[display("upgrade, {step}")]
    AdvanceUpgrade {
        /// The ID of the request.
        id: CommandId,
        /// That step.
        step: UpgradeStep,
        /// If this ends the epoch: for how long PostgreSQL has been down.
        down_ms: u64,
    },
    /// Decides for the new version. There is no way back.
    #[display("the upgrade is complete on the former primary and on [{}]", list(standbys))]
    CommitUpgrade {
        /// The ID of the request.
        id: CommandId,
        /// The standbys that have the new version and may become primary.
        standbys: BTreeSet<NodeId>,
    },
    /// Decides for the old version.
    #[display("the upgrade is given up: {why}")]
    AbortUpgrade {
        /// The ID of the request.
        id: CommandId,
        /// Why.
        why: Diagnostic,
    },
    /// Ends the pending removal of a synchronous standby.
    #[display("commits {} the member in order {}", need(*is_needed), id.0)]
    EndRemoval {
        /// The ID of the request.
        id: CommandId,
        /// Whether commits still need the member. If so, the request is refused.
        is_needed: bool,
    },
    /// Ends the request to finish an update.
    #[display("the update is {}", if release.is_ok() { "finished" } else { "not finished" })]
    EndFinalization {
        /// The ID of the request.
        id: CommandId,
        /// The release that all members have just reported, or why there is none.
        release: Result<Release, Diagnostic>,
    },
}

/// An entry of the Raft log: a command, and what the Raft leader knew when it proposed it.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
#[display("{command}")]
pub struct LogEntry {
    /// The command.
    pub command: Command,
    /// The time by the clock of the Raft leader's host.
    pub at: UnixTime,
    /// The number of the last entry of the history that the event log has.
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

/// The reasons for an election, for logs and for the history.
pub(super) fn election_basis(
    reports: &BTreeMap<NodeId, Option<WalPosition>>,
    proof: &FencingProof,
    not_gathered: &BTreeSet<NodeId>,
) -> String {
    if reports.is_empty() {
        return "the cluster has had no primary yet".into();
    }
    let basis = format!("{proof}; WAL positions reported by {}", list(reports.keys()));
    if not_gathered.is_empty() {
        return basis;
    }
    format!(
        "{basis}; election_wait_ms passed without {}, so if a disk lost its last writes in the restart, \
         the last commits may be missing",
        list(not_gathered)
    )
}

/// `no standby`, `n3`, or `any 1 of n2, n3`.
fn awaited_standbys(sync: &SyncStandbys) -> String {
    match sync.confirmations {
        0 => "no standby".into(),
        count if count as usize == sync.standbys.len() => list(&sync.standbys),
        count => format!("any {count} of {}", list(&sync.standbys)),
    }
}

/// `n1, n2, n3`.
pub(super) fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().join(", ")
}
