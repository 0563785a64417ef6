//! `sweep`: runs many seeds and summarizes the results.
//!
//! Parallel runs can finish in any order, but their results are processed in seed order. A sweep
//! therefore stops at the lowest failing seed, and produces the same report for any number of jobs.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use itertools::Itertools;
use pg_replica_protocol::rules::Mutant;
use serde_json::json;

use crate::record::sometimes::RareState;
use crate::report::{RunOptions, RunReport, Runner, Violation, WorldKind};
use crate::scenario::{BadInput, Document, mutant_named, read_file};

use super::coverage::{self, ReachedStates};
use super::failure::Failures;
use super::known_issues::KnownIssues;
use super::progress::Progress;
use super::threads::{InOrder, run_parallel};
use super::{
    Outcome, Seeds, failure, now, parse_seeds, prepare_certificates, run_in_thread,
    unsupported_reason,
};

#[derive(Args)]
pub(super) struct SweepArgs {
    /// A profile, or a scenario to run with many seeds (TOML file).
    profile: String,
    /// The seeds: `1..100` includes both ends.
    #[arg(long, value_parser = parse_seeds, default_value = "1..100")]
    seeds: Seeds,
    /// Number of runs in parallel.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    /// Print one JSON object on standard output at the end.
    #[arg(long)]
    json: bool,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Report, but do not fail on, the issues that are saved in this directory.
    #[arg(long, value_name = "DIR")]
    known_issues: Option<PathBuf>,
    /// Fail if some of the rare states were never reached, and list them.
    #[arg(long)]
    require_all_states: bool,
    /// Stop when 1000 runs found fewer new cluster states than this.
    #[arg(long)]
    until_plateau: Option<u64>,
    /// Derive every other plan from an earlier one that found new cluster states.
    #[arg(long)]
    bias: bool,
    /// Do not search for a smaller failing plan (the search takes up to a minute per failure).
    #[arg(long)]
    no_shrink: bool,
    /// How the members communicate.
    #[arg(long, value_enum, default_value_t)]
    world: WorldKind,
    /// Run pg_replica with this safety rule broken. `sim mutants` tests all of them.
    #[arg(long, value_parser = mutant_named)]
    mutant: Option<Mutant>,
}

/// The results of a sweep so far.
struct SweepSummary {
    began: Instant,
    /// Number of seeds that have finished.
    ended: u64,
    /// Number of seeds that were run and counted.
    seeds: u64,
    /// Number of seeds whose plan this world cannot run, by reason.
    skipped: BTreeMap<String, u64>,
    failed: Vec<u64>,
    virtual_time: Duration,
    acknowledged: u64,
    outages: Vec<Duration>,
    reached: BTreeMap<&'static str, u64>,
    reached_states: ReachedStates,
}

pub(super) fn sweep(runner: Runner, args: &SweepArgs) -> Result<Outcome, BadInput> {
    let document = read_file(&args.profile)?;
    if args.bias && matches!(document, Document::Plan(_)) {
        let what = "is a scenario, not a profile: --bias needs random plans";
        return Err(BadInput::about(&args.profile, what));
    }
    let known_issues = KnownIssues::read(args.known_issues.as_deref())?;
    prepare_certificates(args.world)?;
    let options = RunOptions { mutant: args.mutant, world: args.world, ..RunOptions::default() };
    let mut summary = SweepSummary::new();
    let mut progress = Progress::new(true);
    let mut failures = Failures::default();
    for block in args.seeds.blocks(coverage::BLOCK) {
        let known = std::mem::take(&mut summary.reached_states);
        let work = |(number, seed): (usize, u64)| {
            let plan = match &document {
                Document::Profile(profile) if args.bias => {
                    known.plan_near_new_states(profile, seed)
                }
                Document::Profile(_) | Document::Plan(_) => document.plan(seed),
            };
            let outcome = match unsupported_reason(&plan, args.world) {
                Some(why) => Err(why),
                None => Ok(run_in_thread(runner, &plan, &options)),
            };
            (number, (plan, outcome))
        };
        let mut outcomes = InOrder::new();
        let mut runs = Vec::new();
        run_parallel(args.jobs.get(), block.iter().enumerate(), work, |(number, outcome)| {
            outcomes.add(number, outcome);
            summary.ended += 1;
            while let Some((plan, outcome)) = outcomes.next() {
                let mut report = match outcome {
                    Ok(report) => report,
                    Err(why) => {
                        *summary.skipped.entry(why).or_default() += 1;
                        continue;
                    }
                };
                let is_safe = !report.violations.iter().any(Violation::concerns_safety);
                if is_safe && let Some(file) = known_issues.explain(&report.violations) {
                    progress.end_line();
                    eprintln!("seed {}: known issue {file}", report.seed);
                    report.violations.clear();
                }
                summary.add(&report);
                if !report.is_clean() {
                    progress.end_line();
                    failure::report_failure(runner, &plan, &report, &options);
                    failures.note(&plan, &report, &options);
                }
                let go_on = report.is_clean() || args.keep_going;
                runs.push((plan, report.states));
                if !go_on {
                    return false;
                }
            }
            progress.show(|| summary.progress(args.seeds.count()));
            true
        });
        summary.reached_states = known;
        summary.reached_states.end_block(runs);
        if (!summary.failed.is_empty() && !args.keep_going)
            || args.until_plateau.is_some_and(|least| summary.reached_states.has_plateaued(least))
        {
            break;
        }
    }
    progress.end_line();
    conclude(runner, args, &summary, &failures)
}

/// Prints the summary of all seeds.
fn conclude(
    runner: Runner,
    args: &SweepArgs,
    summary: &SweepSummary,
    failures: &Failures,
) -> Result<Outcome, BadInput> {
    if summary.seeds == 0 {
        let (world, reasons) = (args.world.name(), summary.skipped.keys().join("; "));
        let what = format!("none of these seeds can run with --world {world}: {reasons}");
        return Err(BadInput::about(&args.profile, what));
    }
    summary.print_summary();
    if args.json {
        println!("{}", summary.json());
    }
    failures.shrink_and_draw(runner, args.jobs.get(), args.no_shrink);
    let lacking = args.require_all_states && !summary.never().is_empty();
    if lacking {
        eprintln!("rare states that no run reached: {}", summary.never().join(", "));
    }
    Ok(if summary.failed.is_empty() && !lacking { Outcome::Clean } else { Outcome::Violation })
}

impl SweepSummary {
    fn new() -> Self {
        Self {
            began: now(),
            ended: 0,
            seeds: 0,
            skipped: BTreeMap::new(),
            failed: Vec::new(),
            virtual_time: Duration::ZERO,
            acknowledged: 0,
            outages: Vec::new(),
            reached: BTreeMap::new(),
            reached_states: ReachedStates::default(),
        }
    }

    fn add(&mut self, report: &RunReport) {
        self.seeds += 1;
        if !report.is_clean() {
            self.failed.push(report.seed);
        }
        self.virtual_time += report.virtual_time;
        self.acknowledged += report.acknowledged;
        self.outages.push(report.outages.iter().max().copied().unwrap_or_default());
        for name in &report.sometimes {
            *self.reached.entry(name).or_default() += 1;
        }
    }

    fn wall(&self) -> Duration {
        now().saturating_duration_since(self.began)
    }

    fn pace(&self) -> (f64, f64) {
        let wall = self.wall().as_secs_f64().max(0.001);
        (self.seeds as f64 / wall, self.virtual_time.as_secs_f64() / wall)
    }

    /// The longest outage of each run: median and maximum over all runs.
    fn outage(&self) -> (Duration, Duration) {
        let mut sorted = self.outages.clone();
        sorted.sort();
        let median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
        (median, sorted.last().copied().unwrap_or_default())
    }

    fn never(&self) -> Vec<&'static str> {
        let all =
            RareState::ALL.iter().filter(|state| !state.needs_core()).map(|state| state.name());
        all.filter(|name| !self.reached.contains_key(name)).collect()
    }

    fn progress(&self, total: u64) -> String {
        let (seeds_a_second, pace) = self.pace();
        let first =
            self.failed.first().map_or_else(String::new, |s| format!(", first failure {s}"));
        format!(
            "{}/{total} seeds, {seeds_a_second:.1} seeds/s, {pace:.0} simulated s/s, {} failed\
             {first}",
            self.ended,
            self.failed.len()
        )
    }

    fn print_summary(&self) {
        let (seeds_a_second, pace) = self.pace();
        let (median, worst) = self.outage();
        eprintln!(
            "{} seeds, {} failed; simulated {:.0} s in {:.1} s ({seeds_a_second:.1} seeds/s, \
             {pace:.0} simulated s/s); {} rows acknowledged",
            self.seeds,
            self.failed.len(),
            self.virtual_time.as_secs_f64(),
            self.wall().as_secs_f64(),
            self.acknowledged,
        );
        for (why, seeds) in &self.skipped {
            eprintln!("{seeds} seeds skipped: {why}");
        }
        eprintln!(
            "longest write outage per run: median {:.2} s, maximum {:.2} s",
            median.as_secs_f64(),
            worst.as_secs_f64()
        );
        eprintln!(
            "{} different cluster states; new ones per 1000 runs: {}",
            self.reached_states.count(),
            self.reached_states.new_per_thousand().iter().join(", ")
        );
        eprintln!("rare states, and how many runs reached them:");
        for (name, runs) in &self.reached {
            eprintln!("  {runs:>6} {name}");
        }
        for name in self.never() {
            eprintln!("  {:>6} {name}", "NONE");
        }
    }

    fn json(&self) -> serde_json::Value {
        let (median, worst) = self.outage();
        json!({
            "seeds": self.seeds,
            "skipped": self.skipped,
            "failed": self.failed.len(),
            "failed_seeds": self.failed,
            "virtual_s": self.virtual_time.as_secs_f64(),
            "wall_s": self.wall().as_secs_f64(),
            "outage_median_s": median.as_secs_f64(),
            "outage_worst_s": worst.as_secs_f64(),
            "states": self.reached_states.count(),
            "new_states_per_thousand_runs": self.reached_states.new_per_thousand(),
            "sometimes": self.reached,
            "never": self.never(),
        })
    }
}
