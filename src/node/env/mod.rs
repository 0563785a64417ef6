//! Everything that a node needs from outside, as traits.
//!
//! Two sets of types implement these traits: `src/host` with a real host, and the simulator
//! with simulated ones. All time, randomness, disk access and network traffic goes through here, so
//! the same node code runs in both, and a simulation can be repeated exactly.
//!
//! The documentation of each method is its contract. It says what the method does, what is durable
//! when it returns, what a cancelled call may leave behind, and whether a second call is harmless.
//! *Cancelled* means that the caller dropped the future. *Durable* means that it survives a power
//! loss.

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

/// The environment of one node: all the traits together.
pub trait Env: Clone + Send + Sync + 'static {
    /// Tasks, timers and channels, in the form that the Raft library needs. The node's own loops
    /// use the same runtime.
    type Rt: openraft_rt::AsyncRuntime + Send + Sync;
    /// The host's clocks.
    type Clock: Clock;
    /// Messages to other members.
    type Network: Network;
    /// The node's own files. PostgreSQL's files are not accessed through this.
    type Disk: Disk;
    /// The PostgreSQL server on this host.
    type Postgres: Postgres;
    /// The process that kills PostgreSQL when its lease ends.
    type Guard: Guard;
    /// Random numbers.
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
    /// This host's random numbers.
    fn entropy(&self) -> &Self::Entropy;
}
