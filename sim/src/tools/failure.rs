//! Saves and reports the artifacts of a failed run: the plan, its trace, a shrunk plan and a
//! timeline.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::report::{RunOptions, RunReport, Runner, TraceDetail, WorldKind};
use crate::scenario::{Plan, fnv1a, mutant_name};

use super::shrink::{DEFAULT_TIME_LIMIT, SearchLimits, Shrunk, find_smaller, first_violation};
use super::{run_in_thread, shrink, timeline};

/// The directory for the files of failed runs.
pub(super) const FAILURES: &str = "target/sim-failures";
/// File name ending of a shrunk plan.
pub(super) const SHRUNK: &str = "shrunk.toml";
/// How many of the last trace lines are printed. The file has all lines.
const SHOWN_LINES: usize = 60;
/// The lock file. Its hash identifies the versions of all dependencies.
const LOCK_FILE: &[u8] = include_bytes!("../../../Cargo.lock");

/// The failures of one command: the first of each kind.
#[derive(Debug, Default)]
pub(super) struct Failures(BTreeMap<String, (Plan, WorldKind)>);

impl Failures {
    pub(super) fn note(&mut self, plan: &Plan, report: &RunReport, options: &RunOptions) {
        if let Some(first) = report.violations.first() {
            self.0
                .entry(first.kind())
                .or_insert_with(|| (with_mutant(plan, options), options.world));
        }
    }

    /// Draws a timeline of each failure and prints where it is, after shrinking the plan unless
    /// `no_shrink`.
    pub(super) fn shrink_and_draw(&self, runner: Runner, jobs: usize, no_shrink: bool) {
        for (plan, world) in self.0.values() {
            let world = *world;
            let limits = SearchLimits {
                jobs,
                within: DEFAULT_TIME_LIMIT,
                tries: None,
                show_progress: true,
                world,
            };
            shrink_and_draw(runner, plan, limits, no_shrink);
        }
    }
}

fn shrink_and_draw(runner: Runner, plan: &Plan, limits: SearchLimits, no_shrink: bool) {
    let world = limits.world;
    let shrunk = if no_shrink { None } else { first_violation(runner, plan, world) };
    let shrunk = shrunk.map(|violation| find_smaller(runner, plan, violation, limits));
    let page = match save_shrunk(runner, plan, shrunk.as_ref(), world) {
        Ok(page) => page,
        Err(error) => {
            eprintln!("cannot write to {FAILURES}: {error}");
            return;
        }
    };
    eprintln!();
    if let Some(shrunk) = &shrunk {
        let (left, before) = (shrunk.plan.events.len(), plan.events.len());
        eprintln!("shrunk     {left} of {before} events left: {}", shrunk.violation);
        let (file, world) = (failure_file(plan, world, SHRUNK), world.name());
        eprintln!("replay     cargo run -p sim -- replay {} --world {world}", file.display());
    }
    eprintln!("timeline   {}", page.display());
}

/// Saves the smaller plan, if there is one, and draws a timeline of it or else of `plan`. Returns
/// the file with the timeline.
pub(super) fn save_shrunk(
    runner: Runner,
    plan: &Plan,
    shrunk: Option<&Shrunk>,
    world: WorldKind,
) -> io::Result<PathBuf> {
    let page = failure_file(plan, world, "html");
    if let Some(shrunk) = shrunk {
        shrink::write(&failure_file(plan, world, SHRUNK), plan, shrunk, world)?;
    }
    timeline::draw(runner, shrunk.map_or(plan, |shrunk| &shrunk.plan), world, &page)?;
    Ok(page)
}

fn with_mutant(plan: &Plan, options: &RunOptions) -> Plan {
    Plan { mutant: options.mutant.or(plan.mutant), ..plan.clone() }
}

/// Runs the failed plan again with a trace, saves plan and trace, and prints what is needed to
/// investigate the failure.
pub(super) fn report_failure(
    runner: Runner,
    plan: &Plan,
    report: &RunReport,
    options: &RunOptions,
) {
    let again = run_in_thread(runner, plan, &RunOptions { trace: TraceDetail::All, ..*options });
    let plan_as_run = with_mutant(plan, options);
    let (plan_file, trace_file) = save(&plan_as_run, &again, options.world);
    eprintln!();
    let skipped = again.important.len().saturating_sub(SHOWN_LINES);
    if skipped > 0 {
        eprintln!("... {skipped} earlier events; the full trace is in {}", trace_file.display());
    }
    for line in &again.important[skipped..] {
        eprintln!("{line}");
    }
    for violation in &report.violations {
        eprintln!("VIOLATION  {violation}");
    }
    if again.trace_hash != report.trace_hash {
        eprintln!("NOT DETERMINISTIC: a second run with this seed had a different trace");
    }
    eprintln!("seed       {}", plan.seed);
    let world = options.world.name();
    eprintln!("world      {world}");
    eprintln!("scenario   {}", plan.name);
    eprintln!("plan hash  {:016x}", plan.hash());
    eprintln!("Cargo.lock {:016x}", fnv1a(LOCK_FILE));
    if let Some(mutant) = plan_as_run.mutant {
        eprintln!("mutant     {}", mutant_name(mutant));
    }
    let file = plan_file.display();
    eprintln!("replay     cargo run -p sim -- replay {file} --world {world}");
}

/// The file of a failed run with this ending. The same plan may fail differently in each world, so
/// the sockets world has file names of its own.
pub(super) fn failure_file(plan: &Plan, world: WorldKind, ending: &str) -> PathBuf {
    let place = match world {
        WorldKind::Messages => "",
        WorldKind::Sockets => "-sockets",
        WorldKind::Turmoil => "-turmoil",
    };
    Path::new(FAILURES).join(format!("{}-{}{place}.{ending}", plan.name, plan.seed))
}

/// Writes the plan and the trace. An error is printed; the caller continues.
fn save(plan: &Plan, report: &RunReport, world: WorldKind) -> (PathBuf, PathBuf) {
    let (plan_file, trace_file) =
        (failure_file(plan, world, "toml"), failure_file(plan, world, "trace"));
    let written = fs::create_dir_all(FAILURES)
        .and_then(|()| fs::write(&plan_file, plan.to_toml()))
        .and_then(|()| fs::write(&trace_file, report.trace.join("\n") + "\n"));
    if let Err(error) = written {
        eprintln!("cannot save the plan in {FAILURES}: {error}");
    }
    (plan_file, trace_file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::plan_time::PlanTime;
    use crate::report::Violation;
    use crate::scenario::read;

    fn noted(failures: &mut Failures, invariant: &str, what: &str) {
        let text = "claim = \"c\"\nduration = \"3s\"\n";
        let plan = read("test.toml", text).expect("a scenario").plan(0);
        let (invariant, at) = (invariant.to_owned(), PlanTime::default());
        let violations = vec![Violation { invariant, at, what: what.to_owned() }];
        let report = RunReport { violations, ..RunReport::default() };
        failures.note(&plan, &report, &RunOptions::default());
    }

    #[test]
    fn different_expectations_and_panics_are_different_failures() {
        let mut failures = Failures::default();
        noted(&mut failures, "expect", "there were 2 failovers, and 1 are expected");
        noted(&mut failures, "expect", "there were 3 failovers, and 1 are expected");
        assert_eq!(failures.0.len(), 1);
        noted(&mut failures, "expect", "n1 is primary in the end, where n2 was");
        noted(&mut failures, "panic", "the run broke off: no such row");
        noted(&mut failures, "panic", "the run broke off: no such member");
        noted(&mut failures, "I3", "row 4 is lost");
        noted(&mut failures, "I3", "n2 has less");
        assert_eq!(failures.0.len(), 5);
    }
}
