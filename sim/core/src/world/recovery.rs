//! The part of a run after the faults have ended (I9).
//!
//! In `quorum-sync` mode, a minority of the members crashes at that very moment. They stay down
//! until clients can write, which proves that a majority is enough. This is the *last crash*. Then
//! all members have to catch up.

use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::{Mode, Writes};
use pg_replica_protocol::ids::NodeId;

use crate::env::clock::{sleep, true_now};
use crate::invariants::{Check, Healed};
use crate::nemesis::FaultInjector;
use crate::scenario::{Answer, ClusterRequest, Fault, Process, Target};
use crate::streams::lock;

use super::CHECK_INTERVAL;
use super::cluster::World;

/// A host that has booted waits for all voters, up to `election_wait_ms`. It gets this long to hear
/// them before one of them crashes; `scenarios/older/` has the hosts that stay away.
const TIME_TO_ASK: Duration = Duration::from_millis(600);
/// A commit that is acknowledged later than this after the last crash did not need its victims.
const IN_FLIGHT: Duration = Duration::from_secs(1);
/// How long the cluster keeps running after it has recovered, before the rows are counted.
const TIME_AFTER_RECOVERY: Duration = Duration::from_secs(2);
/// Limit for switchovers and other requests after the faults have healed.
const REQUESTS_LIMIT: Duration = Duration::from_secs(60);
/// So long after the faults, the operator follows an election's advice to remove `no_failover`.
const OPERATOR_PATIENCE: Duration = Duration::from_secs(5);

impl World {
    pub(super) async fn recover(&self) {
        if self.oracle.violations_total() > 0 {
            return;
        }
        let faults_over = true_now();
        self.oracle.faults_over();
        self.await_writes().await;
        self.await_requests().await;
        self.await_all_members().await;
        self.await_requests().await;
        self.await_second_copy().await;
        // Give the clients time for a write, so that `writable_after` can be judged.
        let patience = faults_over + self.plan.expect.writable_after.unwrap_or_default();
        self.wait_until(patience, || self.clients.acknowledged_since(faults_over)).await;
        sleep(TIME_AFTER_RECOVERY).await;
        self.await_background_work().await;
    }

    /// Waits until `is_done`, and returns whether that happened before `deadline`. A violation ends
    /// the wait, because the run has failed anyway.
    async fn wait_until(&self, deadline: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        while !is_done() && self.oracle.violations_total() == 0 {
            if true_now() >= deadline {
                return false;
            }
            sleep(CHECK_INTERVAL).await;
        }
        true
    }

    /// Waits for a commit, without the victims of the last crash if there is one. A hand-written
    /// scenario without that crash states its own limit.
    async fn await_writes(&self) {
        let has_booted = lock(&self.last_boot).is_some();
        if has_booted && self.can_test_majority() {
            sleep(TIME_TO_ASK).await;
        }
        let crashed = if self.can_test_majority() { self.crash_minority() } else { Vec::new() };
        if crashed.is_empty() && !self.plan.is_generated {
            return;
        }
        let since = true_now();
        let settled = if crashed.is_empty() { since } else { since + IN_FLIGHT };
        let limit = self.limits.writes_resume(!crashed.is_empty());
        let has_commit = || {
            self.follow_advice_after(since);
            self.clients.acknowledged_since(settled)
        };
        if !self.wait_until(since + limit, has_commit).await {
            let cause = match crashed.iter().join(", ") {
                nobody if nobody.is_empty() => "the faults had ended".to_owned(),
                members => format!("the crash of {members}, although a majority was running"),
            };
            let what = format!("no client could write for {} ms after {cause}", limit.as_millis());
            self.report_violation("I9", what);
        }
        if !crashed.is_empty() {
            self.trace_fault(format_args!("restart of {}", crashed.iter().join(", ")));
            crashed.iter().for_each(|node| self.restart(*node, Process::Host));
            self.fault_ended(self.plan.events.len());
        }
    }

    /// The operator's requests may still change the members.
    async fn await_requests(&self) {
        for _ in 0..2 {
            self.wait_until(true_now() + REQUESTS_LIMIT, || !self.requests_pending()).await;
            // A request that is refused again and again still gets its last answer.
            lock(&self.requests).ending = true;
        }
    }

    async fn await_all_members(&self) {
        let (at, within) = (true_now(), self.limits.recovery());
        self.oracle.healed(Healed { at, within, servers: self.data_members() });
        let has_recovered = || {
            self.follow_advice_after(at);
            self.oracle.recovered_at().is_some()
        };
        // The oracle reports the violation, because it knows what is missing.
        self.wait_until(at + within + CHECK_INTERVAL * 2, has_recovered).await;
    }

    fn follow_advice_after(&self, since: Duration) {
        if true_now() > since + OPERATOR_PATIENCE * self.plan.cluster.size {
            self.remove_no_failover_tag();
        }
        if self.oracle.newest().settings.paused && !self.requests_pending() {
            // The request to pause was carried out after the request to resume.
            self.request(ClusterRequest::Resume, Answer::Any, 1, None);
        }
    }

    async fn await_second_copy(&self) {
        let limit = self.limits.single_copy();
        let has_ended = || {
            let control = self.oracle.newest();
            control.sync.single_copy().is_none() || control.confirmations() == 0
        };
        if !self.wait_until(true_now() + limit, has_ended).await {
            let seconds = limit.as_secs();
            let what = format!("there was still a single copy {seconds} s after all had caught up");
            self.report_violation("I9", what);
        }
    }

    /// The last change of the synchronous standbys has to take effect (I3), and the end of the last
    /// outage has to reach the event log (I11).
    async fn await_background_work(&self) {
        let is_complete = || {
            let control = self.oracle.newest();
            let rows = self.primary().and_then(|node| self.rows_of(node));
            !control.sync.is_joint()
                && control.writes == Writes::Possible
                && rows.is_some_and(|rows| self.oracle.event_log_is_complete(&rows))
        };
        self.wait_until(true_now() + self.limits.repair(), is_complete).await;
    }

    /// Whether it is clear which members are a majority, and that they have every commit.
    fn can_test_majority(&self) -> bool {
        let control = self.oracle.newest();
        let is_changing = self.conditions().has_request
            || control.is_forcing_quorum()
            || !control.joining.is_empty()
            || control.voters() != self.oracle.raft_voters()
            || control.voters().iter().any(|node| self.member(*node).is_none());
        let is_older = |fault: &Fault| matches!(fault, Fault::Older { .. });
        let may_lack_commits = lock(&self.service).current_round().any(|it| is_older(&it.fault));
        // A further failover would change the numbers that such a plan expects.
        let expect = &self.plan.expect;
        let counts = expect.primary.is_some() || expect.failovers.or(expect.reloads).is_some();
        let is_held_back = control.settings.paused || control.settings.wait_for_all;
        control.settings.mode == Mode::QuorumSync
            && control.sync.is_lossless()
            && !(is_held_back || is_changing || may_lack_commits || counts)
    }

    /// Crashes as many members as a majority can do without, and returns them.
    fn crash_minority(&self) -> Vec<NodeId> {
        let control = self.oracle.newest();
        let members = control.candidates().filter(|node| control.voters().contains(node));
        let members: Vec<_> = members.filter_map(|node| self.member(node)).collect();
        // Just after the cluster has grown, an earlier set still tolerates fewer losses (L5).
        let tolerated = control.sync.sets().map(|set| set.confirmations as usize);
        let most = tolerated.fold(members.len().saturating_sub(1) / 2, usize::min);
        // After a boot the election may wait `election_wait_ms`, and a base backup can begin only
        // then. scenarios/older/base-backup-after-election-wait.toml has the time that both take
        // together.
        let has_booted = lock(&self.last_boot).is_some();
        let (mut left, mut crashed) = (Vec::new(), Vec::new());
        for member in &members {
            let needs_base_backup =
                members.iter().any(|it| it.server.is_missing_wal_for(&member.server));
            // A member during a rewind or base backup has no usable data, so it cannot belong to
            // the majority.
            let is_usable =
                member.server.has_usable_directory() && !(has_booted && needs_base_backup);
            if is_usable { &mut left } else { &mut crashed }.push(member.host.node());
        }
        if crashed.len() > most || most == 0 {
            return Vec::new();
        }
        // Without the holder of a single copy, the cluster has to wait (I3).
        left.retain(|node| !self.holds_single_copy(*node));
        while crashed.len() < most {
            crashed.push(left.remove(self.draw(self.plan.events.len(), left.len())));
        }
        let names = crashed.iter().join(", ");
        self.trace_fault(format_args!("crash of {names}: a majority must be enough"));
        let fault = Fault::Crash { process: Process::Host, target: Target::Minority };
        self.fault_began(self.plan.events.len(), &fault, &crashed);
        self.oracle.applies(Check::LastCrash);
        for node in &crashed {
            self.crash(*node, Process::Host);
        }
        crashed
    }
}
