//! The harness for tests on real clusters: real `pg_replica` processes and real PostgreSQL.
//!
//! A test starts a [`Cluster`], writes to a [`Ledger`], breaks something, waits for a
//! [`Condition`] and compares the rows. `tests/node/failover.rs` has short examples. When a test
//! fails, the harness prints the status and the logs of all members.
//!
//! Hosts share the loopback interface by default, which needs no privileges. With
//! [`Builder::in_namespaces`], each host gets its own network, mounts and disks in a [`lab`].
//! `chaos` runs its scenario files in the same labs, and starts members with the same
//! [`Launcher`].
#![allow(missing_docs, reason = "test code is documented only where a name is not enough")]
#![allow(clippy::disallowed_methods, reason = "real processes run in real time")]

mod blip;
mod cluster;
mod command;
mod directory;
pub mod lab;
mod launcher;
mod ledger;
mod log_pipe;
mod postgres;
mod session;
pub mod tools;
mod wait;
mod wrappers;

pub use blip::{Blip, BlipClients, BlipCost, Disturbance, OpenTransaction};
pub use cluster::{Addresses, Builder, CLIENTS, Cluster, Condition};
pub use command::{
    Background, assert_contains, code_and_text, exits_with, outcome, printed, program,
    program_path, service_command,
};
pub use directory::{Directory, give_to_nodes};
pub use launcher::Launcher;
pub use ledger::{Ledger, Written};
pub use log_pipe::LogPipe;
pub use postgres::{Postgres, account, free_ports};
pub use session::{Repeater, Session, Success};
pub use wait::{LIMIT, eventually, holds_within, within};
pub use wrappers::{Programs, WrappedProgram};

/// Reports that this machine cannot run the current test, and returns `None` for the test to exit.
///
/// CI sets `TESTS_MUST_RUN`, which turns this into a failure: a green run must not hide a test
/// that did nothing.
#[track_caller]
pub fn skip<T>(reason: &str) -> Option<T> {
    assert!(std::env::var_os("TESTS_MUST_RUN").is_none(), "cannot run this test: {reason}");
    eprintln!("skipped: {reason}");
    None
}

/// The value of an environment variable that tunes a test, or `default` if it is not set.
#[must_use]
pub fn option<T: std::str::FromStr>(variable: &str, default: T) -> T {
    let Ok(text) = std::env::var(variable) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{variable} has the invalid value `{text}`"))
}

#[must_use]
pub fn source_path(path: &str) -> std::path::PathBuf {
    let harness = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    harness.ancestors().nth(2).expect("the harness is in tests/harness").join(path)
}
