//! The node: an event loop that passes events to the core and carries out the actions that the core
//! returns.
//!
//! `node` is the loop, and `context` what it shares with its tasks. `execute` carries out actions,
//! with `postgres` for those on PostgreSQL and the guard. `wire` defines the messages between
//! members: `serve` answers them, and `questions` has those that a node asks for itself.
//! `force-quorum` is `pg_replica force-quorum`. The protocol is in `src/protocol`, and everything
//! about the host is behind [`env`](crate::env).

use crate::env::{Env, Network};

mod config;
mod context;
mod execute;
mod force_quorum;
mod node;
mod observer;
mod postgres;
mod questions;
pub mod raft;
mod serve;
pub mod wire;

pub use config::{Addresses, NodeConfig, RAFT_ELECTION_MS, RAFT_HEARTBEAT_MS, SNAPSHOT_EVERY};
pub use force_quorum::ForceQuorumRequest;
pub use node::{RunError, run};
pub use observer::{NoObserver, Observer};
pub use questions::bootstrap::BootstrapError;
pub use serve::PeerKind;
use serve::senders::OwnProcess;
pub use serve::senders::{Doubt, Stamp};

/// An environment whose network carries the messages of [`wire`]. Every such [`Env`] is a
/// `NodeEnv`.
pub trait NodeEnv:
    Env<Network: Network<Request = wire::Request, Response = wire::Response>>
{
}

impl<E> NodeEnv for E where
    E: Env<Network: Network<Request = wire::Request, Response = wire::Response>>
{
}
