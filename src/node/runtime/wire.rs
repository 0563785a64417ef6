//! The messages between members.

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_protocol::control::{Applied, Command, ControlState, Release};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::{Ask, HeartbeatReply, MemberRequest, Report};
use pg_replica_protocol::ids::{ClusterId, NodeId, StoreId};
use serde::{Deserialize, Serialize};

use super::config::Addresses;
use super::force_quorum::{ForceQuorumRequest, Survey};
use super::raft::{RaftProgress, RaftRequest, RaftResponse};
use super::serve::senders::{Doubt, Stamp};

/// A request between nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// A request in which a member speaks for itself, and which process has sent it.
    Stamped(Stamp, Box<Self>),
    /// Has this process sent the request with this stamp?
    HasSent(Stamp),
    /// How far is this member? Asked by one that has started, and may have forgotten something.
    Recall,
    /// A message of Raft.
    Raft(RaftRequest),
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
    MemberRequest(MemberRequest),
    /// An operator's request to go on without a lost majority.
    ForceQuorum(ForceQuorumRequest),
    /// How is this member, and does one of these answer it? Asked before a recovery.
    Survey {
        /// The members that are said to be lost.
        lost: BTreeSet<NodeId>,
    },
    /// Does this member know another recovery than the sender?
    LastForcedQuorum {
        /// The ID of the last recovery that the sender knows.
        known: Option<u64>,
    },
}

impl Request {
    /// The stamp, if the request has one, and the request without it.
    pub fn split_stamp(self) -> (Option<Stamp>, Self) {
        if let Self::Stamped(stamp, request) = self {
            (Some(stamp), *request)
        } else {
            (None, self)
        }
    }
}

/// A member's latest report, as the Raft leader has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The report.
    pub report: Report,
    /// Its age, in milliseconds.
    pub age_ms: u64,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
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
    /// To `Raft`.
    Raft(RaftResponse),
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
        /// The members that were removed.
        removed: BTreeSet<NodeId>,
        /// Its program.
        release: Release,
    },
    /// To `Addresses`.
    Addresses(Addresses),
    /// To `Reports`.
    Reports {
        /// The reports, ordered by member.
        heard: Vec<MemberReport>,
        /// Why the Raft leader cannot elect a primary, or sees no commits on it.
        blocker: Option<String>,
    },
    /// To `Survey`.
    Survey(Box<Survey>),
    /// To `LastForcedQuorum`.
    LastForcedQuorum {
        /// The first control state after that other recovery.
        first: Option<Box<ControlState>>,
        /// The cluster of which the answering node takes itself for a member.
        member_of: Option<ClusterId>,
    },
    /// To `MemberRequest` and `ForceQuorum`: what will be done.
    Accepted(String),
    /// The request was not carried out, for this reason.
    Refused(Diagnostic),
}
