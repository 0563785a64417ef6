//! Forwards node activity to the trace and the oracle.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_node::runtime::Observer;
use pg_replica_protocol::control::{Applied, Command, ControlState, MissingEvidence};
use pg_replica_protocol::ha::{
    Action, Ask, Core, ElectionBlocker, Event, LeasePromise, Operation, OperationResult, Role,
};
use pg_replica_protocol::ids::{ActionId, Epoch, Moment, NodeId};
use pg_replica_protocol::postgres::{Outcome, Process};
use pg_replica_protocol::rules::Rules;

use crate::env::clock::{HostClock, true_now};
use crate::env::host::{Host, ProcessKind};
use crate::invariants::{Check, DetachedReport, Oracle};
use crate::postgres::Server;
use crate::record::sometimes::RareState;
use crate::record::trace::{LineKind, Trace};
use crate::streams::lock;

use super::cluster::{MemberHost, World};
use super::event_log::EventLog;
use super::forecast::ForecastCheck;
use super::log_reader::LogReader;
use super::outages::Watch;
use super::routers::Routers;
use super::state_tracker::StateTracker;
use super::verdict::VerdictCheck;

/// Numbers that a plan's expectations compare.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    /// Whether the clients have started. Rewinds and base backups before that belong to the
    /// bootstrap.
    pub(super) counting: bool,
    pub(super) rewinds: u64,
    pub(super) base_backups: u64,
}

/// Observes one process of a member's node.
pub(super) struct MemberObserver {
    node: NodeId,
    clock: HostClock,
    oracle: Arc<Oracle>,
    trace: Arc<Mutex<Trace>>,
    event_log: Arc<Mutex<EventLog>>,
    counters: Arc<Mutex<Counters>>,
    forecast: Arc<Mutex<Option<ForecastCheck>>>,
    verdict: Arc<Mutex<Option<VerdictCheck>>>,
    watch: Arc<Mutex<Watch>>,
    routers: Arc<Mutex<Routers>>,
    server: Server,
    host: Host,
    log: LogReader,
    rules: Rules,
    state_tracker: Arc<Mutex<Option<StateTracker>>>,
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    /// When the node last observed its server's flush LSN.
    observed: Option<Duration>,
    version: Option<u64>,
    base_backups: BTreeMap<ActionId, ()>,
    /// The latest requests for a lease, by the member that was asked and by the time of sending
    /// according to pg_replica. A member may be asked twice at the same time.
    renewals: BTreeMap<(Moment, NodeId), RenewalRequest>,
    /// The newest request that each voter has answered with a promise of the lease.
    promises: BTreeMap<NodeId, (Epoch, RenewalRequest)>,
    renewed_through_other: bool,
    role_and_epoch: Option<(Role, Epoch)>,
}

/// The promise for a primary whose commits all wait for standbys.
const QUORUM_SYNC_LEASE_MIN: Duration = Duration::from_secs(2);

/// A later answer renews no lease.
const RENEWAL_ANSWER_MAX: Duration = Duration::from_secs(30);

/// A request to renew the lease, as the world saw it.
#[derive(Clone, Copy)]
struct RenewalRequest {
    /// The host's own clock when the request was sent, as read by the world.
    at: Moment,
    /// The lease according to the settings.
    lease: Duration,
    /// When the flush LSN in the report was observed, in true time.
    position_seen: Option<Duration>,
    /// When the report was sent, in true time, if it has no flush LSN.
    no_position_at: Option<Duration>,
}

fn lease_of(control: &ControlState) -> Duration {
    let waits_for_standbys = control.sync.sets().all(|set| set.confirmations > 0);
    let least = if waits_for_standbys { QUORUM_SYNC_LEASE_MIN } else { Duration::ZERO };
    control.settings.timing.lease().max(least)
}

impl std::fmt::Debug for MemberObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MemberObserver({})", self.node)
    }
}

impl MemberObserver {
    pub(super) fn new(world: &World, member: &MemberHost) -> Self {
        Self {
            node: member.host.node(),
            clock: member.host.clock().clone(),
            oracle: world.oracle.clone(),
            trace: world.trace.clone(),
            event_log: world.event_log.clone(),
            counters: world.counters.clone(),
            forecast: world.forecast.clone(),
            verdict: world.verdict.clone(),
            watch: world.watch.clone(),
            routers: world.routers.clone(),
            server: member.server.clone(),
            host: member.host.clone(),
            log: member.log.clone(),
            rules: world.rules,
            state_tracker: world.state_tracker.clone(),
            memory: Mutex::default(),
        }
    }

    fn note_event(&self, event: &Event, core: &Core) {
        let mut memory = lock(&self.memory);
        match event {
            Event::Control(control) => {
                if memory.version != Some(control.version) {
                    memory.version = Some(control.version);
                    self.oracle.control(self.node, control);
                    lock(&self.routers).controls.insert(self.node, control.clone());
                }
            }
            Event::Raft(view) => self.oracle.raft(self.node, view),
            Event::Observed { outcome: Outcome::Done(seen), .. } => {
                if seen.position().is_some() {
                    memory.observed = Some(true_now());
                }
            }
            Event::Started { armed } => {
                if self.host.generation(ProcessKind::Node) > 1 {
                    self.oracle.applies(Check::I8);
                }
                if armed.is_some() && self.server.process() == Process::Up {
                    self.oracle.mark(RareState::NodeRestartedWhilePostgresRan);
                }
            }
            Event::HeartbeatAnswered { to, sent, answer: Some(answer) } => {
                if let Some(promise) = &answer.promise
                    && let Some(renewal) = memory.renewals.get(&(*sent, *to)).copied()
                {
                    memory.promises.insert(promise.voter, (promise.epoch, renewal));
                    self.note_promised_lease(&memory.promises, promise);
                }
                if let Some(epoch) = answer.renewed {
                    if let Some(renewal) = memory.renewals.get(&(*sent, *to)).copied() {
                        // The leader has applied all settings that were committed by then.
                        let lease = renewal.lease.max(self.newest_lease());
                        let until = self.clock.true_instant_of(renewal.at + lease);
                        self.oracle.lease(self.node, epoch, until);
                        self.note_reported_position(&renewal, epoch);
                    }
                    if core.raft().leader != Some(*to) && !memory.renewed_through_other {
                        memory.renewed_through_other = true;
                        self.oracle.mark(RareState::LeaseRenewedThroughOtherMember);
                    }
                }
            }
            Event::OperationDone { id, outcome: Outcome::Done(finished) } => {
                let mut counters = lock(&self.counters);
                if memory.base_backups.remove(id).is_some() && counters.counting {
                    counters.base_backups += 1;
                    self.oracle.mark(RareState::MemberReplacedByBaseBackup);
                }
                if matches!(finished, OperationResult::Rewound(_)) && counters.counting {
                    counters.rewinds += 1;
                    self.oracle.mark(RareState::FormerPrimaryRewound);
                }
            }
            Event::Wake
            | Event::LeadershipReady { .. }
            | Event::Observed { .. }
            | Event::Checked { .. }
            | Event::IdentityStatus(_)
            | Event::PostgresEnded
            | Event::OperationDone { .. }
            | Event::GuardArmed { .. }
            | Event::Heartbeat { .. }
            | Event::HeartbeatAnswered { .. }
            | Event::ReportRequested
            | Event::ReadConfirmed { .. }
            | Event::MemberRequest { .. }
            | Event::Proposed { .. } => {}
        }
    }

    /// Notes the lease that the voters' promises add up to: it lasts as long as a majority has
    /// promised.
    fn note_promised_lease(
        &self,
        promises: &BTreeMap<NodeId, (Epoch, RenewalRequest)>,
        newest: &LeasePromise,
    ) {
        let epoch = newest.epoch;
        let mut requests: Vec<_> = promises.values().filter(|(of, _)| *of == epoch).collect();
        requests.sort_unstable_by_key(|(_, renewal)| renewal.at + renewal.lease);
        if let Some((_, renewal)) = requests.iter().nth_back(newest.voters.len() / 2) {
            let until = self.clock.true_instant_of(renewal.at + renewal.lease);
            self.oracle.lease(self.node, epoch, until);
            self.note_reported_position(renewal, epoch);
            self.oracle.mark(RareState::LeasePromisedByVoters);
        }
    }

    /// I4: the WAL position in a request that has renewed the lease counts as known to the cluster.
    fn note_reported_position(&self, renewal: &RenewalRequest, epoch: Epoch) {
        if let Some(at) = renewal.position_seen {
            self.oracle.position_reported(at, self.node, epoch);
        }
        if let Some(at) = renewal.no_position_at {
            self.oracle.no_position_reported(at, self.node, epoch);
        }
    }

    /// Notes why the Raft leader cannot elect a primary now.
    fn note_blocker(&self, epoch: Epoch, blocker: &ElectionBlocker) {
        let ineligible =
            if let ElectionBlocker::Evidence(MissingEvidence::Reports { ineligible, .. }) = blocker
            {
                ineligible.first().copied()
            } else if let ElectionBlocker::AwaitingIneligible(node) = blocker {
                Some(*node)
            } else {
                None
            };
        self.oracle.note_ineligible(epoch, ineligible);
        if matches!(blocker, ElectionBlocker::TooFarBehind { .. }) {
            self.oracle.mark(RareState::ElectionRefusedTooMuchLag);
        } else if matches!(blocker, ElectionBlocker::Evidence(_)) {
            self.oracle.mark(RareState::ElectionRefusedTooFewReports);
        }
    }

    /// The lease according to the newest control state.
    fn newest_lease(&self) -> Duration {
        lease_of(&self.oracle.newest())
    }

    /// A voter that has not applied the change to a shorter lease still promises the longer one,
    /// and delays an election for as long (L4).
    fn lease_promised_by(&self, voter: NodeId) -> Duration {
        let own = lock(&self.routers).controls.get(&voter).map(|control| lease_of(control));
        self.newest_lease().max(own.unwrap_or_default())
    }

    fn note_action(&self, action: &Action) {
        if let Action::SendHeartbeat { report, .. } = action
            && report.detached.is_some()
        {
            self.oracle.detached(DetachedReport {
                node: self.node,
                reported: report.position,
                position: self.server.position(),
                may_extend_wal: self.server.may_extend_wal(),
            });
        }
        match action {
            // I5: the lease counts from the host's clock when the request is sent.
            Action::SendHeartbeat { to, sent, ask: Ask::Renewal(_), report, promise } => {
                let renewal = RenewalRequest {
                    at: self.clock.now(),
                    lease: if *promise { self.lease_promised_by(*to) } else { self.newest_lease() },
                    position_seen: report.position.and(lock(&self.memory).observed),
                    no_position_at: report.position.is_none().then(true_now),
                };
                let mut memory = lock(&self.memory);
                while let Some(oldest) = memory.renewals.first_entry()
                    && renewal.at.since(oldest.get().at) >= RENEWAL_ANSWER_MAX
                {
                    oldest.remove();
                }
                memory.renewals.insert((*sent, *to), renewal);
            }
            Action::Postgres { id, operation, .. } => {
                self.oracle.operation(self.node);
                if matches!(operation, Operation::BaseBackup(_)) {
                    lock(&self.memory).base_backups.insert(*id, ());
                }
            }
            Action::AnnounceDivergence(divergence) => {
                self.oracle.divergence_announced(self.node, *divergence)
            }
            Action::TransferLeadership { .. } => {
                self.oracle.mark(RareState::RaftLeaderMovedOffPrimary);
            }
            Action::Observe { .. }
            | Action::Check { .. }
            | Action::ArmGuard { .. }
            | Action::DisarmGuard { .. }
            | Action::PassLeaseToFence { .. }
            | Action::StopCommits { .. }
            | Action::SendHeartbeat { .. }
            | Action::RequestReport { .. }
            | Action::ConfirmLeadership { .. }
            | Action::AnswerHeartbeat { .. }
            | Action::AnswerOperator { .. }
            | Action::Propose { .. }
            | Action::ChangeVoters { .. }
            | Action::AnnounceRole { .. }
            | Action::Log(_)
            | Action::Warn(_) => {}
        }
    }
}

/// Whether an event gets a line in the full trace. The others are very frequent, and their effects
/// appear in other lines.
fn event_has_line(event: &Event) -> bool {
    match event {
        Event::Started { .. }
        | Event::Control(_)
        | Event::Raft(_)
        | Event::IdentityStatus(_)
        | Event::LeadershipReady { .. }
        | Event::OperationDone { .. }
        | Event::GuardArmed { ok: false, .. }
        | Event::MemberRequest { .. }
        | Event::Proposed { .. } => true,
        Event::Wake
        | Event::Observed { .. }
        | Event::Checked { .. }
        | Event::PostgresEnded
        | Event::GuardArmed { ok: true, .. }
        | Event::Heartbeat { .. }
        | Event::HeartbeatAnswered { .. }
        | Event::ReportRequested
        | Event::ReadConfirmed { .. } => false,
    }
}

fn action_has_line(action: &Action) -> bool {
    match action {
        Action::Postgres { .. }
        | Action::DisarmGuard { .. }
        | Action::StopCommits { .. }
        | Action::Propose { .. }
        | Action::TransferLeadership { .. }
        | Action::ChangeVoters { .. }
        | Action::AnswerOperator { .. }
        | Action::AnnounceRole { .. }
        | Action::Log(_)
        | Action::Warn(_)
        | Action::AnnounceDivergence(_) => true,
        Action::Observe { .. }
        | Action::Check { .. }
        | Action::ArmGuard { .. }
        | Action::PassLeaseToFence { .. }
        | Action::SendHeartbeat { .. }
        | Action::RequestReport { .. }
        | Action::ConfirmLeadership { .. }
        | Action::AnswerHeartbeat { .. } => false,
    }
}

impl Observer for MemberObserver {
    fn stepped(&self, now: Moment, event: &Event, actions: &[Action], core: &Core) {
        let at = true_now();
        // The same control state arrives in several ways.
        let fresh = if let Event::Control(control) = event {
            lock(&self.memory).version != Some(control.version)
        } else {
            true
        };
        self.note_event(event, core);
        let mut trace = lock(&self.trace);
        if event_has_line(event) && fresh {
            trace.push(at, Some(self.node), LineKind::Event, format_args!("{event}"));
        }
        // Events and actions without a line still count for the hash.
        trace.mix(at, self.node, now.since_origin(), actions.len());
        for action in actions.iter().filter(|action| action_has_line(action)) {
            trace.push(at, Some(self.node), LineKind::Event, format_args!("{action}"));
        }
        if let Some(blocker) = core.election_blocker() {
            self.note_blocker(core.control().elected.epoch, blocker);
        }
        let (role, epoch) = (core.role(), core.control().elected.epoch);
        let mut memory = lock(&self.memory);
        if memory.role_and_epoch.replace((role, epoch)) != Some((role, epoch)) {
            trace.push(at, Some(self.node), LineKind::MemberState, format_args!("{role} {epoch}"));
        }
        drop(memory);
        drop(trace);
        lock(&self.event_log).stepped(self.node, event, actions);
        for action in actions {
            self.note_action(action);
        }
        if !self.rules.log_in_background() && actions.iter().any(action_has_line) {
            self.log.write_line(&self.host);
        }
        if let Some(check) = &mut *lock(&self.forecast) {
            check.stepped(at, now, core);
        }
        if let Some(check) = &mut *lock(&self.verdict) {
            check.stepped(at, now, event, core);
        }
        lock(&self.watch).stepped(at, now, event, core);
        if let Some(tracker) = &mut *lock(&self.state_tracker) {
            tracker.stepped(core, now, &self.oracle);
        }
    }

    fn applied(&self, index: u64, command: &Command, applied: &Applied) {
        self.oracle.committed(self.node, index, command, applied);
    }

    fn installed(&self, index: u64) {
        self.oracle.mark(RareState::RaftSnapshotInstalled);
        let text = format_args!("installed a Raft snapshot up to log entry {index}");
        lock(&self.trace).push(true_now(), Some(self.node), LineKind::Event, text);
        lock(&self.event_log).push(Some(self.node), text);
    }
}
