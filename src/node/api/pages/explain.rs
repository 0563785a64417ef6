//! Explains a member: what would keep it from becoming primary, and what it is waiting for.
//!
//! These texts decide nothing: an election checks the conditions itself.

use std::time::Duration;

use pg_replica_protocol::control::{ControlState, Member, MemberKind, Mode};
use pg_replica_protocol::ha::{Forecaster, Report};
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::Process;

use super::reports::{ClusterReports, report_valid_for};
use super::status::{duration_text, is_promoted, is_synchronous, millis};

/// The facts that an explanation is made from.
pub(super) struct MemberFacts<'a> {
    pub(super) node: NodeId,
    pub(super) control: &'a ControlState,
    pub(super) reports: &'a ClusterReports,
    pub(super) forecaster: &'a Forecaster<'a>,
    /// The member's last report. `None`: the member has not reported yet.
    pub(super) report: Option<&'a Report>,
}

impl MemberFacts<'_> {
    /// Why the member could not be elected if the primary failed now. Empty if it could. `age` is
    /// that of its last report.
    pub(super) fn failover_obstacles(&self, member: &Member, age: Option<Duration>) -> Vec<String> {
        if member.kind == MemberKind::Witness {
            return vec!["a witness votes and stores no data".into()];
        }
        let mut all = Vec::new();
        all.extend(member.tags.no_vote.then(|| "tagged no_vote".into()));
        all.extend(member.no_failover.then(|| "tagged no_failover".into()));
        if let Some(age) = age.filter(|age| *age > report_valid_for(self.control)) {
            all.push(format!("no report received for {}", duration_text(millis(age))));
        }
        match self.report {
            None => all.push("no report received yet".into()),
            Some(report) if !self.is_elected() => all.extend(self.forecaster.obstacles_of(report)),
            Some(report) if is_promoted(self.control, report) => {}
            Some(_) => {
                let epoch = self.control.elected.epoch.0;
                all.push(format!("elected primary of epoch {epoch}, but not promoted yet"));
            }
        }
        all
    }

    /// What the member is waiting for.
    pub(super) fn waiting_for(&self) -> Vec<String> {
        let mut all = Vec::new();
        if !self.control.keeps_data(self.node) {
            return all;
        }
        if let Some(report) = self.report {
            if is_promoted(self.control, report) {
                all.extend(self.primary_waits_for(report));
            } else if self.is_elected() {
                let lease = "a lease, which needs a Raft quorum and the guard";
                all.extend((!report.leased).then(|| lease.into()));
                all.extend(
                    report.process.why_not_up().map(|it| format!("PostgreSQL to run: {it}")),
                );
            } else if report.has_data() {
                all.extend(self.stream_waits_for(report));
                all.extend(self.standby_waits_for(report));
            }
            if !report.details.pending_restart.is_empty() {
                let names = report.details.pending_restart.join(", ");
                all.push(format!("a restart of PostgreSQL, to apply {names}"));
            }
        }
        if self.control.has_no_primary()
            && let Some(obstacle) = &self.reports.election_obstacle
        {
            all.push(format!("the election of a primary: {obstacle}"));
        }
        if let Some(handover) = &self.control.handover
            && handover.to.is_none_or(|to| to == self.node)
            && !self.is_elected()
        {
            all.push(format!("the handover of order {}", handover.id.0));
        }
        all
    }

    fn is_elected(&self) -> bool {
        self.control.elected.primary == Some(self.node)
    }

    fn primary_waits_for(&self, report: &Report) -> Option<String> {
        let needed = self.control.sync.target().map_or(0, |sync| sync.confirmations as usize);
        let connected = report.attached_standbys.iter();
        let connected = connected.filter(|it| is_synchronous(self.control, it.node)).count();
        if connected >= needed {
            let what = "synchronous standbys to confirm the WAL from before its promotion or \
                        recovery; clients can connect after that";
            return (!report.accepts_clients).then(|| what.into());
        }
        // A standby whose node runs returns by itself, or has a problem of its own.
        let advice = if self.forecaster.standbys_alive() < needed {
            ". Start another member. If you cannot, `pg_replica config set mode=async` lets \
             clients write, at the risk of losing commits"
        } else {
            ""
        };
        Some(format!("synchronous standbys: commits need {needed}, and have {connected}{advice}"))
    }

    fn stream_waits_for(&self, report: &Report) -> Option<String> {
        let upstream = self.control.cascade_source(self.node).or(self.control.elected.primary)?;
        Some(match (report.receiver, report.replay_hold) {
            (Some(receiver), _) if receiver.upstream == upstream => return None,
            (Some(receiver), _) => {
                format!("a switch of its WAL stream from {} to {upstream}", receiver.upstream)
            }
            (None, Some(hold)) => format!(
                "its WAL stream from {upstream}, which starts only after the replay has caught \
                 up; {hold}"
            ),
            (None, None) => format!("its WAL stream from {upstream} to start"),
        })
    }

    fn standby_waits_for(&self, report: &Report) -> Vec<String> {
        let mut all = Vec::new();
        if self.control.has_no_vote(self.node) {
            return all;
        }
        let is_quorum_sync = self.control.settings.mode == Mode::QuorumSync;
        if is_quorum_sync && !is_synchronous(self.control, self.node) {
            all.push("enough WAL to become a synchronous standby".into());
        }
        let slots = self.forecaster.missing_slots(report).filter(|_| report.process == Process::Up);
        all.extend(slots.map(|slot| format!("a copy of the slot {slot}")));
        all
    }
}
