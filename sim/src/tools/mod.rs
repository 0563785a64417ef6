//! The commands of the program `sim`. They read files, run plans and print the results.
//!
//! Only this module uses the real clock, threads and processes. Nothing inside a run does. Each run
//! has a thread of its own, because thread-local data could otherwise carry something from one run
//! to the next.
//!
//! Exit codes: 0 without violations, 1 with violations, 2 for invalid input.

mod compare;
mod coverage;
mod determinism;
mod envelope;
mod failure;
mod mutants;
mod progress;
mod runs;
mod shrink;
mod shrunk_failure;
mod sweep;
mod threads;
mod timeline;

use std::fmt;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use pg_replica_protocol::rules::Mutant;
use serde_json::json;

use crate::report::{Runner, WorldKind};
use crate::scenario::{
    BadInput, Fault, LinkFlaw, Links, Order, Plan, PlanEvent, Process, mutant_named,
};
use crate::sockets::MEMBERS_MAX;
use crate::sockets::certificates::certificate_folder_once;

pub use mutants::{Detection, SeedSearch, search_seeds};
pub use threads::{run_in_thread, run_parallel};

/// The profile with all kinds of faults.
pub(crate) const EVERYTHING: &str = "chaos/profiles/everything.toml";

const EXAMPLES: &str = "\
Examples:
  sim run scenarios/quorum/quorum-partitioned-primary.toml --trace
  sim timeline scenarios/quorum/quorum-partitioned-primary.toml -o partition.html
  sim sweep chaos/profiles/everything.toml --seeds 1..500 --jobs 4

Exit codes: 0 = no violations, 1 = violations, 2 = invalid input.
The format of scenarios and profiles is described in docs/scenarios.md.";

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
    /// List the scenarios and what each proves.
    List(runs::ListArgs),
    /// Print the trace hash of one run. `determinism` uses it.
    #[command(hide = true)]
    TraceHash(determinism::TraceHashArgs),
}

/// The result of a command.
pub(crate) enum Outcome {
    Clean,
    Violation,
}

/// A range of seeds, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seeds {
    first: u64,
    last: u64,
}

/// Executes the command line. `runner` runs the plans.
#[must_use]
pub fn main(runner: Runner) -> ExitCode {
    install_panic_hook();
    let ended = match Cli::parse().subcommand {
        CliCommand::Run(args) => runs::run(runner, &args),
        CliCommand::Sweep(args) => sweep::sweep(runner, &args),
        CliCommand::Replay(args) => runs::replay(runner, &args),
        CliCommand::Shrink(args) => shrink::run(runner, &args),
        CliCommand::Timeline(args) => timeline::run(runner, &args),
        CliCommand::Determinism(args) => determinism::determinism(runner, &args),
        CliCommand::Mutants(args) => mutants::mutants(runner, &args),
        CliCommand::Compare(args) => compare::compare(runner, &args),
        CliCommand::Envelope(args) => envelope::envelope(runner, &args),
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
        if shrink::is_searching() && threads::is_run_thread() {
            return;
        }
        before(panic);
    }));
}

impl Seeds {
    /// The seeds, from the lowest to the highest.
    pub fn iter(self) -> impl DoubleEndedIterator<Item = u64> {
        self.first..=self.last
    }

    /// The same seeds in ranges of this size.
    pub fn blocks(self, size: u64) -> impl Iterator<Item = Seeds> {
        let firsts = (0..=(self.last - self.first) / size).map(move |block| block * size);
        firsts.map(move |offset| {
            let first = self.first + offset;
            Seeds { first, last: self.last.min(first.saturating_add(size - 1)) }
        })
    }

    /// How many seeds there are.
    #[must_use]
    pub fn count(self) -> u64 {
        self.last - self.first + 1
    }
}

impl fmt::Display for Seeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.first, self.last)
    }
}

/// Parses `1..500`, which includes both ends, or a single seed.
pub fn parse_seeds(text: &str) -> Result<Seeds, String> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    let number = |part: &str| {
        part.trim().parse::<u64>().map_err(|_| format!("invalid seed {part:?}; write 1..500 or 7"))
    };
    let seeds = Seeds { first: number(first)?, last: number(last.trim_start_matches('='))? };
    if seeds.first > seeds.last || seeds.last - seeds.first == u64::MAX {
        return Err(format!("the range {text} contains no seeds; write 1..500 or 7"));
    }
    Ok(seeds)
}

/// Why this world cannot run the plan. `None`: it can.
fn unsupported_reason(plan: &Plan, world: WorldKind) -> Option<String> {
    match world {
        WorldKind::Messages => {
            let knows = |event: &&PlanEvent| !matches!(event.fault, Fault::Sockets { .. });
            let unknown = plan.events.iter().find(|event| !knows(event));
            let why = |event: &PlanEvent| format!("`{}` needs --world sockets", event.fault);
            plan.sockets_only.clone().or_else(|| unknown.map(why))
        }
        WorldKind::Sockets => {
            let over_http =
                plan.events.iter().find_map(|event| unsupported_over_http(&event.fault));
            plan.messages_only.clone().or(over_http)
        }
        WorldKind::Turmoil => unsupported_reason(plan, WorldKind::Sockets).or_else(|| {
            plan.events
                .iter()
                .find_map(|event| unsupported_by_turmoil(&event.fault))
                .map(Into::into)
        }),
    }
}

/// Prints that a plan was skipped, and why.
fn print_skipped(plan: &Plan, why: &str, as_json: bool) {
    if as_json {
        println!("{}", json!({ "name": plan.name, "seed": plan.seed, "skipped": why }));
    } else {
        eprintln!("skipped   {}: {why}", plan.name);
    }
}

/// The fastest world that can run the plan.
#[must_use]
pub fn world_of(plan: &Plan) -> WorldKind {
    match unsupported_reason(plan, WorldKind::Messages) {
        None => WorldKind::Messages,
        Some(_) => WorldKind::Sockets,
    }
}

/// Why a fault or an order is impossible in the sockets world. `None`: it is possible.
fn unsupported_over_http(fault: &Fault) -> Option<String> {
    if let Fault::Order { order: Order::Failover { to: None, .. }, .. } = fault {
        return Some("the HTTP interface needs a target for a failover".into());
    }
    let order = if let Fault::Order { order, .. } = fault { Some(order) } else { None };
    let added = if let Some(Order::Add { node, .. }) = order { Some(node) } else { None };
    let new = if let Fault::ReplaceHost { node, .. } = fault { Some(node) } else { added };
    if new.is_some_and(|node| node.0 > MEMBERS_MAX) {
        return Some(format!("--world sockets supports member numbers up to {MEMBERS_MAX} only"));
    }
    None
}

/// Why a fault is impossible in the turmoil world. `None`: it is possible.
fn unsupported_by_turmoil(fault: &Fault) -> Option<&'static str> {
    match fault {
        Fault::Freeze { process: Process::Postgres | Process::Guard, .. } => None,
        Fault::Freeze { .. } => Some("turmoil cannot pause a host"),
        Fault::ClockRate { .. } => Some("all hosts of turmoil have one clock"),
        Fault::Link { flaw: LinkFlaw::Loss { .. }, .. } => {
            Some("turmoil does not repeat lost segments, so every connection would hang")
        }
        Fault::Link { links: Links::OneWay { .. }, .. } => {
            Some("turmoil delays both directions of a link")
        }
        Fault::HostCopy { .. } => Some("turmoil has to know all hosts before the run"),
        Fault::Sockets { .. } => Some("turmoil's connections do not have this fault"),
        Fault::Partition { .. }
        | Fault::Link { .. }
        | Fault::Crash { .. }
        | Fault::CrashLoop { .. }
        | Fault::PowerLoss { .. }
        | Fault::Older { .. }
        | Fault::ReplaceHost { .. }
        | Fault::ClockJump { .. }
        | Fault::Disk { .. }
        | Fault::Postgres { .. }
        | Fault::Order { .. } => None,
    }
}

fn parse_mutant(text: &str) -> Result<Mutant, String> {
    mutant_named(text)
}

/// Creates the certificates that runs of this world need.
fn prepare_certificates(world: WorldKind) -> Result<(), BadInput> {
    match world {
        WorldKind::Messages => Ok(()),
        WorldKind::Sockets | WorldKind::Turmoil => {
            certificate_folder_once().as_ref().map(|_| ()).map_err(tool_error)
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
    fn a_range_of_seeds_includes_both_ends() {
        assert_eq!(parse_seeds("1..5000").map(Seeds::count), Ok(5_000));
        assert_eq!(parse_seeds("7").map(Seeds::count), Ok(1));
        assert!(parse_seeds("5..1").is_err() && parse_seeds("a..b").is_err());
    }

    #[test]
    fn blocks_contain_every_seed_once() {
        let ends = |first, last| -> Vec<(u64, u64)> {
            let blocks = Seeds { first, last }.blocks(100);
            blocks.map(|block| (block.first, block.last)).collect()
        };
        assert_eq!(ends(1, 250), [(1, 100), (101, 200), (201, 250)]);
        assert_eq!(ends(7, 106), [(7, 106)]);
        assert_eq!(ends(u64::MAX - 1, u64::MAX), [(u64::MAX - 1, u64::MAX)]);
    }

    #[test]
    fn a_plan_runs_in_the_fastest_world_that_supports_it() {
        let world = |head: &str, event: &str| {
            let text = format!("claim = \"c\"\nduration = \"9s\"\n{head}\n{event}");
            let plan = crate::scenario::read("test.toml", &text).expect("a scenario").plan(0);
            world_of(&plan)
        };
        let forgotten = "[[event]]\nat = \"1s\"\nfault = \"half-open\"\ntarget = \"primary\"\n";
        assert_eq!(world("", ""), WorldKind::Messages);
        assert_eq!(world("sockets_only = \"why\"", ""), WorldKind::Sockets);
        assert_eq!(world("", forgotten), WorldKind::Sockets);
    }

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
