//! The simulator's additional worlds and tools. The simulation itself is in `sim/core`, which is
//! the best place to start reading.
//!
//! * `world` runs complete nodes over simulated TCP, with the `certificates` that they need.
//! * `timeline` draws a run as one page, and `shrink` makes a failing plan smaller.
//! * `tools` is the command line.
#![allow(missing_docs, reason = "test code is documented only where a name is not enough")]

mod certificates;
pub mod shrink;
pub mod timeline;
pub mod tools;
pub mod world;

pub use sim_core::{
    env, invariants, limits, nemesis, postgres, record, report, runs, scenario, sockets, streams,
    workload,
};
