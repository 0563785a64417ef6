//! One run of `chaos explore`: the cluster starts, the actions are done, the primary fails, all of
//! that is undone, and the cluster heals. It only observes; `explore/rules` judges the record.

mod copies;
mod gauges;
mod healing;
mod says;
mod scripts;
mod steps;

use std::cell::Cell;
use std::fmt::Write as _;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::{NodeId, UnixTime};
use rustix::process::Pid;
use serde_json::Value;
use sim::report::Measured;
use sim::workload::Workload;
use tokio::time::sleep;

use crate::cluster_under_test::{ClusterKind, LogDetail};
use crate::explore::action::{Action, Effect};
use crate::explore::plan::{CHANCES, Step};
use crate::explore::record::{Record, Round, Span, longest_gap};
use crate::explore::status::Promise;
use crate::explore::{Catalog, Exploration, Observed, rules};
use crate::lab::{Lab, LabName, LinkKind, Namespace};
use crate::verdict;
use crate::world::{LABORATORY, POLL_INTERVAL, World};

use gauges::Gauges;
use scripts::Context;
use steps::Done;

/// How long the actions have to do harm before the fault.
const HARM: Duration = Duration::from_secs(4);
/// How long `status` has to notice what a DBA or the platform did: the members' checks run every
/// five seconds, and one may take four. What other actors do must not need noticing (R4).
const NOTICE: Duration = Duration::from_secs(10);
/// A snapshot leaves 100 entries in a Raft log, and a round adds fewer than 25.
const ROUNDS_PER_COPY: usize = 4;
/// How long a new cluster has until it says that it could fail over. Some layouts never can.
const FIRST_PROMISE: Duration = Duration::from_secs(6);
/// Writes go on if there was no longer gap than this in the last `STEADY`.
const GAP_MAX: Duration = Duration::from_millis(400);
const STEADY: Duration = Duration::from_millis(800);
/// A primary that still serves after a fault has lasted this long has survived it: its lease would
/// have ended.
const SURVIVED: Duration = Duration::from_millis(3_500);
/// How long a fault lasts beyond the limit of R1, to tell a late failover from none.
const OVERTIME: Duration = Duration::from_secs(10);

/// A run in progress.
struct Explorer<'a> {
    world: Arc<World>,
    plan: &'a Exploration,
    catalog: &'a Catalog,
    gauges: Arc<Gauges>,
    record: Record,
    /// The actions and the current fault, in the order in which they were done.
    done: Vec<Done<'a>>,
    impossible: Vec<String>,
    scripts_run: Cell<u64>,
    /// The commands that `status` named for the healthy cluster. They are advice, and heal nothing.
    advice: Vec<String>,
}

/// Runs a plan with this program of a node. `number` distinguishes the runs of this process.
pub(super) fn explore(
    plan: &Exploration,
    catalog: &Catalog,
    number: u32,
    program: &Path,
) -> io::Result<Observed> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let cluster = plan.cluster();
        let name = LabName::of_this_process(number);
        let mut lab = Lab::build(name, cluster.workload.clients(), LinkKind::Kernel, false)?;
        lab.move_into_memory()?;
        let kind = ClusterKind::PgReplica(program.to_owned(), LogDetail::EveryRaftEntry);
        let owned = World::without_hosts(&cluster, lab, &kind, false);
        let has_disks = plan.everything(catalog).any(Action::needs_disks);
        for node in cluster.cluster.members() {
            owned.0.create_host(node, false, has_disks)?;
        }
        let mut explorer = Explorer::new(owned.0.clone(), plan, catalog);
        drop(tokio::spawn(owned.0.clone().restart_services()));
        drop(tokio::spawn(owned.0.clone().poll_replication()));
        let trouble = explorer.run().await.err();
        Ok(explorer.finish(trouble).await)
    })
}

impl<'a> Explorer<'a> {
    fn new(world: Arc<World>, plan: &'a Exploration, catalog: &'a Catalog) -> Self {
        let destroys = |action: &Action| action.may.contains(&Effect::TakeBaseBackup);
        let mut record = Record {
            effects: plan.effects(catalog),
            may_take_base_backup: plan.everything(catalog).any(destroys),
            writable_within: plan.writable_within,
            ..Record::default()
        };
        record.prelude.is_privileged =
            plan.steps.iter().any(|step| catalog.named(&step.name).actor.is_privileged());
        let (gauges, done, impossible, scripts_run, advice) = Default::default();
        Self { world, plan, catalog, gauges, record, done, impossible, scripts_run, advice }
    }

    /// An error is trouble of the lab or of a script, and no violation.
    async fn run(&mut self) -> Result<(), String> {
        if !self.start_cluster().await? {
            return Ok(());
        }
        let at_start = self.world.program_counts();
        let watch = self.watch_status();
        self.do_actions().await?;
        let faults: Vec<&String> = self.plan.fault_of_each_round().collect();
        if self.record.prelude.stoppage.is_some() {
            self.record.unhealed = self.heal(0).await;
        } else {
            for (index, fault) in faults.iter().enumerate() {
                self.run_round(fault, index + 1 == faults.len()).await?;
                if self.record.unhealed.is_some() {
                    break;
                }
                if (index + 1).is_multiple_of(ROUNDS_PER_COPY) {
                    let copied = self.world.cluster.keep_raft_log(self.servers()[0]);
                    copied.map_err(|error| format!("cannot copy a Raft store: {error}"))?;
                }
            }
        }
        if self.record.unhealed.is_none() {
            self.check_at_end().await;
        }
        let unsaid = watch.and_then(|watch| self.unsaid(&watch));
        self.record.failed_checks.extend(unsaid);
        let at_end = self.world.program_counts();
        self.record.rewinds = at_end.rewinds - at_start.rewinds;
        self.record.base_backups = at_end.base_backups - at_start.base_backups;
        Ok(())
    }

    /// Returns whether the cluster became ready.
    async fn start_cluster(&mut self) -> Result<bool, String> {
        let mut is_hindered = false;
        for Step { name, chance, .. } in &self.plan.steps {
            let action = self.catalog.named(name);
            let Some(script) = &action.before_start else { continue };
            is_hindered = true;
            self.note(format!("{name} before the start: {}", action.what));
            for node in self.servers() {
                let context = Context { actor: action.actor, node, chance: *chance };
                let ran = self.run_script(script, context).await;
                ran.map_err(|why| format!("{name} failed before the start: {why}"))?;
            }
        }
        self.world.all_hosts().into_iter().for_each(|node| self.world.start_host(node));
        // Twice the time of a scenario, because an action may slow the start down.
        if self.world.wait_until_ready().await.is_err()
            && let Err(why) = self.world.wait_until_ready().await
        {
            let why = format!("the new cluster did not become ready: {why}");
            self.record.unhealed = Some(why.clone());
            return if is_hindered { Ok(false) } else { Err(why) };
        }
        self.note("the cluster is ready".into());
        *self.world.clients_began.lock() = self.world.now();
        self.gauges.start(&self.world);
        let limit = self.world.now() + FIRST_PROMISE;
        while !self.record.prelude.could_fail_over && self.world.now() < limit {
            sleep(POLL_INTERVAL).await;
            let promise = Promise::of(&self.status().await);
            self.record.prelude.could_fail_over = promise.writes_go_on;
            self.advice = promise.commands();
        }
        Ok(true)
    }

    async fn do_actions(&mut self) -> Result<(), String> {
        let (from, epoch, servers) = (self.world.now(), self.epoch().await, self.postmasters());
        self.do_steps(false).await?;
        sleep(if self.record.prelude.is_privileged { NOTICE } else { HARM }).await;
        self.record.failed_checks = self.failed_checks(|action| action.check.as_ref()).await;
        let limit = self.world.now() + rules::limit(true, self.unresponsive());
        while !self.is_writable() && self.record.prelude.stoppage.is_none() {
            sleep(POLL_INTERVAL).await;
            if self.world.now() > limit {
                self.record.prelude.stoppage = Some(self.promise().await);
            }
        }
        self.record.prelude.elections = self.epoch().await.saturating_sub(epoch);
        let now = self.postmasters();
        let ended = servers.into_iter().filter(|server| !now.contains(server));
        self.record.prelude.ended_servers = ended.map(|(node, _)| node).collect();
        self.record.prelude.span = Span { from, to: self.world.now() };
        Ok(())
    }

    /// Does the steps that come with the fault, or the others.
    async fn do_steps(&mut self, with_fault: bool) -> Result<(), String> {
        for (index, step) in self.plan.steps.iter().enumerate() {
            if self.catalog.named(&step.name).with_fault == with_fault
                && let Err(why) = self.do_step(step).await
            {
                if index == 0 || self.plan.seed.is_none() {
                    return Err(why);
                }
                self.impossible.push(step.name.clone());
            }
        }
        Ok(())
    }

    /// One fault, until the cluster has healed. The last round undoes the actions, too.
    async fn run_round(&mut self, fault: &str, is_last: bool) -> Result<(), String> {
        let may = &self.catalog.named(fault).may;
        let only_hangs = may.contains(&Effect::Hang);
        let spares_open_sessions = may.contains(&Effect::SpareOpenSessions);
        let limit = rules::limit(only_hangs, self.unresponsive());
        let (promise, primary) = (self.promise().await, self.world.primary());
        let first = if is_last { 0 } else { self.done.len() };
        self.do_steps(true).await?;
        let from = self.world.now();
        let chance = self.plan.seed.unwrap_or_default() % CHANCES;
        self.do_step(&Step { name: fault.to_owned(), chance, ..Step::default() }).await?;
        if only_hangs {
            self.gauges.reconnect();
        }
        let (struck, is_expected) = (self.world.now(), promise.writes_go_on);
        let patience = if is_expected { limit + OVERTIME } else { limit + STEADY };
        loop {
            sleep(POLL_INTERVAL).await;
            let lasted = self.world.now() - struck;
            let is_decided = lasted > SURVIVED || self.world.primary() != primary;
            let is_over = (is_decided && self.is_writable()) || lasted > patience;
            if is_over && lasted >= self.plan.lasts.unwrap_or_default() {
                break;
            }
        }
        let failed = self.failed_checks(|action| action.check_in_fault.as_ref()).await;
        self.record.failed_checks.extend(failed);
        let fault_span = Span { from, to: self.world.now() };
        let outage = longest_gap(&self.gauges.commits.lock(), fault_span);
        self.note(format!("no commit from {:.3?} to {:.3?}", outage.from, outage.to));
        self.record.unhealed = self.heal(first).await;
        let (fault, ended) = (fault.to_owned(), self.world.now());
        self.record.rounds.push(Round {
            fault,
            promise,
            limit,
            spares_open_sessions,
            fault_span,
            ended,
        });
        Ok(())
    }

    /// Counts the rows, reads the history, ends the cluster, and asks the oracle.
    async fn finish(mut self, trouble: Option<String>) -> Observed {
        self.release(0);
        let world = self.world.clone();
        let has_healed = trouble.is_none() && self.record.unhealed.is_none();
        world.monitor.lock().recovered = has_healed;
        world.evidence.lock().faults_over = Some(world.now());
        world.evidence.lock().counted_at = Some(world.now());
        let last = world.final_rows().await;
        if has_healed {
            self.record.history = Some(self.reported_outages().await);
        }
        world.kill_all_hosts();
        let no_clients = Workload::new(world.streams.clone());
        let mut found = verdict::judge(&world, &no_clients, &mut Measured::default(), last).await;
        found.extend(world.evidence.lock().violations.iter().cloned());
        let (of_lab, invariants): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|found| found.invariant == LABORATORY);
        let hosts = world.all_hosts();
        let mut logs = world.logs(hosts.iter().flat_map(|node| [*node, copies::copy_of(*node)]));
        logs.push(("story".into(), self.story().into_bytes()));
        let Gauges { commits, stalls, usage, .. } = &*self.gauges;
        let (commits, stalls) = (commits.lock().clone(), stalls.lock().clone());
        let usage = usage.lock().clone();
        let mut all_commits: Vec<_> = world.evidence.lock().acks.iter().map(|it| it.at).collect();
        all_commits.sort();
        Observed {
            record: Record { commits, all_commits, stalls, usage, invariants, ..self.record },
            trouble: trouble.or(of_lab.into_iter().next().map(|found| found.what)),
            impossible: self.impossible,
            logs,
        }
    }

    /// The outages that `GET /audit` lists. One that has not ended lasts until now.
    async fn reported_outages(&self) -> Result<Vec<Span>, String> {
        let primary = self.world.primary().ok_or("there is no primary")?;
        let audit = self.page(primary, "/audit?limit=1000").await.ok_or("no answer")?;
        let outages = audit["outages"].as_array().ok_or_else(|| audit.to_string())?;
        let began = self.world.wall_at_start();
        let time = |value: &Value| {
            let UnixTime(ms) = value.as_str()?.parse().ok()?;
            Some(Duration::from_millis(ms).saturating_sub(began))
        };
        let span = |outage: &Value| {
            let to = time(&outage["ended_at"]).unwrap_or_else(|| self.world.now());
            let from = time(&outage["began_at"]).ok_or_else(|| outage.to_string())?;
            self.note(format!("history: outage from {from:.3?} to {to:.3?}: {}", outage["reason"]));
            Ok(Span { from, to })
        };
        outages.iter().map(span).collect()
    }

    /// What was done and seen, with the time of day that the members' logs have.
    fn story(&self) -> String {
        let began = self.world.wall_at_start();
        let mut notes = self.world.evidence.lock().notes.clone();
        let stall = |it: &Span| (it.from, format!("the machine stalled for {:.0?}", it.length()));
        notes.extend(self.gauges.stalls.lock().iter().map(stall));
        notes.sort_by_key(|(at, _)| *at);
        notes.into_iter().fold(String::new(), |mut story, (at, note)| {
            let ms = u64::try_from((began + at).as_millis()).unwrap_or_default();
            let _ = writeln!(story, "{} {:>8.3}s  {note}", UnixTime(ms), at.as_secs_f64());
            story
        })
    }

    async fn promise(&self) -> Promise {
        let promise = Promise::of(&self.status().await);
        let Promise { writes_go_on, complaints } = &promise;
        self.note(format!("status: writes would go on: {writes_go_on}; {}", complaints.join("; ")));
        promise
    }

    /// `GET /status` of the first member that reaches the Raft leader, as the command line does.
    async fn status(&self) -> Value {
        let mut best = Value::Null;
        for node in self.world.primary().into_iter().chain(self.world.all_hosts()) {
            best = self.page(node, "/status").await.unwrap_or(best);
            if best.get("raft_leader_unreachable").is_some_and(Value::is_null) {
                break;
            }
        }
        best
    }

    async fn page(&self, node: NodeId, path: &'static str) -> Option<Value> {
        let cluster = self.world.cluster.clone();
        let asking = async move { cluster.page(node, path).await };
        self.world.lab.client_namespace.spawn(asking).await.ok().flatten()
    }

    async fn epoch(&self) -> u64 {
        self.status().await["epoch"].as_u64().unwrap_or_default()
    }

    /// Whether clients have been writing without a gap for a moment.
    fn is_writable(&self) -> bool {
        let to = self.world.now();
        let lately = Span { from: to.saturating_sub(STEADY), to };
        longest_gap(&self.gauges.commits.lock(), lately).length() < GAP_MAX
    }

    fn unresponsive(&self) -> Duration {
        Duration::from_millis(self.world.plan.cluster.timing.unresponsive_ms)
    }

    fn postmasters(&self) -> Vec<(NodeId, Pid)> {
        let of = |node| Some((node, self.world.with_host(node, |host| host.postmaster())?));
        self.servers().into_iter().filter_map(of).collect()
    }

    /// The members that have a PostgreSQL.
    fn servers(&self) -> Vec<NodeId> {
        self.world.plan.servers_of_clients()
    }

    fn namespace_of(&self, node: NodeId) -> Arc<Namespace> {
        self.world.hosts.lock()[&node].namespace.clone()
    }

    fn note(&self, line: String) {
        self.world.add_note(line);
    }
}
