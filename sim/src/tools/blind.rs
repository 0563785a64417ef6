//! `mutants --blind`: scores the generator. Would random runs find a bug that nobody has thought
//! of?
//!
//! Each mutant stands for such a bug. It is caught if a generated run fails with the mutant and
//! passes without it. The mutant's own scenario serves only to name its invariant.

use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::rules::Mutant;
use serde::Serialize;

use crate::report::{RunOptions, Runner};
use crate::scenario::{Document, Plan, mutant_name};

use super::{run_in_thread, run_parallel, world_of};

/// The search for each mutant.
#[derive(Clone, Copy)]
pub(super) struct BlindSearch<'a> {
    pub(super) runner: Runner,
    pub(super) generator: &'a Document,
    pub(super) first_seed: u64,
    /// The CPU time after which a mutant counts as missed.
    pub(super) budget: Duration,
}

#[derive(Debug, Serialize)]
pub(super) struct Score {
    mutant: String,
    /// The violation that the mutant's own scenario expects.
    invariant: String,
    runs: u64,
    cpu_seconds: f64,
    /// The violation of the last run, if that caught the mutant.
    caught_by: Option<String>,
}

impl BlindSearch<'_> {
    /// Searches for all these mutants, and prints each score as it arrives.
    pub(super) fn run(self, mutants: Vec<(Mutant, String)>, jobs: usize) -> Vec<Score> {
        let mut scores = Vec::new();
        let search = |(mutant, invariant)| self.search(mutant, invariant);
        run_parallel(jobs, mutants.into_iter(), search, |score: Score| {
            let Score { mutant, invariant, runs, cpu_seconds, caught_by } = &score;
            let (verdict, by) = caught_by.as_deref().map_or(("MISSED", ""), |by| ("caught", by));
            eprintln!(
                "{verdict}  {invariant:<6} {mutant:<38} {runs:>5} runs {cpu_seconds:>6.1} s  {by}"
            );
            scores.push(score);
            true
        });
        scores.sort_by(|one, other| one.mutant.cmp(&other.mutant));
        scores
    }

    fn search(self, mutant: Mutant, invariant: String) -> Score {
        let run = |plan: &Plan, mutant| {
            let options = RunOptions { mutant, world: world_of(plan), ..RunOptions::default() };
            run_in_thread(self.runner, plan, &options)
        };
        let (mut runs, mut spent, mut caught_by) = (0, Duration::ZERO, None);
        while spent < self.budget && caught_by.is_none() {
            let seed = self.first_seed.wrapping_add(runs);
            let plan = self.generator.plan(seed);
            let report = run(&plan, Some(mutant));
            runs += 1;
            spent += report.cpu_time;
            let violation = report.violations.first().filter(|_| run(&plan, None).is_clean());
            caught_by = violation.map(|violation| format!("seed {seed}: {violation}"));
        }
        let cpu_seconds = spent.as_secs_f64();
        Score { mutant: mutant_name(mutant), invariant, runs, cpu_seconds, caught_by }
    }
}

/// The percentage of the mutants that were caught.
pub(super) fn percent_caught(scores: &[Score]) -> f64 {
    let caught = scores.iter().filter(|score| score.caught_by.is_some()).count();
    100.0 * caught as f64 / scores.len() as f64
}

/// One line for all mutants, and one for those of each invariant.
pub(super) fn summary(scores: &[Score]) -> String {
    let line = |scores: &[&Score]| {
        let caught = scores.iter().filter(|score| score.caught_by.is_some());
        let runs: Vec<u64> = caught.map(|score| score.runs).sorted().collect();
        let needed = runs
            .last()
            .map(|most| format!("; runs needed: median {}, maximum {most}", runs[runs.len() / 2]));
        format!(
            "{} mutants, {} caught blind{}",
            scores.len(),
            runs.len(),
            needed.unwrap_or_default()
        )
    };
    let mut lines = vec![line(&scores.iter().collect_vec())];
    let by_number = |name: &&String| (name.len(), (*name).clone());
    for invariant in scores.iter().map(|score| &score.invariant).unique().sorted_by_key(by_number) {
        let own = scores.iter().filter(|score| score.invariant == *invariant).collect_vec();
        lines.push(format!("  {invariant:<6} {}", line(&own)));
    }
    lines.join("\n")
}
