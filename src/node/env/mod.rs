//! Traits for everything that a node needs from the outside world.
//!
//! There are two implementations: `src/host` for real hosts, and the simulator. All access to time,
//! randomness, disks and the network goes through these traits, so the same node code runs in both
//! environments. This also makes simulations exactly reproducible.
//!
//! Each method's documentation is its contract. It states what the method does, what is durable on
//! return, what a canceled call may leave behind, and whether the method is idempotent.
//! *Canceled* means that the caller dropped the future, and *durable* means that the change
//! survives a power failure.

mod clock;
mod disk;
mod entropy;
mod guard;
mod network;
mod postgres;

pub use clock::Clock;
pub use disk::{Disk, DiskError};
pub use entropy::Entropy;
pub use guard::{Guard, GuardError};
pub use network::{Incoming, IsKnown, Network, NetworkError, Peer, ReplyTo};
pub use postgres::Postgres;

/// Bundles the implementations of all the environment traits for one node.
pub trait Env: Clone + Send + Sync + 'static {
    /// The async runtime, which provides tasks, timers and channels to both openraft and the node.
    type Rt: openraft_rt::AsyncRuntime + Send + Sync;
    /// The host's clocks.
    type Clock: Clock;
    /// The transport for messages between members.
    type Network: Network;
    /// Storage for the node's own files, as opposed to PostgreSQL's.
    type Disk: Disk;
    /// The PostgreSQL server on this host.
    type Postgres: Postgres;
    /// The process that kills PostgreSQL when its lease expires.
    type Guard: Guard;
    /// The source of all randomness, including store IDs and request stamps.
    type Entropy: Entropy;

    /// This host's clocks.
    fn clock(&self) -> &Self::Clock;
    /// The network, as this member sees it.
    fn network(&self) -> &Self::Network;
    /// This host's disk.
    fn disk(&self) -> &Self::Disk;
    /// This host's PostgreSQL server; `None` on a witness.
    fn postgres(&self) -> Option<&Self::Postgres>;
    /// This host's guard; `None` on a witness.
    fn guard(&self) -> Option<&Self::Guard>;
    /// This host's random number generator.
    fn entropy(&self) -> &Self::Entropy;
}
