//! One step of the protocol: takes an event, updates the state, and then lets the agent and the
//! coordinator decide what to do next.

use std::sync::Arc;
use std::time::Duration;

use crate::control::{Applied, ControlState};
use crate::ha::GuardDeadline;
use crate::ids::{ActionId, Moment, Term};

use super::action::Action;
use super::coordinator::Coordinator;
use super::core::{Core, RETRY_MIN};
use super::event::{Ask, Event, HeartbeatReply, OperatorRequest, RaftView, RequestId};
use super::lease::Lease;
use super::report::Report;
use super::timers::Timer;

/// How long a member that is not the Raft leader may take to apply what the leader has applied.
const APPLY_DELAY: Duration = Duration::from_millis(10);

impl Core {
    /// Processes one event. Appends the actions that follow from it, in the order in which they
    /// must start.
    pub fn step(&mut self, now: Moment, event: Event, actions: &mut Vec<Action>) {
        self.now = self.now.max(now);
        #[cfg(feature = "sim")]
        self.coordinator.iter().for_each(|it| it.assert_consistent(self.now));
        match event {
            Event::Started { armed } => self.on_started(armed, actions),
            Event::Wake => self.on_wake(actions),
            Event::Control(control) => self.on_control(control, actions),
            Event::Raft(view) => self.on_raft(view),
            Event::Standing(standing) => self.on_standing(standing, actions),
            Event::LeadershipReady { term } => self.on_leadership(term),
            Event::Observed { id, outcome } => self.on_observed(id, outcome, actions),
            Event::Checked { check, failure } => self.on_checked(&check, failure, actions),
            Event::PostgresEnded => {
                // The observation in progress may still show the server.
                self.agent.postgres.outdated_before = self.now;
                self.observe(actions);
            }
            Event::OperationDone { id, outcome } => self.on_operation_done(id, outcome, actions),
            Event::GuardArmed { id, lease, ok } => self.on_guard_armed(id, lease, ok),
            Event::Heartbeat { request, report, ask } => {
                self.on_heartbeat(request, *report, ask, actions);
            }
            Event::HeartbeatAnswered { to: _, sent, answer } => {
                self.on_heartbeat_reply(sent, answer, actions);
            }
            Event::ReadConfirmed { request, term } => self.on_confirmed(request, term, actions),
            Event::OperatorRequest { request, operator_request } => {
                let answer = self.accept_request(operator_request);
                actions.push(Action::AnswerOperator { request, answer });
            }
            Event::Proposed { id, applied } => self.on_proposed(id, applied.as_ref()),
        }
        self.review_agent(actions);
        self.review_coordinator(actions);
        self.update_role(actions);
        #[cfg(feature = "sim")]
        self.coordinator.iter().for_each(|it| it.assert_consistent(self.now));
    }

    fn on_started(&mut self, armed: Option<GuardDeadline>, actions: &mut Vec<Action>) {
        if let Some(GuardDeadline { epoch, until, .. }) = armed {
            // The guard has kept the lease while the node was not running.
            self.take_lease(Lease { epoch, until });
        }
        self.timers.set(Timer::Heartbeat, self.now);
        self.observe(actions);
    }

    fn on_wake(&mut self, actions: &mut Vec<Action>) {
        while let Some(timer) = self.timers.pop_due(self.now) {
            match timer {
                Timer::Heartbeat => {
                    let interval = self.heartbeat_interval();
                    // A renewal moves the timer. Without one, the lease is requested again soon.
                    let next = if self.is_elected() {
                        self.now + interval / 2
                    } else {
                        self.now.next_tick(interval)
                    };
                    self.timers.set(Timer::Heartbeat, next);
                    // A lease has to be renewed in any case. Other reports wait for the observation
                    // that they are about, but not for longer than one interval.
                    if self.is_elected() || self.agent.awaits_observation {
                        self.send_heartbeat(actions);
                    }
                    self.agent.awaits_observation = !self.is_elected();
                    self.observe(actions);
                    self.start_checks(actions);
                }
                Timer::LeaseEnd | Timer::AgentReview => self.observe(actions),
                Timer::CoordinatorReview => {}
            }
        }
    }

    fn on_control(&mut self, control: Arc<ControlState>, actions: &mut Vec<Action>) {
        let newest_timeline =
            |control: &ControlState| control.timelines.keys().next_back().copied();
        let is_other_primary = control.elected != self.control.elected;
        let is_promoted = newest_timeline(&control) != newest_timeline(&self.control);
        if control.relay_of(self.me) != self.control.relay_of(self.me) {
            self.agent.change_upstream();
        }
        self.control = control;
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.on_control(self.control.clone(), self.now);
        }
        if is_other_primary {
            self.on_other_primary(actions);
        }
        if is_promoted && !self.is_elected() {
            // A standby that is connected already changes to the new timeline at this moment.
            self.agent.postgres.outdated_before = self.now;
        }
        if is_other_primary || is_promoted {
            self.agent.retry.failures = 0;
            self.agent.retry.at = self.now;
            self.observe(actions);
        }
    }

    /// A primary was elected, or an epoch has ended.
    fn on_other_primary(&mut self, actions: &mut Vec<Action>) {
        self.agent.begin_epoch(self.now);
        if self.is_elected() {
            // The other members copy this data directory, so it must not be replaced.
            self.agent.operator_requests.remove(&OperatorRequest::Reinitialise);
            self.send_heartbeat(actions);
        }
        if !self.rules.report_after_detaching() {
            self.note_detached(actions);
        }
    }

    fn on_raft(&mut self, view: RaftView) {
        if view.leads {
            if self.leads_since.is_none_or(|(term, _)| term != view.term) {
                self.leads_since = Some((view.term, self.now));
            }
        } else {
            self.leads_since = None;
        }
        let has_lost_leadership =
            self.coordinator.as_ref().is_some_and(|c| !view.leads || c.term != view.term);
        if has_lost_leadership {
            self.coordinator = None;
            self.timers.clear(Timer::CoordinatorReview);
        }
        if self.is_elected() && view.leader.is_some() && view.leader != self.raft.leader {
            // The election has used up a part of the lease.
            self.timers.set(Timer::Heartbeat, self.now);
        }
        self.raft = view;
    }

    fn on_leadership(&mut self, term: Term) {
        let leads_since = self.leads_since.filter(|(leads, _)| *leads == term);
        let Some((_, since)) = leads_since.filter(|_| self.coordinator.is_none()) else { return };
        let mut coordinator = Coordinator::new(term, since, self.control.clone(), self.rules);
        if let Some(since) = self.agent.leader.unheard_since {
            coordinator.after_time_without_leader(since);
        }
        coordinator.on_control(self.control.clone(), self.now);
        self.coordinator = Some(coordinator);
        self.timers.set(Timer::CoordinatorReview, self.now);
    }

    fn on_heartbeat(
        &mut self,
        request: RequestId,
        report: Report,
        ask: Ask,
        actions: &mut Vec<Action>,
    ) {
        let nothing = HeartbeatReply::nothing(self.raft.leader);
        let Some(coordinator) = &mut self.coordinator else {
            if self.control.elected.primary == Some(report.node) {
                let known = &mut self.agent.leader.primary_position;
                *known = report.position.max(*known);
            }
            actions.push(Action::AnswerHeartbeat { request, answer: nothing });
            return;
        };
        actions.push(coordinator.on_heartbeat((request, ask), report, nothing, self.now));
    }

    fn on_confirmed(&mut self, request: RequestId, term: Option<Term>, actions: &mut Vec<Action>) {
        let mut answer = HeartbeatReply::nothing(self.raft.leader);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.on_confirmed(request, term, &mut answer, self.now);
        }
        actions.push(Action::AnswerHeartbeat { request, answer });
    }

    fn on_proposed(&mut self, id: ActionId, applied: Option<&Applied>) {
        let is_applied = applied == Some(&Applied::Done);
        // An applied proposal changes the control state, which is here already or about to come.
        let wait = if is_applied { APPLY_DELAY } else { RETRY_MIN };
        self.on_agent_proposal(id, self.now + wait);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.on_proposed(id, is_applied, self.now);
        }
    }

    fn review_coordinator(&mut self, actions: &mut Vec<Action>) {
        let Some(coordinator) = &mut self.coordinator else { return };
        if coordinator.note_refusal(self.now, &self.raft) {
            // Is the primary's PostgreSQL gone as well? The stream from it tells.
            self.agent.postgres.outdated_before = self.now;
            self.observe(actions);
        }
        let Some(coordinator) = &mut self.coordinator else { return };
        self.timers.set_no_later(Timer::CoordinatorReview, coordinator.next_review(self.now));
        let next_id = || ActionId::next_after(&mut self.last_id);
        coordinator.review(self.me, self.now, &self.raft, next_id, actions);
    }
}
