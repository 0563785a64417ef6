//! The parts of the `pg_replica` node that run both in production and in the simulator.
//!
//! Read the modules in this order:
//!
//! 1. [`mod@env`] defines traits for the clock, the disk, the network, PostgreSQL and the guard.
//! 2. [`runtime`] contains Raft and the event loop that drives the protocol.
//! 3. [`api`] implements the HTTP API, and [`event_log`] converts the cluster's history to events.
//! 4. [`net`] and [`http`] handle connections from members and operators, using [`sockets`] and the
//!    certificates issued by [`certificate_authority`].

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
