//! The part of a run in which the faults outside the core stay. It supplies the check of I13 with
//! facts, and plays the operator: it reads `status`, follows its advice, and tests its forecast.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use pg_replica_node::api::Status;
use pg_replica_protocol::ids::NodeId;

use super::CHECK_INTERVAL;
use super::cluster::World;
use super::forecast::is_lag_foreseeable;
use crate::env::clock::{sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::fabric::Port;
use crate::env::host::ProcessKind;
use crate::invariants::{
    Check, CoreData, CoreProgress, PrimaryContact, Progress, WorldView, why_core_must_wait,
};
use crate::nemesis::FaultInjector;
use crate::record::sometimes::RareState;
use crate::scenario::{Answer, ClusterRequest, Fault, Process, Target};
use crate::streams::lock;

/// A commit that arrives later than this after the primary's crash comes from its successor.
const IN_FLIGHT: Duration = Duration::from_millis(100);

/// How long the operator watches `status`, which keeps changing if the primary comes and goes.
const WATCH_LIMIT: Duration = Duration::from_secs(10);

impl World {
    /// Checks that the core makes progress. Does nothing if the plan has no core.
    pub(super) async fn outlast_faults(&self) {
        if self.plan.core.is_none() {
            return;
        }
        self.oracle.applies(Check::I13);
        let mut outcome = self.await_streak().await;
        if outcome.is_err()
            && let Some(why) =
                why_core_must_wait(&self.oracle.newest(), &self.core_data(&self.core_members()))
        {
            outcome = self.follow_advice(&why).await;
        }
        lock(&self.core).take();
        if outcome.is_ok() {
            outcome = self.test_forecast().await;
        }
        if let Err(what) = outcome {
            self.report_violation("I13", what);
        }
    }

    pub(super) fn check_failovers(&self, view: &WorldView) {
        let booted = *lock(&self.last_boot);
        let mut check = lock(&self.core);
        let Some(check) = check.as_mut() else { return };
        let (control, core) = (self.oracle.newest(), check.core().clone());
        // Only the lag counts here. A primary that has lost its role is not serving any client.
        let has_no_successor = || {
            let data = CoreData { has_recent_commit: false, ..self.core_data(&core) };
            why_core_must_wait(&control, &data).is_some()
        };
        if let Some(what) =
            check.check_failovers(true_now(), booted, &control, view, has_no_successor)
        {
            self.report_violation("I13", what);
        }
    }

    async fn await_streak(&self) -> Result<(), String> {
        let since = true_now();
        loop {
            sleep(CHECK_INTERVAL).await;
            let commits = self.last_commits();
            let mut check = lock(&self.core);
            let check = check.as_mut().expect("the core is chosen before the plan ends");
            match check.check_clients(true_now(), since, &commits) {
                Progress::Undecided => {}
                Progress::Steady => return Ok(()),
                Progress::Overdue(what) => return Err(what),
            }
        }
    }

    /// When each writer and each router last committed.
    fn last_commits(&self) -> Vec<(String, Duration)> {
        let mut commits = self.clients.last_commits(&self.plan.workload);
        for (router, last) in lock(&self.routers).committed_at.iter().enumerate() {
            commits.push((format!("the client of router {router}"), *last));
        }
        commits
    }

    fn core_members(&self) -> BTreeSet<NodeId> {
        lock(&self.core).as_ref().map(|check| check.core().clone()).unwrap_or_default()
    }

    /// The voters of the core that have a usable data directory, ordered by their WAL.
    fn usable(&self, core: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let voters = self.oracle.newest().voters();
        let members = core.intersection(&voters).filter_map(|node| self.member(*node));
        let mut usable: Vec<_> = members.filter(|it| it.server.has_usable_directory()).collect();
        usable.sort_by_key(|member| member.server.position());
        usable.iter().map(|member| member.host.node()).collect()
    }

    fn core_data(&self, core: &BTreeSet<NodeId>) -> CoreData {
        let control = self.oracle.newest();
        let end_of = |node: NodeId| Some(self.member(node)?.server.position()?.flush_lsn);
        let usable = self.usable(core);
        let primary = control.timelines.values().next_back().map(|record| record.primary);
        let needed = primary.and_then(end_of).unwrap_or_default();
        let best = usable.last().copied().and_then(end_of).unwrap_or_default();
        let has_restarted = |node: &NodeId| {
            self.member(*node).is_some_and(|member| member.host.generation(ProcessKind::Node) > 1)
        };
        let is_behind = |node: &NodeId| end_of(*node) < Some(needed);
        let restarted = usable.iter().copied().filter(has_restarted).filter(is_behind).collect();
        let last_commit = self.last_commits().into_iter().map(|(_, at)| at).max();
        let commit_end = primary.and_then(|it| self.member(it)?.server.last_commit_lsn());
        let has_closed_ports = usable.iter().tuple_combinations().any(|(one, other)| {
            !self.fabric.connects(Endpoint::Host(*one), Endpoint::Host(*other), Port::Postgres)
        });
        CoreData {
            usable: usable.into_iter().collect(),
            restarted,
            lacks_commit: best < commit_end.unwrap_or(needed),
            primary: primary.map_or(PrimaryContact::Lost, |it| self.contact_with(it)),
            has_closed_ports,
            missing_bytes: needed.ahead_of(best),
            has_recent_commit: last_commit.is_some_and(|at| true_now() < at + self.limits.pause()),
        }
    }

    fn contact_with(&self, primary: NodeId) -> PrimaryContact {
        let is_intact = self.member(primary).is_some_and(|it| it.server.is_intact_primary());
        let has_lease = self.oracle.lease_end(primary).is_some_and(|end| true_now() < end);
        match self.can_call_majority(primary) {
            true if is_intact && has_lease => PrimaryContact::Server,
            true => PrimaryContact::Node,
            false => PrimaryContact::Lost,
        }
    }

    /// The core is right to wait, so `status` has to offer a way out, and that way has to work.
    async fn follow_advice(&self, why: &str) -> Result<(), String> {
        self.oracle.mark(RareState::CoreWaitedForOperator);
        let core = self.core_members();
        let Some(best) = self.usable(&core).pop() else { return Ok(()) };
        let since = true_now();
        loop {
            let status = self.status_of(best).await.ok_or(format!("{best} shows no status"))?;
            let checks = status.health.checks.iter();
            let advice = checks.map(|check| format!("{check} {}", check.hint)).join("; ");
            if advice.contains("--accept-data-loss") {
                break;
            }
            if true_now() > since + WATCH_LIMIT {
                return Err(format!("{why}, but `status` on {best} offers no way out: {advice}"));
            }
            sleep(CHECK_INTERVAL).await;
        }
        // The operator's failover does not count against the member that it deposes.
        *lock(&self.core) = Some(CoreProgress::new(core, self.limits.clone()));
        let to = Some(Target::Node(best));
        self.request(ClusterRequest::Failover { to, accept_data_loss: true }, Answer::Any, 1, None);
        self.await_streak().await.map_err(|what| format!("the advice did not help: {what}"))
    }

    /// Crashes the primary if every member that responds predicts that writes would continue.
    async fn test_forecast(&self) -> Result<(), String> {
        let is_hidden = lock(&self.service).active().any(|it| it.fault.is_unforeseeable());
        if is_hidden || !is_lag_foreseeable(&self.oracle.newest()) {
            return Ok(());
        }
        let statuses =
            join_all(self.hosts_in_order().into_iter().map(|it| self.status_of(it))).await;
        let estimate = |status: Status| {
            let estimate = status.failover.and_then(|failover| failover.expected_ms);
            if estimate.is_none() {
                let checks = status.health.checks.iter().join("; ");
                self.trace_fault(format_args!("status promises no failover: {checks}"));
            }
            estimate
        };
        let estimates: Option<Vec<u64>> = statuses.into_iter().flatten().map(estimate).collect();
        let estimate = estimates.and_then(|all| all.into_iter().max());
        let Some((estimate, primary)) = estimate.zip(self.primary()) else { return Ok(()) };
        self.oracle.mark(RareState::ForecastTestedUnderLastingFault);
        self.trace_fault(format_args!("crash of {primary}: status has promised a failover"));
        let fault = Fault::Crash { process: Process::Host, target: Target::Primary };
        self.fault_began(self.plan.events.len(), &fault, &[primary]);
        self.crash(primary, Process::Host);

        let crashed = true_now();
        // A client may have to wait for its own timeout before it looks for the new primary.
        let limit = self.limits.forecast_under_fault(Duration::from_millis(estimate));
        let limit = limit + self.plan.workload.timeout;
        loop {
            sleep(CHECK_INTERVAL).await;
            let mut commits = self.last_commits().into_iter();
            let Some((client, _)) = commits.find(|(_, last)| *last <= crashed + IN_FLIGHT) else {
                self.restart(primary, Process::Host);
                self.fault_ended(self.plan.events.len());
                return Ok(());
            };
            if true_now() > crashed + limit {
                return Err(format!(
                    "status had promised a failover in {estimate} ms, but {client} had not \
                     committed {} ms after the crash of {primary}",
                    limit.as_millis()
                ));
            }
        }
    }
}
