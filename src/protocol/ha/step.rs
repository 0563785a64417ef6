//! One step of the protocol: handle an event, update the state, and then let the agent and the
//! coordinator decide what to do next.

use std::sync::Arc;
use std::time::Duration;

use crate::control::{Applied, ControlState};
use crate::ha::GuardDeadline;
use crate::ids::{ActionId, Moment, Term};

use super::action::Action;
use super::coordinator::Coordinator;
use super::core::{Core, RETRY_MIN};
use super::event::{Ask, Event, HeartbeatReply, RaftView, RequestId};
use super::lease::Lease;
use super::report::Report;
use super::timers::Timer;

/// How long a follower is given to apply an entry after the Raft leader has applied it.
const APPLY_DELAY: Duration = Duration::from_millis(10);

impl Core {
    /// Processes one event and appends the resulting actions, in the order in which they must
    /// start.
    pub fn step(&mut self, now: Moment, event: Event, actions: &mut Vec<Action>) {
        #[cfg(feature = "sim")]
        self.assert_consistent(None);
        self.cx.now = self.cx.now.max(now);
        self.handle_event(event);
        #[cfg(feature = "sim")]
        let unfinished = self.agent.running.as_ref().map(|running| running.id);
        self.agent.review(&mut self.cx);
        self.review_coordinator();
        self.agent.update_role(&mut self.cx);
        if self.cx.rules.are_all_kept() {
            self.agent.assert_safe(&self.cx);
        }
        #[cfg(feature = "sim")]
        self.assert_consistent(unfinished);
        actions.append(&mut self.cx.actions);
    }

    fn handle_event(&mut self, event: Event) {
        let agent = &mut self.agent;
        let cx = &mut self.cx;
        match event {
            Event::Started { armed } => {
                if let Some(GuardDeadline { epoch, until, .. }) = armed {
                    // The guard kept enforcing the lease while the node was down.
                    agent.take_lease(Lease { epoch, until }, cx);
                }
                cx.timers.set(Timer::Heartbeat, cx.now);
                agent.observe(cx);
            }
            Event::Wake => {
                while let Some(timer) = cx.timers.pop_due(cx.now) {
                    match timer {
                        Timer::Heartbeat => agent.on_heartbeat_due(cx),
                        Timer::LeaseEnd | Timer::AgentReview => agent.observe(cx),
                        Timer::CoordinatorReview => {}
                    }
                }
            }
            Event::Control(control) => self.on_control(control),
            Event::Raft(view) => self.on_raft(view),
            Event::IdentityStatus(identity) => agent.on_identity_status(identity, cx),
            Event::LeadershipReady { term } => self.on_leadership(term),
            Event::Observed { id, outcome } => agent.on_observed(id, outcome, cx),
            Event::Checked { check, failure } => agent.on_checked(&check, failure, cx),
            Event::PostgresEnded => agent.observe_again(cx),
            Event::OperationDone { id, outcome } => agent.on_operation_done(id, outcome, cx),
            Event::GuardArmed { id, lease, ok } => agent.on_guard_armed(id, lease, ok, cx),
            Event::Heartbeat { request, report, ask } => self.on_heartbeat(request, *report, ask),
            Event::ReportRequested => agent.on_report_requested(cx),
            Event::HeartbeatAnswered { to, sent, answer } => {
                agent.on_heartbeat_reply(to, sent, answer, cx);
            }
            Event::ReadConfirmed { request, term } => self.on_confirmed(request, term),
            Event::MemberRequest { request, member_request } => {
                let answer = agent.accept_request(member_request, cx);
                cx.actions.push(Action::AnswerOperator { request, answer });
            }
            Event::Proposed { id, applied } => self.on_proposed(id, applied.as_ref()),
        }
    }

    fn on_control(&mut self, control: Arc<ControlState>) {
        let before = std::mem::replace(&mut self.cx.control, control);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.on_control(self.cx.control.clone(), self.cx.now);
        }
        self.agent.on_control(&before, &mut self.cx);
    }

    fn on_raft(&mut self, view: RaftView) {
        if view.leads {
            if self.leads_since.is_none_or(|(term, _)| term != view.term) {
                self.leads_since = Some((view.term, self.cx.now));
            }
        } else {
            self.leads_since = None;
        }
        let has_lost_leadership =
            self.coordinator.as_ref().is_some_and(|c| !view.leads || c.term != view.term);
        if has_lost_leadership {
            self.coordinator = None;
            self.cx.timers.clear(Timer::CoordinatorReview);
        }
        if self.cx.is_elected() && view.leader.is_some() && view.leader != self.cx.raft.leader {
            // The Raft election has used up part of the lease, so renew it right away.
            self.cx.timers.set(Timer::Heartbeat, self.cx.now);
        }
        self.cx.raft = view;
    }

    fn on_leadership(&mut self, term: Term) {
        if self.coordinator.is_some() {
            return;
        }
        let Some((_, since)) = self.leads_since.filter(|(leads, _)| *leads == term) else { return };
        let mut coordinator = Coordinator::new(term, since, self.cx.control.clone(), self.cx.rules);
        let contact = &self.agent.leader;
        if let Some(served) = contact.served_at.max(contact.primary_leased_at) {
            coordinator.note_earlier_service(served, contact.stream_heard_at);
        }
        coordinator.on_control(self.cx.control.clone(), self.cx.now);
        self.coordinator = Some(coordinator);
        self.cx.timers.set(Timer::CoordinatorReview, self.cx.now);
    }

    fn on_heartbeat(&mut self, request: RequestId, report: Report, ask: Ask) {
        let nothing = HeartbeatReply::nothing(self.cx.raft.leader);
        let is_from_primary = self.cx.control.elected.primary == Some(report.node);
        if is_from_primary && report.leased && report.runs_as_primary() {
            self.agent.leader.primary_leased_at = Some(self.cx.now);
        }
        let Some(coordinator) = &mut self.coordinator else {
            if is_from_primary {
                let known = &mut self.agent.leader.primary_position;
                *known = report.position.max(*known);
            }
            self.cx.actions.push(Action::AnswerHeartbeat { request, answer: nothing });
            return;
        };
        let action = coordinator.on_heartbeat((request, ask), report, nothing, self.cx.now);
        self.cx.actions.push(action);
    }

    fn on_confirmed(&mut self, request: RequestId, term: Option<Term>) {
        let mut answer = HeartbeatReply::nothing(self.cx.raft.leader);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.on_confirmed(request, term, &mut answer, self.cx.now);
        }
        self.cx.actions.push(Action::AnswerHeartbeat { request, answer });
    }

    fn on_proposed(&mut self, id: ActionId, applied: Option<&Applied>) {
        let is_applied = applied == Some(&Applied::Done);
        // After a successful proposal, the new control state will arrive shortly if it has not
        // arrived already.
        let wait = if is_applied { APPLY_DELAY } else { RETRY_MIN };
        self.agent.on_proposed(id, self.cx.now + wait, &mut self.cx);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.on_proposed(id, is_applied, self.cx.now);
        }
    }

    fn review_coordinator(&mut self) {
        let Some(coordinator) = &mut self.coordinator else { return };
        let cx = &mut self.cx;
        cx.actions.extend(coordinator.poll_standbys_after_refusal(cx.now, &cx.raft));
        cx.timers.set_no_later(Timer::CoordinatorReview, coordinator.next_review(cx.now));
        let next_id = || ActionId::next_after(&mut cx.last_id);
        coordinator.review(cx.me, cx.now, &cx.raft, next_id, &mut cx.actions);
    }
}
