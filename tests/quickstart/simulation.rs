//! Runs the simulator under `cargo test` on every scenario, every plan in the corpus, and random
//! scenarios. Every run is checked against all invariants, and the test fails if a check applies
//! in too few of the random runs.
//!
//! ```text
//! cargo test --features sim partitioned                  the tests with this word in their names
//! SIM_SEEDS=1..50000 cargo test --features sim random    other or more seeds
//! SIM_MUTANT=skip-lease-wait cargo test --features sim   break a rule, and see the tests fail
//! ```

use std::env;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use libtest_mimic::{Arguments, Failed, Trial};
use pg_replica_protocol::rules::Mutant;
use sim::report::{RunOptions, RunReport, TraceDetail};
use sim::runs::{Seeds, parse_seeds, run_in_thread, world_of};
use sim::scenario::{Document, Plan, files_of, mutant_name, mutant_named, read_file};
use sim::streams::lock;
use sim::tools::Results;

/// The profiles from which the seeds draw their faults. The first has short runs with many
/// failovers, and the second is the whole generator.
const PROFILES: [&str; 2] = ["chaos/profiles/failovers.toml", "chaos/profiles/everything.toml"];
const REPLAY: &str = "cargo test --features sim --test simulation --";
const DEFAULT_SEEDS: &str = "1..2000";
/// The seeds are divided among this many tests, which run in parallel and show the progress.
const RANDOM_TESTS: u64 = 40;

type Outcome = Result<(), Failed>;

/// What all tests share.
struct Simulation {
    /// The rule to break; `None`: the product as it is.
    mutant: Option<Mutant>,
    /// Whether a failed run prints what happened in it.
    shows_traces: bool,
    totals: Mutex<Totals>,
    profiles: [(Document, Mutex<Results>); 2],
}

#[derive(Default)]
struct Totals {
    scenarios: u64,
    random: u64,
    faults: usize,
    simulated: Duration,
    with_failover: u64,
    with_lasting_faults: u64,
    with_two_primaries: u64,
    failed: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    let (simulation, tests) = match prepare(arguments.nocapture) {
        Ok(prepared) => prepared,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    let conclusion = libtest_mimic::run(&arguments, tests);
    if arguments.list {
        return conclusion.exit_code();
    }
    let totals = lock(&simulation.totals);
    println!("{}", totals.line());
    let mut is_too_rare = false;
    for (profile, results) in &simulation.profiles {
        for missed in lock(results).missed_floors() {
            eprintln!("the profile `{}` proves too little: {missed}", profile.base().name);
            is_too_rare = true;
        }
    }
    if is_too_rare {
        return ExitCode::FAILURE;
    }
    conclusion.exit_code()
}

fn prepare(shows_traces: bool) -> Result<(Arc<Simulation>, Vec<Trial>), String> {
    let mut directories = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = directories
        .find(|directory| directory.join(PROFILES[0]).exists())
        .ok_or("no repository")?;
    env::set_current_dir(root).map_err(|error| format!("{}: {error}", root.display()))?;
    let seeds =
        variable("SIM_SEEDS", parse_seeds)?.map_or_else(|| parse_seeds(DEFAULT_SEEDS), Ok)?;
    let mutant = variable("SIM_MUTANT", mutant_named)?;
    let with_results = |file| {
        let profile = read_file(file).map_err(|bad| bad.to_string())?;
        let results = Results::new(file.to_owned(), profile.floors());
        Ok::<_, String>((profile, Mutex::new(results)))
    };
    let profiles = [with_results(PROFILES[0])?, with_results(PROFILES[1])?];
    let totals = Mutex::default();
    let simulation = Arc::new(Simulation { mutant, shows_traces, totals, profiles });
    let mut tests = Vec::new();
    for file in files_of(&["scenarios", "chaos/corpus"]).map_err(|bad| bad.to_string())? {
        let plan = read_file(&file).map(|document| document.plan(document.base().seed));
        let name = file.replace(".toml", "");
        let mut variants = vec![(name.clone(), plan.clone())];
        if let Some(other) = plan.ok().and_then(|plan| plan.in_other_mode())
            && file.starts_with("scenarios")
        {
            variants.push((format!("{name}-in-{}-mode", other.cluster.mode), Ok(other)));
        }
        for (name, plan) in variants {
            let simulation = Arc::clone(&simulation);
            tests.push(Trial::test(name.clone(), move || simulation.run_scenario(&name, &plan?)));
        }
    }
    for seeds in seeds.blocks(seeds.count().div_ceil(RANDOM_TESTS)) {
        let simulation = Arc::clone(&simulation);
        let name = format!("random/{seeds}");
        tests.push(Trial::test(name, move || simulation.run_random(seeds)));
    }
    Ok((simulation, tests))
}

/// The value of an environment variable; `None` if it is not set or empty.
fn variable<T>(name: &str, parse: fn(&str) -> Result<T, String>) -> Result<Option<T>, String> {
    let text = env::var_os(name).filter(|text| !text.is_empty());
    text.map(|text| parse(&text.to_string_lossy()).map_err(|why| format!("{name}: {why}")))
        .transpose()
}

impl Simulation {
    fn run_scenario(&self, name: &str, plan: &Plan) -> Outcome {
        let report = self.run(plan, TraceDetail::None);
        lock(&self.totals).scenarios += 1;
        self.judge(plan, &report, "", &format!("--exact {name}"))
    }

    /// Stops at the first seed that fails.
    fn run_random(&self, seeds: Seeds) -> Outcome {
        seeds.iter().try_for_each(|seed| {
            let (profile, results) = &self.profiles[usize::from(seed % 2 == 0)];
            let plan = profile.plan(seed);
            let report = self.run(&plan, TraceDetail::None);
            lock(results).add(&report);
            lock(&self.totals).add_random(&plan, &report);
            self.judge(&plan, &report, &format!("SIM_SEEDS={seed} "), "random")?;
            if had_two_primaries(&report) {
                // A plan may tolerate that, where the promise has a limit. These runs do not.
                return Err(format!("seed {seed} had two primaries: {report}").into());
            }
            Ok(())
        })
    }

    fn run(&self, plan: &Plan, trace: TraceDetail) -> RunReport {
        let options = RunOptions {
            mutant: self.mutant,
            trace,
            world: world_of(plan),
            ..RunOptions::default()
        };
        run_in_thread(sim::world::run, plan, &options)
    }

    /// A failure says what was violated first, and how to see the same run again. `variables` and
    /// `test` select that run.
    fn judge(&self, plan: &Plan, report: &RunReport, variables: &str, test: &str) -> Outcome {
        let Some(violation) = report.violations.first() else { return Ok(()) };
        lock(&self.totals).failed += 1;
        if self.shows_traces {
            println!("{}", self.run(plan, TraceDetail::Brief));
        }
        let mutant = self.mutant.map(|mutant| format!("SIM_MUTANT={} ", mutant_name(mutant)));
        Err(Failed::from(format!(
            "seed {}: {violation}\nreplay: {}{variables}{REPLAY} {test} --nocapture",
            plan.seed,
            mutant.unwrap_or_default()
        )))
    }
}

fn had_two_primaries(report: &RunReport) -> bool {
    let mut violated = report.violations.iter().map(|violation| violation.invariant.as_str());
    violated.any(|it| it == "I1" || it == "I2") || !report.overlap.is_zero()
}

impl Totals {
    fn add_random(&mut self, plan: &Plan, report: &RunReport) {
        self.random += 1;
        self.faults += plan.events.len();
        self.simulated += report.virtual_time;
        self.with_lasting_faults += u64::from(plan.core.is_some());
        self.with_failover += u64::from(report.failovers > 0);
        self.with_two_primaries += u64::from(had_two_primaries(report));
    }

    fn line(&self) -> String {
        let Self { scenarios, random, faults, with_failover, with_two_primaries, .. } = self;
        let runs = format!("{scenarios} scenarios and {random} random scenarios");
        let runs = format!("{runs}, {} failed.", self.failed);
        if *random == 0 {
            return runs;
        }
        let hours = self.simulated.as_secs_f64() / 3_600.0;
        format!(
            "{runs} These had {faults} faults in {hours:.1} simulated hours, {with_failover} \
             with a failover, {} with lasting faults, {with_two_primaries} with two primaries.",
            self.with_lasting_faults
        )
    }
}
