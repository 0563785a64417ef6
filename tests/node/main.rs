//! Tests of `pg_replica` itself: its command line, and clusters with real PostgreSQL. They use the
//! harness in `tests/harness`.
//!
//! The gate runs the tests here that are not `#[ignore]`d, and `ci/nightly` runs all of them.
#![allow(clippy::disallowed_methods, reason = "the tests wait for real processes")]

mod access_rules;
mod addresses;
mod adopt;
mod backup;
mod blips;
mod blocked_port;
mod changes;
mod cli;
mod clients;
mod events;
mod failover;
mod foreign;
mod health;
mod lasting;
mod load;
mod logging;
mod measure;
mod plugin;
mod reads;
mod restored;
mod roles;
mod router;
mod run;
mod runner;
mod security;
mod single_copy;
mod subscriber;
mod supervision;
mod unlogged;
mod update;
mod upgrade;
