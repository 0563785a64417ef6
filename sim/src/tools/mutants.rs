//! `mutants`: tests the checks themselves. The command breaks one pg_replica safety rule at a time,
//! and counts how many seeds it takes for a check to fail. With `--shrink`, each failure is also
//! shrunk and drawn, just as a real bug would be. See [`super::shrunk_failure`].

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use pg_replica_protocol::rules::Mutant;
use serde_json::json;

use crate::report::{Runner, Violation, WorldKind};
use crate::scenario::{
    BadInput, Document, Plan, mutant_name, mutant_named, parse_duration, read_file,
};

use super::shrink::{SearchLimits, first_violation};
use super::shrunk_failure::{EVENTS_MAX, ShrunkFailure, shrink_failure, table};
use super::{EVERYTHING, Outcome, prepare_certificates, run_parallel, tool_error, world_of};

/// The directory with scenarios written for one mutant each, named after it.
const DIRECTED: &str = "scenarios/mutants";

#[derive(Args)]
pub(super) struct MutantsArgs {
    /// Print one JSON object on standard output at the end.
    #[arg(long)]
    json: bool,
    /// Number of seeds to try before a mutant counts as not detected.
    #[arg(long, default_value_t = 500)]
    max_seeds: u64,
    /// Test only this mutant. May be given several times.
    #[arg(long, value_parser = mutant_named)]
    only: Vec<Mutant>,
    /// The profile for mutants that have no scenario in scenarios/mutants.
    #[arg(long, default_value = EVERYTHING)]
    profile: String,
    /// Number of mutants to test in parallel.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    /// Shrink and draw each failure, print them as a table, and fail if one has more than six
    /// events left.
    #[arg(long)]
    shrink: bool,
    /// With --shrink: longest time for each search.
    #[arg(long, value_parser = parse_duration, default_value = "60s", requires = "shrink")]
    within: Duration,
    /// With --shrink: largest number of plans to try in each search.
    #[arg(long, requires = "shrink")]
    tries: Option<u64>,
}

/// The result for one mutant.
pub(super) struct MutantResult {
    pub(super) mutant: Mutant,
    scenario: String,
    /// The check that must detect it, if its scenario names one.
    wanted: Option<String>,
    pub(super) detected: Option<Detection>,
    /// The shrunk failure, with `--shrink`.
    pub(super) shrunk_failure: Option<ShrunkFailure>,
}

/// The run that detected ("killed") a mutant.
#[derive(Clone, Debug)]
pub struct Detection {
    /// Number of seeds that were tried.
    pub seeds: u64,
    /// The violation that was detected.
    pub by: Violation,
    /// The plan of the run, with the mutant.
    pub plan: Plan,
}

/// The result of running one mutant with seed after seed.
#[derive(Debug, Default)]
pub struct SeedSearch {
    /// The run that detected the mutant, if any.
    pub detection: Option<Detection>,
    /// Checks that failed first in other runs, although the scenario names another check.
    pub other_checks: BTreeSet<String>,
    /// Seeds that prove nothing, because the run also fails without the mutant.
    pub inconclusive: Vec<u64>,
}

pub(super) fn mutants(runner: Runner, args: &MutantsArgs) -> Result<Outcome, BadInput> {
    let wanted = if args.only.is_empty() { Mutant::ALL.to_vec() } else { args.only.clone() };
    let mut scenarios = BTreeMap::new();
    for mutant in &wanted {
        let own = format!("{DIRECTED}/{}.toml", mutant_name(*mutant));
        let file = if Path::new(&own).exists() { own } else { args.profile.clone() };
        scenarios.insert(*mutant, (read_file(&file)?, file));
    }
    if args.max_seeds == 0 {
        return Err(tool_error("--max-seeds must be at least 1"));
    }
    prepare_certificates(WorldKind::Sockets)?;
    let mut results = Vec::new();
    let mut first_error = None;
    let (within, tries) = (args.within, args.tries);
    let work = |mutant: Mutant| {
        let (document, file) = &scenarios[&mutant];
        let search = search_seeds(runner, document, mutant, args.max_seeds);
        for seed in &search.inconclusive {
            let (name, scenario) = (mutant_name(mutant), &document.base().name);
            eprintln!("{name}: seed {seed} of {scenario} also fails without the mutant");
        }
        let detected = search.detection;
        let detection = detected.as_ref().filter(|_| args.shrink);
        let world = detection.map(|detection| world_of(&detection.plan)).unwrap_or_default();
        let limits = SearchLimits { jobs: 1, within, tries, show_progress: false, world };
        let shrunk_failure = detection
            .map(|detection| shrink_failure(runner, document, detection, limits))
            .transpose()?;
        let wanted = document.base().expect.violation.clone();
        Ok(MutantResult { mutant, scenario: file.clone(), wanted, detected, shrunk_failure })
    };
    run_parallel(args.jobs.get(), wanted.into_iter(), work, |result| match result {
        Ok(result) => {
            print_result(&result, args.max_seeds);
            results.push(result);
            true
        }
        Err(error) => {
            first_error = Some(error);
            false
        }
    });
    if let Some(error) = first_error {
        return Err(error);
    }
    results.sort_by_key(|result| result.mutant);
    Ok(conclude(&results, args))
}

/// Prints the summary of all mutants.
fn conclude(results: &[MutantResult], args: &MutantsArgs) -> Outcome {
    let (mut survivors, mut seeds, mut large) = (Vec::new(), Vec::new(), Vec::new());
    let mut object =
        json!({ "seeds_to_kill": {}, "named_check": {}, "killed_by": {}, "shrunk": {} });
    for result in results {
        let name = mutant_name(result.mutant);
        object["seeds_to_kill"][&name] = json!(result.detected.as_ref().map(|it| it.seeds));
        object["named_check"][&name] = json!(result.wanted);
        let Some(detection) = &result.detected else {
            survivors.push(name);
            continue;
        };
        seeds.push(detection.seeds);
        object["killed_by"][&name] = json!(detection.by.invariant);
        if let Some(shrunk) = &result.shrunk_failure {
            object["shrunk"][&name] = json!(shrunk);
            large.extend((shrunk.after > EVENTS_MAX).then_some(name));
        }
    }
    seeds.sort_unstable();
    let median = seeds.get(seeds.len() / 2).copied().unwrap_or(0);
    eprintln!(
        "{} mutants, {} detected; seeds needed: median {median}, maximum {}",
        results.len(),
        seeds.len(),
        seeds.last().copied().unwrap_or(0)
    );
    if args.shrink && !args.json {
        print!("{}", table(results));
    }
    for name in &large {
        eprintln!("{name}: more than {EVENTS_MAX} events left");
    }
    if args.json {
        object["total"] = json!(results.len());
        object["killed"] = json!(seeds.len());
        object["median_seeds"] = json!(median);
        object["survivors"] = json!(survivors);
        println!("{object}");
    }
    if survivors.is_empty() && large.is_empty() { Outcome::Clean } else { Outcome::Violation }
}

/// Searches for the first seed whose run is clean without the mutant, and whose first violation
/// with the mutant is the one that the scenario names.
pub fn search_seeds(
    runner: Runner,
    scenario: &Document,
    mutant: Mutant,
    max_seeds: u64,
) -> SeedSearch {
    let wanted = scenario.base().expect.violation.as_ref();
    let mut search = SeedSearch::default();
    for seed in 1..=max_seeds {
        let mut kept = scenario.plan(seed);
        // The run is judged as if no rule was broken.
        kept.expect.violation = None;
        kept.mutant = None;
        let plan = Plan { mutant: Some(mutant), ..kept.clone() };
        let world = world_of(&plan);
        let Some(by) = first_violation(runner, &plan, world) else { continue };
        if wanted.is_some_and(|wanted| by.invariant != *wanted) {
            search.other_checks.insert(by.invariant);
            continue;
        }
        if first_violation(runner, &kept, world).is_none() {
            search.detection = Some(Detection { seeds: seed, by, plan });
            break;
        }
        search.inconclusive.push(seed);
    }
    search
}

fn print_result(result: &MutantResult, max_seeds: u64) {
    let name = mutant_name(result.mutant);
    match &result.detected {
        Some(detection) => {
            let shrunk =
                result.shrunk_failure.as_ref().map_or_else(String::new, |shrunk_failure| {
                    format!("; {} of {} events left", shrunk_failure.after, shrunk_failure.before)
                });
            eprintln!(
                "detected      {name:<40} {:>4} seeds, seed {} of {}: {}{shrunk}",
                detection.seeds, detection.plan.seed, result.scenario, detection.by
            );
        }
        None => {
            let named = result.wanted.as_deref().unwrap_or("any check");
            eprintln!(
                "NOT DETECTED  {name:<40} {max_seeds:>4} seeds of {}, expected: {named}",
                result.scenario
            );
        }
    }
}
