//! Seeded random runs on real servers (`docs/internals/real-servers.md`).
//!
//! The simulator cannot find bugs that depend on behavior missing from its PostgreSQL model. To
//! cover that gap, each seed selects a layout, a mode, a blip, one to three actions and a primary
//! failure. A real cluster is then checked against the rules in `rules`.
//!
//! Reading order: `action` and `blip` (what can happen), `plan` (what happens in one run), `run`
//! (the run), `record` (what was observed), `rules` (the checks). This file turns a plan into an
//! experiment and reports the outcome.

pub mod action;
pub mod blip;
pub mod plan;
pub mod record;
pub mod rules;
mod run;
pub mod status;

use std::io;
use std::path::Path;

use serde_json::{Value, json};

use crate::cluster_under_test::{ClusterKind, LogDetail};
use crate::requirements;
use crate::runner::{Ending, Experiment, Report};
use crate::world::{self, WorldOptions};

pub use action::Catalog;
pub use plan::Exploration;
use record::Record;
use run::Explorer;

/// The directory with the actions of this repository.
pub const ACTIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/actions");

/// A plan, with the actions that it names.
#[derive(Debug)]
pub struct PlannedRun<'a> {
    pub plan: Exploration,
    pub catalog: &'a Catalog,
}

impl Experiment for PlannedRun<'_> {
    fn name(&self) -> String {
        self.plan.name.clone()
    }

    fn describe(&self) -> Value {
        json!({ "name": self.plan.name, "plan": self.plan })
    }

    fn replay(&self) -> Option<(&'static str, String)> {
        Some(("explore", self.plan.to_toml()))
    }

    fn run(&self, node: &Path, _keep: bool) -> io::Result<Report> {
        let has_disks = self.plan.everything(self.catalog).any(action::Action::needs_disks);
        if let Some(why) = has_disks.then(requirements::missing_for_disks).flatten() {
            return Ok(Ending::Skipped(why).into());
        }
        let kind = ClusterKind::PgReplica(node.to_owned(), LogDetail::EveryRaftEntry);
        let options = WorldOptions { in_memory: true, has_disks, ..Default::default() };
        world::run(self.plan.cluster(), kind, options, async |world| {
            let (record, logs) = Explorer::new(world, self, node).observe().await;
            Ok(Report { logs, ..report(&self.plan, &record) })
        })
    }
}

fn report(plan: &Exploration, record: &Record) -> Report {
    let Record { rounds, rewinds, base_backups, commands, impossible, .. } = record;
    let mut broken = rules::judge(record);
    // Trouble with the lab does not excuse two primaries or a lost row.
    let is_excusable = broken.iter().all(|it| !["R3", "R11"].contains(&it.rule));
    let ending = match record.trouble.clone().or_else(|| rules::spoiled_by_busy_machine(record)) {
        Some(why) if is_excusable => Ending::Broken(why),
        Some(_) | None if broken.is_empty() => Ending::Clean,
        Some(_) | None => Ending::Failed,
    };
    broken.retain(|_| ending == Ending::Failed);
    let promised: Vec<bool> = rounds.iter().map(|round| round.promise.writes_continue).collect();
    let outages: Vec<f64> =
        rounds.iter().map(|it| record.outage(it).length().as_secs_f64()).collect();
    let summary = format!(
        "{plan}; outage {:.1}s{}, {rewinds} rewinds, {base_backups} base backups",
        outages.iter().copied().fold(0.0, f64::max),
        if promised.contains(&false) { " (status had warned)" } else { "" },
    );
    let details = (broken.iter().map(ToString::to_string))
        .chain(impossible.iter().map(|name| format!("{name} was not possible")))
        .chain(commands.iter().map(|command| format!("ran `{command}`")));
    let mut counts: Vec<_> = broken.iter().map(|it| (format!("broke {}", it.rule), 1)).collect();
    counts.push(("blips".into(), record.blip.is_some().into()));
    counts.push(("faults of a primary".into(), rounds.len() as u64));
    counts.push(("needless base backups".into(), record.needless_base_backups()));
    if let Some(history) = &record.transactions {
        counts.push(("committed transactions".into(), history.committed()));
        counts.push(("transactions that lost their server".into(), history.interrupted()));
    }
    let values = json!({
        "violations": broken, "promised": promised, "outages": outages, "rewinds": rewinds,
        "base_backups": base_backups, "commands": commands, "impossible": impossible,
    });
    Report { ending, summary, details: details.collect(), values, counts, logs: Vec::new() }
}
