//! The oracle passes each fact to the checks that need it.
//!
//! The oracle also tracks the latest control state, and records when a fault outside the guarantee
//! is active. All parts of a simulated world share the oracle, so it has its own lock. It never
//! calls back into the world.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pg_replica_protocol::control::{Applied, Command, ControlState, HistoryEntry, SyncConfig};
use pg_replica_protocol::ha::{Divergence, RaftView};
use pg_replica_protocol::ids::{CommandId, Epoch, NodeId};

use crate::record::facts::{Acknowledged, DELIBERATE_STOPS, Fact, FactSink, Row};
use crate::record::sometimes::{RareState, Reached};
use crate::scenario::Fault;

use super::i01_single_writer::SingleWriter;
use super::i02_one_primary::{NewPrimary, OnePrimary};
use super::i03_durability::Durability;
use super::i04_bounded_loss::BoundedLoss;
use super::i05_self_fencing::SelfFencing;
use super::i06_membership::Membership;
use super::i07_nothing_destroyed::{NothingDestroyed, ReplacedDirectory};
use super::i08_raft::Raft;
use super::i09_liveness::Liveness;
use super::i10_answers::Answers;
use super::i11_event_log::EventLog;
use super::i14_no_abandoned_commit::NoAbandonedCommit;
use super::i15_no_needless_intervention::{Conditions, Intervention, NoNeedlessIntervention};
use super::lemmas::{DetachedReport, Lemmas};
use super::rare::RareStates;
use super::view::{Exemption, Exemptions, Healed, RequestAnswer, Window, WorldView};
use super::{Check, Findings, Violation};

/// The numbers of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of acknowledged commits.
    pub acknowledged: u64,
    /// When the first server became primary in each epoch, and which one.
    pub primaries: Vec<(Duration, NodeId)>,
    /// When the first commit of each epoch was acknowledged.
    pub first_acknowledgments: BTreeMap<Epoch, Duration>,
    /// Acknowledged rows that a later primary lacked.
    pub lost_rows: u64,
    /// The largest amount of WAL that one failover lost.
    pub loss_bytes_max: u64,
    /// Confirmed rows that an operator gave up by a forced failover.
    pub given_up_rows: u64,
    /// The longest time during which two servers could acknowledge commits where the guarantee
    /// allows it.
    pub overlap_longest: Duration,
    /// Commits that were acknowledged in a later epoch, or after the lease, where the guarantee
    /// allows it.
    pub late_acknowledgments: u64,
}

#[derive(Default)]
struct Inner {
    findings: Findings,
    exemptions: Exemptions,
    newest: Arc<ControlState>,
    summary: Summary,
    newest_epoch: Epoch,
    single_writer: SingleWriter,
    one_primary: OnePrimary,
    durability: Durability,
    bounded_loss: BoundedLoss,
    self_fencing: SelfFencing,
    membership: Membership,
    nothing_destroyed: NothingDestroyed,
    raft: Raft,
    liveness: Liveness,
    answers: Answers,
    event_log: EventLog,
    no_abandoned_commit: NoAbandonedCommit,
    no_needless_intervention: NoNeedlessIntervention,
    lemmas: Lemmas,
    rare: RareStates,
    raft_views: BTreeMap<NodeId, RaftView>,
    ineligible: Option<(Epoch, NodeId)>,
}

/// Receives what happens in a run, and checks the invariants.
pub struct Oracle {
    inner: Mutex<Inner>,
    true_time: Box<dyn Fn() -> Duration + Send + Sync>,
}

impl fmt::Debug for Oracle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Oracle").finish_non_exhaustive()
    }
}

impl Oracle {
    /// An oracle for a run. `true_time` returns the time of the simulated world.
    pub fn new(true_time: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        Self { inner: Mutex::default(), true_time: Box::new(true_time) }
    }

    /// A member has reached a control state.
    pub fn control(&self, node: NodeId, state: &Arc<ControlState>) {
        let at = (self.true_time)();
        self.lock().control(at, node, state);
    }

    /// A member has applied an entry of the Raft log. Every member calls this for every entry.
    pub fn committed(&self, node: NodeId, index: u64, command: &Command, applied: &Applied) {
        let at = (self.true_time)();
        self.lock().committed(at, node, (index, command, applied));
    }

    /// A member's view of Raft has changed.
    pub fn raft(&self, node: NodeId, view: &RaftView) {
        let at = (self.true_time)();
        self.lock().raft(at, node, view);
    }

    /// The lease of `node` for `epoch` was renewed until the true time `until_true`. The caller
    /// computes it from the time when the request was sent and the clock of the node.
    pub fn lease(&self, node: NodeId, epoch: Epoch, until_true: Duration) {
        self.lock().self_fencing.lease(node, epoch, until_true);
    }

    /// The clock of `node` has changed its rate.
    pub fn rate_changed(&self, node: NodeId, old_ppm: i64, new_ppm: i64) {
        let at = (self.true_time)();
        self.lock().self_fencing.rate_changed(at, node, old_ppm, new_ppm);
    }

    /// The Raft leader has received a report with the WAL position that the primary of `epoch` had
    /// at `at`.
    pub fn position_reported(&self, at: Duration, node: NodeId, epoch: Epoch) {
        self.lock().bounded_loss.position_reported(at, node, epoch);
    }

    /// The Raft leader has received a report of that primary without a WAL position.
    pub fn no_position_reported(&self, at: Duration, node: NodeId, epoch: Epoch) {
        self.lock().bounded_loss.no_position_reported(at, node, epoch);
    }

    /// A member sends a report that it has detached.
    pub fn detached(&self, report: DetachedReport) {
        let at = (self.true_time)();
        Lemmas::detached(at, report, &mut self.lock().findings);
    }

    /// A member starts a PostgreSQL operation.
    pub fn operation(&self, node: NodeId) {
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        inner.liveness.operation(at, node, &mut inner.findings);
    }

    /// The node of a member has told its operator which WAL only its directory has.
    pub fn divergence_announced(&self, node: NodeId, divergence: Divergence) {
        self.lock().nothing_destroyed.announced(node, divergence);
    }

    /// The store of a member was lost with its host. The member may forget everything it knew.
    pub fn store_lost(&self, node: NodeId) {
        let inner = &mut *self.lock();
        inner.raft.store_lost(node);
        inner.raft_views.remove(&node);
    }

    /// The host of a member was put back to a snapshot, with its store.
    pub fn store_rolled_back(&self, node: NodeId) {
        let inner = &mut *self.lock();
        inner.raft.store_rolled_back(node);
        inner.raft_views.remove(&node);
    }

    /// A host continues that was frozen since `since`. If its clock was frozen too, the guarantee
    /// does not cover the time until the lease ends on that clock.
    pub fn thawed(&self, node: NodeId, since: Duration, with_clock: bool) {
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        let Some(lease_end) = inner.self_fencing.last_end(node) else { return };
        if !with_clock {
            return;
        }
        // On the host's own clock, each freeze of that clock has moved the end of the lease.
        let exemption = Exemption::HostFrozenWithClock;
        let windows = inner.exemptions.windows.iter();
        let earlier = windows.filter(|it| it.node == Some(node) && it.exemption == exemption);
        let lease_end = earlier.map(|it| it.until).fold(lease_end, Duration::max);
        let until = lease_end + at.saturating_sub(since);
        inner.exemptions.windows.push(Window { node: Some(node), exemption, from: at, until });
    }

    /// Whether the rates of the clocks now differ by more than `clock_rate_ppm`. The guarantee
    /// applies again once the leases that were granted in the meantime have expired.
    pub fn clocks_changed(&self, are_beyond_rate: bool) {
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        let last_lease_end = at + inner.newest.longest_lease_wait() * 2;
        let windows = &mut inner.exemptions.windows;
        match windows.iter_mut().find(|window| window.until == Duration::MAX) {
            Some(open) if !are_beyond_rate => open.until = last_lease_end,
            None if are_beyond_rate => {
                let exemption = Exemption::ClockBeyondRate;
                windows.push(Window { node: None, exemption, from: at, until: Duration::MAX });
            }
            Some(_) | None => {}
        }
    }

    /// The next end of a lease. The world must show all servers right after it.
    #[must_use]
    pub fn next_lease_end(&self) -> Option<Duration> {
        let at = (self.true_time)();
        self.lock().self_fencing.next_end(at)
    }

    /// The Raft voters, as a member in the highest term knows them; the leader, if there is one.
    #[must_use]
    pub fn raft_voters(&self) -> BTreeSet<NodeId> {
        let inner = self.lock();
        let newest = inner.raft_views.values().max_by_key(|view| (view.term, view.leads));
        newest.map(|view| view.voters.clone()).unwrap_or_default()
    }

    /// The true time at which the last lease of this member ends.
    #[must_use]
    pub fn lease_end(&self, node: NodeId) -> Option<Duration> {
        self.lock().self_fencing.last_end(node)
    }

    /// Checks all servers for I1, I5 and I14. Called whenever something happens to a server.
    pub fn check_servers(&self, view: &WorldView) {
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        inner.single_writer.check_servers(at, view, &inner.exemptions, &mut inner.findings);
        inner.self_fencing.check_servers(at, view, &inner.exemptions, &mut inner.findings);
        inner.lemmas.check_servers(at, view, &inner.exemptions, &mut inner.findings);
        let elected = &inner.newest.elected;
        let is_over = |epoch| epoch < elected.epoch || inner.newest.has_no_primary();
        let mut epochs = view.servers.iter().filter_map(|server| server.primary_epoch);
        inner.findings.applies_if(Check::I1, epochs.any(is_over));
        let lease_end = elected.primary.and_then(|it| inner.self_fencing.until(it, elected.epoch));
        inner.no_abandoned_commit.check_servers(at, &inner.newest, view, lease_end);
    }

    /// Checks all servers for I1, I4, I5 and I9. Called ten times a second.
    pub fn tick(&self, view: &WorldView) {
        self.check_servers(view);
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        let leading = inner.raft_views.iter().filter(|(_, view)| view.leads);
        let leader = leading.max_by_key(|(_, view)| view.term);
        // The only voter cannot hand the lead to anybody.
        let leader = leader.filter(|(_, view)| view.voters.len() != 1).map(|(node, _)| *node);
        inner.liveness.set_raft_leader(leader);
        inner.liveness.check_servers(at, view, &mut inner.findings);
        inner.bounded_loss.check_servers(&inner.newest, view, &mut inner.findings);
    }

    /// I15: the event with this index has begun.
    pub fn fault_began(&self, event: usize, fault: &Fault) {
        let at = (self.true_time)();
        self.lock().no_needless_intervention.fault_began(at, event, fault);
    }

    pub fn fault_ended(&self, event: usize) {
        let at = (self.true_time)();
        self.lock().no_needless_intervention.fault_ended(at, event);
    }

    /// I15: called ten times a second.
    pub fn conditions(&self, conditions: Conditions) {
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        let check = &mut inner.no_needless_intervention;
        let applies = check.had_harmless_disturbance(at, &inner.newest.settings.timing);
        inner.findings.applies_if(Check::I15, applies);
        check.tick(at, &inner.newest, conditions);
    }

    /// I15: an intervention that neither a server nor the Raft log shows.
    pub fn intervened(&self, intervention: Intervention) {
        let at = (self.true_time)();
        self.lock().intervened(at, intervention);
    }

    /// All faults have ended: the cluster has to accept requests from now on.
    pub fn faults_over(&self) {
        let at = (self.true_time)();
        self.lock().answers.healed(at);
    }

    /// Faults have ended for these servers: they have to recover in time.
    pub fn healed(&self, healed: Healed) {
        self.lock().liveness.healed(healed);
    }

    /// When the cluster had recovered; `None` if it has not yet.
    #[must_use]
    pub fn recovered_at(&self) -> Option<Duration> {
        self.lock().liveness.recovered_at()
    }

    pub fn request_sent(&self, id: CommandId) {
        let at = (self.true_time)();
        self.lock().answers.sent(at, id);
    }

    /// An operator got an answer about a request.
    pub fn request_answered(&self, id: CommandId, answer: &RequestAnswer) {
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        inner.answers.answered(at, id, answer, &mut inner.findings);
    }

    /// The election after `epoch` asks the operator to remove `no_failover` from this member, or
    /// from none.
    pub fn note_ineligible(&self, epoch: Epoch, node: Option<NodeId>) {
        self.lock().ineligible = node.map(|node| (epoch, node));
    }

    /// The member whose `no_failover` holds up the present election.
    #[must_use]
    pub fn ineligible(&self) -> Option<NodeId> {
        let inner = self.lock();
        let (epoch, node) = inner.ineligible?;
        (inner.newest.has_no_primary() && inner.newest.elected.epoch == epoch).then_some(node)
    }

    /// Notes that one of the world's own checks could have failed.
    pub fn applies(&self, check: Check) {
        self.lock().findings.applies_if(check, true);
    }

    /// Every entry that the cluster's history has had, oldest first.
    #[must_use]
    pub fn history(&self) -> Vec<HistoryEntry> {
        self.lock().event_log.history().cloned().collect()
    }

    /// Counts a rare state that only the simulated world can see.
    pub fn mark(&self, state: RareState) {
        self.lock().rare.reached.mark(state);
    }

    /// The end of the run. `last` is the last primary with all its rows, if there is one.
    /// `settled`: the cluster has recovered and had time to finish all requests.
    pub fn finish(&self, last: Option<(NodeId, Epoch, &[Row])>, settled: bool) {
        let at = (self.true_time)();
        let inner = &mut *self.lock();
        // A run that stopped at a violation has not answered its operators.
        let stopped_early = inner.findings.violations_total > 0;
        if let Some((server, epoch, rows)) = last {
            inner.durability.became_primary(at, server, epoch, rows, &mut inner.findings);
            inner.bounded_loss.check_last_primary(at, server, epoch, rows, &mut inner.findings);
            if settled {
                inner.event_log.finish(at, server, rows, &mut inner.findings);
            }
        }
        if settled {
            inner.durability.finish(at, &mut inner.findings);
        }
        if !stopped_early {
            inner.answers.finish(at, settled, &mut inner.findings);
        }
    }

    /// Whether a primary with these rows has written every event to the event log.
    #[must_use]
    pub fn event_log_is_complete(&self, rows: &[Row]) -> bool {
        self.lock().event_log.is_complete(rows)
    }

    /// The control state keeps so many entries of the history.
    pub fn limit_history(&self, entries: usize) {
        self.lock().event_log.history_max = Some(entries);
    }

    /// The results so far.
    #[must_use]
    pub fn findings(&self) -> Findings {
        self.lock().findings.clone()
    }

    /// The number of violations so far. Cheap enough to call at every step.
    #[must_use]
    pub fn violations_total(&self) -> u64 {
        self.lock().findings.violations_total
    }

    #[must_use]
    pub fn first_violation(&self) -> Option<Violation> {
        self.lock().findings.violations.first().cloned()
    }

    /// The numbers of the run.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let inner = self.lock();
        Summary {
            lost_rows: inner.bounded_loss.lost_rows,
            loss_bytes_max: inner.bounded_loss.loss_bytes_max,
            given_up_rows: inner.durability.given_up_rows,
            overlap_longest: inner.findings.overlap_longest,
            late_acknowledgments: inner.findings.late_acknowledgments,
            ..inner.summary.clone()
        }
    }

    /// The rare states that were reached.
    #[must_use]
    pub fn reached(&self) -> Reached {
        self.lock().rare.reached.clone()
    }

    /// The newest control state that any member has reached.
    #[must_use]
    pub fn newest(&self) -> Arc<ControlState> {
        Arc::clone(&self.lock().newest)
    }

    /// The member that considers itself the Raft leader in the highest term.
    #[must_use]
    pub fn raft_leader(&self) -> Option<NodeId> {
        let inner = self.lock();
        let leading = inner.raft_views.iter().filter(|(_, view)| view.leads);
        leading.max_by_key(|(_, view)| view.term).map(|(node, _)| *node)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic elsewhere must not hide the results.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FactSink for Oracle {
    fn fact(&self, fact: Fact) {
        let at = (self.true_time)();
        self.lock().fact(at, &fact);
    }
}

impl Inner {
    fn fact(&mut self, at: Duration, fact: &Fact) {
        self.rare.fact(fact);
        match fact {
            Fact::Acknowledged(ack) => self.acknowledged(ack),
            Fact::Read { server, epoch, unacknowledged, sync, .. } => {
                self.self_fencing.read(at, *server, *epoch, &self.exemptions, &mut self.findings);
                if sync.confirmations > 0 || self.durability.is_single_copy(*epoch) {
                    self.durability.read(at, *server, *epoch, unacknowledged);
                }
            }
            Fact::BecamePrimary { server, epoch, history, system_id, rows } => {
                let (server, epoch, system_id) = (*server, *epoch, *system_id);
                let primary = NewPrimary { server, epoch, history, system_id, rows };
                self.became_primary(at, &primary);
            }
            Fact::DirectoryReplaced { server, lost, span, retained } => {
                let replaced = ReplacedDirectory { server: *server, lost, span: *span };
                let findings = &mut self.findings;
                self.nothing_destroyed.replaced(at, replaced, *retained, findings);
            }
            Fact::TimelineCreated { server, origin, .. } => {
                self.one_primary.timeline_created(at, *server, *origin, &mut self.findings);
            }
            Fact::Attached { standby, is_copy: true, primary, .. } => {
                Durability::copy_attached(at, *standby, *primary, &mut self.findings);
            }
            Fact::ProcessEnded { server, by, .. } if DELIBERATE_STOPS.contains(by) => {
                self.intervened(at, Intervention::StopServer(*server));
            }
            Fact::ProcessEnded { .. } | Fact::Attached { .. } | Fact::WaitedForLease { .. } => {}
        }
    }

    fn intervened(&mut self, at: Duration, intervention: Intervention) {
        self.no_needless_intervention.check(at, intervention, &self.newest, &mut self.findings);
    }

    fn acknowledged(&mut self, ack: &Acknowledged) {
        let findings = &mut self.findings;
        self.summary.acknowledged += 1;
        self.summary.first_acknowledgments.entry(ack.epoch).or_insert(ack.at);
        // A single copy waits for no standby, but gets none of the exemptions of async mode.
        let none = Exemptions::default();
        let is_strict = self.durability.is_single_copy(ack.epoch);
        let overlaps = self.single_writer.acknowledged(
            ack,
            if is_strict { &none } else { &self.exemptions },
            &mut self.rare.reached,
            findings,
        );
        self.one_primary.acknowledged(ack, findings);
        self.self_fencing.acknowledged(ack, &self.exemptions, findings);
        let lease_until = self.self_fencing.until(ack.server, ack.epoch);
        let is_allowed_late = self.single_writer.is_allowed_late(ack, &self.exemptions);
        self.membership.acknowledged(ack, lease_until, is_allowed_late, findings);
        self.durability.acknowledged(ack, findings);
        self.lemmas.acknowledged(ack, &self.newest, findings);
        self.no_abandoned_commit.acknowledged(ack);
        if !overlaps {
            self.bounded_loss.acknowledged(ack);
        }
    }

    fn became_primary(&mut self, at: Duration, primary: &NewPrimary<'_>) {
        let NewPrimary { server, epoch, history, rows, .. } = *primary;
        if epoch > self.newest_epoch {
            self.newest_epoch = epoch;
            self.summary.primaries.push((at, server));
        }
        self.single_writer.became_primary(epoch, rows);
        self.lemmas.became_primary(rows);
        self.one_primary.became_primary(at, primary, &mut self.findings);
        self.durability.became_primary(at, server, epoch, rows, &mut self.findings);
        EventLog::became_primary(at, server, rows, &mut self.findings);
        let primary = (server, epoch, history);
        self.bounded_loss.became_primary(at, primary, rows, &mut self.findings);
    }

    fn control(&mut self, at: Duration, node: NodeId, state: &Arc<ControlState>) {
        let findings = &mut self.findings;
        self.raft.control(at, node, state, findings);
        self.one_primary.control(at, state, findings);
        self.liveness.control(node, state.version);
        if state.version <= self.newest.version {
            return;
        }
        OnePrimary::control_changed(at, &self.newest, state, findings);
        Membership::control_changed(at, &self.newest, state, findings);
        self.membership.control(at, state, findings);
        self.durability.control(at, state);
        self.bounded_loss.control(state);
        if state.forced_quorums() > self.newest.forced_quorums() {
            self.answers.recovered(state);
        }
        self.answers.control(at, state, findings);
        self.event_log.control(state);
        self.rare.control_changed(&self.newest, state);
        self.newest = Arc::clone(state);
    }

    fn committed(&mut self, at: Duration, node: NodeId, entry: (u64, &Command, &Applied)) {
        let (index, command, applied) = entry;
        let is_new = self.raft.is_new(index);
        self.raft.applied(at, node, entry, &mut self.findings);
        if !is_new {
            return;
        }
        self.rare.applied(applied);
        if let Command::Operate { id, .. } = command {
            self.answers.committed(*id);
        }
        if *applied == Applied::Done {
            self.bounded_loss.elected(at, command, &self.newest, &mut self.findings);
            self.no_abandoned_commit.applied(at, command, &self.newest, &mut self.findings);
            self.lemmas.applied(command, &self.newest);
            if let Command::EndEpoch { epoch, .. } | Command::StepDown { epoch, .. } = command
                && *epoch >= self.newest.elected.epoch
            {
                self.intervened(at, Intervention::EndEpoch(*epoch));
            }
            if let Command::ProposeSync { target: SyncConfig::SingleCopy { .. }, .. } = command {
                self.findings.applies_if(Check::SingleCopy, true);
                self.intervened(at, Intervention::SingleCopy);
            }
        }
    }

    fn raft(&mut self, at: Duration, node: NodeId, view: &RaftView) {
        self.raft.raft(at, node, view, &mut self.findings);
        self.membership.raft(at, node, view, &mut self.findings);
        self.rare.raft(node, view);
        self.raft_views.insert(node, view.clone());
    }
}

#[cfg(test)]
mod tests;
