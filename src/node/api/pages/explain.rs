//! Describes what a member is waiting for.
//!
//! These waits are part of normal operation. Anything that needs attention is reported as a failing
//! health check instead.

use pg_replica_protocol::control::{ControlState, Mode};
use pg_replica_protocol::ha::{Forecaster, Report};
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::Process;

use super::status::{is_promoted, is_synchronous};

/// The inputs needed to explain one member's state.
pub(super) struct MemberFacts<'a> {
    pub(super) node: NodeId,
    pub(super) control: &'a ControlState,
    pub(super) forecaster: &'a Forecaster<'a>,
    /// The member's last report. `None` if the member is down.
    pub(super) report: Option<&'a Report>,
}

impl MemberFacts<'_> {
    /// Returns phrases that complete the sentence "The member is waiting for ...".
    pub(super) fn waiting_for(&self) -> Vec<String> {
        let mut all = Vec::new();
        if !self.control.keeps_data(self.node) {
            return all;
        }
        if let Some(report) = self.report {
            if is_promoted(self.control, report) {
                all.extend(self.primary_waits_for(report));
            } else if self.is_elected() {
                if !report.leased {
                    all.push("a lease, which requires a Raft quorum and a running guard".into());
                }
                all.extend(
                    report.process.why_not_up().map(|it| format!("PostgreSQL to come up ({it})")),
                );
            } else if report.has_data() {
                all.extend(self.stream_waits_for(report));
                all.extend(self.standby_waits_for(report));
            }
        }
        if let Some(switchover) = &self.control.switchover
            && switchover.to.is_none_or(|to| to == self.node)
            && !self.is_elected()
        {
            all.push(format!("the switchover to finish (request {})", switchover.id.0));
        }
        all
    }

    fn is_elected(&self) -> bool {
        self.control.elected.primary == Some(self.node)
    }

    fn primary_waits_for(&self, report: &Report) -> Option<String> {
        let needed = self.control.sync.setting().map_or(0, |sync| sync.confirmations as usize);
        let connected = report.attached_standbys.iter();
        let connected = connected.filter(|it| is_synchronous(self.control, it.node)).count();
        if connected >= needed {
            let what = "synchronous standbys to confirm the WAL written before this member's \
                 promotion or recovery; clients cannot connect until then";
            return (!report.accepts_clients).then(|| what.into());
        }
        Some(format!("synchronous standbys ({needed} required, {connected} connected)"))
    }

    fn stream_waits_for(&self, report: &Report) -> Option<String> {
        let upstream = self.control.cascade_source(self.node).or(self.control.elected.primary)?;
        Some(match (report.receiver, report.replay_hold) {
            (Some(receiver), _) if receiver.upstream == upstream => return None,
            (Some(receiver), _) => {
                format!("its WAL stream to switch from {} to {upstream}", receiver.upstream)
            }
            (None, Some(hold)) => format!(
                "its WAL stream from {upstream}, which will not start until replay has caught \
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
            let steady = match self.control.sync.single_copy() {
                Some(_) => " (after repeated failures, also 30 s of streaming without a break)",
                None => "",
            };
            all.push(format!("enough WAL to become a synchronous standby{steady}"));
        }
        if report.process == Process::Up {
            let slots = self.forecaster.missing_slots(report);
            all.extend(slots.map(|slot| format!("a copy of replication slot {slot:?}")));
        }
        all
    }
}
