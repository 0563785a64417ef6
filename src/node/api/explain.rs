//! Explains a member: what would keep it from becoming primary, and what it is waiting for.
//!
//! These texts decide nothing: an election checks the conditions itself.

use pg_replica_protocol::control::{ControlState, MemberKind, Mode};
use pg_replica_protocol::ha::{Report, Takeover};
use pg_replica_protocol::ids::{Moment, NodeId};
use pg_replica_protocol::postgres::{Process, Side};

use super::reports::ClusterReports;
use super::status::{PrimaryState, duration_text, is_synchronous, millis, primary_state};

/// The explanation of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Explanation {
    /// Why the member could not be elected if the primary failed now. Empty if it could.
    pub(super) failover_obstacles: Vec<String>,
    /// What the member is waiting for.
    pub(super) waiting_for: Vec<String>,
}

/// The facts that an explanation is made from.
pub(super) struct MemberFacts<'a> {
    pub(super) node: NodeId,
    pub(super) control: &'a ControlState,
    pub(super) reports: &'a ClusterReports,
    pub(super) takeover: &'a Takeover<'a>,
    /// The member's last report and its time. `None`: the member has not reported yet.
    pub(super) report: Option<&'a (Report, Moment)>,
    pub(super) now: Moment,
}

/// Members report several times a second. A report that is older than this says nothing about the
/// present.
pub(super) const REPORT_VALID_MS: u128 = 1_500;

impl MemberFacts<'_> {
    pub(super) fn explain(&self) -> Explanation {
        let mut explained = Explanation::default();
        let Some(member) = self.control.members.get(&self.node) else {
            explained.failover_obstacles.push(self.not_a_member());
            return explained;
        };
        if member.kind == MemberKind::Witness {
            explained.failover_obstacles.push("a witness votes and stores no data".into());
            return explained;
        }
        if member.tags.no_vote {
            explained.failover_obstacles.push("tagged no_vote".into());
        }
        if member.no_failover {
            explained.failover_obstacles.push("tagged no_failover".into());
        }
        match self.report {
            None => explained.failover_obstacles.push("no report received yet".into()),
            Some((report, at)) => {
                let age = self.now.since(*at);
                if age.as_millis() > REPORT_VALID_MS {
                    let age = duration_text(millis(age));
                    explained.failover_obstacles.push(format!("no report received for {age}"));
                }
                if self.control.elected.primary == Some(self.node) {
                    self.explain_elected(report, &mut explained);
                } else {
                    self.explain_standby(report, &mut explained);
                }
                if !report.details.pending_restart.is_empty() {
                    let names = report.details.pending_restart.join(", ");
                    let restart = format!("a restart of PostgreSQL, to apply {names}");
                    explained.waiting_for.push(restart);
                }
            }
        }
        self.explain_cluster(&mut explained);
        explained
    }

    fn not_a_member(&self) -> String {
        if self.control.removed_members.contains(&self.node) {
            "removed from the cluster; its number cannot be used again".into()
        } else {
            "not a member of the cluster".into()
        }
    }

    fn explain_elected(&self, report: &Report, explained: &mut Explanation) {
        if primary_state(self.control, self.node, Some(report)) == PrimaryState::Promoted {
            self.explain_primary(report, explained);
            return;
        }
        let epoch = self.control.elected.epoch.0;
        let elected = format!("elected primary of epoch {epoch}, but not promoted yet");
        explained.failover_obstacles.push(elected);
        if !report.leased {
            explained.waiting_for.push("a lease, which needs a Raft quorum and the guard".into());
        }
        if let Some(process) = report.process.why_not_up() {
            explained.waiting_for.push(format!("PostgreSQL to run: {process}"));
        }
    }

    fn explain_primary(&self, report: &Report, explained: &mut Explanation) {
        let needed = self.control.sync.target().map_or(0, |sync| sync.confirmations as usize);
        let connected = report.attached_standbys.iter();
        let connected = connected.filter(|it| is_synchronous(self.control, it.node)).count();
        if connected < needed {
            // A standby whose node runs returns by itself, or has a problem of its own.
            let advice = if self.takeover.standbys_alive() < needed {
                ". Start another member. If you cannot, `pg_replica config set mode=async` lets \
                 clients write, at the risk of losing commits"
            } else {
                ""
            };
            explained.waiting_for.push(format!(
                "synchronous standbys: commits need {needed}, and have {connected}{advice}"
            ));
        } else if !report.accepts_clients {
            explained.waiting_for.push(
                "synchronous standbys to confirm the WAL from before its promotion or recovery; \
                 clients can connect after that"
                    .into(),
            );
        }
    }

    fn explain_standby(&self, report: &Report, explained: &mut Explanation) {
        explained.failover_obstacles.extend(self.takeover.obstacles_of(report));
        if !report.has_data() {
            return;
        }
        self.explain_streaming(report, explained);
        if self.control.has_no_vote(self.node) {
            return;
        }
        let is_quorum_sync = self.control.settings.mode == Mode::QuorumSync;
        if is_quorum_sync && !is_synchronous(self.control, self.node) {
            explained.waiting_for.push("enough WAL to become a synchronous standby".into());
        }
        let slots = self.takeover.missing_slots(report).filter(|_| report.process == Process::Up);
        explained.waiting_for.extend(slots.map(|slot| format!("a copy of the slot {slot}")));
    }

    fn explain_streaming(&self, report: &Report, explained: &mut Explanation) {
        let upstream = self.control.relay_of(self.node).or(self.control.elected.primary);
        let Some(upstream) = upstream else { return };
        let waiting_for = match report.receiver {
            Some(receiver) if receiver.upstream == upstream => return,
            Some(receiver) => {
                format!("a switch of its WAL stream from {} to {upstream}", receiver.upstream)
            }
            None => match report.replay_hold {
                Some(hold) => format!(
                    "its WAL stream from {upstream}, which starts only after the \
                                       replay has caught up; {hold}"
                ),
                None => format!("its WAL stream from {upstream} to start"),
            },
        };
        explained.waiting_for.push(waiting_for);
    }

    fn explain_cluster(&self, explained: &mut Explanation) {
        if self.control.has_no_primary()
            && let Some(obstacle) = &self.reports.election_obstacle
        {
            explained.waiting_for.push(format!("the election of a primary: {obstacle}"));
        }
        if let Some(handover) = &self.control.handover
            && handover.to.is_none_or(|to| to == self.node)
            && self.control.elected.primary != Some(self.node)
        {
            explained.waiting_for.push(format!("the handover of order {}", handover.id.0));
        }
    }
}

/// Whether the member reports a PostgreSQL that runs as a primary.
pub(super) fn runs_as_primary(report: &Report) -> bool {
    report.side == Side::Primary && report.process == Process::Up
}
