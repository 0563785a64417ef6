//! Tests of the actions that the core emits in a given state.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test picks the one arm it is about")]
#![allow(clippy::type_complexity, reason = "a script is a literal table")]

mod agent;
mod coordinator;
mod election;
mod failures;
mod fixtures;
mod outages;
mod raft_members;
mod removal;
mod service;
mod sync_standbys;
mod upstream;
mod waits;
