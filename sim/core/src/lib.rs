//! The deterministic simulator. It runs the production `pg_replica` code in a simulated world,
//! injects faults, and checks the invariants I1 to I15.
//!
//! Suggested reading order:
//!
//! * The checks: `invariants`, `limits` (how long things may take), `workload` (clients, and what
//!   they observed) and `record` (traces and recordings).
//! * A run: `scenario` (the plan), `nemesis` (injects the faults), `world` (ties everything
//!   together), `report` (the result) and `runs` (seeds and threads).
//! * What a node runs on: `env` (the simulated host), `postgres` (the model of PostgreSQL),
//!   `sockets` (TCP for the production transport) and `streams` (random numbers).
//!
//! The node and its Raft library are compiled once for each kind of network. This crate compiles
//! them only for simulated messages. The `sim` crate adds the other networks and the tools.
#![allow(missing_docs, reason = "test code is documented only where a name is not enough")]

#[cfg(not(madsim))]
compile_error!(
    "the simulator needs `--cfg madsim`, which .cargo/config.toml sets: a RUSTFLAGS variable in \
     the environment replaces that list, so unset it or add `--cfg madsim --cfg tokio_unstable`"
);

pub mod env;
pub mod invariants;
pub mod limits;
pub mod nemesis;
pub mod postgres;
pub mod record;
pub mod report;
pub mod runs;
pub mod scenario;
pub mod sockets;
pub mod streams;
pub mod workload;
pub mod world;
