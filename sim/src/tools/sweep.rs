//! `sweep`: runs many seeds and summarizes the results.
//!
//! Parallel runs can finish in any order, but their results are processed in seed order. A sweep
//! therefore stops at the lowest failing seed, and produces the same report for any number of jobs.

use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use pg_replica_protocol::rules::Mutant;

use crate::report::{RunOptions, RunReport, Runner};
use crate::scenario::{
    BadInput, Document, GENERATOR, Plan, fnv1a, mutant_name, mutant_named, parse_duration,
};

use super::failure::{Failures, report_failure};
use super::progress::Progress;
use super::results::Results;
use super::threads::{InOrder, run_parallel};
use super::{
    Outcome, Seeds, WorldArg, now, parse_seeds, read_profile, run_in_thread, tool_error,
    unsupported_reason,
};

/// How often the file with the results is brought up to date.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(super) struct SweepArgs {
    /// A profile, or a scenario to run with many seeds (TOML file). Default: the whole generator,
    /// which is built into this program.
    profile: Option<String>,
    /// The seeds: `1..100` includes both ends.
    #[arg(long, value_parser = parse_seeds, default_value = "1..100")]
    seeds: Seeds,
    /// Run only one part of the seeds: `3/8` is the third of eight equal parts.
    #[arg(long, value_parser = parse_shard, value_name = "K/N")]
    shard: Option<Shard>,
    /// Start no further run after this time, such as `90s` or `240m`.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    within: Option<Duration>,
    /// Keep the results in this file. If it exists, the sweep resumes where it had stopped.
    /// `sim merge` combines such files.
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Number of runs in parallel.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    /// Print the results as one JSON object on standard output.
    #[arg(long)]
    json: bool,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Fail if some of the rare states were never reached.
    #[arg(long)]
    require_all_states: bool,
    /// Do not search for a smaller failing plan (the search takes up to a minute per failure).
    #[arg(long)]
    no_shrink: bool,
    #[command(flatten)]
    world: WorldArg,
    /// Run pg_replica with this safety rule broken. `sim mutants` tests all of them.
    #[arg(long, value_parser = mutant_named)]
    mutant: Option<Mutant>,
}

#[derive(Clone, Copy, Debug)]
struct Shard {
    number: u64,
    of: u64,
}

fn parse_shard(text: &str) -> Result<Shard, String> {
    let numbers = text.split_once('/').and_then(|(k, n)| k.parse().ok().zip(n.parse().ok()));
    let shard = numbers.map(|(number, of)| Shard { number, of });
    let shard = shard.filter(|shard| (1..=shard.of).contains(&shard.number));
    shard.ok_or_else(|| "write for example 3/8; the first part is 1/8".into())
}

impl Shard {
    /// `None` if there are fewer seeds than shards, and this one gets none.
    fn of(self, seeds: Seeds) -> Option<Seeds> {
        let end_of = |number: u64| {
            let count = u128::from(seeds.count()) * u128::from(number) / u128::from(self.of);
            u64::try_from(count).expect("a part of the seeds")
        };
        let (before, through) = (end_of(self.number - 1), end_of(self.number));
        (before < through)
            .then(|| Seeds { first: seeds.first + before, last: seeds.first + (through - 1) })
    }
}

struct Sweep<'a> {
    runner: Runner,
    args: &'a SweepArgs,
    results: Results,
    failures: Failures,
    progress: Progress,
}

pub(super) fn sweep(runner: Runner, args: &SweepArgs) -> Result<Outcome, BadInput> {
    let document = read_profile(args.profile.as_deref())?;
    let seeds = args.shard.map_or(Some(args.seeds), |shard| shard.of(args.seeds));
    let seeds = seeds.ok_or_else(|| tool_error("there are more shards than seeds"))?;
    args.world.prepare()?;
    let mut sweep = Sweep {
        runner,
        args,
        results: results_so_far(&document, args)?,
        failures: Failures::default(),
        progress: Progress::new(true),
    };
    sweep.run(&document, seeds)?;
    let Sweep { results, failures, .. } = sweep;
    if let Some(reasons) = results.why_empty() {
        let what = format!("none of these seeds can run in this world: {}", reasons.join("; "));
        return Err(BadInput::about(args.profile.as_deref().unwrap_or("sim"), what));
    }
    eprint!("{}", results.summary());
    if args.json {
        println!("{}", results.json());
    }
    failures.shrink_and_draw(runner, args.jobs.get(), args.no_shrink);
    Ok(results.outcome(args.require_all_states))
}

fn results_so_far(document: &Document, args: &SweepArgs) -> Result<Results, BadInput> {
    // A mutant's runs end early, or never get far.
    let floors = if args.mutant.is_none() { document.floors() } else { Default::default() };
    let Some(file) = &args.results else {
        return Ok(Results::new(document.base().name.clone(), floors));
    };
    let mut results = Results::new(identity(document, args)?, floors);
    results.resume(file)?;
    results.write(file)?;
    Ok(results)
}

/// Everything besides the seed on which the result of a run depends.
fn identity(document: &Document, args: &SweepArgs) -> Result<String, BadInput> {
    let unreadable = |error| tool_error(format!("cannot read the program or the profile: {error}"));
    let program = std::env::current_exe().and_then(fs::read).map_err(unreadable)?;
    let profile = args.profile.as_ref().map_or_else(|| Ok(GENERATOR.into()), fs::read);
    let mut identity = format!(
        "{} {:016x}, program {:016x}",
        document.base().name,
        fnv1a(&profile.map_err(unreadable)?),
        fnv1a(&program)
    );
    identity.extend(args.world.world.map(|world| format!(", {} world", world.name())));
    identity.extend(args.mutant.map(|mutant| format!(", mutant {}", mutant_name(mutant))));
    Ok(identity)
}

impl Sweep<'_> {
    fn run(&mut self, document: &Document, seeds: Seeds) -> Result<(), BadInput> {
        let (runner, args, began) = (self.runner, self.args, now());
        let done = self.results.seeds().to_vec();
        let is_new = |seed: &u64| !done.iter().any(|it| (it.first..=it.last).contains(seed));
        let has_time = |_: &u64| args.within.is_none_or(|within| now() < began + within);
        let work = |(number, seed): (usize, u64)| {
            let plan = document.plan(seed);
            let options = RunOptions { mutant: args.mutant, ..args.world.options_for(&plan) };
            let outcome = match unsupported_reason(&plan, options.world) {
                Some(why) => Err(why),
                None => Ok(run_in_thread(runner, &plan, &options)),
            };
            (number, (plan, options, outcome))
        };
        let (mut outcomes, mut saved_at, mut saved) = (InOrder::new(), began, Ok(()));
        let left = seeds.iter().filter(is_new).take_while(has_time).enumerate();
        run_parallel(args.jobs.get(), left, work, |(number, outcome)| {
            outcomes.add(number, outcome);
            while let Some((plan, options, outcome)) = outcomes.next() {
                if !self.count(&plan, &options, outcome) && !args.keep_going {
                    return false;
                }
            }
            let seconds = now().duration_since(began).as_secs();
            self.progress.show(|| format!("after {seconds} s: {}", self.results.counts()));
            if now() >= saved_at + SAVE_INTERVAL {
                (saved_at, saved) = (now(), self.save());
            }
            saved.is_ok()
        });
        self.progress.end_line();
        saved.and_then(|()| self.save())
    }

    fn save(&self) -> Result<(), BadInput> {
        self.args.results.as_ref().map_or(Ok(()), |file| self.results.write(file))
    }

    /// Counts a seed, and returns `false` if it has failed.
    fn count(
        &mut self,
        plan: &Plan,
        options: &RunOptions,
        outcome: Result<RunReport, String>,
    ) -> bool {
        self.results.add_seeds(Seeds { first: plan.seed, last: plan.seed });
        let report = match outcome {
            Ok(report) => report,
            Err(why) => {
                self.results.add_skipped(why);
                return true;
            }
        };
        self.results.add(&report);
        if !report.is_clean() {
            self.progress.end_line();
            report_failure(self.runner, plan, &report, options);
            self.failures.note(plan, &report, options);
        }
        report.is_clean()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shards_have_every_seed_once() {
        for (first, last, of) in [(1, 100, 8), (5, 7, 3), (5, 7, 5), (u64::MAX - 9, u64::MAX, 4)] {
            let seeds = Seeds { first, last };
            let shards = (1..=of).filter_map(|number| Shard { number, of }.of(seeds));
            assert!(shards.flat_map(Seeds::iter).eq(seeds.iter()), "{seeds} in {of} shards");
        }
        assert!(["0/8", "9/8", "3", "a/b"].iter().all(|text| parse_shard(text).is_err()));
    }
}
