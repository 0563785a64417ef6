//! Raft, by means of the openraft library. Outside this directory, only tests use the library.
//!
//! `handle` is what the rest of the node uses. `store` keeps the Raft log and the vote on disk, and
//! `state_machine` the control state. `network` sends Raft's `messages`, and `membership` changes
//! the voters. `promise` renews leases while there is no leader. `recall` makes up for a store that
//! is older than it was. `ticks` sends the leader's heartbeats. `formats` has what is sent and
//! stored. `watch` is a channel whose order a simulation can repeat.

mod formats;
mod handle;
mod membership;
mod messages;
mod network;
mod promise;
mod recall;
mod state_machine;
mod store;
mod ticks;
mod types;
mod watch;

pub use formats::{
    AppliedProgress, Ballot, EntryContent, EntryId, RaftCall, RaftEntry, RaftGroup, RaftNode,
    RaftRequest, RaftResponse,
};
pub use handle::{Proposal, RaftHandle};
pub use recall::RaftProgress;
pub(super) use recall::RecallStage;
pub use state_machine::StateMachine;
pub use store::{FILE, OpenError, Store, StoreOwner, StoredState};
pub use types::TypeConfig;
pub use watch::OrderedWatch;
