//! Tests of the actions that the core emits in a given state.

#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variant of interest")]
#![allow(clippy::type_complexity, reason = "test scripts are written as literal tables")]

mod agent;
mod cannot_serve;
mod coordinator;
mod election;
mod failures;
mod fixtures;
#[cfg(feature = "sim")]
mod model;
mod outages;
mod raft_members;
mod removal;
mod service;
mod sync_standbys;
mod upstream;
mod waits;
