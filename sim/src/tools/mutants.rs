//! `mutants`: tests the checks themselves. The command breaks one pg_replica safety rule at a time,
//! and counts how many seeds it takes for a check to fail. With `--shrink`, each failure is also
//! shrunk and drawn, just as a real bug would be. See [`super::shrunk_failure`].
//!
//! That shows that the checks can fail. `--blind` shows whether random runs would find the bug
//! without a scenario that was written for it. See [`super::blind`].

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use pg_replica_protocol::rules::Mutant;
use serde_json::json;

use crate::report::{RunOptions, Runner, Violation, WorldKind};
use crate::scenario::{
    BadInput, Document, Plan, mutant_name, mutant_named, parse_duration, read_file,
};

use super::blind::{self, BlindSearch};
use super::shrink::{SearchLimits, first_violation};
use super::shrunk_failure::{EVENTS_MAX, ShrunkFailure, shrink_failure, table};
use super::{
    Outcome, prepare_certificates, read_profile, run_in_thread, run_parallel, tool_error, world_of,
};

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
    /// Test only the mutants whose scenarios expect these violations, such as `I1,I3`.
    #[arg(long, value_delimiter = ',', value_name = "CHECKS")]
    invariants: Vec<String>,
    /// Search with random runs instead of the mutants' own scenarios, and report the score.
    #[arg(long, conflicts_with_all = ["shrink", "max_seeds"])]
    blind: bool,
    /// With --blind: the profile that draws the runs. Default: the whole generator.
    #[arg(long, requires = "blind")]
    profile: Option<String>,
    /// With --blind: the CPU time after which a mutant counts as missed.
    #[arg(long, value_parser = parse_duration, default_value = "5m", requires = "blind")]
    budget: Duration,
    /// With --blind: the seed of the first run.
    #[arg(long, default_value_t = 1, requires = "blind")]
    first_seed: u64,
    /// With --blind: fail if fewer than this percentage of the mutants are caught.
    #[arg(long, default_value_t = 0, requires = "blind", value_name = "PERCENT")]
    floor: u8,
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
    let generator = read_profile(args.profile.as_deref())?;
    let mut scenarios = BTreeMap::new();
    for mutant in &wanted {
        let file = format!("{DIRECTED}/{}.toml", mutant_name(*mutant));
        let document = read_file(&file)?;
        if args.invariants.is_empty() || args.invariants.contains(&invariant_of(&document)) {
            scenarios.insert(*mutant, (document, file));
        }
    }
    if scenarios.is_empty() {
        return Err(tool_error("no mutant is left by --invariants; write for example I1,I3"));
    }
    if args.max_seeds == 0 {
        return Err(tool_error("--max-seeds must be at least 1"));
    }
    prepare_certificates(WorldKind::Sockets)?;
    if args.blind {
        let mutants = scenarios.iter().map(|(mutant, (own, _))| (*mutant, invariant_of(own)));
        return Ok(score_blind(runner, &generator, mutants.collect(), args));
    }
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
    run_parallel(args.jobs.get(), scenarios.keys().copied(), work, |result| match result {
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

fn invariant_of(scenario: &Document) -> String {
    scenario.base().expect.violation.clone().unwrap_or_default()
}

fn score_blind(
    runner: Runner,
    generator: &Document,
    mutants: Vec<(Mutant, String)>,
    args: &MutantsArgs,
) -> Outcome {
    let search =
        BlindSearch { runner, generator, first_seed: args.first_seed, budget: args.budget };
    let scores = search.run(mutants, args.jobs.get());
    eprintln!("{}", blind::summary(&scores));
    if args.json {
        println!("{}", json!(scores));
    }
    let is_enough = blind::percent_caught(&scores) >= f64::from(args.floor);
    if is_enough { Outcome::Clean } else { Outcome::Violation }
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
        let report = run_in_thread(runner, &plan, &RunOptions { world, ..RunOptions::default() });
        let first = report.first_violation_for(wanted.map_or("", String::as_str));
        let Some(by) = first.cloned() else { continue };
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
