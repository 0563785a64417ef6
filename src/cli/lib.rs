//! The `pg_replica` binary: its command line, and the code that runs a node on a real host.
//!
//! - `commands`: one file for each subcommand
//! - [`config`]: the configuration file
//! - [`service`]: a complete node
//! - [`client`]: the HTTP API client
//! - `container`: the container entrypoint, and member startup in plugin mode
//! - [`demo`]: a three-member cluster on this host
//! - `replacement`: the requests that replace a member
//! - [`screen`]: terminal output
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests prepare files directly"))]

pub mod client;
mod commands;
pub mod config;
mod container;
pub mod demo;
mod error;
mod replacement;
pub mod screen;
pub mod service;

pub use commands::main;
