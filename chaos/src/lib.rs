//! The "processes" world, which runs the simulator's scenarios with real `node` processes, real
//! PostgreSQL and real clients.
//!
//! Each member has its own network namespace. The scenarios, the clients, the nemesis and the
//! oracle are shared with the simulator. This crate only adds another world for them to run in,
//! along with timing tolerances for real hardware (`slack`).
//!
//! Reading order: `tests/harness/lab` (the namespaces, the switch, and their removal),
//! `cluster_under_test`, `unsupported` (what cannot be done on one kernel), `world` (a cluster with
//! its faults and clients), `verdict` and `slack`. `runner` runs three kinds of experiments in such
//! worlds: `scenario`, `explore` (random runs of user and platform actions) and `bench` (the
//! comparison with Patroni). `transactions` is an optional workload for `explore`. `cli` selects
//! which kind to run.
#![allow(missing_docs, reason = "test code is documented only where a name is not enough")]
#![allow(clippy::disallowed_methods, reason = "it uses the real clock and real tasks")]

pub mod bench;
pub mod cli;
pub mod cluster_under_test;
pub mod explore;
pub mod requirements;
pub mod runner;
mod scenario;
pub mod slack;
mod topology;
pub mod transactions;
pub mod unsupported;
mod verdict;
mod world;
