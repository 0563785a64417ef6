//! The node runtime: an event loop that feeds events to the protocol core and executes the
//! resulting actions.
//!
//! - `node` contains the loop, and `context` holds the state it shares with background tasks.
//! - `execute` runs actions, delegating to `postgres` for those that involve PostgreSQL or the
//!   guard.
//! - `wire` defines the messages between members. `serve` handles incoming requests, and
//!   `polling` contains the tasks that poll other members.
//! - `force_quorum` implements `pg_replica force-quorum`.
//!
//! The protocol itself is in `src/protocol`, and all access to the host goes through
//! [`env`](crate::env).

use crate::env::{Env, Network};

mod config;
mod context;
mod execute;
mod force_quorum;
mod node;
mod observer;
mod polling;
mod postgres;
pub mod raft;
mod serve;
pub mod wire;

pub use config::{Addresses, NodeConfig, RAFT_ELECTION_MS, RAFT_HEARTBEAT_MS, SNAPSHOT_EVERY};
pub use force_quorum::ForceQuorumRequest;
pub use node::{RunError, run};
pub use observer::{NoObserver, Observer};
pub use polling::bootstrap::{BootstrapError, initial_voters};
pub use serve::PeerKind;
use serve::senders::OwnProcess;
pub use serve::senders::{Stamp, VerificationFailure};

/// An environment whose network carries the messages defined in [`wire`]. Every such [`Env`] is a
/// `NodeEnv`.
pub trait NodeEnv:
    Env<Network: Network<Request = wire::Request, Response = wire::Response>>
{
}

impl<E> NodeEnv for E where
    E: Env<Network: Network<Request = wire::Request, Response = wire::Response>>
{
}
