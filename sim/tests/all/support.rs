//! Shared test helpers for locating project files, running plans and invoking the `sim` binary.

use std::path::Path;
use std::process::{Command, Output};

use itertools::Itertools;
use sim::report::{RunOptions, RunReport, WorldKind};
use sim::scenario::{Document, read_file};
use sim::tools::run_in_thread;

/// The root of the repository.
pub(super) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the simulator is a directory of the repository")
}

/// The program `sim` with these arguments, to be started in that directory.
pub(super) fn sim(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    command.args(arguments).current_dir(root());
    command
}

/// Runs the program and returns its output.
pub(super) fn run_sim(arguments: &[&str]) -> Output {
    sim(arguments).output().expect("the program was built with this test")
}

/// A scenario or a profile of the repository.
pub(super) fn document(file: &str) -> Document {
    read_file(&root().join(file).to_string_lossy()).unwrap_or_else(|bad| panic!("{bad}"))
}

/// Runs a seed of such a file.
pub(super) fn report(file: &str, seed: u64, options: &RunOptions) -> RunReport {
    run_in_thread(sim::world::run, &document(file).plan(seed), options)
}

/// Runs the seeds forwards, then backward, and the second one in a new process.
pub(super) fn assert_repeatable(profile: &str, seeds: &[u64], world: WorldKind) {
    let options = RunOptions { world, ..RunOptions::default() };
    let hash = |seed: &u64| report(profile, *seed, &options).trace_hash;
    let first: Vec<u64> = seeds.iter().map(hash).collect();
    for (seed, first) in seeds.iter().zip(&first).rev() {
        assert_eq!(hash(seed), *first, "seed {seed}");
    }
    assert!(first.iter().all_unique(), "two seeds have the same trace");
    let fresh = ["trace-hash", profile, "--seed", &seeds[1].to_string(), "--world", world.name()];
    let printed = String::from_utf8(run_sim(&fresh).stdout).expect("a number");
    assert_eq!(printed.trim(), format!("{:016x}", first[1]), "in a fresh process");
}

/// Runs a test in simulated time.
pub(super) fn simulate<T>(seed: u64, test: impl Future<Output = T>) -> T {
    sim::env::rt::unbind_all();
    madsim::runtime::Runtime::with_seed_and_config(seed, madsim::Config::default()).block_on(test)
}
