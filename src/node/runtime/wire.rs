//! The messages that members exchange.

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_protocol::control::{Applied, Command, ControlState, Release};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::{Ask, HeartbeatReply, MemberRequest, Report};
use pg_replica_protocol::ids::{ClusterId, NodeId, StoreId};
use serde::{Deserialize, Serialize};

use super::config::Addresses;
use super::force_quorum::{ForceQuorumRequest, Survey};
use super::raft::{RaftProgress, RaftRequest, RaftResponse};
use super::serve::senders::{Stamp, VerificationFailure};

/// A request between nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Wraps a request whose sender must be verified, and identifies the sending process.
    Stamped(Stamp, Box<Self>),
    /// Asks whether the receiver sent the request with this stamp.
    HasSent(Stamp),
    /// Fetches the receiver's Raft progress. A node sends this at startup, in case its own store
    /// was rolled back.
    RaftProgress,
    /// Tests the link to the receiver.
    Ping,
    /// An RPC for the receiver's Raft instance.
    Raft(RaftRequest),
    /// A member's periodic status report. A follower relays it to the Raft leader, unless it has
    /// already been relayed.
    Heartbeat {
        /// The reporting member's current state.
        report: Box<Report>,
        /// What the sender wants in return, such as a lease renewal.
        ask: Ask,
        /// Whether this heartbeat has already been relayed by another member.
        relayed: bool,
        /// Whether the sender is asking the receiver for a lease promise. Such a heartbeat is not
        /// relayed.
        promise: bool,
    },
    /// Proposes this command to Raft.
    Propose(Box<Command>),
    /// Fetches the receiver's cluster name and membership, for example during bootstrap.
    Hello,
    /// Asks the receiver which addresses it has configured for itself.
    Addresses,
    /// Fetches the latest reports from all members. Only the Raft leader has these reports.
    Reports,
    /// Asks the receiver to send a heartbeat as soon as it has observed PostgreSQL again. The
    /// Raft leader sends this when the primary may have died.
    ReportNow,
    /// An operator request that targets the receiver's PostgreSQL server.
    MemberRequest(MemberRequest),
    /// An operator request to continue after a majority has been lost.
    ForceQuorum(ForceQuorumRequest),
    /// Fetches the receiver's state before a quorum is forced.
    Survey {
        /// The supposedly lost members, which the receiver must try to contact.
        lost: BTreeSet<NodeId>,
    },
    /// Asks whether the receiver's latest forced quorum differs from the sender's.
    LastForcedQuorum {
        /// The ID of the sender's latest forced quorum.
        known: Option<u64>,
    },
}

impl Request {
    /// Splits a request into its stamp, if any, and the inner request.
    pub fn split_stamp(self) -> (Option<Stamp>, Self) {
        if let Self::Stamped(stamp, request) = self {
            (Some(stamp), *request)
        } else {
            (None, self)
        }
    }
}

/// The latest report that the Raft leader has received from a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The state that the member reported.
    pub report: Report,
    /// The age of the report, in milliseconds.
    pub age_ms: u64,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    /// Rejects a `Stamped` request because its sender could not be verified.
    SenderUnverified {
        /// Why verification failed.
        failure: VerificationFailure,
        /// The address that was used for the callback.
        address: String,
    },
    /// Whether the responder issued the stamp in a `HasSent` request.
    HasSent(bool),
    /// The response to `RaftProgress`.
    RaftProgress {
        /// The responder's Raft progress.
        progress: RaftProgress,
        /// The highest control state version that the responder has seen from the requester.
        version_seen: u64,
    },
    /// The response to `Ping` and `ReportNow`.
    Pong,
    /// The result of a Raft RPC.
    Raft(RaftResponse),
    /// The response to `Heartbeat`, which may renew or promise a lease.
    Heartbeat(HeartbeatReply),
    /// The result of applying a proposed command.
    Proposed(Applied),
    /// The responder's identity and its view of the membership.
    Hello {
        /// The member's store ID.
        store_id: StoreId,
        /// The responder's configured cluster name.
        cluster: String,
        /// Whether Raft has ever been initialized on the responder.
        initialized: bool,
        /// The store ID of each member in the responder's control state.
        members: BTreeMap<NodeId, StoreId>,
        /// The members that were removed.
        removed: BTreeSet<NodeId>,
        /// The release that the responder is running.
        release: Release,
        /// Whether the responder has a restored database, and will bootstrap the cluster from it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_restored: bool,
    },
    /// The responder's own addresses, from its configuration file.
    Addresses(Addresses),
    /// The Raft leader's view of all members.
    Reports {
        /// The reports, ordered by member.
        heard: Vec<MemberReport>,
        /// The reason why no primary can be elected, or why the primary is not committing.
        blocker: Option<String>,
    },
    /// The responder's state, used to validate a forced quorum.
    Survey(Box<Survey>),
    /// The response to `LastForcedQuorum`.
    LastForcedQuorum {
        /// The control state created by the responder's latest forced quorum. It is omitted if the
        /// requester has already applied the same forced quorum.
        first: Option<Box<ControlState>>,
        /// The cluster that the responder belongs to, according to its own control state.
        member_of: Option<ClusterId>,
        /// Whether the requester has been removed from that cluster.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_removed: bool,
    },
    /// Accepts a `MemberRequest` or `ForceQuorum`, with a description of what will happen.
    Accepted(String),
    /// The request was not carried out, for this reason.
    Refused(Diagnostic),
}
