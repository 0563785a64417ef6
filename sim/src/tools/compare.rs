//! `compare`: runs plans in two worlds and compares the results. The sockets world is compared with
//! either the messages world or the turmoil world.
//!
//! The worlds consume random numbers differently, so their traces and exact figures never match. We
//! compare only classes of outcome, such as whether any rows were lost. Even these can differ by
//! chance, since async mode may lose a row in one world but not the other. In that case, the plan
//! is rerun with more seeds until the worlds have agreed on each class at least once. If that never
//! happens, either the real transport affects the outcome or one of the worlds has a bug. The
//! command then reports a difference. A violation that occurs in only one world is always reported.
//! Expectations are checked only for the file's own seed.
//!
//! This command does not compare how often each outcome occurs. Use sweeps for that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroUsize;

use clap::Args;
use itertools::Itertools;
use serde_json::json;

use crate::report::{RunOptions, RunReport, Runner, Violation, WorldKind};
use crate::scenario::{BadInput, Plan};

use super::{
    Outcome, parse_seeds, prepare_certificates, print_skipped, read_all, run_in_thread,
    run_parallel, tool_error, unsupported_reason,
};

#[derive(Args)]
pub(super) struct CompareArgs {
    /// Scenarios, plans or profiles: TOML files, or directories with such files.
    #[arg(required = true)]
    files: Vec<String>,
    /// The seeds: `1..20` includes both ends. Default: the seed in each file.
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<super::Seeds>,
    /// Compare the sockets world with turmoil's, instead of messages with sockets.
    #[arg(long)]
    turmoil: bool,
    /// Number of further seeds to try when the results differ.
    #[arg(long, default_value_t = 8)]
    tries: u64,
    /// Number of plans in parallel.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
    /// Print one JSON object per plan on standard output and nothing else.
    #[arg(long)]
    json: bool,
}

const VIOLATED: &str = "first violation";
const CLEAN: &str = "none";

/// The classes of a run's result, which must be equal in both worlds.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Class(BTreeMap<&'static str, String>);

pub(super) fn compare(runner: Runner, args: &CompareArgs) -> Result<Outcome, BadInput> {
    let documents = read_all(&args.files)?;
    prepare_certificates(WorldKind::Sockets)?;
    let mut plans = Vec::new();
    for document in documents {
        let own = [document.base().seed];
        let seeds: Vec<u64> = args.seeds.map_or_else(|| own.into(), |seeds| seeds.iter().collect());
        plans.extend(seeds.into_iter().map(|seed| document.plan(seed)));
    }
    let worlds = if args.turmoil {
        [WorldKind::Sockets, WorldKind::Turmoil]
    } else {
        [WorldKind::Messages, WorldKind::Sockets]
    };
    let (total, mut differing, mut skipped) = (plans.len(), 0, 0);
    let work = |plan: Plan| {
        let why = worlds.into_iter().find_map(|world| unsupported_reason(&plan, world));
        let classes =
            why.map_or_else(|| Ok(find_differences(runner, &plan, worlds, args.tries)), Err);
        (plan, classes)
    };
    run_parallel(args.jobs.get(), plans.into_iter(), work, |(plan, classes)| {
        match classes {
            Err(why) => {
                skipped += 1;
                print_skipped(&plan, &why, args.json);
            }
            Ok(differences) => {
                differing += usize::from(!differences.is_empty());
                print_result(&plan, &differences, args.json);
            }
        }
        true
    });
    if !args.json {
        println!("{total} plans, {differing} differ, {skipped} skipped");
    }
    if skipped == total {
        return Err(tool_error("no plan was compared: none of them can run in both worlds"));
    }
    Ok(if differing == 0 { Outcome::Clean } else { Outcome::Violation })
}

/// The classes that differ between the worlds. If there are any, further seeds are run, up to
/// `tries`.
fn find_differences(
    runner: Runner,
    plan: &Plan,
    worlds: [WorldKind; 2],
    tries: u64,
) -> Vec<Difference> {
    let mut observed = ObservedClasses::of(worlds);
    let (own, mut differences) = (plan.seed, Vec::new());
    for seed in (0..=tries).map(|n| plan.seed.wrapping_add(n)) {
        let plan = Plan { seed, ..plan.clone() };
        let run = |world| {
            let options = RunOptions { world, ..RunOptions::default() };
            let mut report = run_in_thread(runner, &plan, &options);
            report.violations.retain(|violation| own == seed || violation.invariant != "expect");
            Class::of(&report)
        };
        observed.add(worlds.map(run));
        differences = observed.differences();
        if differences.is_empty() {
            break;
        }
    }
    differences
}

fn print_result(plan: &Plan, differences: &[Difference], as_json: bool) {
    if as_json {
        let differences: Vec<_> = differences
            .iter()
            .map(|one| {
                let [(first, a), (second, b)] = &one.classes;
                json!({ "what": one.what, first.name(): a, second.name(): b })
            })
            .collect();
        println!("{}", json!({ "name": plan.name, "seed": plan.seed, "differing": differences }));
        return;
    }
    let word = if differences.is_empty() { "equal" } else { "DIFFERENT" };
    println!("{word:<9} {} (seed {})", plan.name, plan.seed);
    for one in differences {
        println!("          {one}");
    }
}

/// A class that differs between the worlds.
struct Difference {
    what: &'static str,
    classes: [(WorldKind, String); 2],
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [(first, a), (second, b)] = &self.classes;
        write!(f, "{}: {a} ({}), {b} ({})", self.what, first.name(), second.name())
    }
}

impl Class {
    fn of(report: &RunReport) -> Self {
        let some = |number: u64| if number > 0 { "yes" } else { "no" }.to_owned();
        let first = report.violations.first().map_or(CLEAN.to_owned(), Violation::kind);
        Self(BTreeMap::from([
            (VIOLATED, first),
            ("rows acknowledged", some(report.acknowledged)),
            ("rows lost", some(report.lost)),
            ("failovers", some(report.failovers)),
            ("primary at the end", some(u64::from(report.primary.is_some()))),
            ("two writable servers", some(u64::from(!report.overlap.is_zero()))),
            ("requests", ends_of_requests(report)),
        ]))
    }
}

/// The classes of all seeds of a plan, in each world.
struct ObservedClasses {
    worlds: [WorldKind; 2],
    values: BTreeMap<&'static str, [BTreeSet<String>; 2]>,
    /// With some seed, one world had a violation and the other had none.
    violation_in_one_world: bool,
}

impl ObservedClasses {
    fn of(worlds: [WorldKind; 2]) -> Self {
        Self { worlds, values: BTreeMap::new(), violation_in_one_world: false }
    }

    fn add(&mut self, classes: [Class; 2]) {
        let is_clean = |class: &Class| class.0.get(VIOLATED).is_some_and(|what| what == CLEAN);
        self.violation_in_one_world |= is_clean(&classes[0]) != is_clean(&classes[1]);
        for (world, class) in classes.into_iter().enumerate() {
            for (what, value) in class.0 {
                self.values.entry(what).or_default()[world].insert(value);
            }
        }
    }

    /// The classes that were never equal. For violations: also if only one world had one.
    fn differences(&self) -> Vec<Difference> {
        let differs = |what: &str, [first, second]: &[BTreeSet<String>; 2]| match what {
            VIOLATED => self.violation_in_one_world || first.is_disjoint(second),
            _ => first.is_disjoint(second),
        };
        let list = |values: &BTreeSet<String>| values.iter().join(" or ");
        let different = self.values.iter().filter(|(what, worlds)| differs(what, worlds));
        different
            .map(|(what, [first, second])| Difference {
                what,
                classes: [(self.worlds[0], list(first)), (self.worlds[1], list(second))],
            })
            .collect()
    }
}

/// How many requests were carried out, refused, or neither.
fn ends_of_requests(report: &RunReport) -> String {
    let ended = |word: &str| report.requests.iter().filter(|line| line.contains(word)).count();
    let (done, refused) = (ended(" -> done"), ended(" -> refused"));
    let open = report.requests.len() - done - refused;
    format!("{done} done, {refused} refused, {open} open")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::plan_time::PlanTime;
    use crate::report::Violation;

    fn differences(seeds: &[(&RunReport, &RunReport)]) -> Vec<String> {
        let mut observed = ObservedClasses::of([WorldKind::Messages, WorldKind::Sockets]);
        for (messages, sockets) in seeds {
            observed.add([Class::of(messages), Class::of(sockets)]);
        }
        observed.differences().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_class_that_was_equal_once_is_no_difference() {
        let one = RunReport { acknowledged: 1, failovers: 1, ..RunReport::default() };
        let other = RunReport { acknowledged: 900, failovers: 2, ..RunReport::default() };
        assert!(differences(&[(&one, &other)]).is_empty(), "numbers are not compared");
        let lost = RunReport { lost: 1, ..other.clone() };
        let said = ["rows lost: no (messages), yes (sockets)"];
        assert_eq!(differences(&[(&one, &lost)]), said);
        assert_eq!(differences(&[(&one, &lost), (&other, &lost)]), said);
        assert!(differences(&[(&one, &lost), (&lost, &lost)]).is_empty());
    }

    #[test]
    fn a_violation_in_only_one_world_is_always_a_difference() {
        let clean = RunReport::default();
        let (at, what) = (PlanTime::default(), String::new());
        let violation = Violation { invariant: "I1".to_owned(), at, what };
        let broken = RunReport { violations: vec![violation], ..RunReport::default() };
        let said = ["first violation: none (messages), I1 or none (sockets)"];
        assert_eq!(differences(&[(&clean, &clean), (&clean, &broken)]), said);
        let said = ["first violation: I1 or none (messages), I1 or none (sockets)"];
        assert_eq!(differences(&[(&clean, &broken), (&broken, &clean)]), said, "for every seed");
        let expected = |what: &str| {
            let violation = Violation { invariant: "expect".to_owned(), at, what: what.to_owned() };
            RunReport { violations: vec![violation], ..RunReport::default() }
        };
        let (silent, lost) = (expected("nothing was writable"), expected("a row is lost"));
        let said = ["first violation: expect: nothing was writable (messages), \
                     expect: a row is lost (sockets)"];
        assert_eq!(differences(&[(&silent, &lost)]), said);
    }
}
