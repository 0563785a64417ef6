//! One member's protocol state: the agent, the coordinator (only on the Raft leader), and their
//! shared context.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::control::ControlState;
use crate::health::Finding;
use crate::ids::{Moment, NodeId, Term};
use crate::postgres::Observation;
use crate::rules::Rules;

use super::action::Operation;
use super::agent::{Agent, StopReason};
use super::context::Context;
use super::coordinator::{Coordinator, ElectionBlocker};
use super::event::RaftView;
use super::lease::Lease;
use super::report::Report;
use super::role::Role;

/// The initial delay before retrying after a failure.
pub(super) const RETRY_MIN: Duration = Duration::from_millis(100);
/// How long a proposal to Raft may take before it is considered lost.
pub(super) const PROPOSAL_LIMIT: Duration = Duration::from_secs(2);

/// The protocol state machine of one member. It turns events into actions, and never blocks or
/// fails.
#[derive(Debug)]
pub struct Core {
    pub(super) cx: Context,
    pub(super) agent: Agent,
    /// Present while this member is the Raft leader and has applied every earlier entry.
    pub(super) coordinator: Option<Coordinator>,
    /// The term in which this member is the Raft leader, and when it became leader.
    pub(super) leads_since: Option<(Term, Moment)>,
}

impl Core {
    /// The initial state of member `me` when its node starts.
    #[must_use]
    pub fn new(me: NodeId, rules: Rules) -> Self {
        Self {
            cx: Context::new(me, rules),
            agent: Agent::default(),
            coordinator: None,
            leads_since: None,
        }
    }

    /// This member's ID.
    #[must_use]
    pub fn me(&self) -> NodeId {
        self.cx.me
    }

    /// When the next `Event::Wake` is due.
    #[must_use]
    pub fn next_wake(&self) -> Option<Moment> {
        self.cx.timers.next()
    }

    /// The role of this member's PostgreSQL server.
    #[must_use]
    pub fn role(&self) -> Role {
        self.agent.role
    }

    /// The lease that this member holds, if any.
    #[must_use]
    pub fn lease(&self) -> Option<Lease> {
        self.agent.lease
    }

    /// The latest control state that this member has applied.
    #[must_use]
    pub fn control(&self) -> &Arc<ControlState> {
        &self.cx.control
    }

    /// This member's view of Raft.
    #[must_use]
    pub fn raft(&self) -> &RaftView {
        &self.cx.raft
    }

    /// The last observation of PostgreSQL.
    #[must_use]
    pub fn postgres(&self) -> Option<&Observation> {
        self.agent.postgres.last()
    }

    /// The PostgreSQL operation in progress, if any.
    #[must_use]
    pub fn current_operation(&self) -> Option<&Operation> {
        self.agent.operation()
    }

    /// Why PostgreSQL is being killed; `None` if it is not.
    #[must_use]
    pub fn why_killed(&self) -> Option<StopReason> {
        self.agent.why_killed(&self.cx)
    }

    /// Each member's last report, together with the report's age. `None` if this member is not the
    /// Raft leader.
    #[must_use]
    pub fn reports(&self, now: Moment) -> Option<BTreeMap<NodeId, (Report, Duration)>> {
        let reports = self.coordinator.as_ref()?.reports();
        Some(reports.map(|(node, report, at)| (node, (report.clone(), now.since(at)))).collect())
    }

    /// What is blocking the election of a primary. Returns `None` if the election is not blocked,
    /// or if this member is not the Raft leader.
    #[must_use]
    pub fn election_blocker(&self) -> Option<&ElectionBlocker> {
        self.coordinator.as_ref()?.blocker.as_ref()
    }

    /// Why no primary can be elected, or why commits have stopped on the current primary. Only the
    /// Raft leader can determine this, because it requires a series of reports.
    #[must_use]
    pub fn write_blocker(&self) -> Option<String> {
        if self.cx.control.elected.primary.is_none() {
            return self.election_blocker().map(ToString::to_string);
        }
        self.coordinator.as_ref()?.outage_cause(self.cx.now)
    }

    /// The problems that prevent this member from performing its assigned role.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        self.agent.findings(&self.cx)
    }

    /// Whether this member has direct evidence of a working primary. This is used when there is no
    /// Raft leader. Returns true if this member is serving as the primary, is streaming from the
    /// primary, or was recently asked to renew the lease. Also returns true if the node has only
    /// just started.
    #[must_use]
    pub fn has_sign_of_primary(&self) -> bool {
        self.agent.has_sign_of_primary(&self.cx)
    }

    /// When the primary last appeared to be serving, as far as this member can tell without a Raft
    /// leader. Returns `None` if the member has neither served nor streamed since its node started.
    #[must_use]
    pub fn primary_last_seen(&self) -> Option<Moment> {
        self.agent.primary_last_seen(&self.cx)
    }

    /// Checks that the state and the current step's actions are consistent. `unfinished` is the
    /// operation that was in progress when the agent made its decision.
    #[cfg(feature = "sim")]
    pub(super) fn assert_consistent(&self, unfinished: Option<crate::ids::ActionId>) {
        self.coordinator.iter().for_each(|it| it.assert_consistent(self.cx.now));
        // Skip the assertions for mutants, which must be caught by the simulator's invariant
        // checks.
        if self.cx.rules.are_all_kept() {
            self.agent.assert_consistent(unfinished, &self.cx);
        }
    }
}
