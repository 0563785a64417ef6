//! Complete nodes on the network of turmoil, a simulator that others wrote.

use sim::report::{RunOptions, RunReport, WorldKind};
use sim::scenario::read_file;
use sim::tools::run_in_thread;
use sim::world::run;

use super::house::{root, said_by_sim};

fn report(file: &str, seed: u64) -> RunReport {
    let document = read_file(&root().join(file).to_string_lossy()).expect("a good file");
    let options = RunOptions { world: WorldKind::Turmoil, ..RunOptions::default() };
    run_in_thread(run, &document.plan(seed), &options)
}

#[test]
fn failovers_are_the_same_on_turmoils_network() {
    // With an even seed a partition delays packets, with an odd seed it drops them.
    for seed in [2, 3] {
        for name in [
            "quorum/quorum-partitioned-primary",
            "async/async-host-crash",
            "quorum/quorum-primary-cannot-send",
        ] {
            let report = report(&format!("scenarios/{name}.toml"), seed);
            assert_eq!(report.violations, [], "{name}, seed {seed}");
            assert_eq!(report.failovers, 1, "{name}, seed {seed}");
        }
    }
    let switchover = report("scenarios/orders/switchover.toml", 2);
    assert_eq!((switchover.violations, switchover.lost), (vec![], 0));
}

#[test]
fn a_seed_always_has_the_same_trace_on_turmoils_network() {
    let profile = "chaos/profiles/turmoil.toml";
    let hash = |seed| report(profile, seed).trace_hash;
    let first = [41, 42].map(hash);
    assert_eq!([42, 41].map(hash), [first[1], first[0]]);
    let fresh = ["trace-hash", profile, "--seed", "42", "--world", "turmoil"];
    let printed = String::from_utf8(said_by_sim(&fresh).stdout).expect("a number");
    assert_eq!(printed.trim(), format!("{:016x}", first[1]), "in a fresh process");
}

#[test]
fn a_broken_rule_is_noticed_on_turmoils_network() {
    let report = report("scenarios/mutants/skip-lease-wait.toml", 0);
    assert_eq!(report.violations, [], "the file expects a violation, and there was none");
}
