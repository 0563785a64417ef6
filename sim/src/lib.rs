//! The deterministic simulator. It runs the real code of `pg_replica` in a simulated world, injects
//! faults, and checks the invariants I1 to I11.
//!
//! Suggested reading order:
//!
//! * What a node runs on: `env` (the simulated host), `postgres` (the model of PostgreSQL),
//!   `sockets` (TCP for the product's own transport) and `streams` (random numbers).
//! * The checks: `workload` (clients, and what they observed), `record` (what a run writes down)
//!   and `invariants`.
//! * A run: `scenario` (the plan), `nemesis` (injects the faults), `world` (everything together)
//!   and `report` (the result).
//! * Tools: `timeline` (a run as one page), `shrink` (makes a failing plan smaller) and `tools`
//!   (the command line).

#[cfg(not(madsim))]
compile_error!(
    "the simulator needs `--cfg madsim`, which .cargo/config.toml sets: a RUSTFLAGS variable in \
     the environment replaces that list, so unset it or add `--cfg madsim --cfg tokio_unstable`"
);

pub mod env;
pub mod invariants;
pub mod nemesis;
pub mod postgres;
pub mod record;
pub mod report;
pub mod scenario;
pub mod shrink;
pub mod sockets;
pub mod streams;
pub mod timeline;
pub mod tools;
pub mod workload;
pub mod world;
