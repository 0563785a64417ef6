//! A node of `pg_replica`: the code that runs both in production and in the simulator.
//!
//! Read the modules in this order:
//!
//! 1. [`mod@env`]: the traits for everything outside: clock, disk, network, PostgreSQL, guard.
//! 2. [`runtime`]: the event loop around the protocol, and Raft.
//! 3. [`api`]: the HTTP interface. [`event_log`]: the cluster's history as events.
//! 4. [`net`] and [`http`]: connections between members and from operators, over [`sockets`], with
//!    the certificates of [`certificate_authority`].

pub mod api;
pub mod certificate_authority;
mod connection_slots;
pub mod env;
pub mod event_log;
pub mod http;
pub mod net;
mod refusal_log;
pub mod runtime;
pub mod sockets;
