//! A seed always produces the same trace, regardless of what ran before it. These tests also cover
//! the trace comparison itself.

use std::thread;

use sim::report::{RunOptions, WorldKind};

use super::support::{assert_repeatable, report, run_sim};

const PROFILE: &str = "chaos/profiles/failovers.toml";
const SEEDS: [u64; 6] = [41, 42, 43, 44, 45, 46];

fn trace_hash(seed: u64, canary: bool) -> u64 {
    report(PROFILE, seed, &RunOptions { canary, ..RunOptions::default() }).trace_hash
}

#[test]
fn a_seed_has_the_same_trace_at_any_position_in_a_process() {
    assert_repeatable(PROFILE, &SEEDS, WorldKind::Messages);
}

#[test]
fn parallel_runs_do_not_influence_each_other() {
    let alone = SEEDS.map(|seed| trace_hash(seed, false));
    let together = thread::scope(|scope| {
        let threads = SEEDS.map(|seed| scope.spawn(move || trace_hash(seed, false)));
        threads.map(|thread| thread.join().expect("no panic"))
    });
    assert_eq!(alone, together);
}

#[test]
fn randomness_that_no_seed_controls_changes_the_trace() {
    for seed in SEEDS {
        assert_ne!(trace_hash(seed, true), trace_hash(seed, false), "seed {seed}");
    }
}

#[test]
fn the_determinism_command_detects_added_randomness_in_every_seed() {
    let honest = run_sim(&["determinism", "--seeds", "41..44"]);
    let said = String::from_utf8_lossy(&honest.stdout);
    assert_eq!(honest.status.code(), Some(0), "{said}");
    assert!(said.contains("4 seeds, 3 runs each: 0 with different traces"), "{said}");

    let canary = run_sim(&["determinism", "--seeds", "41..42", "--canary"]);
    let said = String::from_utf8_lossy(&canary.stdout);
    assert_eq!(canary.status.code(), Some(0), "{said}");
    assert!(said.contains("2 seeds, 3 runs each: 2 with different traces"), "{said}");
}
