//! The program `pg_replica`: its command line, and what puts a node and a real host together.
//!
//! - `commands`: one file for each subcommand
//! - [`config`]: the configuration file
//! - [`service`]: a complete node
//! - [`client`]: a client of a cluster's HTTP interface
//! - `container`: the entrypoint of the image, and the start of a member in plugin mode
//! - [`demo`]: a cluster of three on this host
//! - `replacement`: the requests that replace a member
//! - [`screen`]: what people see in a terminal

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
