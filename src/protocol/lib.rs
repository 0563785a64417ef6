//! The protocol of `pg_replica`: who may be the primary, and until when.
//!
//! This crate only decides. It has no clock, network or disk, and it depends on no crate that has
//! one. Read the modules in this order:
//!
//! 1. [`ids`]: the basic types, and the words that the rest of the code uses.
//! 2. [`ha`]: the protocol in ten steps, as pure functions from an event to actions.
//! 3. [`control`]: the state that the members agree on through Raft.
//! 4. [`postgres`]: what the protocol knows about a PostgreSQL server.
//! 5. [`health`]: the checks behind the verdict that operators see.
//!
//! [`rules`] lists the rules of the protocol that a simulation can break on purpose.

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
