//! Checks a finished run by feeding the collected evidence to the simulator's oracle in
//! chronological order.
//!
//! The oracle receives the same facts as in a simulation, but from different sources. The Raft logs
//! provide the cluster's decisions. The clients and side writers reveal which member became
//! primary, which rows it had, and which commits were acknowledged (`primaries`). Lease expiry
//! cannot be observed externally, so `leases` infers it.

mod leases;
mod lost_rows;
mod primaries;

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use harness::lab::LinkKind;
use parking_lot::Mutex;
use pg_replica_protocol::control::{Applied, Command, ControlState};
use pg_replica_protocol::ha::RaftView;
use pg_replica_protocol::ids::{Epoch, Lsn, Term};
use sim::invariants::{Oracle, RequestAnswer};
use sim::record::facts::{Acknowledged, Fact, FactSink, Row};
use sim::record::plan_time::PlanTime;
use sim::report::{Measured, Violation};
use sim::workload::{Anomaly, Consistency, check_final_rows, find_anomalies};

use crate::cluster_under_test::node::raft_history::{self, AppliedEntry, RaftHistory};
use crate::slack;
use crate::topology::link_kind;
use crate::world::evidence::{
    Evidence, FinalRows, LeaderReport, RowsRead, correct_delayed_answers,
};
use crate::world::{LABORATORY, World};

use primaries::Primaries;

/// Tells the oracle one thing.
type Event<'a> = Box<dyn FnOnce(&Oracle) + 'a>;

/// What the oracle is to be told, and when it happened. Of two events at the same time, the one
/// that was added first comes first.
#[derive(Default)]
struct Events<'a>(Vec<(Duration, Event<'a>)>);

/// Ends the cluster, judges the run, and completes the measured values.
pub(crate) async fn judge(
    world: &World,
    last: Option<FinalRows>,
    measured: &mut Measured,
) -> Vec<Violation> {
    let (hosts, cluster) = (world.all_hosts(), &*world.cluster);
    world.kill_hosts(&hosts);
    let mut evidence = world.evidence.lock().clone();
    if link_kind(&world.plan) == LinkKind::Relayed {
        correct_delayed_answers(&mut evidence.acks, &evidence.frozen, &evidence.server_ends);
    }
    let mut found: Vec<_> = raft_history::panics(cluster, &hosts).map(|it| ("panic", it)).collect();
    let lost_disks = evidence.disks_lost.iter().map(|(node, _)| *node).collect();
    let mut violations = Vec::new();
    match raft_history::read(cluster, &hosts, &lost_disks, world.wall_at_start()).await {
        Err(why) => found.push((LABORATORY, why)),
        Ok(RaftHistory { entries, violations: in_history }) => {
            found.extend(in_history);
            let primaries = Primaries::of(&entries, &evidence, last.as_ref());
            let (acknowledged, foreign) = primaries.attribute(evidence.acks.clone());
            found.extend(foreign.map(|what| ("I2", what)));
            let destroyed =
                last.as_ref().and_then(|it| lost_rows::destroyed(cluster, &evidence, it));
            found.extend(destroyed.map(|what| ("I7", what)));
            let run =
                EndedRun { world, evidence: &evidence, entries, primaries, acknowledged, last };
            violations = run.ask_oracle(measured);
            violations.extend(run.wrong_answers());
        }
    }
    let at = measured.ended.into();
    let found = found.into_iter().map(|(it, what)| Violation { invariant: it.into(), at, what });
    violations.into_iter().chain(found).chain(evidence.violations).collect()
}

/// Everything that is known about a run after its end.
struct EndedRun<'a> {
    world: &'a World,
    evidence: &'a Evidence,
    entries: Vec<AppliedEntry>,
    primaries: Primaries,
    acknowledged: Vec<Acknowledged>,
    last: Option<FinalRows>,
}

impl EndedRun<'_> {
    fn ask_oracle(&self, measured: &mut Measured) -> Vec<Violation> {
        let Self { world, evidence, entries, primaries, acknowledged, last } = self;
        let newest = entries.iter().max_by_key(|entry| entry.state.version);
        let newest = newest.map(|entry| entry.state.clone()).unwrap_or_default();
        let longest = Duration::from_millis(newest.settings.longest_lease_ms);
        let (elections, delay) = (leases::elections(entries), slack::answer_delay(&world.plan));
        let starts = primaries.rows_at_start();
        let mut lease_ends = leases::latest_ends(&elections, &evidence.frozen, longest, delay);
        leases::extend_for_late_answers(&mut lease_ends, acknowledged, &starts);

        let mut events = Events::default();
        self.add_entries(&mut events, &lease_ends);
        self.add_servers(&mut events, longest);
        self.add_members_and_requests(&mut events, &newest);
        let clock = Arc::new(Mutex::new(Duration::ZERO));
        let time = clock.clone();
        let oracle = Oracle::new(move || *time.lock());
        events.0.sort_by_key(|(at, _)| *at);
        for (at, tell) in events.0 {
            *clock.lock() = at;
            tell(&oracle);
        }
        *clock.lock() = world.now();
        let mut rows = self.final_rows().unwrap_or_default();
        rows.extend(last.iter().flat_map(|last| &last.events));
        measured.last_primary = last.as_ref().map(|last| last.node);
        let final_state = measured.last_primary.map(|node| (node, newest.elected.epoch, &*rows));
        oracle.finish(final_state, evidence.recovered);

        let summary = oracle.summary();
        measured.acknowledged = acknowledged.len() as u64;
        measured.overlap = primaries::overlap(acknowledged, &starts, &evidence.frozen);
        measured.late = summary.late_acknowledgments;
        measured.lost = summary.lost_rows;
        measured.failovers = (primaries.0.len() as u64).saturating_sub(1);
        let found = oracle.findings().violations;
        found.iter().map(|found| Violation::found(found, evidence.clients_began)).collect()
    }

    fn add_entries<'a>(&'a self, events: &mut Events<'a>, leases: &'a BTreeMap<Epoch, Duration>) {
        for AppliedEntry { at, node, index, command, applied, state } in &self.entries {
            events.add(*at, move |oracle| {
                if let (Command::Elect { primary, .. }, Applied::Done) = (command, applied) {
                    let epoch = state.elected.epoch;
                    let until = leases.get(&epoch).copied().unwrap_or(Duration::MAX);
                    oracle.lease(*primary, epoch, until);
                }
                oracle.control(*node, state);
                oracle.committed(*node, *index, command, applied);
            });
        }
    }

    fn add_servers(&self, events: &mut Events<'_>, lease: Duration) {
        for primary in &self.primaries.0 {
            // The promotion itself is not observed, but it is before the first commit.
            let first = self.acknowledged.iter().find(|ack| ack.epoch == primary.origin.epoch);
            let at = first.map_or(primary.promoted_at, |ack| ack.at.min(primary.promoted_at));
            if let Some(fact) = primary.promotion() {
                events.add(at, |oracle| oracle.fact(fact));
            }
        }
        for ack in self.acknowledged.iter().cloned() {
            // I4: a commit needs a lease, and the request for that lease had a WAL position.
            let (reported, server, epoch) = (ack.at.saturating_sub(lease), ack.server, ack.epoch);
            events.add(ack.at, move |oracle| oracle.position_reported(reported, server, epoch));
            events.add(ack.at, |oracle| oracle.fact(Fact::Acknowledged(ack)));
        }
        for RowsRead { at, server, newest } in self.evidence.rows_read.iter().cloned() {
            let Some(origin) = self.primaries.origin(server, newest.timeline, at) else { continue };
            let (epoch, unacknowledged, sync) = (origin.epoch, newest.rows, newest.sync);
            let fact = Fact::Read { server, epoch, upto: Lsn::default(), unacknowledged, sync };
            events.add(at, |oracle| oracle.fact(fact));
        }
    }

    fn add_members_and_requests(&self, events: &mut Events<'_>, newest: &ControlState) {
        for &LeaderReport { at, node, term, leader } in &self.evidence.leader_reports {
            let (term, leads) = (Term(term), leader == node);
            let view = RaftView { term, leader: Some(leader), leads, ..RaftView::default() };
            events.add(at, move |oracle| oracle.raft(node, &view));
        }
        for &(node, at) in &self.evidence.disks_lost {
            events.add(at, move |oracle| oracle.store_lost(node));
        }
        for request in &self.evidence.requests {
            let (id, mut answer) = (request.id, request.answer.clone());
            // The control state and the HTTP API describe an outcome in different words, so a
            // matching outcome is taken from the control state.
            if let (RequestAnswer::Known(told), Some(recorded)) =
                (&mut answer, newest.outcome_of(id))
                && discriminant(told) == discriminant(recorded)
            {
                told.clone_from(recorded);
            }
            events.add(request.sent_at, move |oracle| oracle.request_sent(id));
            events.add(request.answered_at, move |oracle| oracle.request_answered(id, &answer));
        }
        events.add(self.evidence.faults_over, Oracle::faults_over);
    }

    /// The answers to clients that were wrong, given the rows that exist in the end.
    fn wrong_answers(&self) -> impl Iterator<Item = Violation> {
        let consistency = Consistency::of(&self.world.plan);
        let Evidence { counted_at, clients_began, .. } = *self.evidence;
        // Which server acknowledged was not recorded after the count.
        let mut firsts = primaries::first_acknowledgments(&self.acknowledged);
        firsts.extend(counted_at);
        let anomalies = self.world.workload.history(|history| {
            let counted = self.final_rows().zip(counted_at);
            let wrong = counted.map(|(rows, at)| check_final_rows(history, consistency, &rows, at));
            wrong.into_iter().flatten().chain(find_anomalies(history, None, consistency, &firsts))
        });
        anomalies.map(move |Anomaly { at, what }| Violation {
            invariant: "client".into(),
            at: PlanTime::of(at, clients_began),
            what,
        })
    }

    fn final_rows(&self) -> Option<Vec<Row>> {
        Some(self.last.as_ref()?.rows.iter().map(|(row, _)| *row).collect())
    }
}

impl<'a> Events<'a> {
    fn add(&mut self, at: Duration, tell: impl FnOnce(&Oracle) + 'a) {
        self.0.push((at, Box::new(tell)));
    }
}
