//! Raft's data as it is sent and stored. These types are formats, and those of the library are not:
//! a new version of it changes only the conversions here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pg_replica_protocol::control::{ControlState, LogEntry, Release};
use pg_replica_protocol::ids::{NodeId, StoreId, Term};
use serde::{Deserialize, Serialize};

use super::types::{
    Entry, LeaderId, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Vote,
};

/// A request of Raft.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftRequest {
    /// The leader or candidate in whose name it is sent.
    pub from: Ballot,
    /// What it asks.
    pub call: RaftCall,
    /// The cluster's level, if it is above the first. A program that is too old may be unable to
    /// read anything but a heartbeat.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub needs: Option<Release>,
}

/// What a [`RaftRequest`] asks. `last` is the end of the sender's log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the Raft paper")]
pub enum RaftCall {
    /// New log entries, or a heartbeat of the Raft leader.
    Append { previous: Option<EntryId>, entries: Vec<RaftEntry>, committed: Option<EntryId> },
    /// A candidate asks for a vote. A leader may have asked it to stand.
    Vote { last: Option<EntryId>, asked_by: Option<Ballot> },
    /// Would this member vote for the sender?
    PreVote { last: Option<EntryId> },
    /// A snapshot. It is small, so it is sent in one message.
    Snapshot { progress: AppliedProgress, control: Arc<ControlState> },
    /// The member `to` is to become the leader.
    TransferLeader { to: NodeId, last: Option<EntryId> },
}

/// The response to a [`RaftRequest`]. Each ballot is that of the member that responds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the Raft paper")]
pub enum RaftResponse {
    /// To `Append`: the logs are the same up to this entry.
    Appended(Option<EntryId>),
    /// To `Append`: this member lacks the previous entry.
    Conflict(EntryId),
    /// To `Append`: the sender is not the leader any more.
    HigherVote(Ballot),
    /// To `Vote` and `PreVote`.
    Vote { ballot: Ballot, granted: bool, last: Option<EntryId> },
    /// To `Snapshot`.
    Snapshot(Ballot),
    /// To `TransferLeader`.
    Transferring,
}

/// A member's vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    /// The term.
    pub term: Term,
    /// The candidate.
    pub node: NodeId,
    /// Whether it is known to have won.
    pub leads: bool,
}

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    /// The term of the leader that wrote it.
    pub term: Term,
    /// Its number.
    pub index: u64,
}

/// An entry of the Raft log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftEntry {
    /// Its position.
    pub id: EntryId,
    /// What it says.
    pub content: EntryContent,
}

/// What an entry of the Raft log says.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EntryContent {
    /// Nothing. A new leader begins with such an entry.
    Blank,
    /// A command for the control state.
    Command(Box<LogEntry>),
    /// A new membership.
    Group(RaftGroup),
}

/// The Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftGroup {
    /// One set of voters, or two while they change.
    pub(super) voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    pub(super) nodes: BTreeMap<u64, RaftNode>,
}

/// A node in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftNode {
    /// The address of the node.
    pub address: String,
    /// Its store ID when it joined.
    pub store_id: StoreId,
}

/// The last applied log entry, and the membership at that entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedProgress {
    pub(super) last_applied: Option<EntryId>,
    pub(super) group: RaftGroup,
    /// The entry that has set the membership.
    pub(super) group_since: Option<EntryId>,
}

#[cfg(feature = "sim")]
impl RaftEntry {
    /// What this release makes of the entry.
    pub(super) fn read_by(mut self, release: &Release) -> Self {
        if let EntryContent::Command(entry) = &mut self.content {
            entry.command = entry.command.as_read_by(release);
        }
        self
    }
}

/// Converts a value, if there is one.
pub(super) fn convert<T, U: From<T>>(value: Option<T>) -> Option<U> {
    value.map(U::from)
}

impl From<Vote> for Ballot {
    fn from(Vote { leader_id, committed }: Vote) -> Self {
        Self { term: Term(leader_id.term), node: NodeId(leader_id.voted_for), leads: committed }
    }
}

impl From<Ballot> for Vote {
    fn from(Ballot { term, node, leads }: Ballot) -> Self {
        Self { leader_id: LeaderId { term: term.0, voted_for: node.0 }, committed: leads }
    }
}

impl From<LogId> for EntryId {
    fn from(id: LogId) -> Self {
        Self { term: Term(id.leader_id.term), index: id.index }
    }
}

impl From<EntryId> for LogId {
    fn from(id: EntryId) -> Self {
        Self::new_term_index(id.term.0, id.index)
    }
}

impl From<Entry> for RaftEntry {
    fn from(entry: Entry) -> Self {
        let content = match entry.payload {
            Payload::Blank => EntryContent::Blank,
            Payload::Normal(command) => EntryContent::Command(command.into()),
            Payload::Membership(membership) => EntryContent::Group((&membership).into()),
        };
        Self { id: entry.log_id.into(), content }
    }
}

impl From<RaftEntry> for Entry {
    fn from(entry: RaftEntry) -> Self {
        let payload = match entry.content {
            EntryContent::Blank => Payload::Blank,
            EntryContent::Command(command) => Payload::Normal(*command),
            EntryContent::Group(group) => Payload::Membership(group.into()),
        };
        Self { log_id: entry.id.into(), payload }
    }
}

impl From<&Membership> for RaftGroup {
    fn from(membership: &Membership) -> Self {
        let nodes = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
        Self { voters: membership.get_joint_config().clone(), nodes }
    }
}

impl From<RaftGroup> for Membership {
    fn from(RaftGroup { voters, mut nodes }: RaftGroup) -> Self {
        for voter in voters.iter().flatten() {
            nodes.entry(*voter).or_default();
        }
        Self::new(voters, nodes).expect("every voter has a node")
    }
}

impl From<&SnapshotMeta> for AppliedProgress {
    fn from(meta: &SnapshotMeta) -> Self {
        Self {
            last_applied: convert(meta.last_log_id),
            group: meta.last_membership.membership().into(),
            group_since: convert(*meta.last_membership.log_id()),
        }
    }
}

impl From<AppliedProgress> for SnapshotMeta {
    fn from(AppliedProgress { last_applied, group, group_since }: AppliedProgress) -> Self {
        let last_membership = StoredMembership::new(convert(group_since), group.into());
        Self { last_log_id: convert(last_applied), last_membership }
    }
}
