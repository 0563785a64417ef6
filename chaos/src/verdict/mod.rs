//! Judges a run after its end: gives the collected evidence to the simulator's oracle, in the order
//! of its times.
//!
//! The oracle gets the same facts as in the simulator, from other sources. The members' Raft logs
//! say what they agreed on. The side writers and the clients say who became primary with which
//! rows, and what was acknowledged. Leases cannot be seen from outside; `leases` derives when they
//! ended.

mod leases;
mod lost_rows;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pg_replica_protocol::control::{Applied, Command, ControlState};
use pg_replica_protocol::ha::RaftView;
use pg_replica_protocol::ids::{CommandId, Epoch, Lsn, NodeId, SystemId, Term, Timeline};
use pg_replica_protocol::postgres::{SyncStandbys, TimelineOrigin};
use sim::invariants::{GUARD_WAKES_WITHIN, Oracle, OrderAnswer, Promise};
use sim::record::facts::{Acknowledged, Fact, FactSink, Row};
use sim::record::plan_time::PlanTime;
use sim::report::{Measured, Violation};
use sim::scenario::{Overlap, Plan};
use sim::workload::{Anomaly, Consistency, Workload, check_final_rows, find_anomalies};

use crate::cluster_under_test::{AppliedEntry, RaftHistory};
use crate::lab::LinkKind;
use crate::requirements::has_commit_fence;
use crate::slack;
use crate::world::evidence::{Ack, FrozenHost, LeaderReport, RowsRead, correct_delayed_answers};
use crate::world::monitor::FinalRows;
use crate::world::{LABORATORY, World};

/// Something that happened. Of two events at the same time the earlier variant comes first.
#[derive(Clone, Debug)]
enum Event {
    Applied(Box<AppliedEntry>),
    BecamePrimary(PrimaryEpoch, Vec<Row>),
    Thawed(FrozenHost),
    Acknowledged(Acknowledged),
    RowsRead(Epoch, RowsRead),
    LeaderReported(LeaderReport),
    StoreLost(NodeId),
    OrderSent(CommandId),
    FaultsOver,
    OrderAnswered(CommandId, OrderAnswer),
}

/// An epoch whose elected primary was promoted.
#[derive(Clone, Debug)]
pub(crate) struct PrimaryEpoch {
    pub(crate) epoch: Epoch,
    pub(crate) primary: NodeId,
    pub(crate) origin: TimelineOrigin,
    pub(crate) elected_at: Duration,
    pub(crate) promoted_at: Duration,
    pub(crate) history: Vec<TimelineOrigin>,
    pub(crate) system_id: SystemId,
}

/// The plan with the tolerances for a real host.
pub(crate) fn with_slack(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    let expect = &mut plan.expect;
    for bound in [&mut expect.writable_within, &mut expect.writable_after].into_iter().flatten() {
        *bound += slack::WRITABLE;
    }
    if let Overlap::AtMost(most) = &mut expect.overlap {
        *most += slack::OVERLAP;
    }
    // Most rare states can only be seen inside the simulator's models.
    expect.sometimes.clear();
    // A real server also reloads for a new upstream or new synchronous standbys.
    expect.reloads = None;
    plan
}

/// Judges the run, and completes the measured values.
pub(crate) async fn judge(
    world: &World,
    clients: &Workload,
    measured: &mut Measured,
    last: Option<FinalRows>,
) -> Vec<Violation> {
    let clients_began = *world.clients_began.lock();
    let mut found = Vec::new();
    let mut report = |invariant: &str, what: String| {
        found.push(Violation { invariant: invariant.into(), at: measured.ended.into(), what });
    };
    for line in world.cluster.panics(&world.all_hosts()) {
        report("panic", line);
    }
    let lost_disks = world.evidence.lock().disks_lost.iter().map(|(node, _)| *node).collect();
    let recorded = world.cluster.raft_history(world.all_hosts(), lost_disks, world.wall_at_start());
    let RaftHistory { entries, violations } = match recorded.await {
        Ok(record) => record,
        Err(why) => {
            report(LABORATORY, why);
            return found;
        }
    };
    let contradicting_log = entries.iter().filter_map(contradicts_log).map(|what| ("I8", what));
    violations
        .into_iter()
        .chain(contradicting_log)
        .for_each(|(invariant, what)| report(invariant, what));
    let primaries = all_primaries(world, &entries);
    let (acknowledged, unattributed) = acknowledgements(world, &primaries);
    if let Some((ack, count)) = unattributed {
        let what = format!(
            "{} acknowledged row {:?} on {}, which belongs to no recorded epoch; there are {count} \
             such rows",
            ack.server, ack.row, ack.timeline
        );
        report("I2", what);
    }
    let starts = rows_at_start(world, &primaries, last.as_ref());
    measured.acknowledged = acknowledged.len() as u64;
    let first_acknowledgements = first_acknowledgements(&acknowledged);
    let frozen = world.evidence.lock().frozen.clone();
    measured.overlap = overlap(&acknowledged, &starts, &frozen);
    let newest = entries.iter().max_by_key(|entry| entry.state.version);
    let newest = newest.map(|entry| entry.state.clone()).unwrap_or_default();
    let longest = Duration::from_millis(newest.settings.longest_lease_ms);
    let delay = slack::answer_delay(&world.plan);
    let elections = leases::elections(&entries);
    let mut lease_ends = leases::latest_ends(&elections, &frozen, longest, delay);
    leases::extend_for_late_answers(&mut lease_ends, &acknowledged, &starts);
    let read = rows_read(world, &primaries);
    let events = in_order(world, acknowledged, read, starts, entries, &frozen, &newest);

    let rows = last.as_ref().map(|last| last.rows.iter().map(|(row, _)| *row).collect::<Vec<_>>());
    let lost = rows.as_ref().map(|rows| lost(world, rows)).unwrap_or_default();
    if let Some(what) = lost_rows::destroyed(&*world.cluster, &lost) {
        report("I7", what);
    }
    let final_state = last.as_ref().map(|last| {
        let rows = last.rows.iter().map(|(row, _)| *row).chain(last.events.iter().copied());
        (last.node, newest.elected.epoch, rows.collect::<Vec<_>>())
    });
    let final_state = final_state.as_ref().map(|(node, epoch, rows)| (*node, *epoch, &**rows));
    let oracle = run_oracle(world, events, &lease_ends, final_state);

    let wrong_answers = wrong_answers(world, clients, rows.as_deref(), &first_acknowledgements);
    let summary = oracle.summary();
    measured.last_primary = last.map(|last| last.node);
    measured.late = summary.late_acknowledgements;
    measured.lost = summary.lost_rows;
    measured.failovers = (primaries.len() as u64).saturating_sub(1);
    measured.sometimes = oracle.reached().iter().map(|(state, _)| state).collect();
    found.splice(0..0, violations_of(&oracle, wrong_answers, clients_began));
    found
}

/// What the oracle and the clients found.
fn violations_of(
    oracle: &Oracle,
    wrong_answers: Vec<Anomaly>,
    clients_began: Duration,
) -> Vec<Violation> {
    let findings = oracle.findings();
    let by_oracle = findings.violations.iter().map(|found| Violation::found(found, clients_began));
    let by_clients = wrong_answers.into_iter().map(|Anomaly { at, what }| {
        let at = PlanTime::of(at, clients_began);
        Violation { invariant: "client".into(), at, what }
    });
    by_oracle.chain(by_clients).collect()
}

/// The primaries of all epochs, in their order.
fn all_primaries(world: &World, entries: &[AppliedEntry]) -> Vec<PrimaryEpoch> {
    let mut primaries = primaries(entries);
    primaries.extend(unrecorded_primaries(world, entries, &primaries));
    primaries.sort_by_key(|elected| elected.epoch);
    primaries
}

/// Reports a member whose log describes a Raft log entry or its result wrongly.
fn contradicts_log(entry: &AppliedEntry) -> Option<String> {
    let AppliedEntry { node, index, command, applied, contradicting_log, .. } = entry;
    let message = contradicting_log.as_ref()?;
    Some(format!("entry {index} is `{command}` ({applied}), but {node} logged `{message}`"))
}

/// The answers to clients that were wrong, given the rows that exist in the end.
fn wrong_answers(
    world: &World,
    clients: &Workload,
    rows: Option<&[Row]>,
    first_acknowledgements: &[Duration],
) -> Vec<Anomaly> {
    let consistency = Consistency::of(&world.plan);
    let counted_at = world.evidence.lock().counted_at;
    // Which server acknowledged was not recorded after the count.
    let first_acknowledgements: Vec<Duration> =
        first_acknowledgements.iter().copied().chain(counted_at).collect();
    clients.history(|history| {
        let count =
            rows.zip(counted_at).map(|(rows, at)| check_final_rows(history, consistency, rows, at));
        let mut wrong_answers = count.unwrap_or_default();
        wrong_answers.extend(find_anomalies(history, None, consistency, &first_acknowledgements));
        wrong_answers
    })
}

/// When each epoch first acknowledged a commit.
fn first_acknowledgements(acknowledged: &[Acknowledged]) -> Vec<Duration> {
    let mut first: BTreeMap<Epoch, Duration> = BTreeMap::new();
    for ack in acknowledged {
        let known = first.entry(ack.epoch).or_insert(ack.at);
        *known = ack.at.min(*known);
    }
    first.into_values().collect()
}

/// The acknowledged rows that do not exist in the end. A host whose disk was lost, or that the
/// operator purged, is not responsible for its rows.
fn lost(world: &World, rows: &[Row]) -> Vec<Ack> {
    let rows: BTreeSet<&Row> = rows.iter().collect();
    let evidence = world.evidence.lock();
    let is_responsible = |server| {
        !evidence.purged.contains(&server)
            && evidence.disks_lost.iter().all(|(node, _)| *node != server)
    };
    let is_lost = |ack: &&Ack| !rows.contains(&ack.row) && is_responsible(ack.server);
    evidence.acks.iter().filter(is_lost).cloned().collect()
}

/// All events in the order in which the oracle gets them.
fn in_order(
    world: &World,
    acknowledged: Vec<Acknowledged>,
    rows_read: Vec<(Epoch, RowsRead)>,
    starts: Vec<(PrimaryEpoch, Vec<Row>)>,
    entries: Vec<AppliedEntry>,
    frozen: &[FrozenHost],
    newest: &ControlState,
) -> Vec<(Duration, Event)> {
    let planned = *world.clients_began.lock() + world.plan.duration;
    let faults_over = world.evidence.lock().faults_over.unwrap_or(planned);
    let mut events = vec![(faults_over, Event::FaultsOver)];
    for (elected, rows) in starts {
        // The promotion itself is not observed, but it is before the first commit.
        let first = acknowledged.iter().find(|ack| ack.epoch == elected.epoch);
        let at = first.map_or(elected.promoted_at, |ack| ack.at.min(elected.promoted_at));
        events.push((at, Event::BecamePrimary(elected, rows)));
    }
    events.extend(acknowledged.into_iter().map(|ack| (ack.at, Event::Acknowledged(ack))));
    events.extend(
        rows_read
            .into_iter()
            .map(|(epoch, rows_read)| (rows_read.at, Event::RowsRead(epoch, rows_read))),
    );
    let evidence = world.evidence.lock();
    events.extend(evidence.leader_reports.iter().map(|led| (led.at, Event::LeaderReported(*led))));
    events.extend(evidence.disks_lost.iter().map(|(node, at)| (*at, Event::StoreLost(*node))));
    drop(evidence);
    events.extend(orders(world, newest));
    events.extend(frozen.iter().flat_map(|frozen| thaws(*frozen)));
    events.extend(entries.into_iter().map(|entry| (entry.at, Event::Applied(entry.into()))));
    events.sort_by_key(|(at, event)| (*at, rank(event)));
    events
}

/// Gives the oracle all events, and ends its run.
fn run_oracle(
    world: &World,
    events: Vec<(Duration, Event)>,
    lease_ends: &BTreeMap<Epoch, Duration>,
    final_state: Option<(NodeId, Epoch, &[Row])>,
) -> Oracle {
    let clock = Arc::new(AtomicU64::new(0));
    let oracle = oracle(&clock);
    for (at, event) in events {
        clock.store(nanos(at), Ordering::Relaxed);
        tell_oracle(&oracle, event, lease_ends);
    }
    clock.store(nanos(world.now()), Ordering::Relaxed);
    oracle.finish(final_state, world.monitor.lock().recovered);
    oracle
}

fn oracle(clock: &Arc<AtomicU64>) -> Oracle {
    let clock = clock.clone();
    Oracle::new(Promise { commit_fence: has_commit_fence() }, move || {
        Duration::from_nanos(clock.load(Ordering::Relaxed))
    })
}

fn nanos(at: Duration) -> u64 {
    u64::try_from(at.as_nanos()).unwrap_or(u64::MAX)
}

fn rank(event: &Event) -> u32 {
    match event {
        Event::Applied(_) => 0,
        Event::BecamePrimary(..) => 1,
        Event::Thawed(_) => 2,
        Event::Acknowledged(_) => 3,
        Event::RowsRead(..) => 4,
        Event::LeaderReported(_) => 5,
        Event::StoreLost(_) => 6,
        Event::OrderSent(_) => 7,
        Event::FaultsOver => 8,
        Event::OrderAnswered(..) => 9,
    }
}

fn tell_oracle(oracle: &Oracle, event: Event, lease_ends: &BTreeMap<Epoch, Duration>) {
    match event {
        Event::Applied(entry) => {
            let AppliedEntry { node, index, command, applied, state, .. } = *entry;
            if let Command::Elect { primary, .. } = &command
                && applied == Applied::Done
            {
                let epoch = state.elected.epoch;
                let until = lease_ends.get(&epoch).copied().unwrap_or(Duration::MAX);
                oracle.lease(*primary, epoch, until);
            }
            oracle.control(node, &state);
            oracle.committed(node, index, &command, &applied);
        }
        Event::BecamePrimary(elected, rows) => oracle.fact(Fact::BecamePrimary {
            server: elected.primary,
            epoch: elected.epoch,
            history: elected.history,
            system_id: elected.system_id,
            rows,
        }),
        Event::Thawed(FrozenHost { node, since, .. }) => oracle.thawed(node, since, false),
        Event::Acknowledged(ack) => oracle.fact(Fact::Acknowledged(ack)),
        Event::RowsRead(epoch, rows_read) => oracle.fact(Fact::Read {
            server: rows_read.server,
            epoch,
            upto: Lsn::default(),
            unacknowledged: rows_read.rows,
            sync: rows_read.sync,
        }),
        Event::LeaderReported(LeaderReport { node, term, leader, .. }) => {
            let (term, leads) = (Term(term), leader == node);
            let view = RaftView { term, leader: Some(leader), leads, ..RaftView::default() };
            oracle.raft(node, &view);
        }
        Event::StoreLost(node) => oracle.store_lost(node),
        Event::OrderSent(id) => oracle.order_sent(id),
        Event::FaultsOver => oracle.faults_over(),
        Event::OrderAnswered(id, answer) => oracle.order_answered(id, &answer),
    }
}

/// Every epoch whose elected primary was promoted, in order.
fn primaries(entries: &[AppliedEntry]) -> Vec<PrimaryEpoch> {
    let mut elected: BTreeMap<Epoch, Duration> = BTreeMap::new();
    let mut known: BTreeMap<Epoch, PrimaryEpoch> = BTreeMap::new();
    for entry in entries {
        let state = &entry.state;
        let epoch = state.elected.epoch;
        elected.entry(epoch).or_insert(entry.at);
        let (Some(record), Some(system_id)) = (state.timelines.get(&epoch), state.system_id) else {
            continue;
        };
        let clients_began = elected.get(&epoch).copied().unwrap_or(entry.at);
        known.entry(epoch).or_insert_with(|| PrimaryEpoch {
            epoch,
            primary: record.primary,
            origin: record.origin,
            elected_at: clients_began,
            promoted_at: entry.at,
            history: state.timeline_history.clone(),
            system_id,
        });
    }
    known.into_values().collect()
}

/// Primaries that lost their epoch before their promotion was recorded. They accepted writes within
/// their lease, and only their own server knows their timeline.
fn unrecorded_primaries(
    world: &World,
    entries: &[AppliedEntry],
    recorded: &[PrimaryEpoch],
) -> Vec<PrimaryEpoch> {
    let mut elections: BTreeMap<Epoch, &AppliedEntry> = BTreeMap::new();
    for entry in entries {
        elections.entry(entry.state.elected.epoch).or_insert(entry);
    }
    let evidence = world.evidence.lock();
    let belongs = |(server, timeline): (NodeId, Timeline)| {
        let known = |p: &PrimaryEpoch| p.primary == server && p.origin.timeline == timeline;
        if recorded.iter().any(known) {
            return None;
        }
        let mut acks = evidence.acks.iter();
        let first = acks.find(|ack| (ack.server, ack.timeline) == (server, timeline))?;
        let elected = elections.values().rev().find(|entry| {
            let elected = &entry.state.elected;
            let known = recorded.iter().any(|p| p.epoch == elected.epoch);
            elected.primary == Some(server) && !known && entry.at <= first.at
        })?;
        let epoch = elected.state.elected.epoch;
        let start_lsn = evidence.start_lsns.get(&(server, timeline)).copied().unwrap_or(first.lsn);
        let origin = TimelineOrigin { timeline, epoch, start_lsn };
        let mut history = elected.state.timeline_history.clone();
        history.push(origin);
        Some(PrimaryEpoch {
            epoch,
            primary: server,
            origin,
            elected_at: elected.at,
            promoted_at: first.at,
            history,
            system_id: elected.state.system_id?,
        })
    };
    let writers: BTreeSet<_> = evidence.acks.iter().map(|ack| (ack.server, ack.timeline)).collect();
    writers.into_iter().filter_map(belongs).collect()
}

/// The acknowledged commits with the epochs of their timelines. Also the first commit on a timeline
/// that belongs to no epoch, and the number of such commits.
fn acknowledgements(
    world: &World,
    primaries: &[PrimaryEpoch],
) -> (Vec<Acknowledged>, Option<(Ack, usize)>) {
    let mut acks = world.evidence.lock().acks.clone();
    if LinkKind::of(&world.plan) == LinkKind::Relayed {
        let evidence = world.evidence.lock();
        correct_delayed_answers(&mut acks, &evidence.frozen, &evidence.server_ends);
    }
    acks.sort_by_key(|ack| ack.at);
    let (mut acknowledged, mut unattributed) = (Vec::new(), Vec::new());
    resolve_pending_sync_sets(&mut acks);
    for ack in acks {
        let belongs = |p: &&PrimaryEpoch| {
            p.primary == ack.server && p.origin.timeline == ack.timeline && p.elected_at <= ack.at
        };
        match primaries.iter().rev().find(belongs) {
            None => unattributed.push(ack),
            Some(PrimaryEpoch { epoch, origin, .. }) => {
                let mut sync = ack.sync;
                sync.epoch = *epoch;
                let (epoch, origin) = (*epoch, *origin);
                let Ack { at, server, lsn, row, .. } = ack;
                acknowledged.push(Acknowledged { at, server, epoch, origin, lsn, row, sync });
            }
        }
    }
    let count = unattributed.len();
    (acknowledged, unattributed.into_iter().next().map(|first| (first, count)))
}

/// What readers saw on primaries, with the epochs of the timelines.
fn rows_read(world: &World, primaries: &[PrimaryEpoch]) -> Vec<(Epoch, RowsRead)> {
    let all = world.evidence.lock().rows_read.clone();
    let with_epoch = |rows_read: RowsRead| {
        let mut belongs = primaries.iter().rev().filter(|p| {
            p.primary == rows_read.server
                && p.origin.timeline == rows_read.timeline
                && p.elected_at <= rows_read.at
        });
        Some((belongs.next()?.epoch, rows_read))
    };
    all.into_iter().filter_map(with_epoch).collect()
}

/// While its synchronous standbys change, a server waits for a standby that does not exist. A
/// commit from that time was answered once the new set was in force, so it waited for that set.
///
/// The set is taken from the next commit, which is wrong after two changes in a row. So the held
/// commit gets the run's highest number of confirmations, or 0 if the next one waited for none.
/// I3 still finds a set that is too small, at the next commit.
fn resolve_pending_sync_sets(acks: &mut [Ack]) {
    let most = acks.iter().map(|ack| ack.sync.confirmations).max().unwrap_or_default();
    let mut next: BTreeMap<(NodeId, Timeline), SyncStandbys> = BTreeMap::new();
    for ack in acks.iter_mut().rev() {
        let key = (ack.server, ack.timeline);
        if ack.sync.confirmations == 0 || !ack.sync.standbys.is_empty() {
            next.insert(key, ack.sync.clone());
        } else if let Some(after) = next.get(&key) {
            let confirmations = if after.confirmations == 0 { 0 } else { most };
            ack.sync = SyncStandbys { confirmations, ..after.clone() };
        }
    }
}

/// With which rows each epoch started, as far as that is known: from the first query to its server,
/// or from the final primary if its history contains that timeline.
fn rows_at_start(
    world: &World,
    primaries: &[PrimaryEpoch],
    last: Option<&FinalRows>,
) -> Vec<(PrimaryEpoch, Vec<Row>)> {
    let observed = world.evidence.lock().rows_at_start.clone();
    let timeline_history: BTreeSet<(Timeline, Epoch)> = primaries
        .last()
        .map(|p| p.history.iter().map(|origin| (origin.timeline, origin.epoch)).collect())
        .unwrap_or_default();
    let rows_of = |elected: &PrimaryEpoch| -> Option<Vec<Row>> {
        let timeline = elected.origin.timeline;
        if let Some(rows) = observed.get(&(elected.primary, timeline)) {
            return Some(rows.clone());
        }
        let last = last.filter(|_| timeline_history.contains(&(timeline, elected.epoch)))?;
        let older = last.rows.iter().filter(|(_, written)| *written < timeline);
        Some(older.map(|(row, _)| *row).collect())
    };
    let systems = world.evidence.lock().system_ids.clone();
    let as_seen = |elected: &PrimaryEpoch| {
        let observed = systems.get(&(elected.primary, elected.origin.timeline));
        PrimaryEpoch {
            system_id: observed.copied().unwrap_or(elected.system_id),
            ..elected.clone()
        }
    };
    primaries.iter().filter_map(|p| Some((as_seen(p), rows_of(p)?))).collect()
}

/// How long commits that waited for no standby were acknowledged after the first commit of a later
/// epoch. A frozen host acknowledged nothing before it thawed.
fn overlap(
    acknowledged: &[Acknowledged],
    rows_at_start: &[(PrimaryEpoch, Vec<Row>)],
    frozen: &[FrozenHost],
) -> Duration {
    let mut firsts: BTreeMap<Epoch, Duration> = BTreeMap::new();
    let mut longest = Duration::ZERO;
    for ack in acknowledged {
        firsts.entry(ack.epoch).or_insert(ack.at);
        let newer = firsts.range(ack.epoch..).find(|(epoch, _)| **epoch > ack.epoch);
        let inherited = |epoch: Epoch| {
            rows_at_start.iter().any(|(p, rows)| p.epoch == epoch && rows.contains(&ack.row))
        };
        if let Some((epoch, since)) = newer
            && !(ack.sync.confirmations > 0 && inherited(*epoch))
        {
            let thaws = frozen.iter().filter(|f| f.node == ack.server && f.until <= ack.at);
            let thawed = thaws.map(|f| f.until).max().unwrap_or_default();
            longest = longest.max(ack.at.saturating_sub(thawed.max(*since)));
        }
    }
    longest
}

/// The thaw of a host, repeated for as long as the guard on a real host may take to wake up.
fn thaws(frozen: FrozenHost) -> Vec<(Duration, Event)> {
    let mut events = Vec::new();
    let mut at = frozen.until;
    while at < frozen.until + slack::GUARD_WAKES {
        events.push((at, Event::Thawed(frozen)));
        at += GUARD_WAKES_WITHIN;
    }
    events
}

/// The operator's orders and their answers. The control state and the HTTP API describe the outcome
/// of an order in different words, so a matching outcome is taken from the control state.
fn orders(world: &World, newest: &ControlState) -> Vec<(Duration, Event)> {
    let mut events = Vec::new();
    for order in &world.evidence.lock().orders {
        let same = |recorded: &OrderAnswer| match (recorded, &order.answer) {
            (OrderAnswer::Known(one), OrderAnswer::Known(other)) => {
                discriminant(one) == discriminant(other)
            }
            (OrderAnswer::Unknown, _) | (_, OrderAnswer::Unknown) => false,
        };
        let recorded = newest.outcome_of(order.id).cloned().map(OrderAnswer::Known).filter(same);
        let answer = recorded.unwrap_or_else(|| order.answer.clone());
        events.push((order.sent_at, Event::OrderSent(order.id)));
        events.push((order.answered_at, Event::OrderAnswered(order.id, answer)));
    }
    events
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::Lsn;

    use super::*;

    fn ack(ms: u64, confirmations: u32, standbys: &[u64]) -> Ack {
        let standbys = standbys.iter().copied().map(NodeId).collect();
        Ack {
            at: Duration::from_millis(ms),
            server: NodeId(1),
            timeline: Timeline(1),
            lsn: Lsn(ms),
            row: Row { client: 1, number: ms },
            sync: SyncStandbys { epoch: Epoch(1), confirmations, standbys },
        }
    }

    fn commit(ms: u64, epoch: u64) -> Acknowledged {
        let Ack { at, server, lsn, row, sync, .. } = ack(ms, 0, &[]);
        let origin =
            TimelineOrigin { timeline: Timeline(1), epoch: Epoch(epoch), start_lsn: Lsn(0) };
        Acknowledged { at, server, epoch: Epoch(epoch), origin, lsn, row, sync }
    }

    #[test]
    fn an_epoch_counts_from_its_first_acknowledgement() {
        let commits = [commit(1_500, 1), commit(4_900, 3), commit(6_000, 3), commit(6_100, 1)];
        assert_eq!(first_acknowledgements(&commits), [1_500, 4_900].map(Duration::from_millis));
    }

    #[test]
    fn a_commit_during_a_change_of_sync_standbys_waited_for_the_new_set() {
        let mut acks = [ack(1, 1, &[2]), ack(2, 1, &[]), ack(3, 2, &[2, 3]), ack(4, 1, &[])];
        resolve_pending_sync_sets(&mut acks);
        let waited: Vec<u32> = acks.iter().map(|ack| ack.sync.confirmations).collect();
        assert_eq!(waited, [1, 2, 2, 1]);
        let mut acks = [ack(1, 2, &[2, 3]), ack(2, 1, &[]), ack(3, 1, &[4])];
        resolve_pending_sync_sets(&mut acks);
        assert_eq!(acks.map(|ack| ack.sync.confirmations), [2, 2, 1], "two changes in a row");
    }

    #[test]
    fn commits_acknowledged_after_a_later_epoch_began_are_an_overlap() {
        let length = |acknowledged: &[Acknowledged]| overlap(acknowledged, &[], &[]).as_millis();
        assert_eq!(length(&[commit(10, 1), commit(20, 2), commit(30, 2)]), 0);
        assert_eq!(length(&[commit(10, 1), commit(20, 2), commit(30, 2), commit(35, 1)]), 15);
        let at = Duration::from_millis;
        let freeze = FrozenHost { node: NodeId(1), since: at(12), until: at(32) };
        let all = [commit(10, 1), commit(20, 2), commit(30, 2), commit(35, 1)];
        assert_eq!(overlap(&all, &[], &[freeze]), at(3));
    }
}
