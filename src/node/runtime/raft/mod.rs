//! Raft, built on the openraft library. Outside this directory, only tests use openraft directly.
//!
//! - `handle` is the interface for the rest of the node.
//! - `store` persists the Raft log and the vote, and `state_machine` maintains the control state.
//! - `network` sends RPCs, `messages` handles them, and `ticks` schedules the leader's heartbeats.
//! - `membership` changes the voters.
//! - `leader_lease` gets entries accepted when the followers are far away.
//! - `promise` renews leases while there is no leader.
//! - `rollback_check` protects against a store that has been rolled back.
//! - `formats` defines the wire and on-disk formats.
//! - `watch` is a watch channel with a deterministic wakeup order.

mod formats;
mod handle;
mod leader_lease;
mod membership;
mod messages;
mod network;
mod promise;
mod rollback_check;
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
pub use rollback_check::RaftProgress;
pub(super) use rollback_check::RollbackCheckStage;
pub use state_machine::StateMachine;
pub use store::{FILE, OpenError, Store, StoreOwner, StoredState};
pub use types::TypeConfig;
pub use watch::OrderedWatch;
