//! Runs many plans, some at the same time, each in its own lab, and keeps the logs of those that
//! fail.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use serde_json::{Value, json};
use sim::report::{Violation, panic_message};
use sim::scenario::Plan;
use sim::tools::run_parallel;

use crate::requirements;
use crate::unsupported::unsupported;
use crate::world::{self, Options, Outcome};

/// The folder for the logs of failed runs.
pub(crate) const FAILURES: &str = "target/chaos-failures";

/// How the run of a plan ended.
#[derive(Debug)]
pub enum Verdict {
    /// It was run.
    Ran(Box<Outcome>),
    /// It cannot be run here.
    Skipped(String),
    /// The lab could not be built.
    Broken(String),
}

/// A plan and how its run ended.
#[derive(Debug)]
pub struct Run {
    /// The plan.
    pub plan: Plan,
    /// How the run ended.
    pub verdict: Verdict,
    /// How long the run took.
    pub took: Duration,
}

/// Runs all plans, `jobs` at the same time, and calls `each` whenever one has ended.
pub fn all(plans: Vec<Plan>, jobs: usize, options: &Options, mut each: impl FnMut(&Run)) {
    let numbered = (0..).zip(plans);
    let work = |(number, plan)| one(plan, number, options);
    run_parallel(jobs, numbered, work, |run| {
        each(&run);
        true
    });
}

fn one(plan: Plan, number: u32, options: &Options) -> Run {
    let began = Instant::now();
    let verdict = match reason_to_skip(&plan) {
        Some(why) => Verdict::Skipped(why),
        None => match catch_panic(|| world::run(&plan, number, options)) {
            Ok(outcome) => Verdict::Ran(Box::new(outcome)),
            Err(error) => Verdict::Broken(error.to_string()),
        },
    };
    Run { plan, verdict, took: began.elapsed() }
}

/// Why this plan cannot be run here: on no machine, or not on this one.
fn reason_to_skip(plan: &Plan) -> Option<String> {
    unsupported(plan).map(str::to_owned).or_else(|| requirements::missing_for_plan(plan))
}

/// Turns a panic into an error, so that the other runs continue.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        Err(io::Error::other(format!("panicked: {}", panic_message(&*panic))))
    })
}

impl Run {
    /// Whether the run found a violation, or could not be made.
    #[must_use]
    pub fn failed(&self) -> bool {
        match &self.verdict {
            Verdict::Ran(outcome) => !outcome.violations.is_empty(),
            Verdict::Skipped(_) => false,
            Verdict::Broken(_) => true,
        }
    }

    /// The plan's name, with its seed if it has one, because all plans of a profile have the same
    /// name.
    fn display_name(&self) -> String {
        let Plan { name, seed, .. } = &self.plan;
        if *seed == 0 { name.clone() } else { format!("{name}-{seed}") }
    }

    /// The result as one line of text.
    #[must_use]
    pub fn line(&self) -> String {
        let name = self.display_name();
        let took = self.took.as_secs_f64();
        match &self.verdict {
            Verdict::Skipped(why) => format!("skipped   {name:<50} {why}"),
            Verdict::Broken(why) => format!("BROKEN    {name:<50} {took:>5.1}s  {why}"),
            Verdict::Ran(outcome) => {
                let status = if self.failed() { "FAILED" } else { "ok" };
                let longest = outcome.outages.iter().max().copied().unwrap_or_default();
                let measured = &outcome.measured;
                format!(
                    "{status:<9} {name:<50} {took:>5.1}s  {} rows, {} lost, {} failovers, \
                     {} rewinds, {} base backups, outage {:.2}s (servers {:.2}s)",
                    measured.acknowledged,
                    measured.lost,
                    measured.failovers,
                    measured.rewinds,
                    measured.base_backups,
                    longest.as_secs_f64(),
                    outcome.servers_outage.as_secs_f64()
                )
            }
        }
    }

    /// The result as JSON.
    #[must_use]
    pub fn object(&self) -> Value {
        let mut object = json!({
            "name": self.plan.name,
            "seed": self.plan.seed,
            "claim": self.plan.claim,
            "seconds": self.took.as_secs_f64(),
        });
        match &self.verdict {
            Verdict::Skipped(why) => object["skipped"] = why.as_str().into(),
            Verdict::Broken(why) => object["broken"] = why.as_str().into(),
            Verdict::Ran(outcome) => {
                let measured = &outcome.measured;
                object["clean"] = outcome.violations.is_empty().into();
                object["report"] = json!({
                    "violations": outcome.violations,
                    "outages": outcome.outages,
                    "servers_outage": outcome.servers_outage,
                    "acknowledged": measured.acknowledged,
                    "overlap": measured.overlap,
                    "late": measured.late,
                    "lost": measured.lost,
                    "failovers": measured.failovers,
                    "rewinds": measured.rewinds,
                    "clones": measured.base_backups,
                    "primary": measured.last_primary.map(|node| node.0),
                    "orders": outcome.orders,
                });
            }
        }
        object
    }

    /// The violations, as sentences.
    #[must_use]
    pub fn violations(&self) -> &[Violation] {
        match &self.verdict {
            Verdict::Ran(outcome) => &outcome.violations,
            Verdict::Skipped(_) | Verdict::Broken(_) => &[],
        }
    }

    /// Saves the logs and the history of a failed run, or the reason why there are none. Returns
    /// the folder.
    pub fn keep(&self) -> std::io::Result<Option<PathBuf>> {
        if matches!(self.verdict, Verdict::Skipped(_)) {
            return Ok(None);
        }
        let folder = Path::new(FAILURES).join(self.display_name());
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("plan.toml"), self.plan.to_toml())?;
        if let Verdict::Broken(why) = &self.verdict {
            fs::write(folder.join("broken"), format!("{why}\n"))?;
        }
        let Verdict::Ran(outcome) = &self.verdict else { return Ok(Some(folder)) };
        fs::write(folder.join("history.jsonl"), outcome.history.join("\n") + "\n")?;
        let violations: Vec<String> = outcome.violations.iter().map(ToString::to_string).collect();
        fs::write(folder.join("violations"), violations.join("\n") + "\n")?;
        for (name, log) in &outcome.logs {
            fs::write(folder.join(name), log)?;
        }
        Ok(Some(folder))
    }
}

#[cfg(test)]
mod tests {
    use sim::scenario::read_file;

    use super::*;

    /// Otherwise the gate's step would pass with one run scenario and all others skipped.
    #[test]
    fn every_scenario_of_the_gate_can_be_run() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let gate = fs::read_to_string(root.join("ci/check")).expect("the gate");
        let chosen = gate.split_once("chosen=(").and_then(|(_, rest)| rest.split_once(')'));
        let names: Vec<&str> = chosen.expect("the gate's choice").0.split_whitespace().collect();
        assert_eq!(names.len(), 8);
        for name in names {
            let file = root.join("scenarios").join(name).with_extension("toml");
            let document = read_file(&file.to_string_lossy()).expect(name);
            assert_eq!(unsupported(&document.plan(document.base().seed)), None, "{name}");
        }
    }
}
