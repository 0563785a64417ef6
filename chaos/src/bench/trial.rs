//! One trial of the benchmark: a cluster starts, clients write, one fault hits the primary and is
//! healed once another server accepts writes, the cluster recovers, and the rows are counted. The
//! measurements use only what clients were told, so they are the same for every kind of cluster.
//! Only the phases of a failover come from the Raft log of pg_replica.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ids::{NodeId, Timeline};
use sim::env::endpoint::Endpoint;
use sim::nemesis::FaultInjector;
use sim::record::facts::Row;
use sim::report::CLUSTER_NOT_READY;
use sim::scenario::{Answer, Order, Plan, Process};
use sim::workload::Workload;
use tokio::time::sleep;

use crate::bench::{Fault, Measurements, Phases};
use crate::cluster_under_test::{AppliedEntry, ClusterKind};
use crate::world::clients::SIDE_WRITERS;
use crate::world::evidence::Ack;
use crate::world::host::ResourceUse;
use crate::world::{Options, POLL_INTERVAL, World};

/// The result of a fault is known once the server that took over has served clients for this long,
/// and no other server has acknowledged anything meanwhile. Then the fault is healed.
const SETTLED: Duration = Duration::from_secs(1);
/// How long the fault lasts after the takeover if that does not happen: two servers may go on
/// acknowledging for as long as the fault lasts.
const AFTERMATH: Duration = Duration::from_secs(5);
/// How long the fault lasts at most.
const HOLD_LIMIT: Duration = Duration::from_secs(90);
/// How long the cluster may take to recover completely.
const WHOLE_LIMIT: Duration = Duration::from_secs(120);
/// How long an idle cluster may finish the work of its start.
const IDLE_SETTLING: Duration = Duration::from_secs(5);
/// How long an idle cluster is measured after it has settled.
const IDLE: Duration = Duration::from_secs(30);
/// A gap between acknowledgements that counts as an interruption.
const INTERRUPTED: Duration = Duration::from_millis(300);

/// Runs a trial. Clients write for `warm_up` before the fault. `number` distinguishes the trials of
/// this process.
pub(super) fn run_trial(
    plan: &Plan,
    fault: Fault,
    warm_up: Duration,
    number: u32,
    options: &Options,
) -> io::Result<Measurements> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let owned = World::build(plan, number, options, false)?;
        let world = &owned.0;
        let measured = world.run_trial(fault, warm_up).await;
        for node in world.all_hosts() {
            world.kill_host(node);
        }
        let (mut measurements, fault_at) = measured?;
        if let (ClusterKind::PgReplica(..), Some(fault_at)) = (&options.kind, fault_at) {
            let (members, began) = (world.all_hosts(), world.wall_at_start());
            let history = world.cluster.raft_history(members, BTreeSet::new(), began).await;
            let entries = history.map_err(io::Error::other)?.entries;
            measurements.phases = phases(&entries, &world.evidence.lock().acks, fault_at);
        }
        Ok(measurements)
    })
}

/// The measured values, and when the fault hit; `None` for an idle cluster.
type Measured = (Measurements, Option<Duration>);

impl World {
    async fn run_trial(self: &Arc<Self>, fault: Fault, warm_up: Duration) -> io::Result<Measured> {
        let service_task = tokio::spawn(self.clone().restart_services());
        let replication_task = tokio::spawn(self.clone().poll_replication());
        let measured = self.measure(fault, warm_up).await;
        service_task.abort();
        replication_task.abort();
        let measured = measured.map_err(io::Error::other)?;
        match self.evidence.lock().violations.first() {
            Some(broken) => Err(io::Error::other(format!("the lab failed: {}", broken.what))),
            None => Ok(measured),
        }
    }

    async fn measure(
        self: &Arc<Self>,
        fault: Fault,
        warm_up: Duration,
    ) -> Result<Measured, String> {
        self.wait_until_ready().await.map_err(|why| format!("{CLUSTER_NOT_READY}: {why}"))?;
        *self.clients_began.lock() = self.now();
        if fault == Fault::Idle {
            return Ok((self.idle().await?, None));
        }
        let clients = Workload::new(self.streams.clone());
        self.start_clients(&clients, true);
        sleep(warm_up).await;
        let primary = self.primary().ok_or("no server acknowledges writes")?;
        let fault_at = self.now();
        if !self.apply_fault(fault, primary) {
            return Err(format!("the fault hit nothing at {primary}"));
        }
        self.wait_for_takeover(fault, primary, fault_at).await;
        let healed = self.now();
        self.heal_everything();
        if fault == Fault::AllKilled {
            self.start_host(primary);
        }
        // The consequences of healing the fault belong to the trial as well. A cluster that has not
        // recovered in time is still counted, and marked.
        let whole = self.wait_for_recovery(WHOLE_LIMIT).await.is_none();
        self.wait_for_orders().await;
        sim::streams::lock(&self.orders).unexpected.pop().map_or(Ok(()), Err)?;
        clients.stop();
        let counted_at = self.now();
        self.evidence.lock().counted_at = Some(counted_at);
        let last = self.primary().ok_or("there is no primary in the end")?;
        let counting = self.rows_of(last).await;
        let rows = counting.map_err(|why| format!("cannot count the rows of {last}: {why}"))?;
        let rows: BTreeSet<Row> = rows.into_iter().map(|(row, _)| row).collect();
        let [node_use, needed] = self.resource_use();
        let acks = self.evidence.lock().acks.clone();
        let (lost, lost_beside) = lost(&acks, &rows);
        let (silent_from, silent_to) = outage(&acks, &rows, fault_at, counted_at);
        let (overlap, late) = overlap(&acks, &rows);
        let measurements = Measurements {
            outage: (silent_to - silent_from).as_secs_f64(),
            outage_cut_short: silent_from <= healed && healed < silent_to,
            overlap: overlap.as_secs_f64(),
            overlap_cut_short: late
                .iter()
                .any(|(first, last)| *first <= healed && healed < *last + INTERRUPTED),
            whole,
            acknowledged: acks.iter().filter(|ack| ack.row.client < SIDE_WRITERS).count() as u64,
            lost,
            lost_beside,
            node_mb: megabytes(node_use),
            needed_mb: megabytes(needed),
            ..Measurements::default()
        };
        Ok((measurements, Some(fault_at)))
    }

    /// Measures an idle cluster.
    async fn idle(&self) -> Result<Measurements, String> {
        self.stop_monitoring();
        sleep(IDLE_SETTLING).await;
        let [node_use, needed] = self.resource_use();
        sleep(IDLE).await;
        let [node_use_after, needed_after] = self.resource_use();
        let share = |before: ResourceUse, after: ResourceUse| -> Result<Option<f64>, String> {
            let cpu_time = after.cpu_time.checked_sub(before.cpu_time);
            let cpu_time = cpu_time.ok_or("a node was restarted while the cluster was idle")?;
            Ok(Some(cpu_time.as_secs_f64() / IDLE.as_secs_f64() * 100.0))
        };
        Ok(Measurements {
            node_mb: megabytes(node_use_after),
            node_cpu: share(node_use, node_use_after)?,
            needed_mb: megabytes(needed_after),
            needed_cpu: share(needed, needed_after)?,
            whole: true,
            ..Measurements::default()
        })
    }

    /// The average use per host: of node and guard, and of the node's other services.
    fn resource_use(&self) -> [ResourceUse; 2] {
        let hosts = self.hosts.lock();
        let mut sum = [ResourceUse::default(); 2];
        for host in hosts.values() {
            for (total, one) in sum.iter_mut().zip(host.resource_use()) {
                total.resident_bytes += one.resident_bytes;
                total.cpu_time += one.cpu_time;
            }
        }
        let count = u32::try_from(hosts.len().max(1)).unwrap_or(1);
        sum.map(|total| ResourceUse {
            resident_bytes: total.resident_bytes / u64::from(count),
            cpu_time: total.cpu_time / count,
        })
    }

    /// Applies the fault. Returns whether it hit anything.
    fn apply_fault(self: &Arc<Self>, fault: Fault, primary: NodeId) -> bool {
        self.add_note(format!("{fault:?} at {primary}"));
        let mut hit = true;
        match fault {
            Fault::HostLost => hit = self.kill_host(primary),
            Fault::AllKilled => hit = self.kill(primary, Process::Host),
            Fault::PostgresKilled => hit = self.crash(primary, Process::Postgres),
            Fault::NodeKilled => hit = self.crash(primary, Process::Node),
            Fault::NodeFrozen => hit = self.pause(primary, Process::Node, false),
            Fault::PostgresFrozen => hit = self.pause(primary, Process::Postgres, false),
            Fault::HostFrozen => hit = self.pause(primary, Process::Host, false),
            Fault::Isolated => self.isolate(primary, &[]),
            Fault::IsolatedWithClients => self.isolate(primary, &[0, 1]),
            Fault::OneWay => {
                for other in self.hosts().into_iter().filter(|other| *other != primary) {
                    self.block(Endpoint::Host(primary), Endpoint::Host(other), None);
                }
            }
            Fault::Switchover => {
                let order = Order::Switchover { to: None };
                // A switchover that is not carried out makes the trial invalid.
                self.order(order, Answer::Done, 1, None);
            }
            Fault::Idle => {}
        }
        self.apply_cuts();
        hit
    }

    /// Cuts a member and these clients off from all others.
    fn isolate(&self, primary: NodeId, with: &[u32]) {
        let mut isolated = vec![Endpoint::Host(primary)];
        isolated.extend(with.iter().map(|client| Endpoint::Client(*client)));
        let hosts = self.hosts().into_iter().map(Endpoint::Host);
        let clients = self.clients().into_iter().map(Endpoint::Client);
        let all: Vec<Endpoint> = hosts.chain(clients).chain([Endpoint::Operator]).collect();
        for other in all.into_iter().filter(|place| !isolated.contains(place)) {
            for one in &isolated {
                self.block(*one, other, None);
                self.block(other, *one, None);
            }
        }
    }

    /// Keeps the fault until another server has acknowledged a write, and the result is known. The
    /// same server counts too, if the fault allows it to recover.
    async fn wait_for_takeover(&self, fault: Fault, primary: NodeId, fault_at: Duration) {
        let in_place = matches!(fault, Fault::PostgresKilled | Fault::PostgresFrozen);
        while self.now() < fault_at + HOLD_LIMIT {
            sleep(POLL_INTERVAL).await;
            if self.serves_again(primary, fault_at, in_place) {
                let taken_over = self.now();
                while self.now() < taken_over + AFTERMATH
                    && !is_settled(&self.evidence.lock().acks, taken_over)
                {
                    sleep(POLL_INTERVAL).await;
                }
                return;
            }
        }
    }

    fn serves_again(&self, primary: NodeId, fault_at: Duration, in_place: bool) -> bool {
        let evidence = self.evidence.lock();
        let after = || evidence.acks.iter().filter(|ack| ack.at > fault_at);
        let other = after().any(|ack| ack.server != primary);
        let clients = after().filter(|ack| ack.row.client < SIDE_WRITERS).map(|ack| ack.at);
        let ack_times: Vec<Duration> = [fault_at].into_iter().chain(clients).collect();
        let interrupted = ack_times.windows(2).any(|pair| pair[1] - pair[0] > INTERRUPTED);
        other || (in_place && interrupted)
    }
}

/// Whether the latest acknowledgements after `taken_over` all come from the server with the newest
/// timeline, and it has served clients for [`SETTLED`] in them.
fn is_settled(acks: &[Ack], taken_over: Duration) -> bool {
    let Some(newest) = acks.iter().max_by_key(|ack| ack.timeline) else { return false };
    let alone =
        acks.iter().rev().take_while(|ack| ack.at > taken_over && ack.server == newest.server);
    let mut served = alone.filter(|ack| ack.row.client < SIDE_WRITERS).map(|ack| ack.at);
    served.next().is_some_and(|last| served.any(|at| at + SETTLED <= last))
}

/// The phases of the first failover after the fault, if there was one. A Raft log entry counts from
/// when the first member applied it.
fn phases(entries: &[AppliedEntry], acks: &[Ack], fault_at: Duration) -> Option<Phases> {
    let mut done = entries.iter().filter(|one| one.at > fault_at && one.applied == Applied::Done);
    let ended = done
        .find(|one| matches!(one.command, Command::EndEpoch { .. } | Command::StepDown { .. }))?
        .at;
    let elected = done.find(|one| matches!(one.command, Command::Elect { .. }))?.at;
    let promoted = done.find(|one| matches!(one.command, Command::Promoted { .. }))?.at;
    let former = acks.iter().rfind(|ack| ack.at <= fault_at)?.timeline;
    let served = acks.iter().find(|ack| ack.timeline > former && ack.row.client < SIDE_WRITERS)?.at;
    // In `async` mode a client can commit before the promotion is recorded.
    let promoted = promoted.min(served);
    let between = |from, to: Duration| to.saturating_sub(from).as_secs_f64();
    Some(Phases {
        detection: between(fault_at, ended),
        election: between(ended, elected),
        promotion: between(elected, promoted),
        first_commit: between(promoted, served),
    })
}

fn megabytes(usage: ResourceUse) -> f64 {
    // Exact enough for the memory of any host.
    #[allow(clippy::cast_precision_loss, reason = "the value is only displayed")]
    let bytes = usage.resident_bytes as f64;
    (bytes / 1e5).round() / 10.0
}

/// The longest time in which no client got an acknowledgement for a row that was kept.
fn outage(
    acks: &[Ack],
    rows: &BTreeSet<Row>,
    fault_at: Duration,
    counted_at: Duration,
) -> (Duration, Duration) {
    let remained =
        acks.iter().filter(|ack| ack.row.client < SIDE_WRITERS && rows.contains(&ack.row));
    let mut times: Vec<Duration> = remained.map(|ack| ack.at).chain([counted_at]).collect();
    times.sort();
    // The measured time begins with the last acknowledgement before the fault.
    let first = times.iter().rposition(|at| *at <= fault_at).unwrap_or_default();
    let gaps = times[first..].windows(2).map(|pair| (pair[0], pair[1]));
    gaps.max_by_key(|(from, to)| *to - *from).unwrap_or((counted_at, counted_at))
}

/// How long a server kept acknowledging rows that were lost while a server with a later timeline
/// acknowledged rows too. Also the first and the last such acknowledgement of each server. A server
/// that was frozen in between acknowledged nothing.
fn overlap(acks: &[Ack], rows: &BTreeSet<Row>) -> (Duration, Vec<(Duration, Duration)>) {
    let mut trials: BTreeMap<(Timeline, NodeId), Duration> = BTreeMap::new();
    for ack in acks {
        let since = trials.entry((ack.timeline, ack.server)).or_insert(ack.at);
        *since = (*since).min(ack.at);
    }
    // By timeline and server: its first and its last late acknowledgement.
    let mut late: BTreeMap<(Timeline, NodeId), (Duration, Duration)> = BTreeMap::new();
    for ack in acks.iter().filter(|ack| !rows.contains(&ack.row)) {
        let mut later = trials.iter().filter(|((timeline, server), since)| {
            *timeline > ack.timeline && *server != ack.server && **since < ack.at
        });
        if later.next().is_some() {
            let (first, last) = late.entry((ack.timeline, ack.server)).or_insert((ack.at, ack.at));
            (*first, *last) = ((*first).min(ack.at), (*last).max(ack.at));
        }
    }
    let late: Vec<_> = late.into_values().collect();
    (late.iter().map(|(first, last)| *last - *first).max().unwrap_or_default(), late)
}

/// The acknowledged rows that were lost: those of the clients, and those of the side writers.
fn lost(acks: &[Ack], rows: &BTreeSet<Row>) -> (u64, u64) {
    let gone = acks.iter().filter(|ack| !rows.contains(&ack.row));
    let (clients, beside): (Vec<&Ack>, Vec<&Ack>) =
        gone.partition(|ack| ack.row.client < SIDE_WRITERS);
    (clients.len() as u64, beside.len() as u64)
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::{EndReason, FencingProof};
    use pg_replica_protocol::ids::{Epoch, Lsn, SystemId};
    use pg_replica_protocol::postgres::SyncStandbys;

    use super::*;

    fn ack(at: u64, server: u64, timeline: u32, client: u32, number: u64) -> Ack {
        Ack {
            at: Duration::from_millis(at),
            server: NodeId(server),
            timeline: Timeline(timeline),
            lsn: Lsn(0),
            row: Row { client, number },
            sync: SyncStandbys::default(),
        }
    }

    #[test]
    fn late_commits_of_a_former_primary_count_as_overlap_and_loss_but_end_no_outage() {
        let acks = [
            ack(0, 1, 1, 0, 1),
            ack(900, 1, 1, 0, 2),
            ack(1_500, 2, 2, 1, 1),
            ack(2_000, 1, 1, 0, 3),
            ack(2_100, 1, 1, SIDE_WRITERS + 1, 1),
            ack(2_200, 2, 2, 1, 2),
        ];
        let rows: BTreeSet<Row> =
            [(0, 1), (1, 1), (1, 2)].map(|(client, number)| Row { client, number }).into();
        assert_eq!(lost(&acks, &rows), (2, 1));
        let at = Duration::from_millis;
        assert_eq!(overlap(&acks, &rows), (at(100), vec![(at(2_000), at(2_100))]));
        assert_eq!(overlap(&acks[..3], &rows), (at(0), Vec::new()));
        assert_eq!(outage(&acks, &rows, at(800), at(2_300)), (at(0), at(1_500)));
    }

    #[test]
    fn a_fault_is_settled_once_the_successor_alone_has_served_clients_for_a_second() {
        let settled = |acks: &[Ack]| is_settled(acks, Duration::from_millis(1_000));
        let old = |at| ack(at, 1, 1, 0, at);
        let new = |at| ack(at, 2, 2, 1, at);
        let beside = |at, server, timeline| ack(at, server, timeline, SIDE_WRITERS, at);
        assert!(settled(&[old(0), new(1_100), new(2_100)]));
        assert!(!settled(&[old(0), new(1_100), new(2_000)]));
        assert!(!settled(&[new(1_100), beside(1_500, 1, 1), new(2_100)]), "two servers");
        assert!(!settled(&[beside(1_100, 2, 2), beside(2_100, 2, 2)]), "no client");
        assert!(!settled(&[new(1_050), old(1_100), old(2_100)]), "the former primary");
        assert!(!settled(&[old(0), old(1_100)]), "a restart in place counts from its end");
        assert!(settled(&[old(0), old(1_100), old(2_100)]));
    }

    #[test]
    fn the_phases_add_up_to_the_time_from_the_fault_to_the_first_commit() {
        let entry = |at, command: &Command, applied| AppliedEntry {
            at: Duration::from_millis(at),
            node: NodeId(2),
            index: at,
            command: command.clone(),
            applied,
            contradicting_log: None,
            state: Arc::default(),
        };
        let end = Command::EndEpoch { epoch: Epoch(1), why: EndReason::Operator, down_ms: 0 };
        let elect = Command::Elect {
            after: Epoch(1),
            primary: NodeId(2),
            sync: SyncStandbys::default(),
            sync_version: 1,
            reports: BTreeMap::new(),
            proof: FencingProof::LeaseExpired,
            not_gathered: [].into(),
        };
        let promoted =
            Command::Promoted { epoch: Epoch(2), system_id: SystemId(1), history: Vec::new() };
        let entries = [
            entry(500, &end, Applied::Done),
            entry(1_100, &end, Applied::Refused("too early".into())),
            entry(1_500, &end, Applied::Done),
            entry(1_510, &end, Applied::Done),
            entry(1_750, &elect, Applied::Done),
            entry(2_750, &promoted, Applied::Done),
        ];
        let with_commit_at = |at, entries| {
            let acks = [ack(900, 1, 1, 0, 1), ack(1_200, 1, 1, 0, 2), ack(at, 2, 2, 0, 3)];
            phases(entries, &acks, Duration::from_secs(1))
        };
        let all = Phases { detection: 0.5, election: 0.25, promotion: 1.0, first_commit: 0.125 };
        assert_eq!(with_commit_at(2_875, &entries), Some(all));
        let early = Phases { promotion: 0.75, first_commit: 0.0, ..all };
        assert_eq!(with_commit_at(2_500, &entries), Some(early));
        assert_eq!(with_commit_at(2_875, &entries[..2]), None, "a restart in place");
    }

    #[test]
    fn an_outage_without_recovery_lasts_until_the_count() {
        let acks = [ack(0, 1, 1, 0, 1)];
        let rows = BTreeSet::from([Row { client: 0, number: 1 }]);
        let at = Duration::from_millis;
        assert_eq!(outage(&acks, &rows, at(100), at(9_000)), (at(0), at(9_000)));
    }
}
