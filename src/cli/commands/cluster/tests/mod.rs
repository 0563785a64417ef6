//! Tests of the subcommands that talk to a cluster.

mod health;
mod requests;
mod texts;
