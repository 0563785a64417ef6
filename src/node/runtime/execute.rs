//! Executes the actions returned by the core. Actions are started in order; long-running ones
//! continue in separate tasks and report their results as events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::{Action, Ask, Event, HeartbeatReply, Report, RequestId};
use pg_replica_protocol::health::{Finding, HealthCode};
use pg_replica_protocol::ids::{ActionId, Moment, NodeId, UnixTime, millis};
use pg_replica_protocol::postgres::{Outcome, PostgresError};

use crate::env::{Clock, Postgres, ReplyTo};

use super::NodeEnv;
use super::context::NodeContext;
use super::node::NodeLoop;
use super::polling::{forced_quorums, identity};
use super::postgres::{GuardCommand, QueuedOperation, observe, pass_lease_to_fence, run_check};
use super::raft::{Proposal, RaftNode};
use super::wire::{Request, Response};

/// How long to wait for the leader to apply a forwarded command before retrying. Retries are safe
/// because duplicates are rejected. Every command carries either a request ID or the state that it
/// expects to find.
const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(600);

impl<E: NodeEnv> NodeLoop<E> {
    pub(super) fn execute(&mut self, action: Action) {
        let context = self.context.clone();
        match action {
            Action::Observe { id } => self.context.spawn(observe(context, id)),
            Action::Check { check, limit } => self.context.spawn(run_check(context, check, limit)),
            Action::Postgres { id, epoch, operation } => {
                self.queue_operation(QueuedOperation { id, epoch, operation })
            }
            Action::ArmGuard { id, lease, deadline, logins_wait_until } => {
                self.queue_guard_command(GuardCommand::Arm {
                    id,
                    lease,
                    deadline,
                    logins_wait_until,
                });
            }
            Action::DisarmGuard { epoch } => {
                self.queue_guard_command(GuardCommand::Disarm { epoch })
            }
            Action::PassLeaseToFence { lease, logins_wait_until } => {
                pass_lease_to_fence(&context, lease, logins_wait_until);
            }
            Action::StopCommits { epoch } => {
                context.env.postgres().into_iter().for_each(|it| it.stop_commits(epoch));
            }
            Action::SendHeartbeat { to, promise, sent, report, ask } => {
                self.send_heartbeat(to, promise, sent, report, ask);
            }
            Action::RequestReport { from } => self.context.spawn(request_report(context, from)),
            Action::ConfirmLeadership { request } => self.context.spawn(confirm(context, request)),
            Action::AnswerHeartbeat { request, answer } => {
                self.answer(request, Response::Heartbeat(answer))
            }
            Action::AnswerOperator { request, answer } => {
                let answer = answer.map_err(Diagnostic::public);
                self.answer(request, answer.map_or_else(Response::Refused, Response::Accepted))
            }
            Action::Propose { id, through_leader, command } => {
                self.context.spawn(propose(context, id, through_leader, *command));
            }
            Action::TransferLeadership { to } => self.context.spawn(async move {
                context.raft.transfer_leadership(to).await;
            }),
            Action::ChangeVoters { voters } => self.context.spawn(async move {
                let members = raft_nodes_for(&context, &voters);
                if let Err(why) = context.raft.change_voters(voters, members).await {
                    let node = context.config.node;
                    tracing::info!(
                        member = %node,
                        "could not change the Raft voters: {why:#}; retrying"
                    );
                }
            }),
            // The observer has already logged these actions.
            Action::AnnounceRole { .. }
            | Action::AnnounceDivergence(_)
            | Action::Log(_)
            | Action::Warn(_) => {}
        }
    }

    fn send_heartbeat(
        &mut self,
        to: NodeId,
        promise: bool,
        sent: Moment,
        mut report: Box<Report>,
        ask: Ask,
    ) {
        report.written_history = *self.context.written_history.last.lock();
        // The core loses the primary's WAL position on restart, but the Raft store preserves it.
        report.primary_position = report.primary_position.max(self.context.raft.primary_position());
        report.awaited_voters = identity::awaited_voters(&self.context);
        report.findings.extend(runtime_findings(&self.context, sent));
        report.wall_clock = Some(UnixTime(self.context.env.clock().wall_ms()));
        report.untrusted = self.context.forced_quorums.untrusted(sent);
        report.links = self.context.links.states(self.context.config.round_trip_limit());
        report.raft_write_ms = millis(self.context.raft.store().write_time());
        report.release.clone_from(&self.context.config.release);
        report.zone.clone_from(&self.context.config.zone);
        self.context.observer.complete(&mut report, sent);
        let context = self.context.clone();
        if to != context.config.node {
            let request = Request::Heartbeat { report, ask, relayed: false, promise };
            self.context.spawn(exchange_heartbeat(context, to, sent, request));
            return;
        }
        if promise {
            let answer = Some(promise_lease(&context, &report, ask));
            context.post_event(Event::HeartbeatAnswered { to, sent, answer });
            return;
        }
        context.note_written_history(&report);
        let request = self.await_answer(ReplyTo::new(move |response: Response| {
            if let Response::Heartbeat(answer) = response {
                context.post_event(Event::HeartbeatAnswered { to, sent, answer: Some(answer) });
            }
        }));
        self.context.post_event(Event::Heartbeat { request, report, ask });
    }

    fn queue_operation(&self, operation: QueuedOperation) {
        if let Err(rejected) = self.queued_operations.try_send(operation) {
            let id = rejected.into_inner().id;
            let why =
                PostgresError::Transient("too many operations are waiting for PostgreSQL".into());
            self.context.post_event(Event::OperationDone { id, outcome: Outcome::Failed(why) });
        }
    }

    fn queue_guard_command(&self, command: GuardCommand) {
        // The last place is kept for `Disarm`. If that were dropped while the guard hangs, the
        // guard would later kill a standby.
        let reserved = usize::from(self.context.config.rules.keep_room_for_disarm());
        if let GuardCommand::Arm { id, lease, .. } = command
            && self.guard_commands.capacity() <= reserved
        {
            // The lease must not be used, because the guard would not enforce its deadline.
            self.context.post_event(Event::GuardArmed { id, lease, ok: false });
            return;
        }
        drop(self.guard_commands.try_send(command));
    }
}

/// Collects the health problems reported by background tasks. These are not visible to the core.
fn runtime_findings<E: NodeEnv>(context: &NodeContext<E>, now: Moment) -> Vec<Finding> {
    let own = [
        (HealthCode::StoreRestored, identity::notice(context, now)),
        (HealthCode::ClusterSplit, context.forced_quorums.notice(now)),
        (HealthCode::ClusterSplit, forced_quorums::untrusted_notice(context, now)),
    ];
    let own = own.into_iter().filter_map(|(code, why)| Some(code.on(context.config.node, why?)));
    let suspects = context.senders.lock().notices(now).into_iter();
    let suspects = suspects.map(|(member, why)| HealthCode::MemberUnverified.on(member, why));
    let event_log = context.written_history.problem.lock().clone();
    let event_log =
        event_log.map(|why| HealthCode::EventLogFailing.quoting(context.config.node, why));
    event_log.into_iter().chain(own).chain(suspects).collect()
}

/// Returns the nodes to include in a Raft membership change: all current members, plus any removed
/// members that are still voters.
fn raft_nodes_for<E: NodeEnv>(
    context: &NodeContext<E>,
    voters: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, RaftNode> {
    let mut nodes = context.raft.nodes();
    nodes.retain(|node, _| voters.contains(node));
    let control = context.raft.control();
    nodes.extend(control.members.iter().map(|(node, member)| {
        let address = member.address.clone();
        (*node, RaftNode { address, store_id: member.store_id })
    }));
    nodes
}

async fn exchange_heartbeat<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    to: NodeId,
    sent: Moment,
    request: Request,
) {
    let asks_for_promise = matches!(request, Request::Heartbeat { promise: true, .. });
    // On a slow link, a late response can still renew the lease.
    let lease = Duration::from_millis(context.raft.control().lease_ms());
    let limit = context.config.heartbeat_timeout().max(lease);
    let answer = match context.peer(to) {
        None => None,
        Some(peer) => match context.call(&peer, request, limit).await {
            Ok(Response::Heartbeat(answer)) => Some(answer),
            Ok(_) | Err(_) => None,
        },
    };
    // Do not tell the core when a request for a lease promise fails. Such a failure says nothing
    // about the Raft leader's health.
    if !asks_for_promise || answer.as_ref().is_some_and(|answer| answer.promise.is_some()) {
        context.send_event(Event::HeartbeatAnswered { to, sent, answer }).await;
    }
}

async fn request_report<E: NodeEnv>(context: Arc<NodeContext<E>>, from: NodeId) {
    if from == context.config.node {
        context.send_event(Event::ReportRequested).await;
    } else if let Some(peer) = context.peer(from) {
        // If the request is lost, the member's next regular heartbeat serves the same purpose.
        let _ = context.call(&peer, Request::ReportNow, context.config.election_timeout()).await;
    }
}

async fn confirm<E: NodeEnv>(context: Arc<NodeContext<E>>, request: RequestId) {
    let term = if !context.config.rules.confirm_leadership_before_renewal() {
        let view = context.raft.view();
        view.leads.then_some(view.term)
    } else {
        context.raft.confirm().await
    };
    // Send the control state first, because the core bases its response on that state.
    context.send_event(Event::Control(context.raft.control())).await;
    context.send_event(Event::ReadConfirmed { request, term }).await;
}

async fn propose<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    id: ActionId,
    through_leader: bool,
    command: Command,
) {
    let applied = submit_command(&context, through_leader, command).await;
    context.send_event(Event::Control(context.raft.control())).await;
    context.send_event(Event::Proposed { id, applied }).await;
}

/// Proposes a command. If this member is not the Raft leader and `through_leader` is set, the
/// command is forwarded to the leader. Returns `None` if the outcome is unknown.
pub(super) async fn submit_command<E: NodeEnv>(
    context: &NodeContext<E>,
    through_leader: bool,
    command: Command,
) -> Option<Applied> {
    let leader = match context.raft.propose(command.clone()).await {
        Proposal::Applied(applied) => return Some(applied),
        Proposal::Unknown | Proposal::NotLeader(None) => return None,
        Proposal::NotLeader(Some(leader)) => leader,
    };
    if !through_leader || leader == context.config.node {
        return None;
    }
    let peer = context.peer(leader)?;
    let request = Request::Propose(Box::new(command));
    match context.call(&peer, request, PROPOSAL_TIMEOUT).await {
        Ok(Response::Proposed(applied)) => Some(applied),
        Ok(_) | Err(_) => None,
    }
}

/// Handles a lease promise request from a primary.
pub(super) fn promise_lease<E: NodeEnv>(
    context: &NodeContext<E>,
    report: &Report,
    ask: Ask,
) -> HeartbeatReply {
    let promise = match ask {
        Ask::Renewal(epoch) => context.raft.promise_lease(report.node, epoch, report.position),
        Ask::Nothing | Ask::IsCurrent => None,
    };
    HeartbeatReply { promise, ..HeartbeatReply::nothing(context.raft.view().leader) }
}
