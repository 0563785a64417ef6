//! The sockets world is deterministic too, and shows more than the messages world.

use sim::report::{RunOptions, RunReport, TraceDetail, WorldKind};
use sim::scenario::{files_of, read_file};
use sim::tools::{run_in_thread, world_of};
use sim::world::run;

use super::house::{root, said_by_sim};

fn report(file: &str, seed: u64, trace: TraceDetail) -> RunReport {
    let document = read_file(&root().join(file).to_string_lossy()).expect("a good file");
    let world = WorldKind::Sockets;
    run_in_thread(run, &document.plan(seed), &RunOptions { world, trace, ..RunOptions::default() })
}

/// `tests/simulation.rs` runs all other scenarios.
#[test]
fn the_scenarios_that_need_sockets_are_clean() {
    let folders = ["scenarios", "chaos/corpus"].map(|it| root().join(it).display().to_string());
    let mut count = 0;
    for file in files_of(&folders).unwrap() {
        let document = read_file(&file).unwrap();
        let seed = document.base().seed;
        if world_of(&document.plan(seed)) == WorldKind::Sockets {
            assert_eq!(report(&file, seed, TraceDetail::None).violations, [], "{file}");
            count += 1;
        }
    }
    assert!(count >= 8, "only {count} scenarios need sockets");
}

#[test]
fn a_seed_always_has_the_same_trace_in_the_sockets_world() {
    let profile = "chaos/profiles/everything.toml";
    let hash = |seed| report(profile, seed, TraceDetail::None).trace_hash;
    let first = [41, 42, 43].map(hash);
    let mut again = [43, 42, 41].map(hash);
    again.reverse();
    assert_eq!(first, again);
    let fresh = ["trace-hash", profile, "--seed", "42", "--world", "sockets"];
    let printed = String::from_utf8(said_by_sim(&fresh).stdout).expect("a number");
    assert_eq!(printed.trim(), format!("{:016x}", first[1]), "in a fresh process");
}

#[test]
fn the_load_balancer_follows_a_failover() {
    let report = report("scenarios/quorum/quorum-host-crash.toml", 0, TraceDetail::All);
    assert_eq!(report.violations, []);
    let found = report.trace.iter().filter(|line| line.contains("/primary answers 200")).count();
    assert!(found > 1, "it found only the first primary");
}

#[test]
fn a_fault_of_connections_is_skipped_in_the_messages_world() {
    let file = "scenarios/sockets/sockets-half-open-quorum.toml";
    let scenarios = [file, "scenarios/bootstrap/single-node-cluster.toml"];
    let output = said_by_sim(&["run", scenarios[0], scenarios[1]]);
    assert!(output.status.success());
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("skipped") && said.contains("half-open"), "{said}");
    // A command that runs nothing fails, because it proves nothing.
    let output = said_by_sim(&["run", file, "--json"]);
    assert_eq!(output.status.code(), Some(2));
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("\"skipped\":\"`half-open: primary`"), "{said}");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("no scenario was run"), "{said}");
}
