//! The node: an event loop that passes events to the core and carries out the actions that the core
//! returns.
//!
//! `node` is the loop. `execute` carries out actions, and `operations` runs those on PostgreSQL one
//! after the other. `record_history` writes the event log. `serve` answers other members as far
//! as `admission` allows, `wire` defines the messages, and `bootstrap` starts a new cluster.
//! `moved_members` finds members at new addresses, `senders` tells a member from a copy of its
//! host, and `standing` says whether this process may act as its member. `lost_majority` is
//! `pg_replica recover`. The protocol is in `src/protocol`, and everything about the host is behind
//! [`env`](crate::env).

use crate::env::{Env, Network};

mod admission;
mod bootstrap;
mod config;
mod execute;
mod lost_majority;
mod moved_members;
mod node;
mod observer;
mod operations;
pub mod raft;
mod record_history;
mod senders;
mod serve;
mod standing;
pub mod wire;

pub use admission::PeerKind;
pub use bootstrap::BootstrapError;
pub use config::{
    Addresses, InitialMember, NodeConfig, RAFT_ELECTION_MS, RAFT_HEARTBEAT_MS, SNAPSHOT_EVERY,
};
pub use lost_majority::RecoverRequest;
pub use node::{RunError, run};
pub use observer::{NoObserver, Observer};
pub use senders::{Doubt, OwnProcess, Stamp};

/// An environment whose network carries the messages of [`wire`]. Every such [`Env`] is a
/// `NodeEnv`.
pub trait NodeEnv:
    Env<
    Network: Network<
        Request = wire::Request<<Self as Env>::Rt>,
        Response = wire::Response<<Self as Env>::Rt>,
    >,
>
{
}

impl<E> NodeEnv for E where
    E: Env<
        Network: Network<
            Request = wire::Request<<E as Env>::Rt>,
            Response = wire::Response<<E as Env>::Rt>,
        >,
    >
{
}
