//! The `run`, `replay` and `list` commands.

use std::fs;
use std::num::NonZeroUsize;

use clap::Args;
use pg_replica_protocol::rules::Mutant;
use serde_json::json;

use crate::report::{RunOptions, RunReport, Runner, TraceDetail};
use crate::scenario::{BadInput, Plan, mutant_named};

use super::failure::Failures;
use super::threads::{InOrder, run_parallel};
use super::{
    Outcome, Seeds, WorldArg, failure, parse_seeds, print_skipped, read_all, read_plan,
    run_in_thread, tool_error, unsupported_reason,
};

#[derive(Args)]
pub(super) struct RunArgs {
    /// Scenarios, plans or profiles: TOML files, or directories with such files.
    #[arg(required = true)]
    files: Vec<String>,
    /// Seed of all random choices. Default: the seed in the file, or 0 if the file has none.
    #[arg(long)]
    seed: Option<u64>,
    /// Run each file with all of these seeds: `1..20` includes both ends.
    #[arg(long, value_parser = parse_seeds, conflicts_with = "seed")]
    seeds: Option<Seeds>,
    /// Number of runs in parallel.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    /// Print what happened. `--trace` prints the important events, `--trace=all` every event with
    /// the state of each member.
    #[arg(long, value_enum, num_args = 0..=1, require_equals = true, value_name = "DETAIL",
        default_value_t, default_missing_value = "brief")]
    trace: TraceDetail,
    /// Print one JSON object per file on standard output and nothing else.
    #[arg(long)]
    json: bool,
    /// Do not search for a smaller failing plan (the search takes up to a minute per failure).
    #[arg(long)]
    no_shrink: bool,
    /// Run pg_replica with this safety rule broken. `sim mutants` tests all of them.
    #[arg(long, value_parser = mutant_named)]
    mutant: Option<Mutant>,
    #[command(flatten)]
    world: WorldArg,
    /// Run each scenario in the other replication mode, unless its claim depends on the mode.
    #[arg(long)]
    other_mode: bool,
}

#[derive(Args)]
pub(super) struct ReplayArgs {
    /// The plan or scenario (TOML file).
    plan: String,
    #[command(flatten)]
    world: WorldArg,
    /// How much of the trace to print.
    #[arg(long, value_enum, num_args = 0..=1, require_equals = true, value_name = "DETAIL",
        default_value = "brief", default_missing_value = "brief")]
    trace: TraceDetail,
    /// Do not print the trace.
    #[arg(long, conflicts_with = "trace")]
    quiet: bool,
    /// Print one JSON object on standard output and nothing else.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct ListArgs {
    /// The directory with the scenarios.
    #[arg(default_value = "scenarios")]
    directory: String,
}

pub(super) fn run(runner: Runner, args: &RunArgs) -> Result<Outcome, BadInput> {
    let documents = read_all(&args.files)?;
    args.world.prepare()?;
    let plans = documents.iter().flat_map(|document| {
        let seed = args.seed.unwrap_or(document.base().seed);
        let seeds = args.seeds.unwrap_or(Seeds { first: seed, last: seed });
        seeds.iter().map(|seed| document.plan(seed))
    });
    let plans = plans.filter_map(|it| if args.other_mode { it.in_other_mode() } else { Some(it) });
    let plans: Vec<Plan> = plans.collect();
    let work = |(number, plan)| {
        let (trace, mutant) = (args.trace, args.mutant);
        let options = RunOptions { trace, mutant, ..args.world.options_for(plan) };
        let why_not = unsupported_reason(plan, options.world);
        let outcome = why_not.map_or_else(|| Ok(run_in_thread(runner, plan, &options)), Err);
        (number, (plan, options, outcome))
    };
    let (count, mut failed, mut skipped) = (plans.len(), 0, 0);
    let (mut outcomes, mut failures) = (InOrder::new(), Failures::default());
    run_parallel(args.jobs.get(), plans.iter().enumerate(), work, |(number, outcome)| {
        outcomes.add(number, outcome);
        while let Some((plan, options, outcome)) = outcomes.next() {
            let Ok(report) = outcome.inspect_err(|why| print_skipped(plan, why, args.json)) else {
                skipped += 1;
                continue;
            };
            if args.json {
                println!("{}", object(plan, &report));
            } else if count == 1 {
                println!("{}: {}\n{report}", plan.name, plan.claim);
            } else {
                println!("{}", line(plan, &report));
            }
            if !report.is_clean() {
                failed += 1;
                failure::report_failure(runner, plan, &report, &options);
                failures.note(plan, &report, &options);
            }
        }
        true
    });
    if count > 1 && !args.json {
        let skipped = if skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
        println!("{count} scenarios, {failed} failed{skipped}");
    }
    failures.shrink_and_draw(runner, args.jobs.get(), args.no_shrink);
    if skipped == count {
        return Err(tool_error("no scenario was run: none of them can run in this world or mode"));
    }
    Ok(if failed == 0 { Outcome::Clean } else { Outcome::Violation })
}

pub(super) fn replay(runner: Runner, args: &ReplayArgs) -> Result<Outcome, BadInput> {
    let remedy = "use `sim sweep` or `sim run --seed N` for a profile";
    let (plan, world) = read_plan(&args.plan, args.world, remedy)?;
    let trace = if args.quiet { TraceDetail::None } else { args.trace };
    let options = RunOptions { trace, world, ..RunOptions::default() };
    let report = run_in_thread(runner, &plan, &options);
    if args.json {
        println!("{}", object(&plan, &report));
    } else {
        println!("{}: {}", plan.name, plan.claim);
        println!("{report}");
    }
    Ok(if report.is_clean() { Outcome::Clean } else { Outcome::Violation })
}

pub(super) fn list(args: &ListArgs) -> Result<Outcome, BadInput> {
    fs::read_dir(&args.directory).map_err(|error| {
        tool_error(format!("cannot read the directory {}: {error}", args.directory))
    })?;
    let documents = read_all(&[&args.directory])?;
    for document in &documents {
        println!("{}\n    {}", document.base().name, document.base().claim);
    }
    println!("{} scenarios", documents.len());
    Ok(Outcome::Clean)
}

/// The result of one run as JSON.
fn object(plan: &Plan, report: &RunReport) -> serde_json::Value {
    json!({
        "name": plan.name,
        "claim": plan.claim,
        "clean": report.is_clean(),
        "report": report,
    })
}

/// The result of one run in one line.
fn line(plan: &Plan, report: &RunReport) -> String {
    format!(
        "{:<9} {:<44} {:>6} rows, {} lost, {} failovers, longest outage {:.2} s",
        if report.is_clean() { "clean" } else { "VIOLATED" },
        plan.name,
        report.acknowledged,
        report.lost,
        report.failovers,
        report.longest_outage().as_secs_f64()
    )
}
