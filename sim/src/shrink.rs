//! Searches for a smaller plan with the same kind of failure (delta debugging).
//!
//! The search first tries to remove half of the events at a time, then a quarter, and so on down to
//! single events. Next, it shortens durations and removes hosts and clients. These steps repeat
//! until the plan stops shrinking. The caller runs the plans and enforces the time limit (see
//! [`Trial`]).
//!
//! A shrunk plan keeps the original seed, because each part of a run has an independent random
//! stream. Even so, removing an event changes the random choices made by the network and the
//! scheduler. When no event can be removed, the search therefore tries a few other seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::scenario::{Plan, PlanEvent, fnv1a, outside_guarantee};

/// The shortest run that a plan may have.
const SHORTEST: Duration = Duration::from_secs(1);
/// Time that is left after the violation, because some checks need a moment to detect it.
const TIME_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Number of other seeds to try without each event, for every event that is left.
const OTHER_SEEDS: u64 = 6;

/// Runs the plans of a search.
pub trait Trial {
    /// Number of plans that are run in parallel.
    fn width(&self) -> usize;
    /// Whether the search must end.
    fn is_over(&self) -> bool;
    /// The index of the first plan that fails like the original, and when it fails.
    fn first_failing(&mut self, plans: &[Plan]) -> Option<(usize, Duration)>;
    /// Called when a smaller plan was found.
    fn found(&mut self, plan: &Plan);
}

/// Returns the smallest plan that was found. `plan` itself fails for the first time at `failed_at`.
pub fn shrink(plan: &Plan, failed_at: Duration, trial: &mut impl Trial) -> Plan {
    let is_guaranteed = outside_guarantee(plan).is_none();
    let best = plan.clone();
    let mut search = Search { best, failed_at, is_guaranteed, rejected: BTreeSet::new(), trial };
    search.allow_events_without_effect();
    loop {
        let before = search.best.clone();
        search.end_earlier();
        search.drop_events();
        search.shorten_times();
        search.remove_hosts();
        search.remove_clients();
        if search.best == before && !search.change_the_seed() || search.trial.is_over() {
            return search.best;
        }
    }
}

struct Search<'a, T> {
    best: Plan,
    /// When the best plan fails.
    failed_at: Duration,
    /// Whether the guarantee covers the original plan. Then it must cover every smaller plan too.
    is_guaranteed: bool,
    /// Hashes of the plans that did not fail like the original.
    rejected: BTreeSet<u64>,
    trial: &'a mut T,
}

impl<T: Trial> Search<'_, T> {
    /// Takes the first valid and untried plan that fails like the original as the best plan, and
    /// returns its index.
    fn take_first_failing(&mut self, candidates: Vec<Plan>) -> Option<usize> {
        let numbered: Vec<(usize, Plan)> = candidates
            .into_iter()
            .enumerate()
            .filter(|(_, plan)| self.is_worth_trying(plan))
            .collect();
        for batch in numbered.chunks(self.trial.width().max(1)) {
            if self.trial.is_over() {
                return None;
            }
            let plans: Vec<Plan> = batch.iter().map(|(_, plan)| plan.clone()).collect();
            let failing = self.trial.first_failing(&plans);
            let passed = failing.map_or(plans.len(), |(index, _)| index);
            self.rejected.extend(plans[..passed].iter().map(number));
            if let Some((index, at)) = failing {
                (self.best, self.failed_at) = (plans[index].clone(), at);
                self.trial.found(&self.best);
                return Some(batch[index].0);
            }
        }
        None
    }

    fn is_worth_trying(&self, plan: &Plan) -> bool {
        plan.reads_back()
            && *plan != self.best
            && (!self.is_guaranteed || outside_guarantee(plan).is_none())
            && !self.rejected.contains(&number(plan))
    }

    /// Allows events without an effect, unless they are a part of the failure.
    fn allow_events_without_effect(&mut self) {
        let plan = Plan { is_generated: true, ..self.best.clone() };
        self.take_first_failing(vec![plan]);
    }

    /// Ends the run earlier: what happens after the violation did not cause it.
    fn end_earlier(&mut self) {
        let end = whole_seconds(self.failed_at) + TIME_AFTER_FAILURE;
        let last = self.best.events.iter().map(end_of).max().unwrap_or_default();
        let half = whole_seconds(self.best.duration / 2);
        let ends = [end, last, whole_seconds(last) + TIME_AFTER_FAILURE, half];
        let sooner = ends.into_iter().filter(|end| *end < self.best.duration && *end >= SHORTEST);
        let plans = sooner.map(|end| cut_at(&self.best, end)).collect();
        self.take_first_failing(plans);
    }

    /// Removes groups of events, which get smaller and smaller.
    fn drop_events(&mut self) {
        let mut size = self.best.events.len();
        while size > 0 && !self.trial.is_over() {
            let mut dropped = false;
            let mut from = 0;
            while from < self.best.events.len() && !self.trial.is_over() {
                let starts = (from..self.best.events.len()).step_by(size);
                let starts: Vec<usize> = starts.take(self.trial.width().max(1)).collect();
                let plans = starts.iter().map(|at| without(&self.best, *at, size)).collect();
                if let Some(index) = self.take_first_failing(plans) {
                    dropped = true;
                    from = starts[index];
                } else {
                    from += size * starts.len();
                }
            }
            // After one event is gone, others may be unnecessary too.
            size = if size == 1 && dropped { 1 } else { size / 2 };
        }
    }

    /// Rounds and shortens times: first of all events together, then of each.
    fn shorten_times(&mut self) {
        let rounded = map_events(&self.best, |event| PlanEvent {
            at: whole_seconds(event.at),
            lasts: event.lasts.map(|lasts| whole_seconds(lasts).max(SHORTEST).min(lasts)),
            ..event.clone()
        });
        self.take_first_failing(vec![rounded]);
        self.start_earlier();
        for index in 0..self.best.events.len() {
            loop {
                let event = self.best.events[index].clone();
                let simpler = simpler_times(&event).into_iter();
                let plans = simpler.map(|event| with_event(&self.best, index, event)).collect();
                if self.take_first_failing(plans).is_none() {
                    break;
                }
            }
        }
        self.end_earlier();
    }

    /// Lets all events happen earlier.
    fn start_earlier(&mut self) {
        let Some(first) = self.best.events.first().map(|event| event.at) else { return };
        let shifts = [first.saturating_sub(SHORTEST), whole_seconds(first / 2)];
        let shifts = shifts.into_iter().filter(|by| !by.is_zero());
        let sooner = shifts.map(|by| {
            let shift =
                |event: &PlanEvent| PlanEvent { at: event.at.saturating_sub(by), ..event.clone() };
            let duration = self.best.duration.saturating_sub(by).max(SHORTEST);
            Plan { duration, ..map_events(&self.best, shift) }
        });
        let plans = sooner.collect();
        self.take_first_failing(plans);
    }

    fn remove_hosts(&mut self) {
        let cluster = self.best.cluster.clone();
        let (data, witnesses) = (cluster.nodes, cluster.witnesses);
        let mut sizes: Vec<(u64, u64)> = (1..=data)
            .flat_map(|nodes| (0..=witnesses).map(move |witnesses| (nodes, witnesses)))
            .filter(|(nodes, few)| (nodes + few) % 2 == 1 && nodes + few < data + witnesses)
            .collect();
        sizes.sort_by_key(|(nodes, witnesses)| (nodes + witnesses, *witnesses));
        let plans = sizes.into_iter().map(|(nodes, witnesses)| {
            let mut plan = self.best.clone();
            (plan.cluster.nodes, plan.cluster.witnesses) = (nodes, witnesses);
            plan
        });
        let plans = plans.collect();
        self.take_first_failing(plans);
    }

    fn remove_clients(&mut self) {
        let now = self.best.workload.clone();
        for writers in [1, 2, now.writers / 2] {
            let stale = now.stale.min(writers);
            self.try_clients(|plan| (plan.writers, plan.stale) = (writers.max(1), stale));
        }
        self.try_clients(|plan| plan.readers = 0);
        self.try_clients(|plan| plan.routers = 0);
        self.try_clients(|plan| plan.stale = 0);
    }

    fn try_clients(&mut self, change: impl Fn(&mut crate::scenario::Workload)) {
        let mut plan = self.best.clone();
        change(&mut plan.workload);
        let now = &self.best.workload;
        if plan.workload.writers <= now.writers {
            self.take_first_failing(vec![plan]);
        }
    }

    /// Removes one event and changes the seed: another seed may lead to the failure without it.
    fn change_the_seed(&mut self) -> bool {
        let last = OTHER_SEEDS * self.best.events.len() as u64;
        for index in (0..self.best.events.len()).rev() {
            let fewer = without(&self.best, index, 1);
            let seeds = (1..=last).map(|step| fewer.seed.wrapping_add(step));
            let plans = seeds.map(|seed| Plan { seed, ..fewer.clone() }).collect();
            if self.take_first_failing(plans).is_some() {
                return true;
            }
        }
        false
    }
}

fn number(plan: &Plan) -> u64 {
    fnv1a(plan.to_toml().as_bytes())
}

fn end_of(event: &PlanEvent) -> Duration {
    event.at + event.lasts.unwrap_or_default()
}

fn whole_seconds(span: Duration) -> Duration {
    Duration::from_secs(span.as_secs())
}

fn without(plan: &Plan, from: usize, count: usize) -> Plan {
    let gone = from..from.saturating_add(count);
    let events = plan.events.iter().enumerate().filter(|(index, _)| !gone.contains(index));
    Plan { events: events.map(|(_, event)| event.clone()).collect(), ..plan.clone() }
}

/// The plan without everything after `end`.
fn cut_at(plan: &Plan, end: Duration) -> Plan {
    let before = plan.events.iter().filter(|event| event.at < end);
    let events = before.map(|event| {
        let lasts = event.lasts.map(|lasts| lasts.min(end.saturating_sub(event.at)));
        PlanEvent { lasts, ..event.clone() }
    });
    Plan { events: events.collect(), duration: end, ..plan.clone() }
}

fn map_events(plan: &Plan, change: impl Fn(&PlanEvent) -> PlanEvent) -> Plan {
    let mut events: Vec<PlanEvent> = plan.events.iter().map(change).collect();
    events.sort_by_key(|event| event.at);
    Plan { events, ..plan.clone() }
}

fn with_event(plan: &Plan, index: usize, event: PlanEvent) -> Plan {
    let mut plan = plan.clone();
    plan.events[index] = event;
    plan.events.sort_by_key(|event| event.at);
    plan
}

/// The same event with shorter or rounder times, the simplest first. The times never get longer, so
/// the search ends.
fn simpler_times(event: &PlanEvent) -> Vec<PlanEvent> {
    let rounded = |span: Duration| {
        let tenth = Duration::from_millis(100 * (span.as_millis() as u64 / 100));
        [whole_seconds(span), tenth].into_iter().filter(move |round| *round < span)
    };
    let at = rounded(event.at).map(|at| PlanEvent { at, ..event.clone() });
    let lasts = event.lasts.into_iter().flat_map(|lasts| {
        let half = Duration::from_millis(lasts.as_millis() as u64 / 2);
        let shorter = [half].into_iter().chain(rounded(lasts));
        shorter.filter(|shorter| !shorter.is_zero())
    });
    at.chain(lasts.map(|lasts| PlanEvent { lasts: Some(lasts), ..event.clone() })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Fault, read};
    use std::fmt::Write as _;

    /// Pretends that the plans for which `fails` returns true fail after two seconds. It runs three
    /// at a time, `left` in total.
    struct FakeTrial<F> {
        fails: F,
        left: usize,
    }

    impl<F: Fn(&Plan) -> bool> Trial for FakeTrial<F> {
        fn width(&self) -> usize {
            3
        }

        fn is_over(&self) -> bool {
            self.left == 0
        }

        fn first_failing(&mut self, plans: &[Plan]) -> Option<(usize, Duration)> {
            self.left = self.left.saturating_sub(plans.len());
            plans.iter().position(&self.fails).map(|index| (index, Duration::from_secs(2)))
        }

        fn found(&mut self, plan: &Plan) {
            assert!((self.fails)(plan), "only a failing plan may be reported");
        }
    }

    /// A plan with twelve clock jumps. Each jumps by as many seconds as its number.
    fn plan() -> Plan {
        let mut text = String::from("claim = \"c\"\nduration = \"40s\"\n[cluster]\nnodes = 5\n");
        for number in 1..=12 {
            let _ = write!(
                text,
                "[[event]]\nat = \"{number}s\"\nfault = \"clock-jump\"\ntarget = \"primary\"\n\
                 by = \"{number}s\"\n"
            );
        }
        read("test.toml", &text).expect("a scenario").plan(7)
    }

    fn jumps(plan: &Plan) -> Vec<u64> {
        let jump = |event: &PlanEvent| {
            let Fault::ClockJump { by_ms, .. } = &event.fault else { panic!("{}", event.fault) };
            by_ms.unsigned_abs() / 1_000
        };
        plan.events.iter().map(jump).collect()
    }

    fn shrunk(left: usize, fails: impl Fn(&Plan) -> bool) -> Plan {
        shrink(&plan(), Duration::from_secs(20), &mut FakeTrial { fails, left })
    }

    #[test]
    fn only_events_that_the_failure_needs_are_left() {
        let needed = |plan: &Plan| [3, 11].iter().all(|number| jumps(plan).contains(number));
        let least = shrunk(usize::MAX, needed);
        assert_eq!(jumps(&least), [3, 11]);
        assert_eq!((least.cluster.nodes, least.workload.writers), (1, 1));
        assert!(least.duration < Duration::from_secs(12), "{:?}", least.duration);
    }

    #[test]
    fn another_seed_may_need_fewer_events() {
        let by_chance = |plan: &Plan| plan.seed == 9 && !plan.events.is_empty();
        let least = shrunk(usize::MAX, |plan| jumps(plan).len() >= 4 || by_chance(plan));
        assert_eq!((jumps(&least).len(), least.seed), (1, 9));
    }

    #[test]
    fn a_search_without_time_returns_the_best_plan_so_far() {
        assert_eq!(shrunk(0, |_| true), plan());
        assert!(jumps(&shrunk(8, |plan| jumps(plan).contains(&5))).contains(&5));
    }
}
