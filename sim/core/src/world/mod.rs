//! Runs a cluster with its clients, faults and checks, from one plan and one seed.
//!
//! A run has five phases:
//! 1. The cluster bootstraps, and all members start. With `before_bootstrap`, the run continues
//!    without waiting for this phase.
//! 2. The clients start.
//! 3. The plan's faults are injected. If the plan has a core, the faults outside it stay until the
//!    core has shown that it makes progress (`lasting`).
//! 4. All faults are cleared, and the cluster has to recover (`recovery`).
//! 5. Every acknowledged row is looked up on the primary, and the histories are checked.
//!
//! Nothing here makes decisions for pg_replica, and pg_replica does not know that it is simulated.

mod canary;
mod cluster;
mod copies;
mod event_log;
mod faults;
mod forecast;
mod hostile_clients;
mod http_clients;
mod lasting;
mod log_reader;
mod logged_errors;
mod node;
mod observer;
mod operator;
mod outages;
mod rare_states;
mod recovery;
mod rolling_restart;
mod routers;
mod server_facts;
mod service_log;
mod state_tracker;
mod verdict;

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use pg_replica_protocol::ids::NodeId;

use crate::env::clock::{sleep, sleep_until_true, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::fabric::LeakCheck;
use crate::env::{engine, rt};
use crate::invariants::{Check, WorldView};
use crate::nemesis;
use crate::postgres::FOREIGN_ROW;
use crate::record::facts::Row;
use crate::record::plan_time::PlanTime;
use crate::record::sometimes::RareState;
use crate::record::trace::LineKind;
use crate::report::{
    CLUSTER_NOT_READY, Measured, RunOptions, RunReport, Violation, WorldKind, panic_message,
};
use crate::scenario::Plan;
use crate::streams::lock;
use crate::workload::{
    ClientPlan, Consistency, Ended, History, Workload, check_final_rows, find_anomalies,
};

use canary::process_entropy;
pub use cluster::MemberHost;
use cluster::World;
use forecast::ForecastCheck;
pub use node::{FullNodes, run_with_board, status_board};
use verdict::VerdictCheck;

/// Limit for the bootstrap, until all standbys stream.
const BOOTSTRAP_LIMIT: Duration = Duration::from_secs(60);
/// The interval between two checks of all servers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a plan in the messages world. The caller must provide a thread that runs nothing else.
#[must_use]
pub fn run(plan: &Plan, options: &RunOptions) -> RunReport {
    assert_eq!(options.world, WorldKind::Messages, "the other worlds need `run_with`");
    run_and_check_leaks(None, plan, options).0
}

/// The same in the sockets world or the turmoil world.
#[must_use]
pub fn run_with(nodes: &'static dyn FullNodes, plan: &Plan, options: &RunOptions) -> RunReport {
    run_and_check_leaks(Some(nodes), plan, options).0
}

/// Runs a plan. The second result says whether objects of the run were leaked.
fn run_and_check_leaks(
    full_nodes: Option<&'static dyn FullNodes>,
    plan: &Plan,
    options: &RunOptions,
) -> (RunReport, LeakCheck) {
    rt::unbind_all();
    let errors = logged_errors::ErrorLog::install();
    let runtime = madsim::runtime::Runtime::with_seed_and_config(plan.seed, Default::default());
    let shared_world: Arc<std::sync::Mutex<Option<Arc<World>>>> = Arc::default();
    let ended = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            // All tasks of the run belong to one simulated node, which is killed at the end. A task
            // that was still waiting would otherwise keep the world in memory.
            let runtime_handle = madsim::runtime::Handle::current();
            let run_node = runtime_handle.create_node().name("gallery").build();
            let (seed, kind) = (plan.seed, options.world);
            let joining = plan.joining().map(|(node, _)| node);
            let nodes: BTreeSet<NodeId> = plan.cluster.members().chain(joining).collect();
            let (plan, options, shared_world) = (plan.clone(), *options, Arc::clone(&shared_world));
            let run = async move {
                let world = World::new(full_nodes, &plan, &options);
                *lock(&shared_world) = Some(world.clone());
                let measured = run_phases(&world, options.canary).await;
                world.stop();
                measured
            };
            if kind == WorldKind::Turmoil {
                // Inside of madsim, so that the standard library's random numbers have a seed, too.
                return engine::run_on_turmoil(seed, nodes.into_iter(), run);
            }
            let measured = run_node.spawn(run).await.expect("only the run itself ends its node");
            runtime_handle.kill(run_node.id());
            // The runtime drops killed tasks when it next executes.
            sleep(CHECK_INTERVAL).await;
            measured
        })
    }));
    let world = lock(&shared_world).take();
    if let Some(tcp) = world.as_ref().and_then(|world| world.tcp.as_ref()) {
        // After a panic the run has not done this itself.
        tcp.shut_down();
    }
    let leak_check =
        world.as_ref().map_or_else(LeakCheck::default, |world| world.fabric.leak_check());
    let began = world.as_ref().map_or(Duration::ZERO, |world| *lock(&world.began));
    let end = world.as_ref().map_or(Duration::ZERO, |world| lock(&world.trace).last());
    let logged = errors.take().into_iter().map(|(at, line)| {
        let at = PlanTime::of(at.unwrap_or(end), began);
        let what = format!("an error was logged: {line}");
        Violation { invariant: "log".into(), at, what }
    });
    let logged = logged.collect();
    let report = match (ended, &world) {
        (Ok(measured), Some(world)) => report(world, &measured, logged),
        (ended, world) => report_of_panic(plan, ended.err(), world.as_deref(), logged),
    };
    (report.with_expected_violation(plan), leak_check)
}

async fn run_phases(world: &Arc<World>, canary: bool) -> Measured {
    if canary {
        // An accidental dependency on real time or addresses would change how long a task waits.
        sleep(Duration::from_nanos(process_entropy() % 1_000_000)).await;
    }
    world.start_all_hosts();
    let watcher = engine::spawn(watch(world.clone()));
    let up = world.plan.cluster.before_bootstrap || wait_until_ready(world).await;
    let began = true_now();
    *lock(&world.began) = began;
    let mut measured = Measured { first_primary: world.primary(), ..Measured::default() };
    if !up {
        world.report_violation("I9", CLUSTER_NOT_READY.to_owned());
    }
    world.counters_begin();
    let clients = world.clients.clone();
    if up {
        *lock(&world.forecast) = Some(ForecastCheck::new(&world.plan, began));
        *lock(&world.verdict) = Some(VerdictCheck::new(world.rules, &world.limits));
        start_clients(world, &clients);
        if world.has_http() {
            drop(engine::spawn(world.clone().run_load_balancer()));
        }
        let end = async {
            sleep_until_true(began + world.plan.duration).await;
            world.outlast_faults().await;
        };
        nemesis::run_until(&world.plan, began, &**world, end).await;
        measured.healed = true_now().saturating_sub(began);
        world.recover().await;
    }
    clients.stop();
    watcher.abort();
    measured.ended = true_now().saturating_sub(began);
    count(world, &clients, began, &mut measured);
    measured
}

async fn wait_until_ready(world: &Arc<World>) -> bool {
    let limit = true_now() + BOOTSTRAP_LIMIT * world.plan.cluster.size;
    while true_now() < limit {
        if world.is_ready() {
            return true;
        }
        sleep(CHECK_INTERVAL / 2).await;
    }
    false
}

fn start_clients(world: &Arc<World>, clients: &Workload) {
    let hosts = world.plan.servers_of_clients();
    for client in ClientPlan::all(&world.plan.workload) {
        clients.start(&world.registry, client, &hosts);
    }
    world.start_routers();
}

/// Checks all servers at regular intervals, and in between when a server has changed or a lease has
/// just ended.
async fn watch(world: Arc<World>) {
    /// A lease includes its last instant, so the check follows just after it.
    const JUST_AFTER: Duration = Duration::from_micros(1);
    let mut next = true_now();
    loop {
        next += CHECK_INTERVAL;
        while true_now() < next {
            let lease_end = world.oracle.next_lease_end().map(|end| end + JUST_AFTER);
            let until = lease_end.map_or(next, |end| end.min(next));
            let told = pin!(world.check_now.notified());
            drop(select(told, sleep_until_true(until)).await);
            if true_now() < next {
                let view = world.view();
                world.track_states(&view);
                world.oracle.check_servers(&view);
            }
        }
        let view = world.view();
        world.track_states(&view);
        world.note_rare_states(&view);
        world.oracle.tick(&view);
        let conditions = world.conditions();
        world.oracle.conditions(conditions);
        let is_writable = view.servers.iter().any(|server| server.could_acknowledge);
        let is_healthy = conditions.is_healthy && !conditions.has_request;
        lock(&world.service).tick(true_now(), is_writable, is_healthy);
        world.note_watcher(&view);
        world.check_failovers(&view);
        world.check_status(&view);
    }
}

/// Looks up every acknowledged row in the final primary, and completes the measurements.
fn count(world: &World, clients: &Workload, began: Duration, measured: &mut Measured) {
    let last = world.primary().filter(|_| world.oracle.recovered_at().is_some());
    let rows = last.and_then(|node| world.rows_of(node));
    let epoch = world.oracle.newest().elected.epoch;
    let held = last.zip(rows.as_deref()).map(|(node, rows)| (node, epoch, rows));
    world.oracle.finish(held, world.oracle.recovered_at().is_some());
    clients.history(|history| {
        if history.stale_attempts() > 0 {
            world.oracle.mark(RareState::ClientStayedWithFormerPrimary);
        }
        if history.count(Ended::Unknown) > 0 {
            world.oracle.mark(RareState::CommitOutcomeUnknown);
        }
    });
    rows.as_ref().inspect(|rows| world.check_routers(rows));
    let kept = rows.as_ref().is_none_or(|rows| rows.contains(&FOREIGN_ROW));
    if !world.plan.cluster.existing.is_empty() && !kept {
        world.report_violation("I7", "the rows of the existing database are gone".into());
    }
    let summary = world.oracle.summary();
    let before = (!world.plan.cluster.existing.is_empty()).then_some(FOREIGN_ROW);
    let has_lost_rows = summary.lost_rows + summary.given_up_rows > 0;
    let consistency = match Consistency::of(&world.plan) {
        // The simulated operator has followed the advice of `status`, and accepted the loss.
        Consistency::Linearizable if summary.given_up_rows > 0 => Consistency::OneHistoryAtATime,
        // Only a loss can break the order, so a loss that was merely possible is no excuse.
        Consistency::OneHistoryAtATime if !has_lost_rows => Consistency::Linearizable,
        consistency @ (Consistency::Linearizable
        | Consistency::OneHistoryAtATime
        | Consistency::NoInventedRows) => consistency,
    };
    if consistency == Consistency::Linearizable && summary.first_acknowledgments.len() > 1 {
        world.oracle.applies(Check::Client);
    }
    let of_clients: Option<Vec<Row>> =
        rows.map(|rows| rows.into_iter().filter(Row::is_direct).collect());
    let untrue = |history: &History| {
        let counted = |rows: &Vec<Row>| check_final_rows(history, consistency, rows, true_now());
        let mut untrue = of_clients.as_ref().map(counted).unwrap_or_default();
        let first_acknowledgments: Vec<Duration> =
            summary.first_acknowledgments.values().copied().collect();
        untrue.extend(find_anomalies(history, before, consistency, &first_acknowledgments));
        untrue
    };
    for untrue in clients.history(untrue) {
        world.report_violation_at(untrue.at, "client", untrue.what);
    }
    measured.last_primary = last;
    if last.is_some() {
        world.check_outages();
    }
    if let Some(primary) = last.filter(|_| world.has_http()) {
        world.check_load_balancer(primary);
    }
    measured.acknowledged = summary.acknowledged;
    measured.overlap = summary.overlap_longest;
    measured.late = summary.late_acknowledgments;
    measured.lost = summary.lost_rows;
    measured.failovers = (summary.primaries.len() as u64).saturating_sub(1);
    let counters = world.counters();
    measured.rewinds = counters.rewinds;
    measured.base_backups = counters.base_backups;
    measured.reloads = lock(&world.members).values().map(|member| member.server.reloads()).sum();
    measured.wrong_answers = lock(&world.requests).unexpected.clone();
    measured.sometimes = world.oracle.reached().iter().map(|(state, _)| state).collect();
    let cut_off = lock(&world.cut_off);
    clients.history(|history| measured.hear(history, &cut_off, began));
}

fn report(world: &World, measured: &Measured, logged: Vec<Violation>) -> RunReport {
    let plan = &world.plan;
    let began = *lock(&world.began);
    let findings = world.oracle.findings();
    let mut found: Vec<Violation> =
        findings.violations.iter().map(|violation| Violation::found(violation, began)).collect();
    found.extend(world.reported_violations());
    found.extend(logged);
    let primaries = world.oracle.summary().primaries;
    let primaries =
        primaries.into_iter().map(|(at, node)| (PlanTime::of(at, began), node.0)).collect();
    let violations = measured.judge(plan, found);
    let trace_hash = lock(&world.trace).hash();
    let requests = lock(&world.requests).lines.clone();
    RunReport {
        seed: plan.seed,
        plan_hash: plan.hash(),
        trace_hash,
        virtual_time: began + measured.ended,
        violations,
        sometimes: measured.sometimes.iter().map(|state| state.name()).collect(),
        applied: findings.applied,
        outages: measured.outages(plan),
        acknowledged: measured.acknowledged,
        overlap: measured.overlap,
        late: measured.late,
        lost: measured.lost,
        failovers: measured.failovers,
        rewinds: measured.rewinds,
        base_backups: measured.base_backups,
        primaries,
        primary: measured.last_primary.map(|node| node.0),
        requests,
        trace: world.trace_lines(),
        important: lock(&world.event_log).events(began),
        cpu_time: Duration::ZERO,
        messages: world.exchange.take_messages(),
        recording: world.recording(began + measured.ended),
    }
}

fn report_of_panic(
    plan: &Plan,
    panic: Option<Box<dyn Any + Send>>,
    world: Option<&World>,
    logged: Vec<Violation>,
) -> RunReport {
    let text = panic.map_or_else(String::new, |panic| panic_message(&*panic));
    let what = format!("the run panicked: {text}");
    let at = world.map_or(Duration::ZERO, |world| lock(&world.trace).last());
    let began = world.map_or(Duration::ZERO, |world| *lock(&world.began));
    let since = PlanTime::of(at, began);
    let mut violations = vec![Violation { invariant: "panic".into(), at: since, what }];
    violations.extend(logged);
    violations.sort_by_key(|violation| violation.at);
    let trace_hash = world.map_or(0, |world| lock(&world.trace).hash());
    RunReport {
        seed: plan.seed,
        plan_hash: plan.hash(),
        trace_hash,
        violations,
        trace: world.map(World::trace_lines).unwrap_or_default(),
        important: world.map(|world| lock(&world.event_log).events(began)).unwrap_or_default(),
        recording: world.and_then(|world| world.recording(at)),
        ..RunReport::default()
    }
}

impl World {
    fn trace_fault(&self, text: std::fmt::Arguments<'_>) {
        lock(&self.trace).push(true_now(), None, LineKind::Fault, text);
        lock(&self.event_log).push(None, text);
    }

    /// R1 and R10.
    fn check_status(&self, view: &WorldView) {
        let now = true_now();
        let kept = lock(&self.forecast).as_mut().and_then(|check| check.check_servers(now, view));
        if let Some(kept) = kept {
            self.oracle.applies(Check::R1);
            kept.unwrap_or_else(|what| self.report_violation("R1", what));
        }
        let Some(check) = &mut *lock(&self.verdict) else { return };
        if let Some(what) = check.check_servers(now, view, &self.clients) {
            self.report_violation("R10", what);
        }
        if check.must_show_outage(now) {
            self.oracle.applies(Check::R10);
        }
    }
}

/// The network endpoint of a member's host.
fn place(node: NodeId) -> Endpoint {
    Endpoint::Host(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runs::world_of;
    use crate::scenario::read_file;

    /// A sweep makes thousands of runs in one process, so a run must not leak memory.
    #[test]
    fn a_finished_run_leaks_no_memory() {
        let profile = concat!(env!("CARGO_MANIFEST_DIR"), "/../../chaos/profiles/everything.toml");
        let profile = read_file(profile).expect("a good profile");
        let plans = (1..).map(|seed| profile.plan(seed));
        for plan in plans.filter(|plan| world_of(plan) == WorldKind::Messages).take(5) {
            let seed = plan.seed;
            let thread = std::thread::Builder::new().stack_size(16 << 20);
            let run =
                thread.spawn(move || run_and_check_leaks(None, &plan, &RunOptions::default()));
            let (report, leak_check) = run.expect("a thread").join().expect("a run catches panics");
            assert_eq!(report.violations, []);
            assert!(!leak_check.has_leaked(), "seed {seed}");
        }
    }
}
