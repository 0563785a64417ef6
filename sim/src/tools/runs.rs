//! The `run`, `replay` and `list` commands.

use std::fs;

use clap::Args;
use pg_replica_protocol::rules::Mutant;
use serde_json::json;

use crate::report::{RunOptions, RunReport, Runner, TraceDetail, WorldKind};
use crate::scenario::{BadInput, Plan, mutant_named};

use super::failure::Failures;
use super::{
    Outcome, failure, prepare_certificates, print_skipped, read_all, read_plan, run_in_thread,
    tool_error, unsupported_reason,
};

#[derive(Args)]
pub(super) struct RunArgs {
    /// Scenarios, plans or profiles: TOML files, or directories with such files.
    #[arg(required = true)]
    files: Vec<String>,
    /// Seed of all random choices. Default: the seed in the file, or 0 if the file has none.
    #[arg(long)]
    seed: Option<u64>,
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
    /// How the members communicate.
    #[arg(long, value_enum, default_value_t)]
    world: WorldKind,
    /// Run each scenario in the other replication mode, unless its claim depends on the mode.
    #[arg(long)]
    other_mode: bool,
}

#[derive(Args)]
pub(super) struct ReplayArgs {
    /// The plan or scenario (TOML file).
    plan: String,
    /// How the members communicate. To run the same plan on real processes, use `chaos run`.
    #[arg(long, value_enum, default_value_t)]
    world: WorldKind,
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
    prepare_certificates(args.world)?;
    let options = RunOptions {
        trace: args.trace,
        mutant: args.mutant,
        world: args.world,
        ..RunOptions::default()
    };
    let (mut failed, mut skipped) = (0, 0);
    let mut failures = Failures::default();
    let plans = documents.iter().map(|it| it.plan(args.seed.unwrap_or(it.base().seed)));
    let plans: Vec<Plan> = if args.other_mode {
        plans.filter_map(|plan| plan.in_other_mode()).collect()
    } else {
        plans.collect()
    };
    let count = plans.len();
    for plan in plans {
        if let Some(why) = unsupported_reason(&plan, args.world) {
            skipped += 1;
            print_skipped(&plan, &why, args.json);
            continue;
        }
        let report = run_in_thread(runner, &plan, &options);
        if args.json {
            println!("{}", object(&plan, &report));
        } else if count == 1 {
            println!("{}: {}", plan.name, plan.claim);
            println!("{report}");
        } else {
            println!("{}", line(&plan, &report));
        }
        if !report.is_clean() {
            failed += 1;
            failure::report_failure(runner, &plan, &report, &options);
            failures.note(&plan, &report, &options);
        }
    }
    if count > 1 && !args.json {
        let skipped = if skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
        println!("{} scenarios, {failed} failed{skipped}", count);
    }
    failures.shrink_and_draw(runner, 1, args.no_shrink);
    if skipped == count {
        return Err(tool_error(format!(
            "no scenario was run: none of them can run with --world {}",
            args.world.name()
        )));
    }
    Ok(if failed == 0 { Outcome::Clean } else { Outcome::Violation })
}

pub(super) fn replay(runner: Runner, args: &ReplayArgs) -> Result<Outcome, BadInput> {
    let remedy = "use `sim sweep` or `sim run --seed N` for a profile";
    let plan = read_plan(&args.plan, args.world, remedy)?;
    let trace = if args.quiet { TraceDetail::None } else { args.trace };
    let options = RunOptions { trace, world: args.world, ..RunOptions::default() };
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
    let longest = report.outages.iter().max().copied().unwrap_or_default();
    format!(
        "{:<9} {:<44} {:>6} rows, {} lost, {} failovers, longest outage {:.2} s",
        if report.is_clean() { "clean" } else { "VIOLATED" },
        plan.name,
        report.acknowledged,
        report.lost,
        report.failovers,
        longest.as_secs_f64()
    )
}
