//! Seeded random runs on real servers (`docs/explore.md`).
//!
//! The simulator cannot find what its model of PostgreSQL lacks. So a seed draws a layout, a mode,
//! one to three actions and a fault of the primary, and a real cluster has to keep seven rules.
//!
//! Reading order: `action` (what can happen), `plan` (what happens in one run), `run`
//! (the run), `record` (what was observed), `rules` (R1 to R7). This file runs many plans, and
//! reports how each one ended.

pub mod action;
pub mod plan;
pub mod record;
pub mod rules;
mod run;
pub mod status;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use serde_json::{Value, json};
use sim::tools::run_parallel;

use crate::requirements;
use crate::runs::{FAILURES, catch_panic};

pub use action::Catalog;
pub use plan::Exploration;
use record::Record;
use rules::BrokenRule;

/// The folder with the actions of this repository.
pub const ACTIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/actions");

/// What a run leaves behind.
#[derive(Debug, Default)]
pub struct Observed {
    /// What the rules judge.
    pub record: Record,
    /// Why the run proves nothing, if the lab or a script did not work.
    pub trouble: Option<String>,
    /// The drawn actions that an earlier action had made impossible.
    pub impossible: Vec<String>,
    /// The logs: name and content.
    pub logs: Vec<(String, Vec<u8>)>,
}

/// How a run ended.
#[derive(Debug, PartialEq, Eq)]
enum Ending {
    Clean,
    Failed(Vec<BrokenRule>),
    /// The lab did not work, so the run says nothing about the product.
    Broken(String),
    /// This machine cannot run the plan.
    Skipped(String),
}

/// A plan and how its run ended.
#[derive(Debug)]
pub struct ExploredRun {
    plan: Exploration,
    observed: Observed,
    ending: Ending,
    took: Duration,
    /// The file that replays it, in the folder with its logs; `None` if nothing was saved.
    saved: Option<io::Result<PathBuf>>,
}

/// Runs all plans with this program of a node, `jobs` at the same time, and calls `each` whenever
/// one has ended.
pub fn run_all(
    plans: impl Iterator<Item = Exploration> + Send,
    jobs: usize,
    catalog: &Catalog,
    program: &Path,
    mut each: impl FnMut(ExploredRun),
) {
    let work = |(number, plan)| run_one(plan, number, catalog, program);
    run_parallel(jobs, (0..).zip(plans), work, |run| {
        each(run);
        true
    });
}

fn run_one(plan: Exploration, number: u32, catalog: &Catalog, program: &Path) -> ExploredRun {
    let began = Instant::now();
    let needs_disks = plan.everything(catalog).any(action::Action::needs_disks);
    let (ending, observed) = match needs_disks.then(requirements::missing_for_disks).flatten() {
        Some(why) => (Ending::Skipped(why), Observed::default()),
        None => match catch_panic(|| run::explore(&plan, catalog, number, program)) {
            Ok(observed) => (Ending::of(&observed), observed),
            Err(error) => (Ending::Broken(error.to_string()), Observed::default()),
        },
    };
    ExploredRun { plan, observed, ending, took: began.elapsed(), saved: None }
}

impl Ending {
    fn of(observed: &Observed) -> Self {
        let broken = rules::judge(&observed.record);
        let trouble = observed.trouble.clone();
        match trouble.or_else(|| rules::spoilt_by_busy_machine(&observed.record)) {
            // No trouble of the lab excuses two primaries or a lost row.
            Some(why) if broken.iter().all(|it| it.rule != "R3") => Self::Broken(why),
            Some(_) | None if broken.is_empty() => Self::Clean,
            Some(_) | None => Self::Failed(broken),
        }
    }
}

impl ExploredRun {
    /// Whether the run broke a rule, or could not be made.
    #[must_use]
    pub fn failed(&self) -> bool {
        matches!(self.ending, Ending::Failed(_) | Ending::Broken(_))
    }

    /// Saves the plan, the result and the logs.
    pub fn save(&mut self) {
        let folder = Path::new(FAILURES).join(&self.plan.name);
        let save = || {
            let _ = fs::remove_dir_all(&folder);
            fs::create_dir_all(&folder)?;
            fs::write(folder.join("result"), format!("{self}\n"))?;
            for (name, log) in &self.observed.logs {
                fs::write(folder.join(name), log)?;
            }
            let file = folder.join(format!("{}.toml", self.plan.name));
            fs::write(&file, self.plan.to_toml()).map(|()| file)
        };
        self.saved = Some(save());
    }

    fn outages(&self) -> impl Iterator<Item = f64> {
        let record = &self.observed.record;
        record.rounds.iter().map(|round| record.outage(round).length().as_secs_f64())
    }

    /// The result as JSON.
    #[must_use]
    pub fn object(&self) -> Value {
        let record = &self.observed.record;
        let promises = record.rounds.iter().map(|round| round.promise.writes_go_on);
        let mut object = json!({
            "name": self.plan.name,
            "plan": self.plan,
            "seconds": self.took.as_secs_f64(),
            "clean": self.ending == Ending::Clean,
            "promised": promises.collect::<Vec<_>>(),
            "outages": self.outages().collect::<Vec<_>>(),
            "rewinds": record.rewinds,
            "base_backups": record.base_backups,
            "commands": record.commands,
            "impossible": self.observed.impossible,
        });
        match &self.ending {
            Ending::Clean => {}
            Ending::Failed(broken) => object["violations"] = json!(broken),
            Ending::Broken(why) => object["broken"] = json!(why),
            Ending::Skipped(why) => object["skipped"] = json!(why),
        }
        if let Some(Ok(file)) = &self.saved {
            object["kept"] = json!(file);
        }
        object
    }
}

impl fmt::Display for ExploredRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, mut lines) = match &self.ending {
            Ending::Clean => ("ok", Vec::new()),
            Ending::Failed(broken) => ("FAILED", broken.iter().map(ToString::to_string).collect()),
            Ending::Broken(why) => ("BROKEN", vec![format!("the run proves nothing: {why}")]),
            Ending::Skipped(why) => return write!(f, "skipped   {}  {why}", self.plan.name),
        };
        let Observed { record, impossible, .. } = &self.observed;
        let is_honest_no = record.rounds.iter().any(|round| !round.promise.writes_go_on);
        write!(
            f,
            "{word:<9} {}  {:.1}s  {}; outage {:.1}s{}, {} rewinds, {} base backups",
            self.plan.name,
            self.took.as_secs_f64(),
            self.plan,
            self.outages().fold(0.0, f64::max),
            if is_honest_no { " (status had warned)" } else { "" },
            record.rewinds,
            record.base_backups
        )?;
        lines.extend(impossible.iter().map(|name| format!("{name} was not possible")));
        lines.extend(record.commands.iter().map(|command| format!("ran `{command}`")));
        lines.extend(self.saved.iter().map(|saved| match saved {
            Ok(file) => format!("again: chaos explore {} (the logs are beside it)", file.display()),
            Err(error) => format!("cannot save its logs: {error}"),
        }));
        lines.iter().try_for_each(|line| write!(f, "\n          {line}"))
    }
}

/// How many runs ended in which way.
#[derive(Debug, Default)]
pub struct Counts {
    /// Runs that kept all rules.
    pub ok: u64,
    /// Runs that broke a rule.
    pub failed: u64,
    /// Runs in which the lab did not work.
    pub broken: u64,
    skipped: u64,
    by_rule: BTreeMap<&'static str, u64>,
    faults: usize,
    needless_base_backups: u64,
}

impl Counts {
    /// Counts a run.
    pub fn add(&mut self, run: &ExploredRun) {
        let record = &run.observed.record;
        self.faults += record.rounds.len();
        if !record.may_take_base_backup {
            self.needless_base_backups += record.base_backups;
        }
        match &run.ending {
            Ending::Clean => self.ok += 1,
            Ending::Broken(_) => self.broken += 1,
            Ending::Skipped(_) => self.skipped += 1,
            Ending::Failed(broken) => {
                self.failed += 1;
                broken.iter().for_each(|it| *self.by_rule.entry(it.rule).or_default() += 1);
            }
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ok, failed, broken, skipped, by_rule, faults, needless_base_backups } = self;
        write!(f, "{} runs: {ok} ok, {failed} failed", ok + failed + broken + skipped)?;
        let rules: Vec<String> = by_rule.iter().map(|(rule, n)| format!("{rule}: {n}")).collect();
        if !rules.is_empty() {
            write!(f, " ({})", rules.join(", "))?;
        }
        write!(
            f,
            ", {broken} broken, {skipped} skipped; {faults} faults of a primary, \
             {needless_base_backups} needless base backups"
        )
    }
}
