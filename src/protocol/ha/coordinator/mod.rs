//! The coordinator runs on the Raft leader. It decides who should be primary, and which standbys
//! must confirm a commit.
//!
//! [`Coordinator::decide`] lists these decisions in priority order, each with the module that
//! implements it. They are based on the control state and the members' `reports`. In addition,
//! `raft_members` changes the Raft voters, `leadership` transfers Raft leadership, and `forecast`
//! tells `status` what would happen if the primary failed.
//!
//! The coordinator's state is discarded when this member loses Raft leadership. Anything that must
//! survive a leader change is kept in the control state.

mod alive;
mod cannot_serve;
mod cascades;
mod commit_flow;
mod election;
mod failure_detection;
mod forecast;
mod full_disk;
mod leadership;
mod outage;
mod raft_members;
mod reports;
mod requests;
mod switchover;
mod sync_standbys;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::control::{Command, ControlState, EndReason};
use crate::ids::{ActionId, CommandId, Epoch, Moment, NodeId, Term, WalPosition};
use crate::rules::Rules;

use self::cascades::Cascades;
use self::commit_flow::CommitFlow;
use self::failure_detection::RefusedConnections;
use self::outage::OutageMeter;
use self::reports::LastReport;
use super::action::Action;
use super::core::{PROPOSAL_LIMIT, RETRY_MIN};
use super::event::{Ask, RaftView, RequestId};
use super::lease::GrantedLeases;

pub(in crate::ha) use alive::Alive;
#[cfg(test)]
pub(in crate::ha) use election::Election;
pub use election::ElectionBlocker;
pub(in crate::ha) use election::LostEpoch;
pub use forecast::{Forecast, Forecaster, ZoneLoss};
#[cfg(test)]
pub(in crate::ha) use sync_standbys::Absence;
pub(in crate::ha) use sync_standbys::SyncProgress;

/// After a local failure, a former primary ranks below otherwise equal candidates for this long.
/// Most transient failures clear within this time.
const FAILURE_REMEMBERED: Duration = Duration::from_mins(1);

/// The coordinator's in-memory state, which is valid for a single Raft term.
#[derive(Debug)]
pub(super) struct Coordinator {
    rules: Rules,
    control: Arc<ControlState>,
    /// The Raft term in which this member is the leader.
    pub(super) term: Term,
    leads_since: Moment,
    /// L4: the leases that this leader has granted.
    leases: GrantedLeases,
    /// Heartbeats that cannot be answered until this member has confirmed its leadership with a
    /// quorum.
    unconfirmed: BTreeMap<RequestId, (NodeId, Ask)>,
    last_reports: BTreeMap<NodeId, LastReport>,
    /// The last time that a report arrived after a majority had stopped reporting. This leader may
    /// have been frozen or cut off, so the reports that follow may have waited in a queue.
    heard_again_at: Option<Moment>,
    /// The members whose nodes are refusing Raft connections.
    refusing: BTreeSet<NodeId>,
    current: CurrentEpoch,
    /// When this leader first saw that the epoch had ended, and the control state version at that
    /// time. `None` while an epoch is active, and before the first election.
    electing_since: Option<(Moment, u64)>,
    /// When the cluster last had a promoted primary. Failed elections do not reset this time.
    unpromoted_since: Option<Moment>,
    /// Former primaries that were recently deposed because of a local failure.
    failed: BTreeMap<NodeId, LostEpoch>,
    /// The start of the timeout for a pending switchover or manual failover. It is reset whenever
    /// the primary makes progress.
    switchover_since: Option<Moment>,
    /// When this leader first saw the upgrade in progress.
    upgrade_since: Option<Moment>,
    /// When this leader first saw the pending `release finalize` request.
    finalization_since: Option<Moment>,
    /// Why no primary can be elected now.
    pub(super) blocker: Option<ElectionBlocker>,
    /// The proposal in flight.
    proposal: Option<ActionId>,
    /// The earliest time for the next proposal.
    propose_after: Moment,
    pub(super) voters: BTreeSet<NodeId>,
    /// When the Raft voters or the Raft leader were last changed.
    raft_changed_at: Option<Moment>,
    /// Since when this leader has had worse links than another voter.
    worse_since: Option<Moment>,
    /// When each Raft peer was last known to be alive. This includes removed members.
    answered_at: BTreeMap<NodeId, Moment>,
}

/// The coordinator's state for the current epoch. Each election resets this state.
#[derive(Debug, Default)]
struct CurrentEpoch {
    epoch: Epoch,
    /// When this coordinator first saw the epoch.
    since: Moment,
    /// The primary's silence is not counted from before this time. It is moved forward by any time
    /// in which no majority was reporting.
    silence_begins: Moment,
    /// No standby has received anything from this epoch's primary yet.
    is_unheard: bool,
    /// When a standby last heard from the primary through the PostgreSQL port.
    port_heard_at: Moment,
    /// The newest WAL position that the primary has reported.
    primary_position: Option<WalPosition>,
    /// The elected primary's replay position. Promotion completes only after all WAL has been
    /// replayed.
    replayed: Option<WalPosition>,
    /// When the elected primary last made progress toward promotion.
    progressed_at: Moment,
    commits: CommitFlow,
    outages: OutageMeter,
    /// The user-created replication slots that the primary had when it was last up.
    user_slots: BTreeSet<String>,
    /// When the primary started reporting that it has no lease.
    no_lease_since: Option<Moment>,
    /// Whether this leader saw the previous primary being elected again.
    is_reelected: bool,
    /// Set while the primary's node is refusing Raft connections.
    refusal: Option<RefusedConnections>,
    /// Since when there has been a healthy standby.
    healthy_standby_since: Option<Moment>,
    /// Set while the primary is being asked to hand over to a standby.
    step_down: Option<EndReason>,
    /// When the coordinator first saw that the primary's disk was full and that a standby could
    /// take over.
    full_disk_since: Option<Moment>,
    /// Tracks an ongoing change to the synchronous standbys.
    sync: SyncProgress,
    /// The most recent pending removal, and when the coordinator started waiting for it.
    removal_since: Option<(CommandId, Moment)>,
    cascades: Cascades,
    /// When this coordinator last proposed `NoteKnownWal`.
    noted_wal_at: Moment,
}

/// A command to propose, with an optional explanation for the log.
#[derive(Debug)]
pub(super) struct Decision {
    pub(super) command: Command,
    pub(super) reason: Option<String>,
}

impl From<Command> for Decision {
    fn from(command: Command) -> Self {
        Self { command, reason: None }
    }
}

impl Coordinator {
    pub(super) fn new(term: Term, since: Moment, control: Arc<ControlState>, rules: Rules) -> Self {
        Self {
            rules,
            term,
            leads_since: since,
            leases: GrantedLeases::new(since),
            unconfirmed: BTreeMap::new(),
            last_reports: BTreeMap::new(),
            heard_again_at: None,
            refusing: BTreeSet::new(),
            current: CurrentEpoch::new(control.elected.epoch, since, rules),
            control,
            electing_since: None,
            unpromoted_since: None,
            failed: BTreeMap::new(),
            switchover_since: None,
            upgrade_since: None,
            finalization_since: None,
            blocker: None,
            proposal: None,
            propose_after: since,
            voters: BTreeSet::new(),
            raft_changed_at: None,
            worse_since: None,
            answered_at: BTreeMap::new(),
        }
    }

    /// Returns the highest-priority command that is due. Commands are proposed one at a time,
    /// because each decision depends on the control state left by the previous one.
    pub(super) fn decide(&mut self, now: Moment) -> Option<Decision> {
        if self.control.cluster.is_empty() {
            return None;
        }
        // Pending requests must be resolved even without a primary (`switchover`, `requests`).
        if let Some(end) =
            self.refuse_overdue_switchover(now).or_else(|| self.end_finalization(now))
        {
            return Some(end.into());
        }
        // Advance or abort a major upgrade (`upgrade`).
        if let Some(step) = self.next_upgrade_step(now) {
            return Some(step.into());
        }
        // Without a primary, the only thing to do is to elect one (`election`).
        let Some(primary) = self.control.elected.primary else { return self.elect(now) };
        // The primary has failed, or an operator has requested a failover (`failure_detection`).
        if let Some(end) = self.end_epoch_if_confirmed(now, primary) {
            return Some(end.into());
        }
        // Resolve a member removal that was waiting for a change of synchronous standbys
        // (`requests`).
        if let Some(end) = self.end_removal(now, primary) {
            return Some(end.into());
        }
        // While failover is paused, an unresponsive primary is not replaced, but the outage is
        // still recorded (`outage`).
        if self.control.settings.paused && self.is_silent_beyond_lease(now, primary) {
            return self.current.outages.record_silence(now, &self.control).map(Decision::from);
        }
        // The remaining decisions need recent reports from the primary and from a majority.
        self.recent_report(primary, now)?;
        if !self.hears_majority(now) {
            return None;
        }
        // The primary is running but cannot serve clients (`cannot_serve`).
        (self.replace_primary(now, primary))
            // Standbys have connected or disconnected, or the mode has changed (`sync_standbys`).
            .or_else(|| self.change_sync_standbys(now, primary))
            // An outage has started or ended (`outage`).
            .or_else(|| self.record_outage(now))
            .or_else(|| self.record_avoidable_failover(now))
            // The primary is out of disk space, but a standby is not (`full_disk`).
            .or_else(|| self.leave_full_disk(now, primary))
            // Record WAL positions for the next election (`election::known_wal`).
            .or_else(|| self.note_primary_position())
            .or_else(|| self.note_known_wal(now, primary))
            // A member has moved to another zone, or needs a different cascading standby
            // (`cascades`).
            .or_else(|| self.next_zone_change(now, primary))
            .map(Decision::from)
    }

    /// Proposes the next command unless one is still in flight. Voter changes and leadership
    /// transfers do not wait for that proposal.
    pub(super) fn review(
        &mut self,
        me: NodeId,
        now: Moment,
        raft: &RaftView,
        next_id: impl FnOnce() -> ActionId,
        actions: &mut Vec<Action>,
    ) {
        self.voters.clone_from(&raft.voters);
        self.refusing.clone_from(&raft.refusing);
        if now >= self.propose_after
            && let Some(Decision { command, reason }) = self.decide(now)
        {
            let id = next_id();
            self.proposal = Some(id);
            self.propose_after = now + PROPOSAL_LIMIT;
            actions.extend(reason.map(Action::Log));
            actions.push(Action::Propose { id, through_leader: false, command: command.into() });
        }
        actions.extend(self.next_raft_change(me, now, raft));
    }

    /// Handles the result of a proposal, backing off briefly if it was refused or lost.
    pub(super) fn on_proposed(&mut self, id: ActionId, is_applied: bool, now: Moment) {
        if self.proposal.take_if(|own| *own == id).is_some() {
            self.propose_after = if is_applied { now } else { now + RETRY_MIN };
        }
    }

    /// Updates the timers and per-epoch state for a new control state.
    pub(super) fn on_control(&mut self, control: Arc<ControlState>, now: Moment) {
        let epoch = control.elected.epoch;
        if epoch > self.current.epoch {
            let is_reelected = control.elected.last_primary == self.control.elected.last_primary;
            self.current = CurrentEpoch {
                is_unheard: true,
                is_reelected,
                ..CurrentEpoch::new(epoch, now, self.rules)
            };
            self.leases.begin_epoch(epoch);
        }
        if self.control.upgrade.is_some() && control.upgrade.is_none() {
            // The election's timeouts start only once the upgrade has finished.
            self.electing_since = None;
            self.unpromoted_since = None;
        }
        note_since(&mut self.finalization_since, control.pending_finalization().is_some(), now);
        note_since(&mut self.upgrade_since, control.upgrade.is_some(), now);
        if !control.has_no_primary() || epoch == Epoch::default() {
            self.electing_since = None;
            self.blocker = None;
        } else if self.electing_since.is_none() {
            self.electing_since = Some((now, control.version));
            let is_repeated =
                self.current.is_reelected && now.since(self.current.since) < FAILURE_REMEMBERED;
            let lost = LostEpoch::of(&control, is_repeated, now);
            self.failed.extend(control.elected.last_primary.zip(lost));
        }
        self.failed.retain(|_, lost| now.since(lost.at) < FAILURE_REMEMBERED);
        note_since(&mut self.unpromoted_since, !control.primary_is_promoted(), now);
        note_since(&mut self.switchover_since, control.switchover.is_some(), now);
        self.last_reports.retain(|node, _| control.members.contains_key(node));
        self.control = control;
    }

    /// When to re-evaluate if no event arrives first.
    pub(super) fn next_review(&self, now: Moment) -> Moment {
        let control = &self.control;
        let heartbeat = Duration::from_millis(control.settings.timing.heartbeat_ms);
        let is_quiet = control.elected.primary.is_some() && control.switchover.is_none();
        let mut next = now.next_tick(if is_quiet { heartbeat * 2 } else { heartbeat / 2 });
        if let Some(primary) = control.elected.primary {
            let suspect = self.suspect(now, primary);
            let by_standbys = self.last_reports.values().filter_map(LastReport::stream_heard_at);
            let heard = by_standbys.chain([self.last_heard(primary)]);
            let suspicious = heard.map(|at| at + suspect + Duration::from_millis(1));
            let poll = self.current.refusal.and_then(|refusal| refusal.next_poll);
            next = suspicious.chain(poll).filter(|at| *at > now).fold(next, Moment::min);
        }
        match &self.blocker {
            Some(ElectionBlocker::LeaseUntil(end)) if *end > now => next.min(*end),
            _ => next,
        }
    }

    /// Panics if the coordinator's state contradicts itself or the control state. The check is
    /// skipped for mutants, which exist to test the simulator's own invariant checks.
    #[cfg(feature = "sim")]
    pub(super) fn assert_consistent(&self, now: Moment) {
        if !self.rules.are_all_kept() {
            return;
        }
        let control = &self.control;
        let current = &self.current;
        assert_eq!(current.epoch, control.elected.epoch);
        assert!(self.leads_since <= current.since && current.since <= now);
        assert_eq!(self.electing_since.is_some(), control.elected.end_reason.is_some());
        assert_eq!(self.unpromoted_since.is_none(), control.primary_is_promoted());
        assert_eq!(self.switchover_since.is_some(), control.switchover.is_some());
        assert!(self.blocker.is_none() || control.has_no_primary());
        for (node, last) in &self.last_reports {
            assert!(control.members.contains_key(node) && last.report.node == *node);
        }
    }
}

impl CurrentEpoch {
    fn new(epoch: Epoch, since: Moment, rules: Rules) -> Self {
        let outages = OutageMeter::new(since, rules);
        Self {
            epoch,
            since,
            silence_begins: since,
            port_heard_at: since,
            progressed_at: since,
            outages,
            noted_wal_at: since,
            ..Self::default()
        }
    }
}

/// Tracks when a condition became true, and resets `since` to `None` whenever it is false.
fn note_since(since: &mut Option<Moment>, holds: bool, now: Moment) {
    *since = holds.then(|| since.unwrap_or(now));
}
