//! A single run of `chaos explore`. It starts the cluster, injects a blip, performs the actions,
//! makes the primary fail, reverts everything, and waits for recovery. This module only records
//! observations, which `explore/rules` then checks.

mod blip;
mod copies;
mod gauges;
mod healing;
mod says;
mod scripts;
mod steps;

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::{Accuracy, Timing};
use pg_replica_protocol::ids::{NodeId, UnixTime};
use rustix::process::Pid;
use serde::Deserialize;
use serde_json::Value;
use sim::nemesis::FaultInjector;
use sim::report::Measured;
use sim::scenario::wall_time;
use tokio::time::sleep;

use crate::cluster_under_test::node::{self, raft_history};
use crate::explore::action::{Action, Effect, FaultKind, Injection, Place};
use crate::explore::plan::{CHANCES, Step};
use crate::explore::record::{Record, Round, Span, longest_gap};
use crate::explore::status::Promise;
use crate::explore::{Catalog, Exploration, PlannedRun, rules};
use crate::transactions::RoutedClients;
use crate::verdict;
use crate::world::{LABORATORY, POLL_INTERVAL, RECOVERY_LIMIT, World};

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
pub(super) struct Explorer<'a> {
    world: &'a Arc<World>,
    /// The program of a node, which is also the command line.
    program: &'a Path,
    plan: &'a Exploration,
    catalog: &'a Catalog,
    gauges: Arc<Gauges>,
    routed_clients: Option<RoutedClients>,
    record: Record,
    /// The actions and the current fault, in the order in which they were done.
    done: Vec<Done<'a>>,
    scripts_run: Cell<u64>,
    /// The commands that `status` named for the healthy cluster. They are advice, and heal nothing.
    advice: Vec<String>,
}

impl<'a> Explorer<'a> {
    pub(super) fn new(world: &'a Arc<World>, run: &'a PlannedRun<'a>, program: &'a Path) -> Self {
        let PlannedRun { plan, catalog, .. } = run;
        let destroys = |action: &Action| action.may.contains(&Effect::TakeBaseBackup);
        // If no member has room for the WAL that another one needs, all give it up.
        let fills_all_disks = |step: &Step| {
            step.on == Some(Place::Servers)
                && catalog.named(&step.name).inject.contains(&Injection::DataDiskFull)
        };
        let mut record = Record {
            failover_timeout: world.plan.cluster.timing.failover_timeout(),
            effects: plan.effects(catalog),
            may_take_base_backup: plan.everything(catalog).any(destroys)
                || plan.steps.iter().any(fills_all_disks),
            writable_within: plan.writable_within,
            ..Record::default()
        };
        record.prelude.is_privileged =
            plan.steps.iter().any(|step| catalog.named(&step.name).actor.is_privileged());
        let (gauges, routed_clients, done, scripts_run, advice) = Default::default();
        Self {
            world,
            program,
            plan,
            catalog,
            gauges,
            routed_clients,
            record,
            done,
            scripts_run,
            advice,
        }
    }

    /// Does the run, counts the rows, reads the history, and asks the oracle. Returns the record
    /// and the logs.
    pub(super) async fn observe(mut self) -> (Record, Vec<(String, Vec<u8>)>) {
        let (world, trouble) = (self.world, self.run().await.err());
        self.release(0);
        let has_healed = trouble.is_none() && self.record.unhealed.is_none();
        world.evidence.lock().recovered = has_healed;
        let faults_over = world.stop_writing();
        world.evidence.lock().faults_over = faults_over;
        if let Some(clients) = self.routed_clients.take().filter(|_| has_healed) {
            let history = clients.finish(world).await.map(Some);
            self.record.transactions = world.check("read the lists", history);
        }
        let last = world.final_rows().await;
        if has_healed {
            self.record.history = Some(self.reported_outages().await);
        }
        let found = verdict::judge(world, last, &mut Measured::default()).await;
        let (of_lab, invariants): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|found| found.invariant == LABORATORY);
        let hosts = world.all_hosts().into_iter();
        let mut logs = world.logs(hosts.flat_map(|node| [node, copies::copy_of(node)]));
        logs.push(("story".into(), self.story().into_bytes()));
        logs.extend(RoutedClients::logs(world, self.record.transactions.as_ref()));
        let acks = world.evidence.lock().acks.iter().map(|it| it.at).collect_vec();
        let routed = self.record.transactions.iter().flat_map(|it| it.commit_times());
        let all_commits = acks.into_iter().chain(routed).sorted().collect();
        let record = Record {
            commits: self.gauges.commits.lock().clone(),
            all_commits,
            verdicts: self.gauges.verdicts.lock().clone(),
            stalls: self.gauges.stalls.lock().clone(),
            usage: self.gauges.usage.lock().clone(),
            trouble: trouble.or(of_lab.into_iter().next().map(|found| found.what)),
            invariants,
            ..self.record
        };
        (record, logs)
    }

    /// An error is trouble of the lab or of a script, and no violation.
    async fn run(&mut self) -> Result<(), String> {
        if !self.start_cluster().await? {
            return Ok(());
        }
        let repairs = self.world.repairs_since((0, 0));
        if let Some(blip) = self.plan.blip {
            self.run_blip(blip).await?;
            if self.record.unhealed.is_some() {
                return Ok(());
            }
        }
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
                    let copied = raft_history::keep_copy(&*self.world.cluster, self.servers()[0]);
                    copied.map_err(|error| format!("cannot copy a Raft store: {error}"))?;
                }
            }
        }
        if self.record.unhealed.is_none() {
            self.check_at_end().await;
        }
        let unsaid = watch.and_then(|watch| self.unsaid(&watch));
        self.record.failed_checks.extend(unsaid);
        (self.record.rewinds, self.record.base_backups) = self.world.repairs_since(repairs);
        Ok(())
    }

    /// Returns whether the cluster became ready.
    async fn start_cluster(&mut self) -> Result<bool, String> {
        let (shaping, mut is_hindered) = (self.plan.shaping(self.catalog), false);
        for Step { name, chance, .. } in shaping.iter().chain(&self.plan.steps) {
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
        self.world.start_hosts().map_err(|error| format!("cannot start a host: {error}"))?;
        // Twice the time of a scenario, because an action may slow the start down.
        if self.world.wait_until_ready().await.is_err()
            && let Err(why) = self.world.wait_until_ready().await
        {
            let why = format!("the new cluster did not become ready: {why}");
            self.record.unhealed = Some(why.clone());
            return if is_hindered { Ok(false) } else { Err(why) };
        }
        for step in &shaping {
            self.do_step(step).await?;
            if let Some(why) = self.world.wait_for_recovery(RECOVERY_LIMIT).await {
                self.record.unhealed = Some(format!("with the shape {}: {why}", step.name));
                return Ok(false);
            }
        }
        self.note("the cluster is ready".into());
        self.world.begin();
        self.gauges.start(self.world);
        if self.plan.transactions {
            let clients = RoutedClients::start(self.world, self.program).await;
            let failed = |why| format!("cannot start the routed clients: {why}");
            self.routed_clients = Some(clients.map_err(failed)?);
        }
        let limit = self.world.now() + FIRST_PROMISE;
        while !self.record.prelude.could_fail_over && self.world.now() < limit {
            sleep(POLL_INTERVAL).await;
            let promise = Promise::of(&self.status().await);
            self.record.prelude.could_fail_over = promise.writes_continue;
            self.advice = promise.commands();
        }
        Ok(true)
    }

    async fn do_actions(&mut self) -> Result<(), String> {
        let (from, epoch, servers) = (self.world.now(), self.epoch().await, self.postmasters());
        self.do_steps(false).await?;
        sleep(if self.record.prelude.is_privileged { NOTICE } else { HARM }).await;
        self.record.failed_checks = self.failed_checks(|action| action.check.as_ref()).await;
        let limit = self.world.now() + rules::limit(FaultKind::Crash, true, self.timing());
        if !self.world.wait_until(limit, || self.is_writable()).await {
            self.record.prelude.stoppage = Some(self.promise().await);
        }
        self.record.prelude.elections = self.epoch().await.saturating_sub(epoch);
        self.record.prelude.ended_servers = self.ended_of(servers);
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
                self.record.impossible.push(step.name.clone());
            }
        }
        Ok(())
    }

    /// One fault, until the cluster has healed. The last round undoes the actions, too.
    async fn run_round(&mut self, fault: &str, is_last: bool) -> Result<(), String> {
        let Action { may, kind, .. } = self.catalog.named(fault);
        let only_hangs = may.contains(&Effect::Hang);
        let spares_open_sessions = may.contains(&Effect::SpareOpenSessions);
        let limit = rules::limit(*kind, only_hangs, self.timing());
        let (promise, primary) = (self.promise().await, self.world.primary());
        let first = if is_last { 0 } else { self.done.len() };
        self.do_steps(true).await?;
        if *kind == FaultKind::Crash {
            self.record.interrupted_rewinds += self.running_rewinds();
        }
        self.world.pause_side_writers(self.plan.pause_side_writers);
        let (from, servers) = (self.world.now(), self.postmasters());
        let chance = self.plan.seed.unwrap_or_default() % CHANCES;
        self.do_step(&Step { name: fault.to_owned(), chance, ..Step::default() }).await?;
        if only_hangs {
            self.gauges.reconnect();
        }
        let struck = self.world.now();
        let is_expected = promise.writes_continue || *kind != FaultKind::Crash;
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
        let (ended_servers, primary_stayed) =
            (self.ended_of(servers), self.world.primary() == primary);
        let outage = longest_gap(&self.gauges.commits.lock(), fault_span);
        self.note(format!("no commit from {:.3?} to {:.3?}", outage.from, outage.to));
        self.world.pause_side_writers(false);
        self.record.unhealed = self.heal(first).await;
        let (fault, ended) = (fault.to_owned(), self.world.now());
        self.record.rounds.push(Round {
            fault,
            kind: *kind,
            ended_servers,
            promise,
            limit,
            only_hangs,
            spares_open_sessions,
            primary_stayed,
            fault_span,
            ended,
        });
        Ok(())
    }

    /// The outages that `GET /audit` lists. One that has not ended lasts until now.
    async fn reported_outages(&self) -> Result<Vec<(Span, Accuracy)>, String> {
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
            let accuracy =
                Accuracy::deserialize(&outage["accuracy"]).map_err(|why| why.to_string())?;
            let reason = &outage["reason"];
            self.note(format!(
                "history: outage from {from:.3?} to {to:.3?} ({accuracy:?}): {reason}"
            ));
            Ok((Span { from, to }, accuracy))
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
        let line = |(at, note): (Duration, String)| {
            format!("{} {:>8.3}s  {note}\n", wall_time(UnixTime(0), began + at), at.as_secs_f64())
        };
        notes.into_iter().map(line).collect()
    }

    async fn promise(&self) -> Promise {
        let promise = Promise::of(&self.status().await);
        let Promise { verdict, writes_continue, expected, complaints } = &promise;
        let (after, why) = (expected.map(|it| format!(", after {it:?}")), complaints.join("; "));
        self.note(format!(
            "status: {verdict}; writes would resume: {writes_continue}{}; {why}",
            after.unwrap_or_default()
        ));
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
        self.world.lab.client_namespace.spawn(node::page(node, path)).await.ok().flatten()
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

    fn timing(&self) -> &Timing {
        &self.world.plan.cluster.timing
    }

    fn postmasters(&self) -> Vec<(NodeId, Pid)> {
        let of = |node| Some((node, self.world.with_host(node, |host| host.postmaster())?));
        self.servers().into_iter().filter_map(of).collect()
    }

    fn running_rewinds(&self) -> u64 {
        let rewinds = |node: &NodeId| self.world.with_host(*node, |host| host.runs_rewind());
        self.servers().into_iter().filter(rewinds).count() as u64
    }

    /// The members whose postmaster is no longer one of these.
    fn ended_of(&self, postmasters: Vec<(NodeId, Pid)>) -> Vec<NodeId> {
        let now = self.postmasters();
        let ended = postmasters.into_iter().filter(|it| !now.contains(it)).map(|(node, _)| node);
        ended.filter(|node| !self.could_not_replay_lock(*node)).collect()
    }

    /// PostgreSQL itself ends a standby whose table of locks is full when it replays a lock. No
    /// node can prevent that (SECURITY.md).
    fn could_not_replay_lock(&self, node: NodeId) -> bool {
        let log = std::fs::read(self.world.cluster.state_dir(node).join("home/postgres.log"));
        String::from_utf8_lossy(&log.unwrap_or_default())
            .contains("] startup FATAL:  out of shared memory")
    }

    /// The members that have a PostgreSQL.
    fn servers(&self) -> Vec<NodeId> {
        self.world.plan.servers_of_clients()
    }

    fn note(&self, line: String) {
        self.world.note(line);
    }
}
