//! The types that the Raft library is configured with.

use std::marker::PhantomData;

use openraft::RaftTypeConfig;
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control::{Applied, LogEntry};
use pg_replica_protocol::ids::StoreId;
use serde::{Deserialize, Serialize};

use crate::env::Env;

/// The term of the leader that wrote a log entry.
type CommittedLeaderId = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
/// A term, and the candidate in it.
pub(super) type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
/// A Raft vote.
pub(super) type Vote = openraft::impls::Vote<LeaderId>;
/// The position of an entry in the Raft log.
pub(super) type LogId = openraft::LogId<CommittedLeaderId>;
/// The content of a log entry.
pub(super) type Payload = openraft::EntryPayload<LogEntry, u64, RaftNode>;
/// An entry of the Raft log.
pub(super) type Entry = openraft::impls::Entry<CommittedLeaderId, Payload>;
/// The Raft voters and learners.
pub(super) type Membership = openraft::Membership<u64, RaftNode>;
/// The Raft voters and learners, and the log entry that set them.
pub(super) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, u64, RaftNode>;
/// The last log entry that a snapshot covers, and the membership at that entry.
pub(super) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, u64, RaftNode>;
/// A snapshot, with the encoded control state.
pub(super) type Snapshot = openraft::Snapshot<CommittedLeaderId, u64, RaftNode, Vec<u8>>;
/// The type configuration in the environment `E`.
pub(super) type TypesOf<E> = TypeConfig<<E as Env>::Rt>;

/// The type configuration. It has no data and depends only on the async runtime `Rt`.
pub type TypeConfig<Rt> = RaftTypes<PhantomData<fn() -> Rt>>;

/// The type behind [`TypeConfig`]. Its parameter is a marker, which has all these traits even
/// though no runtime has them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftTypes<Marker>(Marker);

/// A node in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftNode {
    /// The address of the node.
    pub address: String,
    /// Its store ID when it joined.
    pub store_id: StoreId,
}

impl<Rt: AsyncRuntime + Send + Sync> RaftTypeConfig for TypeConfig<Rt> {
    type D = LogEntry;
    type R = Applied;
    type NodeId = u64;
    type Node = RaftNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = Rt;
    type Responder<T>
        = openraft::impls::OneshotResponder<Self, T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}
