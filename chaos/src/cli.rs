//! Command-line interface of `chaos`.

use std::error::Error;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgGroup, Args, Parser, Subcommand};
use harness::lab;
use itertools::Itertools;
use sim::scenario::{files_of, read_file};
use sim::tools::{Seeds, parse_seeds};

use crate::bench::{Manager, ResultDirectory, Selection, TrialRun};
use crate::explore::{self, Catalog, Exploration, PlannedRun};
use crate::requirements;
use crate::runner::{self, Experiment, Report, RunnerOptions};

/// The exit codes are the same as the simulator's.
const CLEAN: u8 = 0;
const VIOLATION: u8 = 1;
const BAD_INPUT: u8 = 2;
/// This machine cannot run it: nothing was proven, and nothing failed.
const NOT_HERE: u8 = 3;

/// An exit code, or what is wrong with the input.
type Exit = Result<u8, Box<dyn Error>>;

/// Run the simulator's scenarios against real nodes and real PostgreSQL, and compare pg_replica
/// with Patroni. Needs root.
#[derive(Parser)]
#[command(name = "chaos", version)]
struct Cli {
    #[command(subcommand)]
    subcommand: CliCommand,
    /// The program of a node. Default: `node` in the directory of this program.
    #[arg(long, global = true, value_name = "PROGRAM", value_parser = absolute)]
    node: Option<PathBuf>,
}

#[derive(Subcommand)]
enum CliCommand {
    /// Run scenarios, each against its own cluster.
    Run(RunArgs),
    /// Do to a cluster what people and platforms do, then fail its primary, and check the rules.
    Explore(ExploreArgs),
    /// Compare pg_replica with Patroni under the same faults, one cluster at a time.
    Bench(BenchArgs),
    /// Check whether this machine can run scenarios, and print what is missing.
    Check(PatroniArgs),
}

#[derive(Args)]
struct RunArgs {
    /// Scenarios or plans: TOML files, or directories with such files.
    #[arg(required = true)]
    files: Vec<String>,
    #[command(flatten)]
    options: RunnerOptions,
    /// The seed for everything that the file leaves open, such as which standby or client. Default:
    /// the seed in the file.
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Args)]
#[command(group(ArgGroup::new("what").required(true).args(["plans", "seeds"])))]
struct ExploreArgs {
    /// Saved plans: TOML files, or directories with such files, such as `chaos/plans`.
    plans: Vec<String>,
    /// Draw one plan from each of these seeds, such as 1..300 (both ends included) or 7.
    #[arg(long, value_name = "A..B", value_parser = parse_seeds)]
    seeds: Option<Seeds>,
    #[command(flatten)]
    choice: explore::plan::Choice,
    /// Print the plans, and run nothing.
    #[arg(long, conflicts_with = "json")]
    print: bool,
    #[command(flatten)]
    options: RunnerOptions,
    /// The directory with the actions. Default: `chaos/actions` in the source code of this program.
    #[arg(long, value_name = "DIR", default_value = explore::ACTIONS, hide_default_value = true)]
    actions: PathBuf,
}

#[derive(Args)]
struct BenchArgs {
    /// The directory for the results, `results.jsonl`, and their table. Trials that have a result
    /// there are not run again. The published results are in `docs/bench`.
    #[arg(short, long, default_value = "target/bench")]
    output: PathBuf,
    #[command(flatten)]
    selection: Selection,
    /// Run nothing, and write the table of the existing results.
    #[arg(long)]
    table: bool,
    /// Keep the directories and the logs of the trials.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    patroni: PatroniArgs,
}

#[derive(Args)]
struct PatroniArgs {
    /// Patroni's program, as installed by `ci/install-patroni`.
    #[arg(long = "patroni", default_value = requirements::PATRONI, value_parser = absolute)]
    program: PathBuf,
}

/// Runs the command line, and returns the exit code.
#[must_use]
pub fn main() -> ExitCode {
    let Cli { subcommand, node } = Cli::parse();
    let node = node.unwrap_or_else(requirements::program);
    let code = match subcommand {
        CliCommand::Run(args) => run(&args, &node),
        CliCommand::Explore(args) => explore(&args, &node),
        CliCommand::Bench(args) => bench(args, &node),
        CliCommand::Check(patroni) => Ok(check(&patroni.program, &node)),
    };
    ExitCode::from(code.inspect_err(|error| eprintln!("{error}")).unwrap_or(BAD_INPUT))
}

fn check(patroni: &Path, node: &Path) -> u8 {
    lab::remove_abandoned();
    let missing = requirements::missing(node);
    missing.iter().for_each(|sentence| println!("{sentence}"));
    if !missing.is_empty() {
        return NOT_HERE;
    }
    let some = requirements::missing_for_some();
    let bench = requirements::missing_for_patroni(patroni);
    some.iter().for_each(|sentence| println!("for some scenarios only: {sentence}"));
    bench.iter().for_each(|sentence| println!("for the benchmark only: {sentence}"));
    if some.is_empty() && bench.is_empty() {
        println!("nothing is missing");
    }
    CLEAN
}

fn run(args: &RunArgs, node: &Path) -> Exit {
    let mut plans = Vec::new();
    for file in files_of(&args.files)? {
        let document = read_file(&file)?;
        plans.push(document.plan(args.seed.unwrap_or(document.base().seed)));
    }
    run_all(plans.into_iter(), node, args.options, Vec::new(), |_, _| Ok(()))
}

fn explore(args: &ExploreArgs, node: &Path) -> Exit {
    let catalog = Catalog::read(&args.actions)?;
    let files = files_of(&args.plans)?;
    let saved: Vec<_> =
        files.iter().map(|it| Exploration::read_file(it, &catalog)).try_collect()?;
    if args.choice.clusters(&catalog).is_empty() {
        return Err(
            "--only names no action that fits this layout and mode; see chaos/actions".into()
        );
    }
    let seeds = args.seeds.into_iter().flat_map(Seeds::iter);
    let plans = seeds.map(|seed| Exploration::draw(seed, &args.choice, &catalog)).chain(saved);
    if args.print {
        plans.for_each(|plan| println!("# {}\n{}", plan.name, plan.to_toml()));
        return Ok(CLEAN);
    }
    let runs = plans.map(|plan| PlannedRun { plan, catalog: &catalog });
    run_all(runs, node, args.options, requirements::missing_for_actions(), |_, _| Ok(()))
}

fn bench(args: BenchArgs, node: &Path) -> Exit {
    let BenchArgs { output, mut selection, table, keep, patroni } = args;
    let results = ResultDirectory::new(output);
    if !table {
        let mut missing = requirements::missing_for_patroni(&patroni.program);
        if selection.runners.is_empty() && !missing.is_empty() {
            eprintln!("{}\nmeasuring pg_replica only", missing.join("\n"));
            selection.runners = vec![Manager::PgReplica, Manager::PgReplicaFastest];
        }
        missing.retain(|_| selection.runners.iter().any(|it| !it.is_pg_replica()));
        let trials = results.missing(&selection)?;
        let runs = trials.iter().map(|trial| TrialRun { trial: *trial, patroni: &patroni.program });
        let options = RunnerOptions { json: false, keep, jobs: NonZeroUsize::MIN };
        if trials.is_empty() {
            println!(
                "{results} already has all results; measure again in another directory with -o"
            );
        } else {
            let code = run_all(runs, node, options, missing, |run, it| results.add(run.trial, it))?;
            if code == VIOLATION {
                println!("run the same command again to repeat the broken trials");
            }
            if code != CLEAN {
                return Ok(code);
            }
        }
    }
    let (count, file) = results.write_table()?.ok_or_else(|| {
        format!("{results} has no results of this version: run the benchmark without --table")
    })?;
    println!("wrote the table of {count} results to {}", file.display());
    Ok(CLEAN)
}

/// Runs experiments, unless this machine lacks something: what every run needs, or `also_missing`.
fn run_all<E: Experiment>(
    experiments: impl Iterator<Item = E> + Send,
    node: &Path,
    options: RunnerOptions,
    also_missing: Vec<String>,
    each: impl FnMut(&E, &Report) -> io::Result<()>,
) -> Exit {
    // First, because an abandoned lab can have the name that the next one gets.
    lab::remove_abandoned();
    let missing = [requirements::missing(node), also_missing].concat();
    if !missing.is_empty() {
        eprintln!("{}", missing.join("\n"));
        return Ok(NOT_HERE);
    }
    let totals = runner::run_all(experiments, node, options, each)?;
    if totals.failed > 0 || totals.broken > 0 {
        return Ok(VIOLATION);
    }
    // If all were skipped, nothing was proven.
    Ok(if totals.ok == 0 { NOT_HERE } else { CLEAN })
}

/// Makes a path absolute, because the programs are started in another directory.
fn absolute(program: &str) -> io::Result<PathBuf> {
    std::path::absolute(program)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_valid() {
        Cli::command().debug_assert();
    }
}
