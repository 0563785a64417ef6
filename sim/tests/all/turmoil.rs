//! Runs complete nodes on turmoil, a third-party network simulator.

use sim::report::{RunOptions, RunReport, WorldKind};

use super::support::{self, assert_repeatable};

fn report(file: &str, seed: u64) -> RunReport {
    support::report(file, seed, &RunOptions { world: WorldKind::Turmoil, ..RunOptions::default() })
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
    let switchover = report("scenarios/requests/switchover.toml", 2);
    assert_eq!((switchover.violations, switchover.lost), (vec![], 0));
}

#[test]
fn a_seed_always_has_the_same_trace_on_turmoils_network() {
    assert_repeatable("chaos/profiles/turmoil.toml", &[41, 42], WorldKind::Turmoil);
}

#[test]
fn a_broken_rule_is_noticed_on_turmoils_network() {
    let report = report("scenarios/mutants/skip-lease-wait.toml", 0);
    assert_eq!(report.violations, [], "the file expects a violation, and there was none");
}
