//! Tests of the subcommands that talk to a cluster.

mod requests;
mod texts;
