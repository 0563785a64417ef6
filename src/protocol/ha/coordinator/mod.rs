//! The coordinator runs on the Raft leader. It decides who should be primary, and which standbys
//! must confirm a commit.
//!
//! This file holds its state and the order of its decisions: `failure_detection` ends the epoch of
//! a primary that has failed, `service` that of a primary that runs and cannot serve clients,
//! `election` elects the next one, `sync_standbys` changes the synchronous standbys, and
//! `raft_members` changes the Raft voters and moves the Raft leader. `takeover` tells whether
//! another member could take over, and `crash_recovery` whether a member is worth waiting for.
//! `relays` lets WAL cross the link to another zone once, and `removal` ends the wait before a
//! synchronous standby is removed.
//!
//! The coordinator forgets everything when this member stops being the Raft leader. What must
//! survive is in the control state.

mod crash_recovery;
mod election;
mod failure_detection;
mod first_election;
mod obstacle;
mod raft_members;
mod relays;
mod removal;
mod service;
mod sync_standbys;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{Command, ControlState, EndReason, Handover, HandoverKind, OrderOutcome};
use crate::ids::{CommandId, Epoch, Moment, NodeId, Term, WalPosition, millis};
use crate::postgres::{Process, TimelineOrigin};
use crate::rules::Rules;

use self::crash_recovery::CrashRecovery;
use self::relays::Relays;
use super::event::{Ask, RaftView, RequestId};
use super::lease::GrantedLeases;
use super::report::{Report, report_limit};

pub(in crate::ha) use election::{Election, LostEpoch};
pub use obstacle::Obstacle;
pub(in crate::ha) use sync_standbys::SyncProgress;
pub use takeover::{Forecast, Takeover, ZoneLoss};

use service::Service;

/// How long a switchover may take without progress of the primary before its order is refused, in
/// addition to the planned stop.
const SWITCHOVER_LIMIT: Duration = Duration::from_secs(8);
/// How long a failover that an operator ordered may wait for evidence before it is refused.
const FAILOVER_LIMIT: Duration = Duration::from_secs(30);
/// How long a primary that lost its epoch by a failure of its own ranks last among equal
/// candidates. Longer than most failures that a member recovers from by itself.
const FAILURE_REMEMBERED: Duration = Duration::from_mins(1);
/// How often the WAL that the members have is recorded. Each time, every member syncs its disk.
const NOTE_WAL_INTERVAL: Duration = Duration::from_secs(3);

/// A member's last report.
#[derive(Debug)]
struct LastReport {
    report: Report,
    at: Moment,
    /// The epoch whose primary it no longer receives WAL from, although it did before.
    lost_stream: Option<Epoch>,
    recovery: CrashRecovery,
}

impl LastReport {
    /// When the member's WAL receiver last heard the server that it streams from.
    fn stream_heard_at(&self) -> Option<Moment> {
        let receiver = self.report.receiver?;
        Some(self.at.before(Duration::from_millis(receiver.silent_ms)))
    }

    /// Whether the member counts as alive.
    fn is_recent(&self, now: Moment, control: &ControlState) -> bool {
        now.since(self.at) <= report_limit(&control.settings.timing)
    }
}

/// What is known of the current epoch and its elected primary.
#[derive(Debug)]
struct CurrentEpoch {
    epoch: Epoch,
    /// Since when this coordinator knows the epoch.
    since: Moment,
    /// No standby has received anything from this epoch's primary yet.
    is_unheard: bool,
    /// For the history: when a Raft leader last heard the primary's node.
    heard_at: Moment,
    /// When a standby last heard the primary's PostgreSQL.
    received_at: Moment,
    /// The newest WAL position that the primary has reported.
    primary_position: Option<WalPosition>,
    /// How far the elected primary has replayed its WAL, and when it last reported more than
    /// before. It is promoted after it has replayed everything.
    replayed: (Option<WalPosition>, Moment),
    /// Whether the primary serves clients.
    service: Service,
    /// The users' replication slots that the primary had when it last ran.
    user_slots: BTreeSet<String>,
    /// Since when the primary reports that it has no lease.
    no_lease_since: Option<Moment>,
    /// Since when Raft cannot connect to the primary's node.
    refuses_since: Option<Moment>,
    /// The progress of a change of synchronous standbys.
    sync: SyncProgress,
    /// The order to remove a member that was pending last, and since when.
    removal_since: Option<(CommandId, Moment)>,
    /// What is known about streaming through relays.
    relays: Relays,
    /// When this coordinator last proposed to record the WAL that the members have.
    noted_wal_at: Moment,
}

impl CurrentEpoch {
    fn new(epoch: Epoch, since: Moment, is_unheard: bool) -> Self {
        Self {
            epoch,
            since,
            is_unheard,
            heard_at: since,
            received_at: since,
            primary_position: None,
            replayed: (None, since),
            service: Service::new(since),
            user_slots: BTreeSet::new(),
            no_lease_since: None,
            refuses_since: None,
            sync: SyncProgress::default(),
            removal_since: None,
            relays: Relays::default(),
            noted_wal_at: since,
        }
    }

    /// When the lease of a silent primary ends.
    fn lease_end(&self, control: &ControlState) -> Moment {
        self.heard_at + Duration::from_millis(control.lease_ms())
    }

    /// Until when a silent primary has served: without its node, PostgreSQL goes on until the lease
    /// ends.
    fn served_until(&self, control: &ControlState) -> Moment {
        self.received_at.clamp(self.heard_at, self.lease_end(control))
    }
}

/// The coordinator's memory.
#[derive(Debug)]
pub(super) struct Coordinator {
    /// The Raft term in which this member is the leader, and since when.
    term: Term,
    leads_since: Moment,
    /// L4: the leases that this leader has granted.
    pub(super) leases: GrantedLeases,
    /// The members' last reports.
    last_reports: BTreeMap<NodeId, LastReport>,
    /// Heartbeats that wait until a quorum has confirmed this leader.
    pub(super) unconfirmed: BTreeMap<RequestId, (NodeId, Ask)>,
    current: CurrentEpoch,
    /// Since when there is no elected primary.
    electing_since: Option<Moment>,
    /// The first version of the control state in which this leader saw that.
    electing_version: Option<u64>,
    /// The Raft voters.
    pub(super) voters: BTreeSet<NodeId>,
    /// Since when no primary has been promoted. Several elections may have failed since.
    unpromoted_since: Option<Moment>,
    /// Primaries that lost their epoch by a failure of their own.
    failed: BTreeMap<NodeId, LostEpoch>,
    /// Since when a switchover or failover order is being carried out, or when the primary last
    /// made progress with it.
    handover_since: Option<Moment>,
    /// Why no primary can be elected now.
    obstacle: Option<Obstacle>,
    /// When the Raft voters or the Raft leader were last changed.
    raft_changed_at: Option<Moment>,
    /// The last sign of life of each other voter and learner, including removed members.
    answered_at: BTreeMap<NodeId, Moment>,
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

/// Whether the last primary failed although the rest of the cluster was well. Among equal
/// candidates another one is elected then.
fn failed_by_itself(control: &ControlState) -> bool {
    match &control.elected.end_reason {
        Some(
            EndReason::NotPromoted
            | EndReason::CannotRenew
            | EndReason::PostgresFailed(_)
            | EndReason::CannotServe { .. },
        ) => true,
        Some(
            EndReason::Silent
            | EndReason::PostgresStopped
            | EndReason::MajorityLost
            | EndReason::Operator,
        )
        | None => false,
    }
}

impl Coordinator {
    pub(super) fn new(term: Term, leads_since: Moment, control: &ControlState) -> Self {
        Self {
            term,
            leads_since,
            leases: GrantedLeases::new(leads_since),
            last_reports: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            current: CurrentEpoch::new(control.elected.epoch, leads_since, false),
            electing_since: None,
            electing_version: None,
            voters: BTreeSet::new(),
            unpromoted_since: None,
            failed: BTreeMap::new(),
            handover_since: None,
            obstacle: None,
            raft_changed_at: None,
            answered_at: BTreeMap::new(),
        }
    }

    /// This member has had no contact with a Raft leader after `since`. The history assumes the
    /// same of the primary, if that turns out to have no lease.
    pub(super) fn after_time_without_leader(&mut self, since: Moment) {
        (self.current.heard_at, self.current.received_at) = (since, since);
    }

    /// The Raft term in which this member is the leader.
    pub(super) fn term(&self) -> Term {
        self.term
    }

    /// Why no primary can be elected now.
    pub(super) fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.as_ref()
    }

    /// Every member's last report, and when it came.
    pub(super) fn reports(&self) -> impl Iterator<Item = (NodeId, &Report, Moment)> {
        self.last_reports.iter().map(|(node, last)| (*node, &last.report, last.at))
    }

    /// Notes what is new in the control state.
    pub(super) fn on_control(&mut self, control: &ControlState, now: Moment) {
        let epoch = control.elected.epoch;
        if epoch > self.current.epoch {
            self.current = CurrentEpoch::new(epoch, now, true);
            self.leases.begin_epoch(epoch);
        }
        let is_electing = control.has_no_primary() && epoch > Epoch::default();
        if is_electing && self.electing_since.is_none() && failed_by_itself(control) {
            let could_not_serve =
                matches!(control.elected.end_reason, Some(EndReason::CannotServe { .. }));
            let is_unfit = could_not_serve || !control.timelines.contains_key(&epoch);
            let lost = LostEpoch { at: now, is_unfit };
            self.failed.extend(control.elected.last_primary.map(|primary| (primary, lost)));
        }
        self.failed.retain(|_, lost| now.since(lost.at) < FAILURE_REMEMBERED);
        self.electing_since = is_electing.then(|| self.electing_since.unwrap_or(now));
        self.electing_version =
            is_electing.then(|| self.electing_version.unwrap_or(control.version));
        self.unpromoted_since =
            (!control.primary_is_promoted()).then(|| self.unpromoted_since.unwrap_or(now));
        let has_handover = control.handover.is_some();
        self.handover_since = has_handover.then(|| self.handover_since.unwrap_or(now));
        if !is_electing {
            self.obstacle = None;
        }
        self.last_reports.retain(|node, _| control.members.contains_key(node));
    }

    /// For how long clients have been able to connect to the current primary.
    fn serves_for(&self, now: Moment, control: &ControlState) -> Duration {
        control.elected.primary.map_or(Duration::ZERO, |_| self.current.service.accepts_for(now))
    }

    /// For how long clients have not been able to commit, if the history does not have that yet.
    pub(super) fn closed_for(&self, now: Moment, control: &ControlState) -> Duration {
        self.current.service.closed_for(now, control)
    }

    /// Stores a member's report, unless it is outdated: a member never forgets what it has applied,
    /// so a report with an older version of the control state was sent earlier.
    pub(super) fn on_report(
        &mut self,
        report: Report,
        control: &ControlState,
        now: Moment,
        rules: Rules,
    ) {
        let is_outdated = self.last_reports.get(&report.node).is_some_and(|last| {
            last.report.version > report.version && rules.ignore_outdated_reports()
        });
        if is_outdated || !control.members.contains_key(&report.node) {
            return;
        }
        let current = &mut self.current;
        let told = report.primary_position.filter(|told| told.epoch == current.epoch);
        current.primary_position = current.primary_position.max(told);
        if control.elected.primary == Some(report.node) {
            if report.origin.is_some_and(|origin| origin.epoch == current.epoch) {
                current.primary_position = current.primary_position.max(report.position);
            }
            let last = self.last_reports.get(&report.node);
            // A server that has crashed replays the same WAL again, which is no progress.
            if report.replay_lsn > current.replayed.0 {
                let is_first = current.replayed.0.is_none();
                let at = if is_first { current.replayed.1 } else { now };
                current.replayed = (report.replay_lsn, at);
            }
            if !report.leased && now > current.lease_end(control) {
                current.service.on_return_without_lease(current.served_until(control));
            }
            current.heard_at = now;
            current.service.on_report(&report, control, now);
            if report.process == Process::Up {
                current.user_slots.clone_from(&report.user_slots);
            }
            if failure_detection::is_creating_database(&report) {
                current.replayed.1 = now;
            }
            let progress = |report: &Report| report.activity.as_ref().and_then(|it| it.progress);
            if progress(&report).is_some()
                && last.is_none_or(|last| progress(&last.report) != progress(&report))
            {
                self.handover_since = self.handover_since.map(|_| now);
            }
            let has_no_lease = !report.leased;
            current.no_lease_since = has_no_lease.then(|| current.no_lease_since.unwrap_or(now));
        }
        let epoch = current.epoch;
        // A member that hears a relay says nothing about the primary.
        let of_primary = (control.elected.last_primary, epoch);
        let streams = |report: &Report| {
            report.receiver.is_some_and(|it| (Some(it.upstream), it.epoch) == of_primary)
        };
        current.is_unheard &= !streams(&report);
        let last = self.last_reports.get(&report.node);
        let lost_stream = match last {
            _ if streams(&report) || report.process != Process::Up => None,
            _ if control.relay_of(report.node).is_some() => None,
            Some(last) if streams(&last.report) => Some(epoch),
            last => last.and_then(|last| last.lost_stream),
        };
        let recovery = last.map(|last| last.recovery).unwrap_or_default().after(&report, now);
        let last = LastReport { report, at: now, lost_stream, recovery };
        let heard_at = last.stream_heard_at().filter(|_| streams(&last.report));
        current.received_at = current.received_at.max(heard_at.unwrap_or_default());
        self.last_reports.insert(last.report.node, last);
    }

    /// Notes whether Raft can connect to the primary's node. Returns whether it cannot since just
    /// now.
    pub(super) fn note_refusal(
        &mut self,
        now: Moment,
        control: &ControlState,
        raft: &RaftView,
    ) -> bool {
        let before = self.current.refuses_since;
        let refuses = control.elected.primary.is_some_and(|it| raft.refusing.contains(&it));
        self.current.refuses_since = refuses.then(|| before.unwrap_or(now));
        refuses && before.is_none()
    }

    /// Whether Raft cannot connect to the primary's node.
    pub(super) fn is_refused(&self) -> bool {
        self.current.refuses_since.is_some()
    }

    /// The reports of the members that are alive.
    pub(super) fn alive(&self, now: Moment, control: &ControlState) -> BTreeMap<NodeId, Report> {
        let alive = self.last_reports.iter().filter(|(_, last)| last.is_recent(now, control));
        alive.map(|(node, last)| (*node, last.report.clone())).collect()
    }

    /// Whether this member is alive.
    pub(super) fn hears(&self, node: NodeId, now: Moment, control: &ControlState) -> bool {
        self.last_reports.get(&node).is_some_and(|last| last.is_recent(now, control))
    }

    /// The next change of the control state, if one is needed. There is one at a time, because the
    /// next decision depends on the state that this one leads to.
    pub(super) fn decide(
        &mut self,
        now: Moment,
        control: &ControlState,
        rules: Rules,
    ) -> Option<Decision> {
        if control.cluster.is_empty() {
            return None;
        }
        if let Some(command) = self.refuse_overdue_handover(now, control) {
            return Some(command.into());
        }
        let Some(primary) = control.elected.primary else {
            return self.elect(now, control, rules);
        };
        if let Some(why) = self.why_end_epoch(now, control, primary, rules) {
            let down_ms = millis(self.down_for(now, control, why == EndReason::CannotRenew));
            let epoch = control.elected.epoch;
            return Some(Command::EndEpoch { epoch, why, down_ms }.into());
        }
        if let Some(command) = self.end_removal(now, control, primary) {
            return Some(command.into());
        }
        let is_silent = millis(now.since(self.last_heard(primary))) > control.lease_ms();
        if is_silent && control.settings.paused {
            let down = self.down_for(now, control, false);
            return self.current.service.on_silence(down, control).map(Decision::from);
        }
        let silent = self.silent(now, control);
        let last = self.last_reports.get(&primary);
        let report = &last.filter(|last| last.is_recent(now, control))?.report;
        let alive = self.last_reports.values().filter(|last| last.is_recent(now, control));
        let current = &mut self.current;
        let primary_end = current.primary_position.map(|position| position.flush_lsn);
        let takeover = Takeover::new(control, alive.map(|last| &last.report), primary_end);
        let replacement =
            current.service.replace_primary(now, control, &takeover, current.received_at);
        let command = replacement
            .filter(|_| rules.replace_primary_that_cannot_serve())
            .or_else(|| current.sync.next_step(now, control, report, &silent, rules))
            .or_else(|| current.service.next_record(now, control));
        let command = command.or_else(|| self.note_primary_position(control));
        let command = command.or_else(|| self.note_known_wal(now, control, primary));
        command.or_else(|| self.next_zone_change(now, control, primary)).map(Decision::from)
    }

    /// The data members that are certainly not alive. A new leader has yet to hear from them all.
    fn silent(&self, now: Moment, control: &ControlState) -> BTreeSet<NodeId> {
        let has_listened = now.since(self.leads_since) > report_limit(&control.settings.timing);
        control.data_members().filter(|it| has_listened && !self.hears(*it, now, control)).collect()
    }

    /// For how long clients have been unable to commit, if the primary is silent or cannot renew
    /// its lease.
    fn down_for(&self, now: Moment, control: &ControlState, cannot_renew: bool) -> Duration {
        let served = self.current.served_until(control);
        let no_lease = self.current.no_lease_since.filter(|_| cannot_renew);
        now.since(no_lease.unwrap_or(served)).max(self.current.service.closed_for(now, control))
    }

    fn elect(&mut self, now: Moment, control: &ControlState, rules: Rules) -> Option<Decision> {
        if !rules.elect_successor() && control.has_had_primary() {
            return None;
        }
        let longest = control.longest_lease_wait();
        let reports = self.last_reports.iter();
        let recovering = reports.filter_map(|(node, it)| Some((*node, it.recovery.progressed_at?)));
        let election = Election {
            recovering: &recovering.collect(),
            now,
            control,
            alive: &self.electorate(now, control),
            electing_since: self.electing_since.unwrap_or(self.leads_since),
            unpromoted_since: self.unpromoted_since.unwrap_or(self.leads_since),
            leases_end: self.leases.expired_at(control.elected.epoch, longest, rules),
            primary_position: self.current.primary_position,
            unheard_majority: self.unheard_majority(),
            failed: &self.failed,
            user_slots: &self.current.user_slots,
            rules,
        };
        match election.decide() {
            Ok(decision) => {
                self.obstacle = None;
                Some(decision)
            }
            Err(obstacle) => {
                if matches!(obstacle, Obstacle::RecoveryAwaits(_)) {
                    // L4: such a member may still renew leases together with the lost ones.
                    self.leases.note_renewal(now + longest);
                }
                self.obstacle = Some(obstacle);
                None
            }
        }
    }

    /// I4: a voter promises no lease after the end of the epoch. So a report from then on has the
    /// last WAL position that the primary has sent to this voter.
    fn unheard_majority(&self) -> Option<BTreeSet<NodeId>> {
        let version_of = |node: &NodeId| self.last_reports.get(node).map(|it| it.report.version);
        let unheard = self.voters.iter().filter(|node| version_of(node) < self.electing_version);
        Some(unheard.copied().collect::<BTreeSet<_>>())
            .filter(|unheard| unheard.len() > self.voters.len() / 2)
    }

    /// The members that an election may count on. A primary whose silence has ended its epoch is
    /// not among them before it is heard again.
    fn electorate(&self, now: Moment, control: &ControlState) -> BTreeMap<NodeId, Report> {
        let mut alive = self.alive(now, control);
        if control.elected.end_reason == Some(EndReason::Silent)
            && let Some(former) = control.elected.last_primary
        {
            let last = self.last_reports.get(&former);
            let is_heard_again = last.is_some_and(|last| Some(last.at) > self.electing_since);
            if !is_heard_again {
                alive.remove(&former);
            }
        }
        alive
    }

    /// An operator always gets an answer: a handover that takes too long is refused with its
    /// reason.
    fn refuse_overdue_handover(&self, now: Moment, control: &ControlState) -> Option<Command> {
        let handover = control.handover.as_ref()?;
        let since = self.handover_since?;
        let stop = Duration::from_millis(control.settings.timing.stop_ms);
        let limit = match handover.kind {
            HandoverKind::Switchover => stop + SWITCHOVER_LIMIT,
            HandoverKind::Failover { .. } => FAILOVER_LIMIT,
        };
        if now.since(since) <= limit {
            return None;
        }
        let outcome = OrderOutcome::Refused(self.why_not_handed_over(now, control, handover));
        Some(Command::EndHandover { id: handover.id, outcome })
    }

    fn why_not_handed_over(
        &self,
        now: Moment,
        control: &ControlState,
        handover: &Handover,
    ) -> String {
        if let Some(obstacle) = &self.obstacle {
            return obstacle.to_string();
        }
        let Some(to) = handover.to else {
            return "no standby was close enough behind the primary in time".into();
        };
        let last = self.last_reports.get(&to).filter(|last| last.is_recent(now, control));
        let Some(report) = last.map(|last| &last.report) else {
            return format!("{to} does not answer");
        };
        if let Some(problem) = &report.problem {
            return format!("{to} cannot take over: {problem}");
        }
        match (self.current.primary_position, report.position) {
            (Some(primary), Some(own)) => format!(
                "{to} is {} bytes behind the primary, and max_lag_bytes is {}",
                primary.flush_lsn.ahead_of(own.flush_lsn),
                control.settings.max_lag_bytes
            ),
            _ => format!("{to} was not ready in time"),
        }
    }

    /// I4: in async mode the control state knows how far the primary has written, so that the next
    /// Raft leader can tell how much a failover would lose.
    fn note_primary_position(&self, control: &ControlState) -> Option<Command> {
        let position = self.current.primary_position?;
        let is_due = control.must_record_position(position, control.recorded_position);
        is_due.then_some(Command::NotePrimaryPosition { epoch: control.elected.epoch, position })
    }

    /// L6: the control state knows what each member has on its disk, so that a disk which has gone
    /// back is noticed. An idle cluster records nothing.
    ///
    /// It takes the standbys' replay LSNs, because a flush LSN can be in the middle of a record,
    /// and after a crash the WAL ends before that record. The primary has what any standby has.
    fn note_known_wal(
        &mut self,
        now: Moment,
        control: &ControlState,
        primary: NodeId,
    ) -> Option<Command> {
        if now.since(self.current.noted_wal_at) < NOTE_WAL_INTERVAL {
            return None;
        }
        let TimelineOrigin { epoch, start_lsn, .. } = control.current_timeline()?.origin;
        let standbys = self.last_reports.iter().filter(|(node, last)| {
            **node != primary && last.report.receiver.is_some_and(|it| it.epoch == epoch)
        });
        let mut known: BTreeMap<NodeId, WalPosition> = standbys
            .filter_map(|(node, last)| Some((*node, last.report.replay_lsn?)))
            .filter(|(_, replayed)| replayed.epoch == epoch && replayed.flush_lsn > start_lsn)
            .collect();
        known.insert(primary, *known.values().max()?);
        known.retain(|node, position| control.known_wal.get(node) < Some(position));
        if known.is_empty() {
            return None;
        }
        self.current.noted_wal_at = now;
        Some(Command::NoteKnownWal { epoch, known })
    }

    /// When to decide again although no event arrives.
    pub(super) fn next_review(&self, now: Moment, control: &ControlState) -> Moment {
        let heartbeat = Duration::from_millis(control.settings.timing.heartbeat_ms);
        let is_quiet = control.elected.primary.is_some() && control.handover.is_none();
        let mut next = now.next_tick(if is_quiet { heartbeat * 2 } else { heartbeat / 2 });
        if let Some(primary) = control.elected.primary {
            let suspect = Duration::from_millis(control.settings.timing.suspect_ms);
            let by_standbys = self.last_reports.values().filter_map(LastReport::stream_heard_at);
            let heard = by_standbys.chain([self.last_heard(primary)]);
            let suspicious = heard.map(|at| at + suspect + Duration::from_millis(1));
            next = suspicious.filter(|at| *at > now).fold(next, Moment::min);
        }
        match &self.obstacle {
            Some(Obstacle::LeaseUntil(end)) if *end > now => next.min(*end),
            _ => next,
        }
    }
}
