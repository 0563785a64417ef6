//! Runs each simulation in a thread of its own, several of them in parallel.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, mpsc};
use std::thread;

use crate::record::plan_time::PlanTime;
use crate::report::{RunOptions, RunReport, Runner, Violation, panic_message};
use crate::scenario::Plan;

/// Stack size of a run's thread. The futures of a run are deeply nested.
const STACK_BYTES: usize = 16 << 20;

/// Prefix of the thread names of runs.
const NAME: &str = "seed-";

/// Runs a plan in a thread of its own. A panic is reported as a violation.
pub fn run_in_thread(runner: Runner, plan: &Plan, options: &RunOptions) -> RunReport {
    let (own_plan, own_options) = (plan.clone(), *options);
    let thread = thread::Builder::new()
        .name(format!("{NAME}{}", plan.seed))
        .stack_size(STACK_BYTES)
        .spawn(move || catch_unwind(AssertUnwindSafe(|| runner(&own_plan, &own_options))))
        .expect("the operating system grants a thread");
    match thread.join().expect("a run's panic is caught within its thread") {
        Ok(report) => report,
        Err(panic) => {
            let at = PlanTime::default();
            let what = panic_message(&*panic);
            let violation = Violation { invariant: "panic".into(), at, what };
            RunReport {
                seed: plan.seed,
                plan_hash: plan.hash(),
                violations: vec![violation],
                ..RunReport::default()
            }
        }
    }
}

/// Whether the current thread executes a run.
pub(super) fn is_run_thread() -> bool {
    thread::current().name().is_some_and(|name| name.starts_with(NAME))
}

/// Brings results that arrive in any order back into the order of their numbers, starting at 0.
#[derive(Debug)]
pub(super) struct InOrder<R> {
    next: usize,
    waiting: BTreeMap<usize, R>,
}

impl<R> InOrder<R> {
    pub(super) fn new() -> Self {
        Self { next: 0, waiting: BTreeMap::new() }
    }

    /// Adds the result with this number.
    pub(super) fn add(&mut self, number: usize, result: R) {
        self.waiting.insert(number, result);
    }

    /// The next result in order, if it has arrived.
    pub(super) fn next(&mut self) -> Option<R> {
        let next = self.waiting.remove(&self.next)?;
        self.next += 1;
        Some(next)
    }
}

/// Calls `work` for every item, `jobs` at a time, and passes each result to `take` as it arrives.
/// Stops when `take` returns `false`.
pub fn run_parallel<I, R>(
    jobs: usize,
    items: impl Iterator<Item = I> + Send,
    work: impl Fn(I) -> R + Sync,
    mut take: impl FnMut(R) -> bool,
) where
    I: Send,
    R: Send,
{
    let items = Mutex::new(items);
    let (sender, receiver) = mpsc::sync_channel(jobs.max(1));
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let (sender, items, work) = (sender.clone(), &items, &work);
            scope.spawn(move || {
                loop {
                    let next = items.lock().expect("no worker panics").next();
                    let Some(item) = next else { return };
                    // A closed channel means that `take` returned `false`.
                    if sender.send(work(item)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        while let Ok(result) = receiver.recv() {
            if !take(result) {
                break;
            }
        }
        drop(receiver);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_returned_in_the_order_of_their_numbers() {
        let mut results = InOrder::new();
        let mut taken = Vec::new();
        for number in [2, 0, 3, 1] {
            results.add(number, number);
            taken.push(std::iter::from_fn(|| results.next()).collect::<Vec<usize>>());
        }
        assert_eq!(taken, [vec![], vec![0], vec![], vec![1, 2, 3]]);
    }
}
