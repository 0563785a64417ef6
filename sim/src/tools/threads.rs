//! Runs several simulations in parallel.

use std::collections::BTreeMap;
use std::sync::{Mutex, mpsc};
use std::thread;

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
