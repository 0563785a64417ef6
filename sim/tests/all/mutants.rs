//! Tests the invariant checks. Each mutant has a scenario that must expose it within a few seeds,
//! and the expected check must be the first to fail. The same run must pass without the mutant.

use pg_replica_protocol::rules::Mutant;
use sim::scenario::mutant_name;
use sim::tools::{SeedSearch, search_seeds};
use sim::world::run;

use super::support::document;

/// Maximum number of seeds until a mutant is detected. `sim mutants` allows more, but this test
/// must be fast.
const SEEDS: u64 = 150;

/// Why the mutant was not detected as its scenario says. `Ok`: it was.
fn unnoticed(mutant: Mutant) -> Result<(), String> {
    let name = mutant_name(mutant);
    let stage = document(&format!("scenarios/mutants/{name}.toml"));
    let Some(wanted) = &stage.base().expect.violation else {
        return Err(format!("the stage of {name} names no expected violation"));
    };
    let SeedSearch { detection, other_checks, inconclusive } =
        search_seeds(run, &stage, mutant, SEEDS);
    if !inconclusive.is_empty() {
        return Err(format!("{name}: seeds {inconclusive:?} also fail without the mutant"));
    }
    let survived = || {
        format!(
            "{wanted} did not detect {name} first in {SEEDS} seeds; other checks: {other_checks:?}"
        )
    };
    detection.map(drop).ok_or_else(survived)
}

#[test]
fn the_mutant_in_the_readme_is_detected() {
    assert_eq!(unnoticed(Mutant::SkipLeaseWait), Ok(()));
}

#[test]
#[ignore = "slow"]
fn every_mutant_is_detected_by_the_check_that_its_scenario_names() {
    let wrong: Vec<String> =
        Mutant::ALL.iter().filter_map(|mutant| unnoticed(*mutant).err()).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
