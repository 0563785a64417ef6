//! `shrink`: reduces a failing plan to a smaller one with the same kind of failure.

use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::Args;

use crate::report::{RunOptions, Runner, Violation, WorldKind};
use crate::scenario::{BadInput, Plan, parse_duration, write_duration};
use crate::shrink::{Trial, shrink};

use super::failure::{SHRUNK, failure_file};
use super::progress::Progress;
use super::{Outcome, WorldArg, now, read_plan, run_in_thread, run_parallel, tool_error};

/// Time limit of the search after a failed `run` or `sweep`.
pub(super) const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(60);

/// Number of searches that are running.
static SEARCHES: AtomicUsize = AtomicUsize::new(0);

#[derive(Args)]
pub(super) struct ShrinkArgs {
    /// The failing plan (TOML file).
    plan: String,
    /// Where to write the smaller plan. Default: a file in target/sim-failures.
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Time limit. The search ends earlier if the plan cannot be reduced further.
    #[arg(long, value_parser = parse_duration, default_value = "60s")]
    within: Duration,
    /// Maximum number of plans to try. Unlike a time limit, it gives the same result on every
    /// computer.
    #[arg(long)]
    tries: Option<u64>,
    /// Number of runs in parallel.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    #[command(flatten)]
    world: WorldArg,
}

/// The limits of a search.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchLimits {
    /// Number of runs in parallel.
    pub(super) jobs: usize,
    /// Time limit.
    pub(super) within: Duration,
    /// Maximum number of plans to try. `None`: no limit besides the time.
    pub(super) tries: Option<u64>,
    /// Whether to show the progress.
    pub(super) show_progress: bool,
    /// How the members communicate.
    pub(super) world: WorldKind,
}

/// A smaller plan and its failure.
pub(super) struct Shrunk {
    pub(super) plan: Plan,
    pub(super) violation: Violation,
    pub(super) tried: u64,
}

pub(super) fn run(runner: Runner, args: &ShrinkArgs) -> Result<Outcome, BadInput> {
    let remedy = "failing plans are saved in target/sim-failures";
    let (plan, world) = read_plan(&args.plan, args.world, remedy)?;
    let file = args.out.clone().unwrap_or_else(|| failure_file(&plan, world, SHRUNK));
    let save = |shrunk: &Shrunk| {
        write(&file, &plan, shrunk, world)
            .map_err(|error| tool_error(format!("cannot write {}: {error}", file.display())))
    };
    let Some(violation) = first_violation(runner, &plan, world) else {
        let what = "does not fail with this version, so there is nothing to shrink";
        return Err(BadInput::about(&args.plan, what));
    };
    // Test that the file can be written before the search starts.
    save(&Shrunk { plan: plan.clone(), violation: violation.clone(), tried: 0 })?;
    let limits = SearchLimits {
        jobs: args.jobs.get(),
        within: args.within,
        tries: args.tries,
        show_progress: true,
        world,
    };
    let shrunk = find_smaller(runner, &plan, violation, limits);
    save(&shrunk)?;
    println!(
        "{} events left of {} after {} runs: {}",
        shrunk.plan.events.len(),
        plan.events.len(),
        shrunk.tried,
        shrunk.violation
    );
    let world = world.name();
    println!("replay     cargo run -p sim -- replay {} --world {world}", file.display());
    Ok(Outcome::Clean)
}

/// Whether a search is running.
pub(super) fn is_searching() -> bool {
    SEARCHES.load(Ordering::Relaxed) > 0
}

/// Searches for a smaller plan with the same kind of failure as `violation`.
pub(super) fn find_smaller(
    runner: Runner,
    plan: &Plan,
    violation: Violation,
    limits: SearchLimits,
) -> Shrunk {
    SEARCHES.fetch_add(1, Ordering::Relaxed);
    let (end, progress) = (now() + limits.within, Progress::new(limits.show_progress));
    let mut trial =
        TrialRuns { runner, wanted: violation.clone(), limits, end, tried: 0, progress };
    let best = shrink(&without_expected_violation(plan), violation.at.in_plan(), &mut trial);
    trial.progress.end_line();
    let last = first_violation(runner, &best, limits.world);
    SEARCHES.fetch_sub(1, Ordering::Relaxed);
    let expect = plan.expect.clone();
    Shrunk {
        plan: Plan { expect, ..best },
        violation: last.unwrap_or(violation),
        tried: trial.tried,
    }
}

/// The plan without the violation that a mutant's scenario expects, so that the report contains all
/// violations.
pub(super) fn without_expected_violation(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    plan.expect.violation = None;
    plan
}

/// Writes the smaller plan to a file, with a comment about its origin and its failure.
pub(super) fn write(
    file: &Path,
    plan: &Plan,
    shrunk: &Shrunk,
    world: WorldKind,
) -> std::io::Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    let what = shrunk.violation.to_string().replace('\n', " ");
    let head = format!(
        "# {} of {} events left of the failing plan with hash {:016x}.\n\
         # Violation in the {} world: {what}\n",
        shrunk.plan.events.len(),
        plan.events.len(),
        plan.hash(),
        world.name(),
    );
    fs::write(file, head + &shrunk.plan.to_short_toml())
}

/// Runs the plan. A violation that its file expects counts as well.
pub(super) fn first_violation(runner: Runner, plan: &Plan, world: WorldKind) -> Option<Violation> {
    let options = RunOptions { world, ..RunOptions::default() };
    run_in_thread(runner, &without_expected_violation(plan), &options).violations.into_iter().next()
}

/// The first violation of the plan, if it is of the wanted kind. A plan with a mutant must also be
/// clean without it.
fn same_failure(
    runner: Runner,
    plan: &Plan,
    wanted: &Violation,
    world: WorldKind,
) -> Option<Violation> {
    let found = first_violation(runner, plan, world)?;
    let kept = plan.mutant.map(|_| Plan { mutant: None, ..plan.clone() });
    let is_to_blame = |kept: Plan| first_violation(runner, &kept, world).is_none();
    (found.kind() == wanted.kind() && kept.is_none_or(is_to_blame)).then_some(found)
}

/// Runs the plans of a search, each in a thread of its own.
struct TrialRuns {
    runner: Runner,
    wanted: Violation,
    limits: SearchLimits,
    end: Instant,
    tried: u64,
    progress: Progress,
}

impl Trial for TrialRuns {
    fn width(&self) -> usize {
        self.limits.jobs
    }

    fn is_over(&self) -> bool {
        self.limits.tries.is_some_and(|tries| self.tried >= tries) || now() >= self.end
    }

    fn first_failing(&mut self, plans: &[Plan]) -> Option<(usize, Duration)> {
        self.tried += plans.len() as u64;
        let (runner, wanted, world) = (self.runner, &self.wanted, self.limits.world);
        let run = |index: usize| (index, same_failure(runner, &plans[index], wanted, world));
        let mut failing: Option<(usize, Duration)> = None;
        run_parallel(self.limits.jobs.min(plans.len()), 0..plans.len(), run, |(index, found)| {
            if let Some(found) = found
                && failing.is_none_or(|(other, _)| index < other)
            {
                failing = Some((index, found.at.in_plan()));
            }
            true
        });
        failing
    }

    fn found(&mut self, plan: &Plan) {
        self.progress.show(|| {
            format!(
                "shrinking: {} events in {} left, {} plans tried",
                plan.events.len(),
                write_duration(plan.duration),
                self.tried
            )
        });
    }
}
