//! Runs a simulator scenario on a real cluster. The plan's faults are injected while clients are
//! writing, and are cleared afterward. Once the cluster has recovered, the rows are counted and
//! the simulator's oracle checks the run.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use sim::invariants::{CoreProgress, Progress};
use sim::limits::Limits;
use sim::nemesis::{self, FaultInjector};
use sim::report::{CLUSTER_NOT_READY, Measured, Violation};
use sim::scenario::{Answer, ClusterRequest, Fault, Plan, PlanEvent, Process};
use sim::streams::lock;
use tokio::time::sleep;

use crate::cluster_under_test::{ClusterKind, LogDetail};
use crate::runner::{Ending, Experiment, Report};
use crate::topology::needs_disks;
use crate::unsupported::unsupported;
use crate::world::clients::Purpose;
use crate::world::monitor::ReplayTarget;
use crate::world::{self, LABORATORY, POLL_INTERVAL, RECOVERY_LIMIT, World, WorldOptions};
use crate::{requirements, slack, verdict};

/// How long the cluster keeps running after it has recovered, before the rows are counted.
const EPILOGUE: Duration = Duration::from_secs(1);
/// How long a cluster has to be healthy after the last fault for its scenario to end early. This is
/// longer than a lease, so a failover that the fault has caused will have begun.
const HEALTHY_FOR: Duration = Duration::from_secs(3);

impl Experiment for Plan {
    /// With its seed if it has one, because all plans of a profile have the same name.
    fn name(&self) -> String {
        if self.seed == 0 { self.name.clone() } else { format!("{}-{}", self.name, self.seed) }
    }

    fn describe(&self) -> Value {
        json!({ "name": self.name, "seed": self.seed, "claim": self.claim })
    }

    fn replay(&self) -> Option<(&'static str, String)> {
        Some(("run", self.to_toml()))
    }

    fn run(&self, node: &Path, keep: bool) -> io::Result<Report> {
        let impossible = unsupported(self).map(str::to_owned);
        if let Some(why) = impossible.or_else(|| requirements::missing_for_plan(self)) {
            return Ok(Ending::Skipped(why).into());
        }
        let kind = ClusterKind::PgReplica(node.to_owned(), LogDetail::EveryRaftEntry);
        let options = WorldOptions { keep, has_disks: needs_disks(self), ..Default::default() };
        world::run(self.clone(), kind, options, run_plan)
    }
}

async fn run_plan(world: &Arc<World>) -> io::Result<Report> {
    let mut plan = slack::added_to(&world.plan);
    world.start_hosts()?;
    let ready = world.wait_until_ready().await;
    let (began, repairs) = (world.begin(), world.repairs_since((0, 0)));
    world.evidence.lock().faults_over = began + world.plan.duration;
    let mut measured = Measured { first_primary: world.primary(), ..Measured::default() };
    if let Err(why) = ready {
        world.report_violation("I9", format!("{CLUSTER_NOT_READY}: {why}"));
    } else {
        world.start_clients(Purpose::Check);
        nemesis::run_until(&plan, began, &**world, end_of_faults(world, began)).await;
        measured.healed = world.now() - began;
        if world.plan.core.is_none() {
            measured.healed = measured.healed.min(world.plan.duration);
        }
        world.evidence.lock().faults_over = began + measured.healed;
        recover(world).await;
    }
    measured.ended = world.stop_writing().saturating_sub(began);
    let mut violations = verdict::judge(world, world.final_rows().await, &mut measured).await;
    (measured.rewinds, measured.base_backups) = world.repairs_since(repairs);
    measured.wrong_answers = lock(&world.requests).unexpected.clone();
    let cut_off = world.evidence.lock().cut_off.clone();
    world.workload.history(|history| measured.hear(history, &cut_off, began));
    // If the lab failed, the measured values say nothing.
    if violations.iter().all(|violation| violation.invariant != LABORATORY) {
        plan.duration = world.evidence.lock().faults_over - began;
        violations = measured.judge(&plan, violations);
    }
    Ok(report(world, &measured, &violations))
}

/// Waits after the plan's last step: until its duration is over, or until the cluster has healed.
///
/// A plan runs for its full duration if it has no fault or a fault without an end, because it then
/// makes a claim about what does *not* happen in that time. A plan with a core runs longer still.
async fn end_of_faults(world: &World, began: Duration) {
    let end = began + world.plan.duration;
    if world.plan.core.is_some() {
        FaultInjector::sleep_until(world, end).await;
        return outlast_faults(world).await;
    }
    let events = &world.plan.events;
    if events.is_empty() || !events.iter().all(has_an_end) {
        return FaultInjector::sleep_until(world, end).await;
    }
    world.apply_cuts();
    let mut target = ReplayTarget::default();
    let mut last_unhealthy = world.now();
    while world.now() < end.min(last_unhealthy + HEALTHY_FOR) {
        sleep(POLL_INTERVAL).await;
        if lock(&world.requests).pending > 0 || world.recovery_blocker(&mut target).is_some() {
            last_unhealthy = world.now();
        }
    }
}

/// I13: waits, with the faults outside the core in place, until every client has kept committing.
async fn outlast_faults(world: &World) {
    // Only the check of failovers needs the core's members, and only the simulator runs it.
    let mut check = CoreProgress::new(BTreeSet::new(), Limits::of(&world.plan));
    let since = world.now();
    loop {
        sleep(POLL_INTERVAL).await;
        let commits = world.workload.last_commits(&world.plan.workload);
        match check.check_clients(world.now(), since, &commits) {
            Progress::Undecided => {}
            Progress::Steady => return,
            Progress::Overdue(what) => return world.report_violation("I13", what),
        }
    }
}

fn has_an_end(event: &PlanEvent) -> bool {
    let is_momentary = matches!(
        event.fault,
        Fault::Request { .. } | Fault::Crash { process: Process::Postgres, .. }
    );
    is_momentary || event.lasts.is_some()
}

async fn recover(world: &World) {
    world.wait_for_requests().await;
    if world.view().paused {
        // The request that began the pause arrived after the one that ended it.
        world.request(ClusterRequest::Resume, Answer::Any, 1, None);
        world.wait_for_requests().await;
    }
    if let Some(blocker) = world.wait_for_recovery(RECOVERY_LIMIT).await {
        let within = RECOVERY_LIMIT.as_secs();
        world.report_violation("I9", format!("{within} s after the faults ended, {blocker}"));
    } else {
        world.evidence.lock().recovered = true;
    }
    let faults_over = world.evidence.lock().faults_over;
    let limit = faults_over + world.plan.expect.writable_after.unwrap_or_default();
    world.wait_until(limit, || world.workload.acknowledged_since(faults_over)).await;
    sleep(EPILOGUE).await;
}

fn report(world: &World, measured: &Measured, violations: &[Violation]) -> Report {
    let Measured { acknowledged, lost, failovers, rewinds, base_backups, .. } = measured;
    let mut logs = world.logs(world.all_hosts());
    let (evidence, requests) = (world.evidence.lock().clone(), lock(&world.requests).lines.clone());
    let history = world.workload.history(|history| evidence.lines(history));
    logs.push(("history.jsonl".into(), history.into_bytes()));
    let outages: Vec<Duration> = measured.outages(&world.plan).iter().map(|it| it.lasted).collect();
    // This leaves out how long clients wait for a dead host.
    let servers_outage = evidence.longest_time_without_ack();
    Report {
        ending: if violations.is_empty() { Ending::Clean } else { Ending::Failed },
        summary: format!(
            "{acknowledged} rows, {lost} lost, {failovers} failovers, {rewinds} rewinds, \
             {base_backups} base backups, outage {:.2}s (servers {:.2}s)",
            outages.iter().max().map_or(0.0, Duration::as_secs_f64),
            servers_outage.as_secs_f64()
        ),
        details: violations.iter().map(ToString::to_string).collect(),
        values: json!({ "report": {
            "violations": violations, "outages": outages, "servers_outage": servers_outage,
            "acknowledged": acknowledged, "overlap": measured.overlap, "late": measured.late,
            "lost": lost, "failovers": failovers, "rewinds": rewinds, "clones": base_backups,
            "primary": measured.last_primary.map(|node| node.0), "requests": requests,
        }}),
        counts: Vec::new(),
        logs,
    }
}
