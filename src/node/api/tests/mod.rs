//! Tests of the HTTP interface, on a node that is driven by hand.
#![allow(clippy::wildcard_enum_match_arm, reason = "a test picks the one arm it is about")]

mod access;
mod board;
mod changes;
mod cluster_client;
mod formats;
mod metrics;
mod names;
mod pages;
mod requests;
