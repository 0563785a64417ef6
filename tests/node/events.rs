//! The example of the event log, while the primary of a real cluster is killed.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use super::folder::Folder;
use super::machine::installation;
use super::processes::signal_member;
use super::within;

#[path = "../../src/events/examples/control_plane.rs"]
#[allow(dead_code, unreachable_pub, reason = "it is a program of its own")]
mod control_plane;

#[test]
fn a_control_plane_goes_on_when_the_primary_is_killed() {
    let Some(_) = installation() else { return };
    let folder = Folder::new("events");
    let (root, output) = (folder.root().join("demo"), folder.root().join("output"));
    fs::create_dir(&root).expect("the folder is empty");
    let mut demo = Command::new(env!("CARGO_BIN_EXE_pg_replica"));
    demo.args(["demo", "--mode", "quorum-sync", "--writers", "1"]).env("TMPDIR", &root);
    demo.stdin(Stdio::piped()).stdout(fs::File::create(&output).expect("it can be created"));
    let mut demo = demo.spawn().expect("it runs");
    let mut database = None;
    within(Duration::from_secs(60), "a connection string", || {
        let text = fs::read_to_string(&output).expect("it exists");
        let found = text.split_once("psql '").and_then(|(_, rest)| rest.split_once('\''));
        database = found.map(|(database, _)| database.to_owned());
        database.is_some()
    });
    let database = database.expect("it was found").parse().expect("it is valid");
    let text = fs::read_to_string(&output).expect("it exists");
    let api = text.split_once("--api ").and_then(|(_, rest)| rest.split_whitespace().next());
    let api = api.expect("the demo prints its addresses").to_owned();
    within(Duration::from_secs(10), "a month without an outage", || {
        let month = &history(&api)["availability"][0];
        month["outages"] == 0 && month["percent"] == 100.0
    });
    let runtime = tokio::runtime::Runtime::new().expect("it can be created");
    let kill = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(2));
        kill_primary(&root);
    });
    let result = runtime.block_on(control_plane::run(database, 8));
    let killed = kill.join();
    within(Duration::from_secs(20), "the outage in the history", || {
        let history = history(&api);
        let lasted = history["outages"][0]["ms"].as_u64();
        history["availability"][0]["outages"] == 1 && lasted.is_some_and(|ms| ms > 0)
    });
    drop(demo.stdin.take());
    demo.kill().expect("it is running");
    demo.wait().expect("it was started here");
    let text = result.expect("the control plane goes on");
    killed.expect("the primary was killed");
    assert!(text.contains("carried out exactly once"), "{text}");
}

fn history(api: &str) -> serde_json::Value {
    let mut program = Command::new(env!("CARGO_BIN_EXE_pg_replica"));
    let output = program.args(["history", "--json", "--api", api]).output().expect("it runs");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Kills the node, the guard and PostgreSQL of the primary.
fn kill_primary(root: &Path) {
    let demo =
        fs::read_dir(root).expect("the demo runs").flatten().next().expect("it has a folder");
    let is_primary = |member: &std::path::PathBuf| {
        let log = fs::read_to_string(member.join("log")).unwrap_or_default();
        log.contains("preparing -> primary")
    };
    let members = (1..=3).map(|number| demo.path().join(format!("n{number}")));
    let primary = members.into_iter().find(is_primary).expect("there is a primary");
    signal_member(&primary, Signal::KILL);
}
