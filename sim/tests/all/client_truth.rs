//! Some mutants can be detected from client responses alone, without inspecting the servers.

use sim::report::{RunOptions, RunReport};
use sim::scenario::mutant_named;
use sim::world::run;

use super::support::document;

/// A run of the mutant's scenario.
fn broken(name: &str, seed: u64) -> RunReport {
    let mut plan = document(&format!("scenarios/mutants/{name}.toml")).plan(seed);
    plan.expect.violation = None;
    let mutant = Some(mutant_named(name).expect("a mutant"));
    sim::tools::run_in_thread(run, &plan, &RunOptions { mutant, ..RunOptions::default() })
}

/// Not every run of a mutant misleads a client, so several seeds are tried.
#[track_caller]
fn assert_noticed(name: &str, by: &[&str]) {
    const SEEDS: u64 = 100;
    let is_noticed = |seed| {
        let report = broken(name, seed);
        let mut of_clients = report.violations.iter().filter(|v| v.invariant == "client");
        of_clients.any(|violation| by.iter().all(|words| violation.what.contains(words)))
    };
    assert!((1..=SEEDS).any(is_noticed), "{name}: no client notices it with {SEEDS} seeds");
}

#[test]
fn clients_detect_a_lost_acknowledged_row() {
    for name in
        ["elect-with-one-report-too-few", "report-before-detached", "sync-without-joint-step"]
    {
        assert_noticed(name, &["found"]);
    }
}

#[test]
fn clients_detect_two_writers() {
    let by = [" times by ", " epochs had acknowledged commits"];
    assert_noticed("commit-fence-never-checks", &by);
}
