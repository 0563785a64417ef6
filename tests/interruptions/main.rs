//! Interrupts every step of every procedure that changes a data directory, on real servers.
//!
//! A step is a change or a sync in the host's `files` module, which counts them. Each step gets an
//! I/O error, a kill of the node, and a power failure that drops unsynced writes. Every result is
//! checked, and each distinct one is also followed by every procedure that could come next.
//!
//! `INTERRUPT_STEPS=7..9` limits a sweep to these steps, and `INTERRUPT_SEED` repeats a sample.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]
#![allow(clippy::disallowed_methods, reason = "a real server runs in real time")]

mod check;
mod node;
mod procedure;
mod world;

use std::collections::BTreeSet;
use std::process::ExitCode;

use harness::option;
use itertools::Itertools;
use libtest_mimic::{Arguments, Failed, Trial};
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use procedure::{Case, Procedure};
use world::{Fault, World};

fn main() -> ExitCode {
    if std::env::args().nth(1).is_some_and(|word| word == node::SUBCOMMAND) {
        return node::main();
    }
    let mut trials = vec![Trial::test("sample", sample)];
    for case in Case::ALL {
        let trial = Trial::test(format!("sweep::{}", case.name), move || sweep(case));
        trials.push(trial.with_ignored_flag(true));
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

/// For the gate: a power failure just after each quick procedure, and one random interruption.
fn sample() -> Result<(), Failed> {
    let seed = option("INTERRUPT_SEED", rand::random());
    println!("INTERRUPT_SEED={seed}");
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let Some(mut world) = World::create() else { return Ok(()) };
    let mut failures = Vec::new();
    for case in Case::ALL.iter().filter(|case| case.is_quick) {
        world.prepare(case);
        let steps = world.count_steps(case);
        failures.extend(attempt(&mut world, case, steps + 1, Fault::PowerFailure, None).1);
        let step = random.random_range(1..=steps);
        let fault = *Fault::ALL.choose(&mut random).unwrap();
        failures.extend(attempt(&mut world, case, step, fault, Some(case.procedure)).1);
    }
    verdict(&failures)
}

fn sweep(case: Case) -> Result<(), Failed> {
    let Some(mut world) = World::create() else { return Ok(()) };
    world.prepare(&case);
    let steps = world.count_steps(&case);
    // One more, for a power failure after the procedure has reported success.
    let range = option("INTERRUPT_STEPS", format!("1..{}", steps + 1));
    let (first, last) = range.split("..").map(|it| it.parse().unwrap()).collect_tuple().unwrap();

    let mut states = BTreeSet::new();
    let mut failures = Vec::new();
    let mut runs = 0;
    for (step, fault) in (first..=last).cartesian_product(Fault::ALL) {
        let (state, failure) = attempt(&mut world, &case, step, fault, None);
        failures.extend(failure);
        runs += 1;
        if states.insert(state) {
            for next in case.procedure.successors() {
                failures.extend(attempt(&mut world, &case, step, fault, Some(next)).1);
                runs += 1;
            }
        }
    }
    println!("{}: {steps} steps, {} states, {runs} runs", case.name, states.len());
    verdict(&failures)
}

/// Interrupts the procedure, runs the next one, and checks the result. Returns a description of the
/// state after the interruption, and of any violation.
fn attempt(
    world: &mut World,
    case: &Case,
    step: u32,
    fault: Fault,
    next: Option<Procedure>,
) -> (String, Option<String>) {
    let first = world.interrupt(case, step, fault);
    let state = world.describe_state();
    let checked = match next {
        Some(next) => check::after_next(world, case, next),
        None => check::directory(world, case, &[], first.has_succeeded.then_some(case.procedure)),
    };
    let failure = checked.err().map(|why| {
        let then = next.map(|next| format!(", then {next:?}")).unwrap_or_default();
        format!("{}: {fault:?} at {}{then}: {why}", case.name, first.step)
    });
    failure.iter().for_each(|failure| println!("FAILED {failure}\n  state: {state}"));
    (state, failure)
}

fn verdict(failures: &[String]) -> Result<(), Failed> {
    match failures {
        [] => Ok(()),
        [first, ..] => Err(format!("{} runs failed; the first: {first}", failures.len()).into()),
    }
}
