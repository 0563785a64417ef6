//! The coordinator runs on the Raft leader. It decides who should be primary, and which standbys
//! must confirm a commit.
//!
//! [`Coordinator::decide`] has all of these decisions in their order, and names the module of each.
//! They follow from the control state and from the members' `reports`. Apart from them,
//! `raft_members` changes the Raft voters and moves the Raft leader, and `forecast` tells `status`
//! what would happen if the primary failed.
//!
//! The coordinator forgets everything when this member stops being the Raft leader. What must
//! survive is in the control state.

mod alive;
mod cannot_serve;
mod cascades;
mod election;
mod failure_detection;
mod forecast;
mod full_disk;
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

use crate::control::{Command, ControlState};
use crate::ids::{ActionId, CommandId, Epoch, Moment, NodeId, Term, WalPosition};
use crate::rules::Rules;

use self::cascades::Cascades;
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
pub(in crate::ha) use sync_standbys::SyncProgress;

/// How long a primary that lost its epoch by a failure of its own ranks last among equal
/// candidates. Longer than most failures that a member recovers from by itself.
const FAILURE_REMEMBERED: Duration = Duration::from_mins(1);

/// The coordinator's memory.
#[derive(Debug)]
pub(super) struct Coordinator {
    rules: Rules,
    control: Arc<ControlState>,
    /// The Raft term in which this member is the leader, and since when.
    pub(super) term: Term,
    leads_since: Moment,
    /// L4: the leases that this leader has granted.
    leases: GrantedLeases,
    /// Heartbeats that wait until a quorum has confirmed this leader.
    unconfirmed: BTreeMap<RequestId, (NodeId, Ask)>,
    /// The members' last reports.
    last_reports: BTreeMap<NodeId, LastReport>,
    current: CurrentEpoch,
    /// Since when the last epoch has ended, and the first version of the control state in which
    /// this leader saw that. `None` while it lasts, and before the first one.
    electing_since: Option<(Moment, u64)>,
    /// Since when no primary has been promoted. Several elections may have failed since.
    unpromoted_since: Option<Moment>,
    /// Primaries that lost their epoch by a failure of their own.
    failed: BTreeMap<NodeId, LostEpoch>,
    /// Since when a switchover or failover request is being carried out, or when the primary last
    /// made progress with it.
    switchover_since: Option<Moment>,
    /// Since when a major upgrade is in progress.
    upgrade_since: Option<Moment>,
    /// Since when a request to finish an update waits.
    finalization_since: Option<Moment>,
    /// Why no primary can be elected now.
    pub(super) blocker: Option<ElectionBlocker>,
    /// The proposal that awaits an answer.
    proposal: Option<ActionId>,
    /// The earliest time for the next proposal.
    propose_after: Moment,
    /// The Raft voters.
    pub(super) voters: BTreeSet<NodeId>,
    /// When the Raft voters or the Raft leader were last changed.
    raft_changed_at: Option<Moment>,
    /// The last sign of life of each other voter and learner, including removed members.
    answered_at: BTreeMap<NodeId, Moment>,
}

/// What is known of the current epoch and its elected primary.
#[derive(Debug, Default)]
struct CurrentEpoch {
    epoch: Epoch,
    /// Since when this coordinator knows the epoch.
    since: Moment,
    /// No standby has received anything from this epoch's primary yet.
    is_unheard: bool,
    /// The newest WAL position that the primary has reported.
    primary_position: Option<WalPosition>,
    /// How far the elected primary has replayed its WAL. It is promoted after it has replayed all.
    replayed: Option<WalPosition>,
    /// When it last made progress towards its promotion.
    progressed_at: Moment,
    /// Whether clients can commit, and since when.
    outages: OutageMeter,
    /// The users' replication slots that the primary had when it last ran.
    user_slots: BTreeSet<String>,
    /// Since when the primary reports that it has no lease.
    no_lease_since: Option<Moment>,
    /// Since when Raft cannot connect to the primary's node.
    refuses_since: Option<Moment>,
    /// Since when the primary cannot serve clients and a standby could.
    replaceable_since: Option<Moment>,
    /// Since when the primary is out of disk space and a switchover would help.
    full_disk_since: Option<Moment>,
    /// The progress of a change of synchronous standbys.
    sync: SyncProgress,
    /// The request to remove a member that was pending last, and since when.
    removal_since: Option<(CommandId, Moment)>,
    /// What is known about streaming through cascading standbys.
    cascades: Cascades,
    /// When this coordinator last proposed to record the WAL that the members have.
    noted_wal_at: Moment,
}

/// What the coordinator proposes, and for the log: why.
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
            current: CurrentEpoch::new(control.elected.epoch, since),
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
            answered_at: BTreeMap::new(),
        }
    }

    /// What the Raft leader proposes next: the first of these commands that is due. There is one at
    /// a time, because the next decision depends on the control state that this one leads to.
    pub(super) fn decide(&mut self, now: Moment) -> Option<Decision> {
        if self.control.cluster.is_empty() {
            return None;
        }
        // An operator always gets an answer, with or without a primary (`switchover`, `requests`).
        if let Some(end) =
            self.refuse_overdue_switchover(now).or_else(|| self.end_finalization(now))
        {
            return Some(end.into());
        }
        // A major upgrade goes on, or is given up (`upgrade`).
        if let Some(step) = self.next_upgrade_step(now) {
            return Some(step.into());
        }
        // Without a primary, nothing matters but the next one (`election`).
        let Some(primary) = self.control.elected.primary else { return self.elect(now) };
        // The primary has failed, or an operator has requested a failover (`failure_detection`).
        if let Some(end) = self.end_failed_epoch(now, primary) {
            return Some(end.into());
        }
        // A removal has waited for a change of the synchronous standbys (`requests`).
        if let Some(end) = self.end_removal(now, primary) {
            return Some(end.into());
        }
        // In a pause, a silent primary stays. Only the history says that writes stopped (`outage`).
        if self.control.settings.paused && self.is_silent_beyond_lease(now, primary) {
            return self.current.outages.record_silence(now, &self.control).map(Decision::from);
        }
        // Everything else follows from what the primary has just reported.
        self.recent_report(primary, now)?;
        // It runs, but clients cannot use it (`cannot_serve`).
        (self.replace_primary(now, primary))
            // Standbys have come or gone, or the mode has changed (`sync_standbys`).
            .or_else(|| self.change_sync_standbys(now, primary))
            // An outage has begun or ended (`outage`).
            .or_else(|| self.record_outage(now))
            .or_else(|| self.correct_outage(now))
            // It is out of disk space, and a standby has room (`full_disk`).
            .or_else(|| self.leave_full_disk(now, primary))
            // The next election has to know how much WAL there was (`election::known_wal`).
            .or_else(|| self.note_primary_position())
            .or_else(|| self.note_known_wal(now, primary))
            // A member has moved to another zone, or needs another cascading standby (`cascades`).
            .or_else(|| self.next_zone_change(now, primary))
            .map(Decision::from)
    }

    /// Proposes the next decision, unless the last one awaits its answer. A change of Raft itself
    /// does not wait for that.
    pub(super) fn review(
        &mut self,
        me: NodeId,
        now: Moment,
        raft: &RaftView,
        next_id: impl FnOnce() -> ActionId,
        actions: &mut Vec<Action>,
    ) {
        self.voters.clone_from(&raft.voters);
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

    /// Raft has answered a proposal. One that was refused or lost is not repeated at once.
    pub(super) fn on_proposed(&mut self, id: ActionId, is_applied: bool, now: Moment) {
        if self.proposal.take_if(|own| *own == id).is_some() {
            self.propose_after = if is_applied { now } else { now + RETRY_MIN };
        }
    }

    /// Notes what is new in the control state.
    pub(super) fn on_control(&mut self, control: Arc<ControlState>, now: Moment) {
        let epoch = control.elected.epoch;
        if epoch > self.current.epoch {
            self.current = CurrentEpoch { is_unheard: true, ..CurrentEpoch::new(epoch, now) };
            self.leases.begin_epoch(epoch);
        }
        if self.control.upgrade.is_some() && control.upgrade.is_none() {
            // The election and its waits begin only now.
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
            self.failed.extend(control.elected.last_primary.zip(LostEpoch::of(&control, now)));
        }
        self.failed.retain(|_, lost| now.since(lost.at) < FAILURE_REMEMBERED);
        note_since(&mut self.unpromoted_since, !control.primary_is_promoted(), now);
        note_since(&mut self.switchover_since, control.switchover.is_some(), now);
        self.last_reports.retain(|node, _| control.members.contains_key(node));
        self.control = control;
    }

    /// When to decide again although no event arrives.
    pub(super) fn next_review(&self, now: Moment) -> Moment {
        let control = &self.control;
        let heartbeat = Duration::from_millis(control.settings.timing.heartbeat_ms);
        let is_quiet = control.elected.primary.is_some() && control.switchover.is_none();
        let mut next = now.next_tick(if is_quiet { heartbeat * 2 } else { heartbeat / 2 });
        if let Some(primary) = control.elected.primary {
            let suspect = Duration::from_millis(control.settings.timing.suspect_ms);
            let by_standbys = self.last_reports.values().filter_map(LastReport::stream_heard_at);
            let heard = by_standbys.chain([self.last_heard(primary)]);
            let suspicious = heard.map(|at| at + suspect + Duration::from_millis(1));
            next = suspicious.filter(|at| *at > now).fold(next, Moment::min);
        }
        match &self.blocker {
            Some(ElectionBlocker::LeaseUntil(end)) if *end > now => next.min(*end),
            _ => next,
        }
    }

    /// Panics if the coordinator's memory contradicts itself or the control state. A mutant may
    /// cause that, and has to be noticed by the invariant that it violates.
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
        current.outages.assert_consistent();
    }
}

impl CurrentEpoch {
    fn new(epoch: Epoch, since: Moment) -> Self {
        let outages = OutageMeter::new(since);
        Self { epoch, since, progressed_at: since, outages, noted_wal_at: since, ..Self::default() }
    }
}

/// Keeps `since` at the time from which a condition has held; `None` if it does not hold now.
fn note_since(since: &mut Option<Moment>, holds: bool, now: Moment) {
    *since = holds.then(|| since.unwrap_or(now));
}
