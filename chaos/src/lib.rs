//! The processes world: runs the simulator's scenarios with real `node` programs, real PostgreSQL
//! and real clients. Nothing is simulated.
//!
//! Each member has its own network namespace. The scenarios, the clients, the nemesis and the
//! oracle are those of the simulator. This crate only adds another world for them to run in, and
//! tolerances for a real host (`slack`).
//!
//! Reading order: `tests/harness/lab` (the namespaces, the switch, and their removal),
//! `cluster_under_test`, `unsupported` (what cannot be done on one kernel), `world` (a cluster with
//! its faults and clients), `verdict` and `slack`. `runner` runs three kinds of experiments in such
//! worlds: `scenario`, `explore` (random runs with what people and platforms do to real servers)
//! and `bench` (the comparison with Patroni). `cli` chooses them.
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
pub mod unsupported;
mod verdict;
mod world;
