//! The totals of a sweep. They can be saved, resumed, and merged with those of other shards.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use pg_replica_protocol::ids::millis;
use serde::{Deserialize, Serialize};

use crate::invariants::Check;
use crate::record::sometimes::RareState;
use crate::report::RunReport;
use crate::scenario::BadInput;

use super::{Outcome, Seeds};

/// A floor counts once this many runs should have reached it. In fewer, a miss could be chance.
const RUNS_FOR_A_FLOOR: f64 = 20.0;
/// The resolution of the outages' statistics.
const OUTAGE_STEP_MS: u64 = 10;

#[derive(Args)]
pub(super) struct MergeArgs {
    /// Files that `sim sweep --results` has written.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Write the merged results to this file.
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Fail if some of the rare states were never reached.
    #[arg(long)]
    require_all_states: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Results {
    /// Identifies the program, the profile and the options. Only equal sweeps can be merged.
    sweep: String,
    /// The seeds that have been dealt with, in order.
    seeds: Vec<Seeds>,
    runs: u64,
    /// The number of seeds whose plan the chosen world cannot run, by reason.
    skipped: BTreeMap<String, u64>,
    /// The first violation of each seed that failed.
    failed: BTreeMap<u64, String>,
    /// How many of those have a violation that concerns safety.
    unsafe_runs: u64,
    simulated_ms: u64,
    cpu_ms: u64,
    acknowledged: u64,
    /// The number of runs by their longest outage, in milliseconds.
    outages: BTreeMap<u64, u64>,
    /// The number of runs in which each check could have failed.
    applied: BTreeMap<Check, u64>,
    floors: BTreeMap<Check, f64>,
    /// The number of runs that reached each rare state.
    rare_states: BTreeMap<String, u64>,
}

pub(super) fn merge(args: &MergeArgs) -> Result<Outcome, BadInput> {
    let mut all: Option<Results> = None;
    for file in &args.files {
        let results =
            Results::read(file)?.ok_or_else(|| about(file, "this file does not exist"))?;
        match &mut all {
            Some(all) => all.merge(results).map_err(|why| about(file, why))?,
            None => all = Some(results),
        }
    }
    let all = all.expect("at least one file is required");
    if let Some(file) = &args.results {
        all.write(file)?;
    }
    print!("{}", all.summary());
    Ok(all.outcome(args.require_all_states))
}

fn about(file: &Path, what: impl Into<String>) -> BadInput {
    BadInput::about(&file.display().to_string(), what)
}

impl Results {
    #[must_use]
    pub fn new(sweep: String, floors: BTreeMap<Check, f64>) -> Self {
        Self { sweep, floors, ..Self::default() }
    }

    /// Adds the results that an earlier start of the same sweep has left in this file, if any.
    pub(super) fn resume(&mut self, file: &Path) -> Result<(), BadInput> {
        let Some(earlier) = Self::read(file)? else { return Ok(()) };
        self.merge(earlier).map_err(|why| about(file, format!("{why}; delete it or name another")))
    }

    fn read(file: &Path) -> Result<Option<Self>, BadInput> {
        let text = match fs::read_to_string(file) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(about(file, format!("cannot read this file: {error}"))),
        };
        serde_json::from_str(&text)
            .map_err(|error| about(file, format!("is not the result of a sweep: {error}")))
    }

    /// Replaces the file in one step, so that a sweep can be killed at any time.
    pub(super) fn write(&self, file: &Path) -> Result<(), BadInput> {
        let partial = file.with_added_extension("partial");
        fs::write(&partial, self.json() + "\n")
            .and_then(|()| fs::rename(&partial, file))
            .map_err(|error| about(file, format!("cannot write this file: {error}")))
    }

    pub(super) fn json(&self) -> String {
        serde_json::to_string(self).expect("the keys are numbers and texts")
    }

    fn merge(&mut self, other: Self) -> Result<(), String> {
        fn add_all<K: Ord>(sums: &mut BTreeMap<K, u64>, other: BTreeMap<K, u64>) {
            other.into_iter().for_each(|(key, count)| *sums.entry(key).or_default() += count);
        }
        if other.sweep != self.sweep {
            return Err(format!("belongs to the sweep `{}`, not `{}`", other.sweep, self.sweep));
        }
        for seeds in other.seeds {
            let overlaps = |own: &Seeds| own.first <= seeds.last && seeds.first <= own.last;
            if self.seeds.iter().any(overlaps) {
                return Err(format!("some of its seeds ({seeds}) have been counted already"));
            }
            self.add_seeds(seeds);
        }
        self.runs += other.runs;
        self.unsafe_runs += other.unsafe_runs;
        self.simulated_ms += other.simulated_ms;
        self.cpu_ms += other.cpu_ms;
        self.acknowledged += other.acknowledged;
        self.failed.extend(other.failed);
        add_all(&mut self.skipped, other.skipped);
        add_all(&mut self.outages, other.outages);
        add_all(&mut self.applied, other.applied);
        add_all(&mut self.rare_states, other.rare_states);
        Ok(())
    }

    pub(super) fn add_seeds(&mut self, seeds: Seeds) {
        self.seeds.push(seeds);
        self.seeds.sort();
        self.seeds.dedup_by(|next, before| {
            let is_adjacent = before.last + 1 == next.first;
            if is_adjacent {
                before.last = next.last;
            }
            is_adjacent
        });
    }

    pub(super) fn seeds(&self) -> &[Seeds] {
        &self.seeds
    }

    pub(super) fn add_skipped(&mut self, why: String) {
        *self.skipped.entry(why).or_default() += 1;
    }

    pub fn add(&mut self, report: &RunReport) {
        self.runs += 1;
        if let Some(first) = report.violations.first() {
            let unsafe_one = report.violations.iter().find(|it| it.concerns_safety());
            self.unsafe_runs += u64::from(unsafe_one.is_some());
            self.failed.insert(report.seed, unsafe_one.unwrap_or(first).to_string());
        }
        self.simulated_ms += millis(report.virtual_time);
        self.cpu_ms += millis(report.cpu_time);
        self.acknowledged += report.acknowledged;
        let outage = millis(report.longest_outage()).next_multiple_of(OUTAGE_STEP_MS);
        *self.outages.entry(outage).or_default() += 1;
        for check in &report.applied {
            *self.applied.entry(*check).or_default() += 1;
        }
        for name in &report.sometimes {
            *self.rare_states.entry((*name).to_owned()).or_default() += 1;
        }
    }

    /// Why no seed could run; `None` if some did.
    pub(super) fn why_empty(&self) -> Option<Vec<&str>> {
        (self.runs == 0).then(|| self.skipped.keys().map(String::as_str).collect())
    }

    pub(super) fn counts(&self) -> String {
        format!("{} seeds, {} failed", self.runs, self.failed.len())
    }

    fn share(&self, check: Check) -> f64 {
        self.applied.get(&check).copied().unwrap_or_default() as f64 / self.runs.max(1) as f64
    }

    /// One sentence for each check that has applied too rarely.
    #[must_use]
    pub fn missed_floors(&self) -> Vec<String> {
        let is_missed = |(check, floor): &(&Check, &f64)| {
            **floor * self.runs as f64 >= RUNS_FOR_A_FLOOR && self.share(**check) < **floor
        };
        let describe = |(check, floor): (&Check, &f64)| {
            let (share, floor) = (self.share(*check) * 100.0, floor * 100.0);
            format!("{check} applied in only {share:.1}% of the runs; its floor is {floor:.1}%")
        };
        self.floors.iter().filter(is_missed).map(describe).collect()
    }

    fn unreached_states(&self) -> impl Iterator<Item = &'static str> {
        let names = RareState::ALL.iter().map(|state| state.name());
        names.filter(|name| !self.rare_states.contains_key(*name))
    }

    /// Prints what the sweep lacks, apart from its failures.
    pub(super) fn outcome(&self, require_all_states: bool) -> Outcome {
        let unreached = self.unreached_states().filter(|_| require_all_states);
        let mut lacks = self.missed_floors();
        lacks.extend(unreached.map(|name| format!("no run reached the rare state {name}")));
        lacks.iter().for_each(|lack| eprintln!("{lack}"));
        if self.failed.is_empty() && lacks.is_empty() { Outcome::Clean } else { Outcome::Violation }
    }

    /// The longest outage of each run: the median and the maximum over all runs.
    fn outage(&self) -> [Duration; 2] {
        let mut runs = 0;
        let median = self.outages.iter().find(|(_, count)| {
            runs += **count;
            runs * 2 > self.runs
        });
        let both = [median, self.outages.last_key_value()];
        both.map(|outage| Duration::from_millis(outage.map_or(0, |(ms, _)| *ms)))
    }

    pub(super) fn summary(&self) -> String {
        let [median, worst] = self.outage().map(|outage| outage.as_secs_f64());
        let mut lines = vec![format!(
            "{}, {} of them unsafely; {:.1} simulated hours in {:.1} CPU-minutes; {} rows \
             acknowledged",
            self.counts(),
            self.unsafe_runs,
            self.simulated_ms as f64 / 3_600_000.0,
            self.cpu_ms as f64 / 60_000.0,
            self.acknowledged,
        )];
        lines.extend(self.failed.iter().map(|(seed, what)| format!("  seed {seed}: {what}")));
        lines.extend(self.skipped.iter().map(|(why, runs)| format!("{runs} seeds skipped: {why}")));
        lines.push(format!("longest outage per run: median {median:.2} s, maximum {worst:.2} s"));
        lines.push("checks, and the share of the runs in which they could have failed:".into());
        lines.extend(Check::ALL.iter().map(|check| {
            let (share, name) = (self.share(*check) * 100.0, check.to_string());
            format!("  {share:>5.1}%  {name:<12} {}", check.condition())
        }));
        lines.push("rare states, and how many runs reached them:".into());
        lines.extend(self.rare_states.iter().map(|(name, runs)| format!("  {runs:>6}  {name}")));
        lines.extend(self.unreached_states().map(|name| format!("  {:>6}  {name}", "NONE")));
        lines.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Results in which I3 has applied in every tenth run, and has this floor.
    fn results(first: u64, last: u64, floor: f64) -> Results {
        let mut results = Results::new("test".into(), [(Check::I3, floor)].into());
        for seed in first..=last {
            let applied = [Check::I3].into_iter().filter(|_| seed % 10 == 0).collect();
            results.add(&RunReport { seed, applied, ..RunReport::default() });
            results.add_seeds(Seeds { first: seed, last: seed });
        }
        results
    }

    #[test]
    fn merged_shards_equal_one_sweep_and_no_seed_counts_twice() {
        let mut merged = results(51, 100, 0.0);
        assert_eq!(merged.merge(results(1, 50, 0.0)), Ok(()));
        assert_eq!(merged.json(), results(1, 100, 0.0).json());
        assert!(merged.merge(results(100, 110, 0.0)).is_err());
        assert!(merged.merge(Results::new("another".into(), BTreeMap::new())).is_err());
    }

    #[test]
    fn a_floor_is_missed_only_if_that_cannot_be_chance() {
        assert_eq!(results(1, 200, 0.1).missed_floors(), [""; 0]);
        assert_eq!(results(1, 50, 0.2).missed_floors(), [""; 0]);
        assert_eq!(results(1, 200, 0.2).missed_floors().len(), 1);
    }
}
