//! A benchmark trial, which runs a single-fault scenario and produces measurements rather than a
//! verdict. The fault is cleared as soon as another server accepts writes, and the rows are counted
//! once the cluster has recovered.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use sim::nemesis;
use sim::report::CLUSTER_NOT_READY;
use sim::scenario::{Plan, PlanEvent, Process};
use sim::streams::lock;
use tokio::time::sleep;

use super::figures::{self, Measurements};
use super::{Incident, Manager, Replication, Trial, name};
use crate::cluster_under_test::node::raft_history;
use crate::cluster_under_test::{
    ClusterKind, FASTEST_FAILOVER_TIMEOUT_MS, LogDetail, PatroniTiming,
};
use crate::runner::{Ending, Experiment, Report};
use crate::world::clients::Purpose;
use crate::world::host::{Host, resource_use_of};
use crate::world::{self, World, WorldOptions};

const HOSTS: u32 = 3;
/// How long the fault lasts after the failover if its result is not known earlier: two servers
/// may go on acknowledging for as long as the fault lasts.
const AFTERMATH: Duration = Duration::from_secs(5);
/// How long the fault lasts at most.
const HOLD_LIMIT: Duration = Duration::from_secs(90);
/// How long the cluster may take to recover completely.
const WHOLE_LIMIT: Duration = Duration::from_secs(120);
/// How long an idle cluster may finish the work of its start.
const IDLE_SETTLING: Duration = Duration::from_secs(5);
/// How long an idle cluster is measured after it has settled.
const IDLE: Duration = Duration::from_secs(30);

/// A trial, with Patroni's program.
#[derive(Debug)]
pub struct TrialRun<'a> {
    pub trial: Trial,
    pub patroni: &'a Path,
}

impl Experiment for TrialRun<'_> {
    fn name(&self) -> String {
        let Trial { runner, replication, fault, run } = self.trial;
        format!("{}-{}-{}-{run}", name(runner), name(replication), name(fault))
    }

    fn describe(&self) -> Value {
        json!(self.trial)
    }

    /// The same command repeats every trial that has no result.
    fn replay(&self) -> Option<(&'static str, String)> {
        None
    }

    fn run(&self, node: &Path, keep: bool) -> io::Result<Report> {
        let patroni = |timing| ClusterKind::Patroni(self.patroni.to_owned(), timing);
        let kind = match self.trial.runner {
            Manager::PgReplica | Manager::PgReplicaFastest => {
                ClusterKind::PgReplica(node.to_owned(), LogDetail::Normal)
            }
            Manager::PatroniFastest => patroni(PatroniTiming::FASTEST),
            Manager::Patroni => patroni(PatroniTiming::DEFAULT),
        };
        let crashed_hosts_answer = self.trial.fault == Incident::AllKilled;
        let options = WorldOptions { keep, crashed_hosts_answer, ..Default::default() };
        world::run(self.trial.plan(), kind, options, async |world| {
            world.start_hosts()?;
            let report = match self.trial.measure(world).await {
                Ok(measured) => Report {
                    summary: summary(&measured),
                    values: json!(measured),
                    ..Report::default()
                },
                Err(why) => Ending::Broken(why).into(),
            };
            Ok(Report { logs: world.logs(world.all_hosts()), ..report })
        })
    }
}

impl Trial {
    /// Three hosts, four clients, and the fault.
    pub(super) fn plan(self) -> Plan {
        let event =
            self.fault.fault().map(|fault| PlanEvent { at: self.warm_up(), fault, lasts: None });
        let is_pair = self.replication == Replication::Pair;
        let witnesses = u32::from(is_pair);
        let mode = self.replication.mode();
        let mut cluster = world::plan_without_events(HOSTS - witnesses, witnesses, mode, 4);
        cluster.cluster.allow_single_copy = is_pair;
        if self.runner == Manager::PgReplicaFastest {
            cluster.cluster.timing.failover_timeout_ms = FASTEST_FAILOVER_TIMEOUT_MS;
        }
        Plan { seed: self.run.into(), events: event.into_iter().collect(), ..cluster }
    }

    async fn measure(self, world: &World) -> Result<Measurements, String> {
        world.wait_until_ready().await.map_err(|why| format!("{CLUSTER_NOT_READY}: {why}"))?;
        let began = world.begin();
        let measured = if self.fault == Incident::Idle {
            idle(world).await
        } else {
            self.fail_over(world, began).await
        };
        let failure = world.evidence.lock().violations.first().map(|it| it.what.clone());
        failure.or(lock(&world.requests).unexpected.pop()).map_or(measured, Err)
    }

    async fn fail_over(self, world: &World, began: Duration) -> Result<Measurements, String> {
        world.start_clients(Purpose::Measure);
        let mut healed = began;
        let end = async {
            world.apply_cuts();
            self.wait_for_failover(world).await;
            healed = world.now();
        };
        nemesis::run_until(&world.plan, began, world, end).await;
        // The consequences of healing the fault belong to the trial as well. A cluster that has not
        // recovered in time is still counted, and marked.
        let whole = world.wait_for_recovery(WHOLE_LIMIT).await.is_none();
        world.wait_for_requests().await;
        let counted_at = world.stop_writing();
        let last = world.primary().ok_or("there is no primary in the end")?;
        let counting = world.rows_of(last).await;
        let rows = counting.map_err(|why| format!("cannot count the rows of {last}: {why}"))?;
        let rows = rows.into_iter().map(|(row, _)| row).collect();
        let [(node_mb, _), (needed_mb, _)] = resource_use(world);
        let (hosts, evidence) = (world.all_hosts(), world.evidence.lock().clone());
        world.kill_hosts(&hosts);
        let (acks, fault_at) = (&evidence.acks, evidence.last_fault_at);
        let mut measured = figures::of_clients(acks, &rows, [fault_at, healed, counted_at]);
        if self.runner.is_pg_replica() {
            let (cluster, start) = (&*world.cluster, world.wall_at_start());
            let history = raft_history::read(cluster, &hosts, &BTreeSet::new(), start).await?;
            measured.phases = figures::phases(&history.entries, acks, fault_at);
        }
        Ok(Measurements { whole, node_mb, needed_mb, ..measured })
    }

    /// Keeps the fault until another server has acknowledged a write, and the result is known. The
    /// same server counts too, if the fault allows it to recover.
    async fn wait_for_failover(self, world: &World) {
        let in_place = matches!(
            self.fault,
            Incident::PostgresKilled | Incident::PostgresFrozen | Incident::StandbyLost
        );
        let Some(hit) = world.primary() else { return };
        let fault_at = world.evidence.lock().last_fault_at;
        let serves = || figures::serves_again(&world.evidence.lock().acks, hit, fault_at, in_place);
        if world.wait_until(fault_at + HOLD_LIMIT, serves).await {
            let taken_over = world.now();
            let is_settled = || figures::is_settled(&world.evidence.lock().acks, taken_over);
            world.wait_until(taken_over + AFTERMATH, is_settled).await;
        }
    }
}

async fn idle(world: &World) -> Result<Measurements, String> {
    world.stop_monitoring();
    sleep(IDLE_SETTLING).await;
    let [(_, node_before), (_, needed_before)] = resource_use(world);
    sleep(IDLE).await;
    let [(node_mb, node_after), (needed_mb, needed_after)] = resource_use(world);
    let share = |before, after: Duration| {
        let used =
            after.checked_sub(before).ok_or("a node was restarted while the cluster was idle");
        used.map(|used| Some(used.div_duration_f64(IDLE) * 100.0))
    };
    let (node_cpu, needed_cpu) =
        (share(node_before, node_after)?, share(needed_before, needed_after)?);
    Ok(Measurements { node_mb, node_cpu, needed_mb, needed_cpu, whole: true, ..Default::default() })
}

/// The megabytes of memory and the processor time per host: of node and guard, and of the node's
/// other services.
fn resource_use(world: &World) -> [(f64, Duration); 2] {
    let processes: Vec<_> = world.hosts.lock().values().flat_map(Host::processes).collect();
    [&[Some(Process::Node), Some(Process::Guard)][..], &[None]].map(|kinds| {
        let chosen = processes.iter().filter(|(_, kind)| kinds.contains(kind));
        let uses: Vec<_> = chosen.filter_map(|(pid, _)| resource_use_of(*pid)).collect();
        let bytes = uses.iter().map(|it| it.resident_bytes).sum::<u64>() / u64::from(HOSTS);
        let cpu_time = uses.iter().map(|it| it.cpu_time).sum::<Duration>() / HOSTS;
        ((bytes as f64 / 1e5).round() / 10.0, cpu_time)
    })
}

fn summary(Measurements { outage, overlap, lost, acknowledged, .. }: &Measurements) -> String {
    format!("outage {outage:>6.2}s  overlap {overlap:>6.2}s  lost {lost:>4} of {acknowledged}")
}
