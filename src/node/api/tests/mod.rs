//! Tests of the HTTP API against a manually stepped node.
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
