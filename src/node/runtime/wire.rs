//! The messages between members.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotMetaOf, VoteOf};
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control::{Applied, Command, ControlState};
use pg_replica_protocol::ha::{Ask, HeartbeatReply, OperatorRequest, Report};
use pg_replica_protocol::ids::{ClusterId, NodeId, StoreId};
use serde::{Deserialize, Serialize};

use super::config::Addresses;
use super::raft::{RaftProgress, TypeConfig};
use super::recover::{RecoverRequest, Survey};
use super::serve::senders::{Doubt, Stamp};

/// A request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Request<Rt: AsyncRuntime + Send + Sync> {
    /// A request in which a member speaks for itself, and which process has sent it.
    Stamped(Stamp, Box<Self>),
    /// Has this process sent the request with this stamp?
    HasSent(Stamp),
    /// How far is this member? Asked by one that has started, and may have forgotten something.
    Recall,
    /// Raft: new log entries, or a heartbeat of the Raft leader.
    Append(AppendEntriesRequest<TypeConfig<Rt>>),
    /// Raft: a candidate asks for a vote.
    Vote(VoteRequest<TypeConfig<Rt>>),
    /// Raft: would this member vote for the sender?
    PreVote(VoteRequest<TypeConfig<Rt>>),
    /// Raft: a snapshot. It is small, so it is sent in one message.
    Snapshot {
        /// The sender's vote.
        vote: VoteOf<TypeConfig<Rt>>,
        /// The Raft log entries that it covers.
        meta: SnapshotMetaOf<TypeConfig<Rt>>,
        /// The control state, encoded.
        data: Vec<u8>,
    },
    /// Raft: take over the leadership.
    TransferLeader(TransferLeaderRequest<TypeConfig<Rt>>),
    /// A member's report, and what it asks for. A member that is not the Raft leader relays it
    /// once.
    Heartbeat {
        /// The report.
        report: Box<Report>,
        /// What the sender asks for.
        ask: Ask,
        /// Whether another member has relayed it.
        relayed: bool,
        /// Whether the receiver is to promise the lease itself.
        promise: bool,
    },
    /// Propose this command to Raft.
    Propose(Box<Command>),
    /// Which cluster does this member belong to? Asked before a new cluster starts.
    Hello,
    /// Which addresses does this member's configuration file give it?
    Addresses,
    /// The latest reports of all members. Only the Raft leader has them.
    Reports,
    /// An operator's request for the PostgreSQL of the member that receives it.
    OperatorRequest(OperatorRequest),
    /// An operator's request to go on without a lost majority.
    Recover(RecoverRequest),
    /// How is this member, and does one of these answer it? Asked before a recovery.
    Survey {
        /// The members that are said to be lost.
        lost: BTreeSet<NodeId>,
    },
    /// Does this member know another recovery than the sender?
    LastRecovery {
        /// The ID of the last recovery that the sender knows.
        known: Option<u64>,
    },
}

/// A member's latest report, as the Raft leader has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The report.
    pub report: Report,
    /// Its age, in milliseconds.
    pub age_ms: u64,
}

/// A response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Response<Rt: AsyncRuntime + Send + Sync> {
    /// To `Stamped`: the sender is not taken for the member that it claims to be.
    Doubted {
        /// Why not.
        doubt: Doubt,
        /// Where that member was dialled.
        address: String,
    },
    /// To `HasSent`.
    HasSent(bool),
    /// To `Recall`.
    Recalled {
        /// How far this member is.
        progress: RaftProgress,
        /// The highest version of the control state that the member who asks was seen to have.
        version_seen: u64,
    },
    /// To `Append`.
    Append(AppendEntriesResponse<TypeConfig<Rt>>),
    /// To `Vote` and `PreVote`.
    Vote(VoteResponse<TypeConfig<Rt>>),
    /// To `Snapshot`.
    Snapshot(SnapshotResponse<TypeConfig<Rt>>),
    /// To `TransferLeader`: whether this member tries to become the leader.
    Transferred(openraft::raft::TransferLeaderResponse<TypeConfig<Rt>>),
    /// To `Heartbeat`.
    Heartbeat(HeartbeatReply),
    /// To `Propose`.
    Proposed(Applied),
    /// To `Hello`.
    Hello {
        /// The member's store ID.
        store_id: StoreId,
        /// The name of its cluster, from its configuration.
        cluster: String,
        /// Whether Raft was ever initialised on it.
        initialised: bool,
        /// The store IDs of the members in its control state.
        members: BTreeMap<NodeId, StoreId>,
    },
    /// To `Addresses`.
    Addresses(Addresses),
    /// To `Reports`.
    Reports {
        /// The reports, ordered by member.
        heard: Vec<MemberReport>,
        /// Why no primary is elected, if the cluster needs one.
        obstacle: Option<String>,
    },
    /// To `Survey`.
    Survey(Box<Survey>),
    /// To `LastRecovery`.
    LastRecovery {
        /// The first control state after that other recovery.
        first: Option<Box<ControlState>>,
        /// The cluster of which the answering node takes itself for a member.
        member_of: Option<ClusterId>,
    },
    /// To `OperatorRequest` and `Recover`: what will be done.
    Accepted(String),
    /// The request was not carried out, for this reason.
    Refused(String),
}

// Not derived: `#[derive(Clone)]` would require `Rt: Clone`, which no runtime is.
impl<Rt: AsyncRuntime + Send + Sync> Clone for Request<Rt> {
    fn clone(&self) -> Self {
        match self {
            Self::Stamped(stamp, request) => Self::Stamped(*stamp, request.clone()),
            Self::HasSent(stamp) => Self::HasSent(*stamp),
            Self::Recall => Self::Recall,
            Self::Append(request) => Self::Append(request.clone()),
            Self::Vote(request) => Self::Vote(request.clone()),
            Self::PreVote(request) => Self::PreVote(request.clone()),
            Self::Snapshot { vote, meta, data } => {
                Self::Snapshot { vote: *vote, meta: meta.clone(), data: data.clone() }
            }
            Self::TransferLeader(request) => Self::TransferLeader(request.clone()),
            Self::Heartbeat { report, ask, relayed, promise } => Self::Heartbeat {
                report: report.clone(),
                ask: *ask,
                relayed: *relayed,
                promise: *promise,
            },
            Self::Propose(command) => Self::Propose(command.clone()),
            Self::Hello => Self::Hello,
            Self::Addresses => Self::Addresses,
            Self::Reports => Self::Reports,
            Self::OperatorRequest(operator_request) => Self::OperatorRequest(*operator_request),
            Self::Recover(request) => Self::Recover(request.clone()),
            Self::Survey { lost } => Self::Survey { lost: lost.clone() },
            Self::LastRecovery { known } => Self::LastRecovery { known: *known },
        }
    }
}

impl<Rt: AsyncRuntime + Send + Sync> Clone for Response<Rt> {
    fn clone(&self) -> Self {
        match self {
            Self::Doubted { doubt, address } => {
                Self::Doubted { doubt: *doubt, address: address.clone() }
            }
            Self::HasSent(has_sent) => Self::HasSent(*has_sent),
            Self::Recalled { progress, version_seen } => {
                Self::Recalled { progress: *progress, version_seen: *version_seen }
            }
            Self::Append(response) => Self::Append(response.clone()),
            Self::Vote(response) => Self::Vote(response.clone()),
            Self::Snapshot(response) => Self::Snapshot(response.clone()),
            Self::Transferred(response) => Self::Transferred(response.clone()),
            Self::Heartbeat(answer) => Self::Heartbeat(answer.clone()),
            Self::Proposed(applied) => Self::Proposed(applied.clone()),
            Self::Hello { store_id, cluster, initialised, members } => Self::Hello {
                members: members.clone(),
                store_id: *store_id,
                cluster: cluster.clone(),
                initialised: *initialised,
            },
            Self::Reports { heard, obstacle } => {
                Self::Reports { heard: heard.clone(), obstacle: obstacle.clone() }
            }
            Self::Addresses(addresses) => Self::Addresses(addresses.clone()),
            Self::Survey(survey) => Self::Survey(survey.clone()),
            Self::LastRecovery { first, member_of } => {
                Self::LastRecovery { first: first.clone(), member_of: *member_of }
            }
            Self::Accepted(what) => Self::Accepted(what.clone()),
            Self::Refused(why) => Self::Refused(why.clone()),
        }
    }
}
