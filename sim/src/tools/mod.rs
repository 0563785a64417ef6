//! The `sim` subcommands, which read files, run plans and print the results.
//!
//! Only this module uses real clocks, threads and processes. Each run gets a fresh thread, so that
//! thread-local state cannot leak into the next run.
//!
//! The exit code is 0 if there are no violations, 1 if there are any, and 2 if the input is
//! invalid.

mod blind;
mod compare;
mod determinism;
mod envelope;
mod failure;
mod freeze;
mod mutants;
mod progress;
mod results;
mod runs;
mod shrink;
mod shrunk_failure;
mod sweep;
mod threads;
mod timeline;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use serde_json::json;

use crate::certificates::certificate_directory_once;
use crate::report::{RunOptions, Runner, WorldKind};
use crate::runs::{is_run_thread, unsupported_reason};
use crate::scenario::{BadInput, Document, GENERATOR, Plan, files_of, read, read_file};

pub use crate::runs::{Seeds, parse_seeds, run_in_thread, world_of};
pub use freeze::effects_of;
pub use mutants::{Detection, SeedSearch, search_seeds};
pub use results::Results;
pub use threads::run_parallel;

const EXAMPLES: &str = "\
Examples:
  sim run scenarios/quorum/quorum-partitioned-primary.toml --trace
  sim timeline scenarios/quorum/quorum-partitioned-primary.toml -o partition.html
  sim sweep --seeds 1..500 --jobs 4
  sim sweep --seeds 1..1000000 --shard 3/8 --within 60m --results shard-3.json

Exit codes: 0 = no violations, 1 = violations, 2 = invalid input.
The format of scenarios and profiles is described in docs/internals/scenarios.md.";

/// Runs pg_replica clusters in a simulator, injects faults and checks the guarantees.
#[derive(Parser)]
#[command(name = "sim", version, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    subcommand: CliCommand,
}

#[derive(Subcommand)]
enum CliCommand {
    /// Run scenarios and check the results.
    Run(runs::RunArgs),
    /// Run a profile or a scenario with many seeds.
    Sweep(sweep::SweepArgs),
    /// Combine the results of several sweeps, and print their summary.
    Merge(results::MergeArgs),
    /// Run a saved plan again with the same seed and print its trace.
    Replay(runs::ReplayArgs),
    /// Reduce a failing plan to a smaller one with the same kind of failure.
    Shrink(shrink::ShrinkArgs),
    /// Draw the run of a plan as an HTML page or an SVG picture.
    Timeline(timeline::TimelineArgs),
    /// Check that a seed always gives the same run: twice in this process and once in a new one.
    Determinism(determinism::DeterminismArgs),
    /// Test the checks: break one safety rule at a time and count the seeds until a check fails.
    Mutants(mutants::MutantsArgs),
    /// Run plans in both worlds, messages and sockets, and compare the results.
    Compare(compare::CompareArgs),
    /// Measure how much clock drift and how long a freeze the guarantee of one writer tolerates.
    Envelope(envelope::EnvelopeArgs),
    /// Save samples of the messages and Raft logs of this release in tests/formats.
    Freeze(freeze::FreezeArgs),
    /// List the scenarios and what each proves.
    List(runs::ListArgs),
    /// Print the trace hash of one run. `determinism` uses it.
    #[command(hide = true)]
    TraceHash(determinism::TraceHashArgs),
}

#[derive(Args, Clone, Copy)]
struct WorldArg {
    /// How the members communicate. Default: the fastest world that can run the plan.
    #[arg(long, value_enum)]
    world: Option<WorldKind>,
}

impl WorldArg {
    fn of(self, plan: &Plan) -> WorldKind {
        self.world.unwrap_or_else(|| world_of(plan))
    }

    fn options_for(self, plan: &Plan) -> RunOptions {
        RunOptions { world: self.of(plan), ..RunOptions::default() }
    }

    /// Prepares every world that may be chosen.
    fn prepare(self) -> Result<(), BadInput> {
        prepare_certificates(self.world.unwrap_or(WorldKind::Sockets))
    }
}

/// The result of a command.
pub(crate) enum Outcome {
    Clean,
    Violation,
}

/// Executes the command line. `runner` runs the plans.
#[must_use]
pub fn main(runner: Runner) -> ExitCode {
    install_panic_hook();
    let ended = match Cli::parse().subcommand {
        CliCommand::Run(args) => runs::run(runner, &args),
        CliCommand::Sweep(args) => sweep::sweep(runner, &args),
        CliCommand::Merge(args) => results::merge(&args),
        CliCommand::Replay(args) => runs::replay(runner, &args),
        CliCommand::Shrink(args) => shrink::run(runner, &args),
        CliCommand::Timeline(args) => timeline::run(runner, &args),
        CliCommand::Determinism(args) => determinism::determinism(runner, &args),
        CliCommand::Mutants(args) => mutants::mutants(runner, &args),
        CliCommand::Compare(args) => compare::compare(runner, &args),
        CliCommand::Envelope(args) => envelope::envelope(runner, &args),
        CliCommand::Freeze(args) => freeze::run(runner, &args),
        CliCommand::List(args) => runs::list(&args),
        CliCommand::TraceHash(args) => determinism::trace_hash(runner, &args),
    };
    match ended {
        Ok(Outcome::Clean) => ExitCode::SUCCESS,
        Ok(Outcome::Violation) => ExitCode::from(1),
        Err(bad) => {
            eprintln!("{bad}");
            ExitCode::from(2)
        }
    }
}

/// Changes what happens on a panic in two cases. If the reader has closed the pipe, as `head` does,
/// the program exits silently. And during a search for a smaller plan, the panics of its runs are
/// not printed: it would be the same one hundreds of times.
fn install_panic_hook() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload_as_str().unwrap_or_default();
        if text.starts_with("failed printing to") && text.contains("Broken pipe") {
            std::process::exit(0);
        }
        if shrink::is_searching() && is_run_thread() {
            return;
        }
        before(panic);
    }));
}

/// Prints that a plan was skipped, and why.
fn print_skipped(plan: &Plan, why: &str, as_json: bool) {
    if as_json {
        println!("{}", json!({ "name": plan.name, "seed": plan.seed, "skipped": why }));
    } else {
        eprintln!("skipped   {}: {why}", plan.name);
    }
}

/// Reads the scenarios and profiles that these files and directories have.
fn read_all(paths: &[impl AsRef<str>]) -> Result<Vec<Document>, BadInput> {
    files_of(paths)?.iter().map(|file| read_file(file)).collect()
}

/// Reads a profile or a scenario. `None` is the generator that is built into this program.
fn read_profile(file: Option<&str>) -> Result<Document, BadInput> {
    file.map_or_else(|| read("everything.toml", GENERATOR), read_file)
}

/// Reads a plan, and prepares its world. `remedy` says what to do with a profile instead.
fn read_plan(file: &str, world: WorldArg, remedy: &str) -> Result<(Plan, WorldKind), BadInput> {
    let Document::Plan(plan) = read_file(file)? else {
        return Err(BadInput::about(file, format!("is a profile, not a plan; {remedy}")));
    };
    let world = world.of(&plan);
    if let Some(why) = unsupported_reason(&plan, world) {
        return Err(BadInput::about(file, why));
    }
    prepare_certificates(world)?;
    Ok((*plan, world))
}

/// Creates the certificates that runs of this world need.
fn prepare_certificates(world: WorldKind) -> Result<(), BadInput> {
    match world {
        WorldKind::Messages => Ok(()),
        WorldKind::Sockets | WorldKind::Turmoil => {
            certificate_directory_once().as_ref().map(|_| ()).map_err(tool_error)
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "the tools measure real time, outside of runs")]
fn now() -> std::time::Instant {
    std::time::Instant::now()
}

/// An error of a command that is not a violation, for example a file that cannot be written.
fn tool_error(what: impl Into<String>) -> BadInput {
    BadInput::about("sim", what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        use clap::CommandFactory;
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_and_option_has_help() {
        use clap::CommandFactory;
        let command = Cli::command();
        for subcommand in command.get_subcommands() {
            assert!(subcommand.get_about().is_some(), "{} has no help", subcommand.get_name());
            let silent = subcommand.get_arguments().find(|option| option.get_help().is_none());
            assert!(
                silent.is_none() || subcommand.is_hide_set(),
                "{}: {silent:?}",
                subcommand.get_name()
            );
        }
    }
}
