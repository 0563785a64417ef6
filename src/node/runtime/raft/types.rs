//! The types that the Raft library is configured with.

use std::marker::PhantomData;
use std::sync::Arc;

use openraft::RaftTypeConfig;
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control::{Applied, ControlState, LogEntry, Release};

use crate::env::Env;

use super::formats::RaftNode;

/// The term of the leader that wrote a log entry.
type CommittedLeaderId = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
/// A term and the candidate that received the vote in that term.
pub(super) type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
pub(super) type Vote = openraft::impls::Vote<LeaderId>;
/// The position of an entry in the Raft log.
pub(super) type LogId = openraft::LogId<CommittedLeaderId>;
pub(super) type Payload = openraft::EntryPayload<LogEntry, Membership>;
pub(super) type Entry = openraft::impls::Entry<CommittedLeaderId, Payload>;
/// The Raft voters and learners.
pub(super) type Membership = openraft::Membership<u64, RaftNode>;
/// The Raft voters and learners, and the log entry that set them.
pub(super) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
/// The last log entry that a snapshot covers, and the membership at that entry.
pub(super) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;
/// A Raft snapshot, which contains the control state.
pub(super) type Snapshot = openraft::Snapshot<CommittedLeaderId, Membership, Arc<ControlState>>;
/// The type configuration for the environment `E`.
pub(super) type TypesOf<E> = TypeConfig<<E as Env>::Rt>;

/// The type configuration. It has no data and depends only on the async runtime `Rt`.
pub type TypeConfig<Rt> = RaftTypes<PhantomData<fn() -> Rt>>;

/// The underlying type of [`TypeConfig`]. openraft requires the traits derived below, but the
/// runtimes do not implement them. The type parameter is therefore a marker type rather than the
/// runtime itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftTypes<Marker>(Marker);

impl<Rt: AsyncRuntime + Send + Sync> RaftTypeConfig for TypeConfig<Rt> {
    type D = LogEntry;
    type R = Applied;
    type NodeId = u64;
    type Node = RaftNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::impls::ChangeMembers<u64, RaftNode>;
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

/// Returns the release required by these entries, if any of them raises the format level.
pub(super) fn raised_level(entries: &[Entry]) -> Option<&Release> {
    let raised = entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Normal(entry) => entry.command.raises_level(),
        Payload::Blank | Payload::Membership(_) => None,
    });
    raised.max_by_key(|release| release.level)
}
