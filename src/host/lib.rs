//! Implements the [`pg_replica_node::env`] traits for a real host, covering PostgreSQL, the guard,
//! the clocks and the disk. The simulator has its own implementations, and does not use this crate.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests prepare files directly"))]

pub mod account;
mod clock;
mod disk;
mod entropy;
mod env;
pub mod guard;
pub mod hooks;
pub mod log_queue;
pub mod mounts;
pub mod ports;
pub mod postgres;
pub mod priority;

pub use clock::OsClock;
pub use disk::OsDisk;
pub use entropy::OsEntropy;
pub use env::OsEnv;
