//! Tests of the program `pg_replica`: its command line, and nodes with real PostgreSQL.
#![allow(clippy::disallowed_methods, reason = "the tests wait for real processes")]

mod addresses;
mod adopt;
mod cli;
mod events;
mod folder;
#[path = "../machine/mod.rs"]
mod machine;
mod plugin;
mod processes;
mod restored;
mod router;
mod run;
mod runner;
mod security;

use std::process::{Command, Output};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The program with these arguments, not started yet.
fn program<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pg_replica"));
    command.args(arguments);
    command
}

/// The standard output, followed by the standard error.
fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[track_caller]
fn within(limit: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < limit, "not within {} s: {what}", limit.as_secs());
        sleep(Duration::from_millis(100));
    }
}
