//! Tests of the program `pg_replica`: its command line, and nodes with real PostgreSQL.
#![allow(clippy::disallowed_methods, reason = "the tests wait for real processes")]

mod addresses;
mod adopt;
mod changes;
mod cli;
mod cluster;
mod events;
mod folder;
#[path = "../machine/mod.rs"]
mod machine;
mod plugin;
mod restored;
mod roles;
mod router;
mod run;
mod runner;
mod security;

use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a test waits for a cluster, unless it is about the time.
const LIMIT: Duration = Duration::from_secs(60);

/// The program with these arguments, not started yet.
fn program<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pg_replica"));
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Runs a command. Returns its exit code, and its standard output followed by its standard error.
fn code_and_text(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().expect("the program can be started");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), text)
}

/// Runs a command. Returns what it prints, as an error if it fails.
fn outcome(command: &mut Command) -> Result<String, String> {
    let (code, text) = code_and_text(command);
    if code == Some(0) { Ok(text) } else { Err(text) }
}

/// Runs a command. Returns what it prints, whether it fails or not.
fn printed(command: &mut Command) -> String {
    code_and_text(command).1
}

/// Runs a command that has to end with this exit code. Returns what it prints.
#[track_caller]
fn exits_with(expected: i32, command: &mut Command) -> String {
    let (code, text) = code_and_text(command);
    assert_eq!(code, Some(expected), "{text}");
    text
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

#[track_caller]
fn within(limit: Duration, what: &str, holds: impl FnMut() -> bool) {
    assert!(holds_within(limit, holds), "not within {} s: {what}", limit.as_secs());
}

fn holds_within(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !holds() {
        if began.elapsed() >= limit {
            return false;
        }
        sleep(Duration::from_millis(100));
    }
    true
}
