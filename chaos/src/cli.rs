//! The command line.

use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use serde_json::json;
use sim::scenario::{BadInput, Plan, files_of, read_file};
use sim::tools::{Seeds, parse_seeds};

use crate::bench::{self, BenchSettings, Fault, Replication, Runner};
use crate::cluster_under_test::{ClusterKind, LogDetail};
use crate::explore::{self, Catalog, Counts, Exploration};
use crate::runs::{self, Run, Verdict};
use crate::world::Options;
use crate::{lab, requirements};

/// The exit codes are the same as the simulator's.
const CLEAN: u8 = 0;
const VIOLATION: u8 = 1;
const BAD_INPUT: u8 = 2;
/// This machine cannot run it: nothing was proven, and nothing failed.
const NOT_HERE: u8 = 3;

/// Run the simulator's scenarios against real nodes and real PostgreSQL, and compare pg_replica
/// with Patroni. Needs root.
#[derive(Parser)]
#[command(name = "chaos", version)]
struct Cli {
    #[command(subcommand)]
    subcommand: CliCommand,
}

#[derive(Subcommand)]
enum CliCommand {
    /// Run scenarios, each against its own cluster.
    Run(RunArgs),
    /// Do to a cluster what people and platforms do, then fail its primary, and check R1 to R7.
    Explore(ExploreArgs),
    /// Compare pg_replica with Patroni under the same faults, one cluster at a time.
    Bench(BenchArgs),
    /// Check whether this machine can run scenarios, and print what is missing.
    Check(CheckArgs),
    /// Wait for the end of a program and remove its lab. `run` starts this automatically.
    #[command(hide = true)]
    Reap(ReapArgs),
}

#[derive(Args)]
struct RunArgs {
    /// Scenarios or plans: TOML files, or folders with such files.
    #[arg(required = true)]
    files: Vec<String>,
    /// Print one JSON object per file, and nothing else, on standard output.
    #[arg(long)]
    json: bool,
    /// Keep the folders of the runs.
    #[arg(long)]
    keep: bool,
    /// How many clusters run at the same time.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    /// The seed for everything that the file leaves open, such as which standby or client. Default:
    /// the seed in the file.
    #[arg(long)]
    seed: Option<u64>,
    /// The program of a node. Default: `node` in the folder of this program.
    #[arg(long, value_name = "PROGRAM")]
    node: Option<PathBuf>,
}

#[derive(Args)]
#[command(group(ArgGroup::new("what").required(true).args(["plans", "seeds"])))]
struct ExploreArgs {
    /// Saved plans: TOML files, or folders with such files, such as `chaos/plans`.
    plans: Vec<String>,
    /// Draw one plan from each of these seeds, such as 1..300 (both ends included) or 7.
    #[arg(long, value_name = "A..B", value_parser = parse_seeds)]
    seeds: Option<Seeds>,
    #[command(flatten)]
    choice: explore::plan::Choice,
    /// Print the plans, and run nothing.
    #[arg(long, conflicts_with = "json")]
    print: bool,
    /// Print one JSON object per run, and nothing else, on standard output.
    #[arg(long)]
    json: bool,
    /// Save the logs of clean runs, too.
    #[arg(long)]
    keep: bool,
    /// How many clusters run at the same time.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    /// The folder with the actions. Default: `chaos/actions` in the source code of this program.
    #[arg(long, value_name = "FOLDER", default_value = explore::ACTIONS, hide_default_value = true)]
    actions: PathBuf,
    /// The program of a node. Default: `node` in the folder of this program.
    #[arg(long, value_name = "PROGRAM")]
    node: Option<PathBuf>,
}

#[derive(Args)]
struct BenchArgs {
    /// The folder for the results, `results.jsonl`, and their table. Trials that have a result
    /// there are not run again. The published results are in `docs/bench`.
    #[arg(short, long, default_value = "target/bench")]
    output: PathBuf,
    /// How often each fault is tested on each cluster.
    #[arg(long, default_value_t = bench::RUNS, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// The clusters to compare. Default: all that are installed here.
    #[arg(long, value_enum, value_delimiter = ',')]
    runners: Vec<Runner>,
    /// The replication modes. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    replications: Vec<Replication>,
    /// The faults. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Run nothing, and write the table of the existing results.
    #[arg(long)]
    table: bool,
    /// Keep the folders of the trials.
    #[arg(long)]
    keep: bool,
    /// The program of a node. Default: `node` in the folder of this program.
    #[arg(long, value_name = "PROGRAM")]
    node: Option<PathBuf>,
    /// Patroni's program, as installed by `ci/install-patroni`.
    #[arg(long, value_name = "PROGRAM", default_value = requirements::PATRONI)]
    patroni: PathBuf,
}

#[derive(Args)]
struct CheckArgs {
    /// The program of a node. Default: `node` in the folder of this program.
    #[arg(long, value_name = "PROGRAM")]
    node: Option<PathBuf>,
    /// Patroni's program, as installed by `ci/install-patroni`.
    #[arg(long, value_name = "PROGRAM", default_value = requirements::PATRONI)]
    patroni: PathBuf,
}

#[derive(Args)]
struct ReapArgs {
    process: u32,
    number: u32,
    #[arg(long)]
    keep: bool,
}

/// Runs the command line, and returns the exit code.
#[must_use]
pub fn main() -> ExitCode {
    let code = match Cli::parse().subcommand {
        CliCommand::Run(args) => run(&args),
        CliCommand::Explore(args) => explore(&args),
        CliCommand::Bench(args) => bench(&args),
        CliCommand::Check(args) => check(&args),
        CliCommand::Reap(args) => {
            lab::reap(args.process, args.number, args.keep);
            CLEAN
        }
    };
    ExitCode::from(code)
}

fn check(args: &CheckArgs) -> u8 {
    lab::remove_abandoned();
    let missing = requirements::missing(&node_program(args.node.as_deref()));
    missing.iter().for_each(|sentence| println!("{sentence}"));
    if !missing.is_empty() {
        return NOT_HERE;
    }
    let some = requirements::missing_for_some();
    let bench = requirements::missing_for_patroni(&absolute(&args.patroni));
    some.iter().for_each(|sentence| println!("for some scenarios only: {sentence}"));
    bench.iter().for_each(|sentence| println!("for the benchmark only: {sentence}"));
    if some.is_empty() && bench.is_empty() {
        println!("nothing is missing");
    }
    CLEAN
}

fn run(args: &RunArgs) -> u8 {
    let plans: Result<Vec<Plan>, BadInput> =
        files_of(&args.files).and_then(|files| files.iter().map(|it| plan(it, args)).collect());
    let plans = match plans {
        Ok(plans) => plans,
        Err(bad) => {
            eprintln!("{bad}");
            return BAD_INPUT;
        }
    };
    let program = node_program(args.node.as_deref());
    let missing = requirements::missing(&program);
    if !missing.is_empty() {
        missing.iter().for_each(|sentence| eprintln!("{sentence}"));
        return NOT_HERE;
    }
    lab::remove_abandoned();
    let options = Options {
        kind: ClusterKind::PgReplica(program, LogDetail::EveryRaftEntry),
        keep: args.keep,
    };
    let (mut ok, mut failed, mut broken, mut skipped) = (0, 0, 0, 0);
    let count = plans.len();
    runs::all(plans, args.jobs.get(), &options, |run| {
        match &run.verdict {
            Verdict::Skipped(_) => skipped += 1,
            Verdict::Broken(_) => broken += 1,
            Verdict::Ran(_) if run.failed() => failed += 1,
            Verdict::Ran(_) => ok += 1,
        }
        print_run(run, args.json);
    });
    if count > 1 && !args.json {
        println!("{count} scenarios: {ok} ok, {failed} failed, {broken} broken, {skipped} skipped");
    }
    if failed > 0 || broken > 0 {
        return VIOLATION;
    }
    // If all files were skipped, nothing was proven.
    if ok == 0 { NOT_HERE } else { CLEAN }
}

fn explore(args: &ExploreArgs) -> u8 {
    let read = Catalog::read(&args.actions).and_then(|catalog| {
        let files = files_of(&args.plans)?;
        let saved = files.iter().map(|file| Exploration::read_file(file, &catalog));
        Ok((saved.collect::<Result<Vec<_>, _>>()?, catalog))
    });
    let (saved, catalog) = match read {
        Ok(read) => read,
        Err(bad) => {
            eprintln!("{bad}");
            return BAD_INPUT;
        }
    };
    if args.choice.clusters(&catalog).is_empty() {
        eprintln!("--only names no action that fits this layout and mode; see chaos/actions");
        return BAD_INPUT;
    }
    let seeds = args.seeds.into_iter().flat_map(Seeds::iter);
    let plans = seeds.map(|seed| Exploration::draw(seed, &args.choice, &catalog)).chain(saved);
    if args.print {
        plans.for_each(|plan| println!("# {}\n{}", plan.name, plan.to_toml()));
        return CLEAN;
    }
    let program = node_program(args.node.as_deref());
    let missing = [requirements::missing(&program), requirements::missing_for_actions()].concat();
    if !missing.is_empty() {
        missing.iter().for_each(|sentence| eprintln!("{sentence}"));
        return NOT_HERE;
    }
    lab::remove_abandoned();
    let mut counts = Counts::default();
    explore::run_all(plans, args.jobs.get(), &catalog, &program, |mut run| {
        counts.add(&run);
        if run.failed() || args.keep {
            run.save();
        }
        println!("{}", if args.json { run.object().to_string() } else { run.to_string() });
    });
    if !args.json {
        println!("{counts}");
    }
    if counts.failed > 0 || counts.broken > 0 {
        return VIOLATION;
    }
    if counts.ok == 0 { NOT_HERE } else { CLEAN }
}

fn bench(args: &BenchArgs) -> u8 {
    if args.table {
        return bench_exit_code(write_table(&args.output).map(|()| 0));
    }
    let mut settings = BenchSettings {
        node: node_program(args.node.as_deref()),
        patroni: absolute(&args.patroni),
        runners: chosen_or_all(&args.runners),
        replications: chosen_or_all(&args.replications),
        faults: chosen_or_all(&args.faults),
        runs: args.runs,
        keep: args.keep,
    };
    let mut missing = requirements::missing(&settings.node);
    if settings.runners.iter().any(|runner| *runner != Runner::PgReplica) {
        let patroni = requirements::missing_for_patroni(&settings.patroni);
        if args.runners.is_empty() && missing.is_empty() && !patroni.is_empty() {
            patroni.iter().for_each(|sentence| eprintln!("{sentence}"));
            eprintln!("measuring pg_replica only");
            settings.runners = vec![Runner::PgReplica];
        } else {
            missing.extend(patroni);
        }
    }
    if !missing.is_empty() {
        missing.iter().for_each(|sentence| eprintln!("{sentence}"));
        return NOT_HERE;
    }
    lab::remove_abandoned();
    bench_exit_code(run_bench(&settings, &args.output))
}

/// The exit code of a benchmark in which this many trials failed.
fn bench_exit_code(broken: io::Result<u32>) -> u8 {
    match broken {
        Ok(0) => CLEAN,
        Ok(broken) => {
            println!("{broken} trials failed; run the same command again to repeat them");
            VIOLATION
        }
        Err(error) => {
            eprintln!("{error}");
            BAD_INPUT
        }
    }
}

/// The given program of a node, or the one in the folder of this program.
fn node_program(named: Option<&Path>) -> PathBuf {
    absolute(&named.map_or_else(requirements::program, Path::to_owned))
}

/// Makes a path absolute, because the programs are started in another folder.
fn absolute(program: &Path) -> PathBuf {
    std::path::absolute(program).unwrap_or_else(|_| program.to_owned())
}

fn run_bench(settings: &BenchSettings, folder: &Path) -> io::Result<u32> {
    std::fs::create_dir_all(folder)?;
    let trials = bench::missing(settings, folder)?;
    if trials.is_empty() {
        let known = folder.join(bench::RESULTS);
        println!(
            "{} already has all results; choose another folder with -o to measure again",
            known.display()
        );
    }
    let broken = bench::run(settings, trials, folder, |trial, outcome, took| {
        let took = took.as_secs_f64();
        match outcome {
            Ok(measurements) => println!("{trial}  took {took:>5.1}s  {measurements}"),
            Err(why) => println!("{trial}  took {took:>5.1}s  BROKEN: {why}"),
        }
    })?;
    if broken == 0 {
        write_table(folder)?;
    }
    Ok(broken)
}

/// Writes the table of the existing results, and says so.
fn write_table(folder: &Path) -> io::Result<()> {
    let count = bench::write_table(folder)?;
    if count == 0 {
        return Err(io::Error::other(format!(
            "{} has no results of this version of the benchmark: run it without --table first",
            folder.join(bench::RESULTS).display()
        )));
    }
    println!("wrote the table of {count} results to {}", folder.join(bench::TABLE).display());
    Ok(())
}

fn chosen_or_all<T: ValueEnum>(chosen: &[T]) -> Vec<T> {
    if chosen.is_empty() { T::value_variants().to_vec() } else { chosen.to_vec() }
}

fn plan(file: &str, args: &RunArgs) -> Result<Plan, BadInput> {
    let document = read_file(file)?;
    Ok(document.plan(args.seed.unwrap_or(document.base().seed)))
}

fn print_run(run: &Run, as_json: bool) {
    let kept = if run.failed() { run.keep() } else { Ok(None) };
    if as_json {
        let mut object = run.object();
        if let Ok(Some(folder)) = &kept {
            object["kept"] = json!(folder);
        }
        println!("{object}");
        return;
    }
    println!("{}", run.line());
    for violation in run.violations() {
        println!("          {violation}");
    }
    match kept {
        Ok(Some(folder)) => println!("          logs: {}", folder.display()),
        Ok(None) => {}
        Err(error) => println!("          cannot save its logs: {error}"),
    }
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
