//! `pg_replica demo` with real PostgreSQL: what the README's first command shows.
#![allow(clippy::disallowed_methods, reason = "the tests wait for real processes")]
#![allow(dead_code, reason = "the tests in tests/node use the rest of the shared modules")]

#[path = "node/folder.rs"]
mod folder;
mod machine;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use pg_replica_cli::demo::processes_in;
use rustix::process::{Signal, kill_process};

use folder::Folder;
use machine::installation;

/// Runs a demo to its end, and returns its output. With `kills_primary`, it does what the demo
/// suggests for that.
#[track_caller]
fn run_demo(mode: &str, seconds: &str, kills_primary: bool) -> String {
    // On a busy disk, a single commit can take long enough to count as an outage.
    let folder = Folder::in_memory(mode);
    let mut demo = Command::new(env!("CARGO_BIN_EXE_pg_replica"));
    demo.args(["demo", "--seconds", seconds, "--mode", mode]).env("TMPDIR", folder.root());
    let mut demo = demo.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("it runs");
    let mut text = String::new();
    for line in BufReader::new(demo.stdout.take().expect("it is piped")).lines() {
        let line = line.expect("the demo prints text");
        if let Some(primary) = line.strip_prefix("pkill -9 -f ").filter(|_| kills_primary) {
            for (pid, _) in processes_in(primary.trim_end_matches('/').as_ref()) {
                // The process may have ended by now.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        text += &(line + "\n");
    }
    assert!(demo.wait().expect("it was started here").success(), "{text}");
    let left = folder.root().read_dir().expect("the directory exists").count();
    assert_eq!(left, 0, "the demo must delete its directory");
    assert_eq!(processes_in(folder.root()), []);
    text
}

/// One test, because a second cluster at the same time would cause outages on a small computer.
#[test]
fn the_demo_loses_no_rows_and_leaves_nothing_behind() {
    let Some(_) = installation() else { return };
    for mode in ["quorum-sync", "async"] {
        let text = run_demo(mode, "3", false);
        assert!(text.contains(" rows acknowledged, 0 lost; outages: none"), "{text}");
        assert!(text.contains("psql 'postgresql://demo:"), "{text}");
        // A node that repeats an operation on PostgreSQL all the time would make writing very slow.
        let (before, _) = text.split_once(" rows acknowledged, 0 lost").expect("it was found");
        let acknowledged = before.rsplit(' ').next().and_then(|rows| rows.parse::<u64>().ok());
        assert!(acknowledged.is_some_and(|rows| rows > 200), "{text}");
    }

    let text = run_demo("quorum-sync", "6", true);
    let result = text.lines().last().unwrap_or_default();
    assert!(text.contains("(epoch 2)"), "another member is elected: {text}");
    assert!(result.contains(" commits per second; ") && result.contains(", 0 lost; "), "{text}");
}
