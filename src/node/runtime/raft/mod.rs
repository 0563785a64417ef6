//! Raft, by means of the openraft library. Outside this folder, only the message types in `wire`
//! use the library.
//!
//! `handle` is what the rest of the node uses. `store` keeps the Raft log and the vote on disk, on
//! top of `file`, and `state_machine` the control state. `network` sends Raft's messages, and
//! `membership` plans changes of the voters. `promise` renews leases while there is no leader.
//! `recall` makes up for a store that is older than it was, and `begin_again` replaces its
//! content after `pg_replica recover`.
//! `ticks` saves CPU time by pausing the library's timers. `watch` is a channel whose order a
//! simulation can repeat.

mod begin_again;
mod error;
mod file;
mod handle;
mod membership;
mod network;
mod promise;
mod recall;
mod state_machine;
mod store;
mod ticks;
mod types;
mod watch;

pub use error::OpenError;
pub use handle::{Proposal, RaftHandle, RaftOptions};
pub use recall::RaftProgress;
pub use state_machine::StateMachine;
pub use store::{FILE, Store, StoreOwner, StoredState};
pub use types::{RaftNode, TypeConfig};
pub use watch::OrderedWatch;
