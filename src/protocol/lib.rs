//! The `pg_replica` protocol, which decides which member may be the primary and for how long.
//!
//! This crate contains only decision logic. Neither it nor its dependencies access a clock, the
//! network or a disk. Read the modules in this order:
//!
//! 1. [`ids`]: the basic types and vocabulary.
//! 2. [`ha`]: the protocol's ten steps, implemented as pure functions that map events to actions.
//! 3. [`control`]: the state that the members agree on through Raft.
//! 4. [`postgres`]: the protocol's view of a PostgreSQL server.
//! 5. [`health`]: the health checks shown to operators.
//!
//! [`rules`] lists the protocol rules that the simulator can deliberately break.

pub mod address;
pub mod backup;
pub mod certificate_names;
pub mod control;
pub mod diagnostic;
pub mod ha;
pub mod health;
pub mod ids;
pub mod postgres;
pub mod rules;
pub mod units;
