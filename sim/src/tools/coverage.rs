//! Tracks which cluster states a sweep has reached. The sweep mutates plans that add coverage, and
//! can stop once coverage no longer grows.
//!
//! Seeds are divided into blocks. A block's states are merged in seed order once the whole block
//! has finished, so the result does not depend on the number of jobs.

use std::collections::BTreeSet;

use crate::scenario::{Plan, Profile};
use crate::streams::Stream;

/// Number of seeds in a block.
pub(super) const BLOCK: u64 = 100;
/// Number of runs that decide whether a sweep still finds new states. Skipped plans do not count.
const PLATEAU: usize = 1_000;
/// Number of plans that are remembered. The newest are kept: what they found is rarer.
const PLANS_MAX: usize = 2_000;
/// Number of random plans from which the best is chosen to derive a new one.
const COMPETITORS: usize = 3;
/// The random stream for that choice. The previous number belongs to the derivation of the plan.
const CHOICE_STREAM: u64 = (9 << 56) + 1;

/// The states that were reached, and the plans that found new ones.
#[derive(Debug, Default)]
pub(super) struct ReachedStates {
    states: BTreeSet<u64>,
    /// For each block: the number of runs, and the number of new states.
    new: Vec<(usize, u64)>,
    /// The number of new states that each plan found, oldest first.
    plans: Vec<(u64, Plan)>,
}

impl ReachedStates {
    /// Adds the runs of a finished block: their plans and the states that each reached.
    pub(super) fn end_block(&mut self, mut runs: Vec<(Plan, BTreeSet<u64>)>) {
        runs.sort_by_key(|(plan, _)| plan.seed);
        let (run, before) = (runs.len(), self.states.len());
        for (plan, states) in runs {
            let known = self.states.len();
            self.states.extend(states);
            let new = (self.states.len() - known) as u64;
            if new > 0 {
                self.plans.push((new, plan));
            }
        }
        let surplus = self.plans.len().saturating_sub(PLANS_MAX);
        self.plans.drain(..surplus);
        self.new.push((run, (self.states.len() - before) as u64));
    }

    /// Number of different states.
    pub(super) fn count(&self) -> usize {
        self.states.len()
    }

    /// Number of new states for every thousand runs, rounded up to whole blocks. The last number
    /// may stand for fewer runs.
    pub(super) fn new_per_thousand(&self) -> Vec<u64> {
        let mut thousands = Vec::new();
        let (mut runs, mut sum) = (0, 0);
        for (run, new) in &self.new {
            (runs, sum) = (runs + run, sum + new);
            if runs >= PLATEAU {
                thousands.push(sum);
                (runs, sum) = (0, 0);
            }
        }
        if runs > 0 {
            thousands.push(sum);
        }
        thousands
    }

    /// Whether the last thousand runs found fewer than `least` new states.
    pub(super) fn has_plateaued(&self, least: u64) -> bool {
        let (mut runs, mut sum) = (0, 0);
        for (run, new) in self.new.iter().rev() {
            (runs, sum) = (runs + run, sum + new);
            if runs >= PLATEAU {
                return sum < least;
            }
        }
        false
    }

    /// The plan for this seed. Half of the seeds get their own plan; the others get one that is
    /// derived from a plan that found new states.
    pub(super) fn plan_near_new_states(&self, profile: &Profile, seed: u64) -> Plan {
        let draw = Stream::of(seed, CHOICE_STREAM);
        if self.plans.is_empty() || draw.chance(0.5) {
            return profile.plan(seed);
        }
        let competitors = (0..COMPETITORS).map(|_| draw.pick(&self.plans));
        let best = competitors.max_by_key(|(new, _)| *new);
        let (_, known) = best.expect("COMPETITORS is at least 1");
        profile.vary(known, seed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Document, read_file};

    fn profile() -> Box<Profile> {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos/profiles/everything.toml");
        match read_file(file) {
            Ok(Document::Profile(profile)) => profile,
            Ok(Document::Plan(_)) => panic!("expected a profile"),
            Err(bad) => panic!("{bad}"),
        }
    }

    /// Ends a block in which the run with seed `s` reached the states below `s`.
    fn block(seeds: impl Iterator<Item = u64>, reached: &mut ReachedStates, profile: &Profile) {
        let runs =
            seeds.map(|seed| (reached.plan_near_new_states(profile, seed), (0..seed).collect()));
        let runs = runs.collect();
        reached.end_block(runs);
    }

    #[test]
    fn the_states_of_a_block_do_not_depend_on_the_request_of_its_runs() {
        let profile = profile();
        let (mut forwards, mut backward) = (ReachedStates::default(), ReachedStates::default());
        for first in [1, 11] {
            block(first..first + 10, &mut forwards, &profile);
            block((first..first + 10).rev(), &mut backward, &profile);
        }
        assert_eq!(forwards.plans, backward.plans);
        assert_eq!(forwards.new_per_thousand(), [20]);
        let drawn = (21..60).filter(|seed| {
            assert_eq!(
                forwards.plan_near_new_states(&profile, *seed),
                backward.plan_near_new_states(&profile, *seed)
            );
            forwards.plan_near_new_states(&profile, *seed) == profile.plan(*seed)
        });
        assert!((10..30).contains(&drawn.count()));
    }

    #[test]
    fn a_sweep_has_plateaued_after_a_thousand_runs_with_few_new_states() {
        let plan = profile().plan(0);
        let mut reached = ReachedStates::default();
        // Half of the seeds in each block have plans that cannot run.
        let mut block = |states: u64| {
            let known = (0..states).collect();
            let mut runs = vec![(plan.clone(), BTreeSet::new()); 49];
            runs.push((plan.clone(), known));
            reached.end_block(runs);
            (reached.has_plateaued(6), reached.has_plateaued(5), reached.new_per_thousand())
        };
        for number in 1..20 {
            assert!(!block(5).0, "block {number}");
        }
        assert_eq!(block(5), (true, false, vec![5]));
        assert_eq!(block(9), (true, true, vec![5, 4]));
    }
}
