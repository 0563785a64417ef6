//! Heartbeat handling on the Raft leader: processing the members' reports, and renewing the
//! primary's lease.

use std::time::Duration;

use itertools::Itertools;

use crate::ids::{Epoch, Moment, NodeId, Term};
use crate::postgres::Process;

use super::election::CrashRecovery;
use super::{Alive, Coordinator, CurrentEpoch, note_since};
use crate::ha::action::Action;
use crate::ha::event::{Ask, HeartbeatReply, RequestId};
use crate::ha::report::{Report, report_limit};

#[derive(Debug)]
pub(super) struct LastReport {
    pub(super) report: Report,
    pub(super) at: Moment,
    /// Set if the member has lost its replication stream from the primary. The value is the epoch
    /// in which that happened.
    pub(super) lost_stream: Option<Epoch>,
    pub(super) recovery: CrashRecovery,
}

impl LastReport {
    /// The time of the member's last contact with its upstream.
    pub(super) fn stream_heard_at(&self) -> Option<Moment> {
        Some(self.at.before(Duration::from_millis(self.report.receiver?.silent_ms)))
    }

    /// The time of the member's last direct contact with the primary's node.
    pub(super) fn primary_heard_at(&self) -> Option<Moment> {
        Some(self.at.before(Duration::from_millis(self.report.primary_heard_ms?)))
    }
}

impl Coordinator {
    /// Handles a heartbeat. If the heartbeat requests anything, the response is deferred until this
    /// member has confirmed its leadership with a quorum. `nothing` is the empty response that a
    /// non-leader would send.
    pub(in crate::ha) fn on_heartbeat(
        &mut self,
        (request, ask): (RequestId, Ask),
        report: Report,
        nothing: HeartbeatReply,
        now: Moment,
    ) -> Action {
        let node = report.node;
        self.on_report(report, now);
        if ask == Ask::Nothing {
            let mut answer = HeartbeatReply { heard: true, ..nothing };
            self.describe_outage(&mut answer, now);
            return Action::AnswerHeartbeat { request, answer };
        }
        self.unconfirmed.insert(request, (node, ask));
        Action::ConfirmLeadership { request }
    }

    /// Completes the response to a heartbeat. A lease is renewed only for the elected primary of
    /// the current epoch. In addition, this member must have confirmed its leadership with a quorum
    /// after the request arrived (L2). Without that confirmation, a deposed leader on the primary's
    /// side of a partition could keep renewing the lease while the majority elects a new primary.
    pub(in crate::ha) fn on_confirmed(
        &mut self,
        request: RequestId,
        term: Option<Term>,
        answer: &mut HeartbeatReply,
        now: Moment,
    ) {
        self.describe_outage(answer, now);
        let Some((node, ask)) = self.unconfirmed.remove(&request) else { return };
        if term != Some(self.term) {
            return;
        }
        answer.heard = true;
        answer.current_version = Some(self.control.version);
        let Ask::Renewal(epoch) = ask else { return };
        let elected = &self.control.elected;
        let is_current = elected.primary == Some(node) && elected.epoch == epoch;
        if is_current || !self.rules.renew_only_current_primary() {
            answer.renewed = Some(epoch);
            answer.lease_ms = self.control.lease_ms();
            answer.step_down.clone_from(&self.current.step_down);
            let wait = self.control.settings.timing.lease_wait(answer.lease_ms);
            self.leases.note_renewal(now + wait);
        }
    }

    /// Shares what this leader knows, because it may fail before it can record an outage.
    pub(in crate::ha) fn describe_outage(&self, answer: &mut HeartbeatReply, now: Moment) {
        answer.down_ms = self.current.outages.unrecorded(now, &self.control).ms;
        answer.last_event = self.control.last_event();
        answer.served_ms = self.current.outages.served_ms(now, &self.control);
    }

    /// Stores a member's report unless it is outdated. A member's applied version never decreases,
    /// so a report with a lower version must have been sent earlier.
    pub(in crate::ha) fn on_report(&mut self, report: Report, now: Moment) {
        let node = report.node;
        let last = self.last_reports.get(&node);
        let is_outdated = last.is_some_and(|last| last.report.version > report.version)
            && self.rules.ignore_outdated_reports();
        if is_outdated || !self.control.members.contains_key(&node) {
            return;
        }
        let recovery = last.map(|last| last.recovery).unwrap_or_default().after(&report, now);
        if let Some(majority_heard_at) = self.majority_heard_at()
            && now.since(majority_heard_at) > self.report_gap_max()
        {
            let discounted_until = self.heard_again_at.replace(now).unwrap_or_default();
            self.discount_silence(majority_heard_at.max(discounted_until), now);
        }
        self.note_wal_of_primary(&report);
        if self.control.elected.primary == Some(node) {
            self.note_progress(&report, now);
            note_since(&mut self.current.no_lease_since, !report.leased, now);
            let others = self.recent_reports(now).filter(|other| other.node != node);
            let shut_out = Alive::new(&self.control, others.chain([&report])).shut_out(node);
            let last_report_at = self.last_reports.get(&node).map(|last| last.at);
            let CurrentEpoch { commits, outages, .. } = &mut self.current;
            if last_report_at > self.heard_again_at {
                outages.note_silence(&self.control, now);
            }
            commits.on_report(&report, &self.control, now);
            outages.on_report(&report, (commits, shut_out), &self.control, now);
            if report.process == Process::Up {
                self.current.user_slots.clone_from(&report.user_slots);
                // The server has outlived these streams, so their end is no sign of an exit.
                self.last_reports.values_mut().for_each(|last| last.lost_stream = None);
            }
        }
        let lost_stream = self.note_stream(&report, now);
        self.last_reports.insert(node, LastReport { report, at: now, lost_stream, recovery });
    }

    /// I4: tracks the primary's WAL position, as reported either directly or through a voter.
    fn note_wal_of_primary(&mut self, report: &Report) {
        let current = &mut self.current;
        let is_promoted = self.control.elected.primary == Some(report.node)
            && report.origin.is_some_and(|origin| origin.epoch == current.epoch);
        let own = if is_promoted { report.position } else { None };
        let told = report.primary_position.filter(|told| told.epoch == current.epoch);
        current.primary_position = current.primary_position.max(own).max(told);
    }

    /// Restarts the promotion and switchover timeouts whenever the primary makes progress.
    fn note_progress(&mut self, report: &Report, now: Moment) {
        let current = &mut self.current;
        // Use a high-water mark, because replaying the same WAL again after a crash is not
        // progress.
        let replays = current.replayed.is_some() && report.replay_lsn > current.replayed;
        current.replayed = current.replayed.max(report.replay_lsn);
        // `initdb` has no time limit here, because the member steps down on its own if `initdb`
        // stalls.
        let runs_initdb =
            !report.has_data() && report.activity.is_some() && report.blocker().is_none();
        let progress = |report: &Report| report.activity.as_ref()?.progress;
        let before = self.last_reports.get(&report.node).and_then(|last| progress(&last.report));
        // After replay, a promotion resets every unlogged table. The I/O byte count cannot measure
        // that progress, because the checkpointer keeps writing even if the promotion is stuck.
        let resets_tables = report.process == Process::Up
            && progress(report).zip(before).is_some_and(|(a, b)| a.open_tables != b.open_tables)
            && self.rules.await_advancing_promotion();
        if replays || runs_initdb || resets_tables {
            current.progressed_at = now;
        }
        if progress(report).is_some_and(|progress| Some(progress) != before) {
            self.extend_switchover(now);
        }
    }

    /// Records when the member last received a message from the primary's server. Returns the epoch
    /// if the member has lost its replication stream. A member that streams from a cascading
    /// standby provides no evidence about the primary.
    fn note_stream(&mut self, report: &Report, now: Moment) -> Option<Epoch> {
        let primary = self.control.elected.last_primary?;
        let epoch = self.current.epoch;
        if let Some(receiver) = report.receiver_from(primary, epoch) {
            self.current.is_unheard = false;
            let heard_at = now.before(Duration::from_millis(receiver.silent_ms));
            self.current.outages.on_stream_heard(heard_at);
            if !receiver.is_forwarded {
                self.current.port_heard_at = self.current.port_heard_at.max(heard_at);
            }
            return None;
        }
        if report.process != Process::Up || self.control.cascade_source(report.node).is_some() {
            return None;
        }
        let last = self.last_reports.get(&report.node)?;
        last.report.receiver_from(primary, epoch).map(|_| epoch).or(last.lost_stream)
    }

    /// Every member's latest report and its arrival time.
    pub(in crate::ha) fn reports(&self) -> impl Iterator<Item = (NodeId, &Report, Moment)> {
        self.last_reports.iter().map(|(node, last)| (*node, &last.report, last.at))
    }

    /// The member's latest report, if it is recent enough for the member to be considered alive.
    pub(in crate::ha) fn recent_report(&self, node: NodeId, now: Moment) -> Option<&Report> {
        let last = self.last_reports.get(&node)?;
        (now.since(last.at) <= report_limit(&self.control.settings.timing)).then_some(&last.report)
    }

    /// The latest time by which a majority of the voters had reported. This leader may be cut off
    /// from the others, so it can draw no conclusions about what has happened since then.
    pub(super) fn majority_heard_at(&self) -> Option<Moment> {
        let voters = if self.voters.is_empty() { &self.control.voters() } else { &self.voters };
        let reports = voters.iter().filter_map(|node| self.last_reports.get(node));
        reports.map(|last| last.at).sorted().nth_back(voters.len() / 2)
    }

    /// A longer gap in the majority's reports does not count as silence of the primary. With a
    /// short failover timeout, that has to include gaps in which the members still count as alive.
    fn report_gap_max(&self) -> Duration {
        let timing = &self.control.settings.timing;
        if !self.rules.discount_short_gaps() {
            return report_limit(timing);
        }
        report_limit(timing).min(timing.suspect() - Duration::from_millis(timing.heartbeat_ms))
    }

    /// Whether a majority of the voters is alive and reporting to this leader.
    pub(super) fn hears_majority(&self, now: Moment) -> bool {
        let limit = report_limit(&self.control.settings.timing);
        self.majority_heard_at().is_some_and(|at| now.since(at) <= limit)
    }

    /// The reports of the members that are alive.
    pub(in crate::ha) fn recent_reports(&self, now: Moment) -> impl Iterator<Item = &Report> {
        self.last_reports.keys().filter_map(move |node| self.recent_report(*node, now))
    }
}
