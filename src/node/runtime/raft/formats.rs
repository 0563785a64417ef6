//! The wire and on-disk formats for Raft data. They are separate from openraft's types, so that
//! upgrading the library can affect only the conversions in this file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pg_replica_protocol::control::{ControlState, LogEntry, Release};
use pg_replica_protocol::ids::{NodeId, StoreId, Term};
use serde::{Deserialize, Serialize};

use super::types::{
    Entry, LeaderId, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Vote,
};

/// A Raft RPC, together with the sender's vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftRequest {
    /// The vote of the leader or candidate that sent the request.
    pub from: Ballot,
    /// The RPC and its arguments.
    pub call: RaftCall,
    /// The release required by the cluster's format level, if that level is above 1. It is included
    /// in every request because an outdated binary may be unable to parse anything except
    /// heartbeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub needs: Option<Release>,
}

/// The body of a [`RaftRequest`]. In each variant, `last` is the last entry in the sender's log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are defined in the Raft paper")]
pub enum RaftCall {
    /// Replicates log entries, or acts as a heartbeat if `entries` is empty.
    Append { previous: Option<EntryId>, entries: Vec<RaftEntry>, committed: Option<EntryId> },
    /// A candidate requests a vote. `asked_by` is set during a leadership transfer.
    Vote { last: Option<EntryId>, asked_by: Option<Ballot> },
    /// Checks whether the receiver would vote for the sender, without starting a new term.
    PreVote { last: Option<EntryId> },
    /// Installs a snapshot, which is small enough to fit in one message.
    Snapshot { progress: AppliedProgress, control: Arc<ControlState> },
    /// Transfers leadership to the member `to`.
    TransferLeader { to: NodeId, last: Option<EntryId> },
}

/// The response to a [`RaftRequest`]. If the response includes a ballot, it is the responder's
/// current vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are defined in the Raft paper")]
pub enum RaftResponse {
    /// `Append` succeeded, and the logs match up to this entry.
    Appended(Option<EntryId>),
    /// `Append` failed because the responder does not have the preceding entry.
    Conflict(EntryId),
    /// `Append` failed because the sender is no longer the leader.
    HigherVote(Ballot),
    /// The result of a `Vote` or `PreVote`.
    Vote { ballot: Ballot, granted: bool, last: Option<EntryId> },
    /// Acknowledges a `Snapshot`.
    Snapshot(Ballot),
    /// Acknowledges a `TransferLeader`.
    Transferring,
}

/// A member's vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    /// The term in which the vote was cast.
    pub term: Term,
    /// The candidate that received the vote.
    pub node: NodeId,
    /// Whether the candidate is known to have won the election.
    pub leads: bool,
}

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The entry's index in the log.
    pub index: u64,
}

/// A Raft log entry in its serialized form.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftEntry {
    /// The entry's term and index.
    pub id: EntryId,
    /// The payload to apply once the entry is committed.
    pub content: EntryContent,
}

/// The payload of a Raft log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EntryContent {
    /// The no-op entry that a new leader appends at the start of its term.
    Blank,
    /// A command for the control state.
    Command(Box<LogEntry>),
    /// A new membership.
    Group(RaftGroup),
}

/// The Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftGroup {
    /// One set of voters, or two during joint consensus.
    pub(super) voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    pub(super) nodes: BTreeMap<u64, RaftNode>,
}

/// A node in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftNode {
    /// The node's address when it joined.
    pub address: String,
    /// The node's store ID when it joined.
    pub store_id: StoreId,
}

/// The last applied log entry, and the membership at that entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedProgress {
    pub(super) last_applied: Option<EntryId>,
    pub(super) group: RaftGroup,
    /// The log entry that established this membership.
    pub(super) group_since: Option<EntryId>,
}

#[cfg(feature = "sim")]
impl RaftEntry {
    /// Simulates how `release` would deserialize this entry.
    pub(super) fn read_by(mut self, release: &Release) -> Self {
        if let EntryContent::Command(entry) = &mut self.content {
            entry.command = entry.command.as_read_by(release);
        }
        self
    }
}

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
        Self::new(voters, nodes).expect("every voter should be in the node list")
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
