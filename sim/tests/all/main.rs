//! The simulator's integration tests. They share one binary, so that the dependencies are linked
//! only once.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bad_input;
mod client_truth;
mod determinism;
mod formats;
mod kernel_clock;
mod kernel_disk;
mod kernel_fabric;
mod kernel_host;
mod kernel_raft;
mod kernel_runtime;
mod mutants;
mod output;
mod scenario_files;
mod scenario_reading;
mod sockets;
mod support;
mod traces;
mod turmoil;
mod watch_workload;
mod world_smoke;
