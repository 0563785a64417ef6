//! The members' heartbeats: what the coordinator learns from their reports, and its answers, which
//! renew the lease.

use std::time::Duration;

use crate::ids::{Epoch, Moment, NodeId, Term, millis};
use crate::postgres::Process;

use super::election::CrashRecovery;
use super::{Alive, Coordinator, note_since};
use crate::ha::action::Action;
use crate::ha::event::{Ask, HeartbeatReply, RequestId};
use crate::ha::report::{Report, report_limit};

/// A member's last report.
#[derive(Debug)]
pub(super) struct LastReport {
    pub(super) report: Report,
    pub(super) at: Moment,
    /// The epoch whose primary it no longer receives WAL from, although it did before.
    pub(super) lost_stream: Option<Epoch>,
    pub(super) recovery: CrashRecovery,
}

impl LastReport {
    /// When the member's WAL receiver last heard the server that it streams from.
    pub(super) fn stream_heard_at(&self) -> Option<Moment> {
        Some(self.at.before(Duration::from_millis(self.report.receiver?.silent_ms)))
    }
}

impl Coordinator {
    /// Takes a heartbeat. One that asks for something is answered only after a Raft quorum has
    /// confirmed this leader. `nothing` is the answer of a member that is not the leader.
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
            // This leader may be unable to record the outage. The next one dates it by this answer.
            let failed = self.control.elected.primary.and_then(|it| self.end_failed_epoch(now, it));
            let heard = failed.is_none();
            let answer = HeartbeatReply { heard, down_ms: self.down_ms(now), ..nothing };
            return Action::AnswerHeartbeat { request, answer };
        }
        self.unconfirmed.insert(request, (node, ask));
        Action::ConfirmLeadership { request }
    }

    /// L2: a lease is renewed only after a Raft quorum has confirmed this leader since the request
    /// arrived, and only for the elected primary of the current epoch.
    pub(in crate::ha) fn on_confirmed(
        &mut self,
        request: RequestId,
        term: Option<Term>,
        answer: &mut HeartbeatReply,
        now: Moment,
    ) {
        answer.down_ms = self.down_ms(now);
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
            let wait = self.control.settings.timing.lease_wait(answer.lease_ms);
            self.leases.note_renewal(now + wait);
        }
    }

    /// For how long clients have not been able to commit, if the history does not have that yet.
    pub(in crate::ha) fn down_ms(&self, now: Moment) -> u64 {
        millis(self.current.outages.unrecorded_for(now, &self.control))
    }

    /// Stores a member's report, unless it is outdated: a member never forgets what it has applied,
    /// so a report with an older version of the control state was sent earlier.
    pub(in crate::ha) fn on_report(&mut self, report: Report, now: Moment) {
        let node = report.node;
        let last = self.last_reports.get(&node);
        let is_outdated = last.is_some_and(|last| last.report.version > report.version)
            && self.rules.ignore_outdated_reports();
        if is_outdated || !self.control.members.contains_key(&node) {
            return;
        }
        let recovery = last.map(|last| last.recovery).unwrap_or_default().after(&report, now);
        self.note_wal_of_primary(&report);
        if self.control.elected.primary == Some(node) {
            self.note_progress(&report, now);
            note_since(&mut self.current.no_lease_since, !report.leased, now);
            let no_login = Alive::new(&self.control, self.recent_reports(now)).no_login_for(node);
            self.current.outages.on_report(&report, no_login, &self.control, now);
            if report.process == Process::Up {
                self.current.user_slots.clone_from(&report.user_slots);
            }
        }
        let lost_stream = self.note_stream(&report, now);
        self.last_reports.insert(node, LastReport { report, at: now, lost_stream, recovery });
    }

    /// I4: how far the primary has written, by its own report or by what it has told a voter.
    fn note_wal_of_primary(&mut self, report: &Report) {
        let current = &mut self.current;
        let is_promoted = self.control.elected.primary == Some(report.node)
            && report.origin.is_some_and(|origin| origin.epoch == current.epoch);
        let own = if is_promoted { report.position } else { None };
        let told = report.primary_position.filter(|told| told.epoch == current.epoch);
        current.primary_position = current.primary_position.max(own).max(told);
    }

    /// The limits for a promotion and for a switchover count from the primary's last progress.
    fn note_progress(&mut self, report: &Report, now: Moment) {
        let current = &mut self.current;
        // A server that has crashed replays the same WAL again, which is no progress.
        let replays = current.replayed.is_some() && report.replay_lsn > current.replayed;
        current.replayed = current.replayed.max(report.replay_lsn);
        // `initdb` may take any time: its own node steps down if it makes no progress.
        let runs_initdb =
            !report.has_data() && report.activity.is_some() && report.blocker().is_none();
        let progress = |report: &Report| report.activity.as_ref()?.progress;
        let before = self.last_reports.get(&report.node).and_then(|last| progress(&last.report));
        // After the replay, a promotion resets each unlogged table. Bytes do not count here: the
        // checkpointer also writes while the promotion is stuck.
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

    /// Notes that the member hears the primary's PostgreSQL. Otherwise, returns the epoch whose
    /// stream it has lost. A member that hears a cascading standby says nothing about the primary.
    fn note_stream(&mut self, report: &Report, now: Moment) -> Option<Epoch> {
        let primary = self.control.elected.last_primary?;
        let epoch = self.current.epoch;
        if let Some(receiver) = report.receiver_from(primary, epoch) {
            self.current.is_unheard = false;
            let heard_at = now.before(Duration::from_millis(receiver.silent_ms));
            self.current.outages.on_stream_heard(heard_at);
            return None;
        }
        if report.process != Process::Up || self.control.cascade_source(report.node).is_some() {
            return None;
        }
        let last = self.last_reports.get(&report.node)?;
        last.report.receiver_from(primary, epoch).map(|_| epoch).or(last.lost_stream)
    }

    /// Every member's last report, and when it came.
    pub(in crate::ha) fn reports(&self) -> impl Iterator<Item = (NodeId, &Report, Moment)> {
        self.last_reports.iter().map(|(node, last)| (*node, &last.report, last.at))
    }

    /// The last report of this member, if the member counts as alive.
    pub(in crate::ha) fn recent_report(&self, node: NodeId, now: Moment) -> Option<&Report> {
        let last = self.last_reports.get(&node)?;
        (now.since(last.at) <= report_limit(&self.control.settings.timing)).then_some(&last.report)
    }

    /// The reports of the members that are alive.
    pub(in crate::ha) fn recent_reports(&self, now: Moment) -> impl Iterator<Item = &Report> {
        self.last_reports.keys().filter_map(move |node| self.recent_report(*node, now))
    }
}
