//! Tests of the HTTP API against a manually stepped node.
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variant of interest")]

mod access;
mod board;
mod changes;
mod cluster_client;
mod formats;
mod metrics;
mod names;
mod pages;
mod requests;
