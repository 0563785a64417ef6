//! The last line of `cargo test`: what was simulated, and how many tests were skipped.
//!
//! Cargo stops at the first failing test binary. The simulator therefore runs early, so that a
//! protocol bug is reported with a reproducible seed. The drawback is that the simulator's result
//! scrolls out of view. To keep that result visible, test binaries write notes to a file, which
//! `last_line` prints at the end.
#![allow(missing_docs, reason = "test code is documented only where a name is not enough")]

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::process::parent_id;
use std::path::PathBuf;

const SKIPPED: &str = "skipped";

/// Prints the simulator's result, and keeps it for the last line.
pub fn simulated(result: &str) {
    println!("{result}");
    note(result);
}

/// Notes that one test is skipped, because it needs PostgreSQL.
pub fn skipped() {
    note(SKIPPED);
}

/// The last line, from the notes of this `cargo test`. Deletes the notes.
#[must_use]
pub fn take_last_line() -> String {
    let notes = fs::read_to_string(notes_file()).unwrap_or_default();
    let _ = fs::remove_file(notes_file());
    let simulated = notes.lines().find(|note| *note != SKIPPED);
    let simulated = simulated.unwrap_or("The simulator did not run: `cargo test --features sim`.");
    match notes.lines().filter(|note| *note == SKIPPED).count() {
        0 => simulated.to_owned(),
        count => format!("{simulated} Skipped because there is no PostgreSQL: {count} tests."),
    }
}

fn note(line: &str) {
    let file = OpenOptions::new().create(true).append(true).open(notes_file());
    // One write for each note, because tests run in parallel.
    let written = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.expect("cargo has just written the test program into the same directory");
}

/// A file beside the test programs, named after the cargo process that started them. The time of
/// its start is part of the name, because a container gives every run the same process ID.
fn notes_file() -> PathBuf {
    /// The place of `starttime` in `/proc/<pid>/stat`, counted from the end of the program's name.
    const START_TIME: usize = 19;
    let cargo = parent_id();
    let stat = fs::read_to_string(format!("/proc/{cargo}/stat")).unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default();
    let started = fields.split_whitespace().nth(START_TIME).unwrap_or_default();
    let program = std::env::current_exe().expect("a test program has a path");
    program.with_file_name(format!("summary-{cargo}-{started}.txt"))
}
