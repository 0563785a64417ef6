//! The inputs and outputs that the agent and the coordinator share during a step.

use std::sync::Arc;
use std::time::Duration;

use crate::control::{ControlState, Timing};
use crate::ids::{ActionId, Epoch, Moment, NodeId};
use crate::rules::Rules;

use super::action::Action;
use super::event::RaftView;
use super::timers::{Timer, Timers};

/// Holds a step's inputs, and collects the actions and timers that the step produces. The state of
/// the local PostgreSQL server is kept in the agent instead.
#[derive(Debug, Default)]
pub(crate) struct Context {
    pub(super) me: NodeId,
    pub(super) rules: Rules,
    pub(super) now: Moment,
    pub(super) control: Arc<ControlState>,
    pub(super) raft: RaftView,
    pub(super) timers: Timers,
    /// The actions produced by the current step, in execution order.
    pub(super) actions: Vec<Action>,
    pub(super) last_id: u64,
}

impl Context {
    pub(super) fn new(me: NodeId, rules: Rules) -> Self {
        Self { me, rules, ..Self::default() }
    }

    /// The epoch of the last election, even if that epoch has ended.
    pub(super) fn epoch(&self) -> Epoch {
        self.control.elected.epoch
    }

    pub(super) fn is_elected(&self) -> bool {
        self.control.elected.primary == Some(self.me)
    }

    /// Whether another member has been promoted and this member should be its standby.
    pub(super) fn should_stream(&self) -> bool {
        self.control.keeps_data(self.me) && self.control.primary_is_promoted() && !self.is_elected()
    }

    pub(super) fn timing(&self) -> &Timing {
        &self.control.settings.timing
    }

    pub(super) fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.timing().heartbeat_ms)
    }

    pub(super) fn warn(&mut self, line: impl Into<String>) {
        self.actions.push(Action::Warn(line.into()));
    }

    pub(super) fn log(&mut self, line: impl Into<String>) {
        self.actions.push(Action::Log(line.into()));
    }

    /// Makes the agent observe PostgreSQL and re-evaluate no later than `at`.
    pub(super) fn review_agent_at(&mut self, at: Moment) {
        self.timers.set_no_later(Timer::AgentReview, at);
    }

    pub(super) fn next_action_id(&mut self) -> ActionId {
        ActionId::next_after(&mut self.last_id)
    }

    pub(super) fn last_action_id(&self) -> ActionId {
        ActionId(self.last_id)
    }
}
