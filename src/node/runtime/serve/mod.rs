//! Handles requests from other members. Raft messages are passed to Raft, and heartbeats to the
//! core. Followers relay heartbeats to the Raft leader. The exception is a request for a lease
//! promise, which the receiving member handles itself.
//!
//! Each request is first authorized by `admission`. `senders` then verifies that it comes from the
//! real member rather than a clone of its host.

mod admission;
pub(super) mod senders;

use std::sync::Arc;

use pg_replica_protocol::control::Command;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::{Ask, Event, HeartbeatReply, MemberRequest, Report};
use pg_replica_protocol::ids::NodeId;

use crate::env::{Clock, Incoming, Network, Postgres, ReplyTo};
use crate::runtime::context::{NodeContext, NodeInput};
use crate::runtime::execute::{promise_lease, submit_command};
use crate::runtime::polling::forced_quorums;
use crate::runtime::raft::{Proposal, RaftCall, RaftRequest};
use crate::runtime::wire::{Request, Response};
use crate::runtime::{NodeEnv, RunError, force_quorum};

pub use admission::PeerKind;
use senders::Claim;

/// Serves requests until the network is shut down.
pub(crate) async fn serve<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let store_id = context.raft.store_id();
    let node = Arc::downgrade(&context);
    context.env.network().set_known(Box::new(move |from| {
        let kind = node.upgrade().map(|context| PeerKind::of(&context, from));
        !matches!(kind, None | Some(PeerKind::Outsider | PeerKind::NotIntroduced))
    }));
    while let Some(incoming) = context.env.network().accept(store_id).await {
        context.spawn(answer(context.clone(), incoming));
    }
}

async fn answer<E: NodeEnv>(context: Arc<NodeContext<E>>, incoming: Incoming<Request, Response>) {
    let Incoming { from, source, request, reply } = incoming;
    let term = || context.raft.term();
    if let Err(why) = PeerKind::of(&context, from).admits(from, &request, term) {
        let line = format!("refused a request from {from} at {source}: {why}");
        context.refusals.write(context.env.clock().now(), line.clone());
        return reply.send(Response::Refused(Diagnostic::public(line)));
    }
    let mut request = match verify_sender(&context, from, source, request).await {
        Ok(request) => request,
        Err(refusal) => return reply.send(*refusal),
    };
    if let Request::Heartbeat { report, .. } = &mut request
        && report.node != from
    {
        // Do not trust the API address in a relayed report, because routers and browsers would be
        // directed to that address.
        report.api = None;
    }
    match request {
        Request::Stamped(..) => {
            reply.send(Response::Refused("the request has more than one stamp".into()))
        }
        Request::HasSent(stamp) => {
            reply.send(Response::HasSent(context.raft.process().has_sent(stamp)))
        }
        Request::RaftProgress => {
            let version_seen = context.senders.lock().version_of(from);
            reply.send(Response::RaftProgress { progress: context.raft.progress(), version_seen });
        }
        Request::Heartbeat { report, ask, promise: true, .. } => {
            reply.send(Response::Heartbeat(promise_lease(&context, &report, ask)));
            // The next Raft leader may need the report.
            let reply = ReplyTo::new(drop);
            context.send(NodeInput::Heartbeat { report, ask: Ask::Nothing, reply }).await;
        }
        Request::Heartbeat { report, ask, relayed, promise: false } => {
            heartbeat(&context, report, ask, relayed, reply).await;
        }
        Request::Propose(command) => reply.send(propose(&context, from, *command).await),
        Request::Hello => reply.send(hello(&context).await),
        Request::Addresses => {
            let own = context.config.addresses.get(&context.config.node);
            reply.send(Response::Addresses(own.cloned().unwrap_or_default()));
        }
        Request::Reports => context.send(NodeInput::Reports { reply }).await,
        Request::Ping => reply.send(Response::Pong),
        Request::ReportNow => {
            reply.send(Response::Pong);
            context.send_event(Event::ReportRequested).await;
        }
        Request::MemberRequest(request) => member_request(&context, request, reply).await,
        Request::ForceQuorum(request) => {
            reply.send(match force_quorum::force_quorum(&context, request).await {
                Ok(summary) => Response::Accepted(summary),
                Err(why) => Response::Refused(Diagnostic::public(format!("{why:#}"))),
            });
        }
        Request::Survey { lost } => {
            reply.send(Response::Survey(Box::new(force_quorum::survey(&context, lost).await)));
        }
        Request::LastForcedQuorum { known } => {
            reply.send(forced_quorums::last_forced_quorum(&context, from, known));
        }
        Request::Raft(request) => reply.send(raft(&context, request).await),
    }
}

/// Passes an operator's request to the event loop. A reload is refused if a file is invalid.
async fn member_request<E: NodeEnv>(
    context: &NodeContext<E>,
    member_request: MemberRequest,
    reply: ReplyTo<Response>,
) {
    if member_request == MemberRequest::Reload
        && let Some(postgres) = context.env.postgres()
        && let Some(why) = postgres.broken_file().await
    {
        return reply.send(Response::Refused(why));
    }
    context.send(NodeInput::MemberRequest { member_request, reply }).await;
}

/// Handles a Raft RPC, and makes the node exit if its binary is too old for the cluster. The node
/// would otherwise appear healthy while being unable to take part in a failover.
async fn raft<E: NodeEnv>(context: &NodeContext<E>, request: RaftRequest) -> Response {
    let Some(Err(why)) = request.needs.as_ref().map(|needs| context.raft.require(needs)) else {
        return context.raft.serve(request).await;
    };
    let refusal = Response::Refused(Diagnostic::public(&why));
    context.send(NodeInput::Fatal(RunError::Open(why.into()))).await;
    refusal
}

/// Strips the stamp from a request, and verifies the sender if the request type requires it.
///
/// An unknown sender cannot be verified, because there is no address to call back. Its request is
/// still accepted, because the sender may be a Raft leader that joined while this member was
/// offline. `admission` has already restricted what such a sender can request.
async fn verify_sender<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    from: NodeId,
    source: String,
    request: Request,
) -> Result<Request, Box<Response>> {
    let (stamp, request) = request.split_stamp();
    let is_checked = senders::acts_as_member(&request) && context.config.rules.confirm_sender();
    if !is_checked {
        return Ok(request);
    }
    let Some(member) = context.peer(from) else { return Ok(request) };
    let stamp = stamp.ok_or_else(|| Response::Refused("the request has no stamp".into()))?;
    let is_from_leader = matches!(
        &request,
        Request::Raft(RaftRequest {
            call: RaftCall::Append { .. } | RaftCall::Snapshot { .. },
            ..
        })
    );
    let address = member.address.clone();
    match senders::check(context, Claim { member, source, stamp }, is_from_leader).await {
        Ok(()) => Ok(request),
        Err(failure) => Err(Box::new(Response::SenderUnverified { failure, address })),
    }
}

async fn heartbeat<E: NodeEnv>(
    context: &NodeContext<E>,
    report: Box<Report>,
    ask: Ask,
    relayed: bool,
    reply: ReplyTo<Response>,
) {
    let leader = context.raft.view().leader;
    let relay_to = leader.filter(|leader| !relayed && *leader != context.config.node);
    let Some(peer) = relay_to.and_then(|leader| context.peer(leader)) else {
        return context.send(NodeInput::Heartbeat { report, ask, reply }).await;
    };
    let request = Request::Heartbeat { report, ask, relayed: true, promise: false };
    let answer = match context.call(&peer, request, context.config.heartbeat_timeout()).await {
        Ok(Response::Heartbeat(answer)) => answer,
        Ok(_) | Err(_) => HeartbeatReply::nothing(leader),
    };
    reply.send(Response::Heartbeat(answer));
}

/// Handles a proposed command. Operator requests that originate on this member are forwarded to the
/// leader. Nothing else is forwarded, because other members contact the leader directly.
async fn propose<E: NodeEnv>(context: &NodeContext<E>, from: NodeId, command: Command) -> Response {
    let is_own_request = from == context.config.node && matches!(command, Command::Operate { .. });
    if !is_own_request {
        return match context.raft.propose(command).await {
            Proposal::Applied(applied) => Response::Proposed(applied),
            Proposal::NotLeader(_) => {
                Response::Refused("this member is not the Raft leader".into())
            }
            Proposal::Unknown => Response::Refused("the outcome is unknown".into()),
        };
    }
    if context.config.rules.answer_every_request()
        && let Some(applied) = submit_command(context, true, command).await
    {
        return Response::Proposed(applied);
    }
    Response::Refused("the outcome is unknown; send the request again with the same ID".into())
}

async fn hello<E: NodeEnv>(context: &NodeContext<E>) -> Response {
    let control = context.raft.control();
    Response::Hello {
        store_id: context.raft.store_id(),
        cluster: context.config.cluster.clone(),
        initialized: context.raft.is_initialized().await,
        members: control.members.iter().map(|(node, m)| (*node, m.store_id)).collect(),
        removed: control.removed_members.clone(),
        release: context.config.release.clone(),
        is_restored: context.config.is_restored,
    }
}
