//! Sends Raft RPCs to other members. Each call has a timeout, and openraft takes care of retries.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft_rt::watch::{WatchReceiver, WatchSender};
use openraft_rt::{AsyncRuntime, OptionalSend, Select2};
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::NodeId;

use crate::env::{Env, NetworkError, Peer};
use crate::runtime::wire::{Request, Response};
use crate::runtime::{NodeConfig, NodeEnv, OwnProcess};

use super::formats::{RaftCall, RaftNode, RaftRequest, RaftResponse, convert};
use super::types::{Snapshot, TypesOf, Vote};
use super::watch::{OrderedReceiver, OrderedSender};

/// The delay before retrying an unreachable member. After the network recovers, it takes at most
/// two of these intervals to re-establish contact.
const BACKOFF: Duration = Duration::from_millis(100);

type RpcFailure<E> = RPCError<TypesOf<E>>;

/// Creates the connections to other members.
#[derive(Clone)]
pub(super) struct PeerConnector<E: Env> {
    pub(super) network: E::Network,
    pub(super) config: Arc<NodeConfig>,
    pub(super) process: Arc<OwnProcess>,
    /// The applied control state, which holds the members' current addresses.
    pub(super) control: OrderedReceiver<Arc<ControlState>>,
    /// The members whose hosts are refusing this node's connections.
    pub(super) refusing: OrderedSender<BTreeSet<NodeId>>,
    /// Changes when the leader stops waiting for the heartbeats in flight (see `leader_lease`).
    pub(super) abandoned_heartbeats: OrderedReceiver<()>,
}

/// The connection to one member.
pub(super) struct RaftConnection<E: Env> {
    connector: PeerConnector<E>,
    /// The member, with the address that it had when it was added.
    peer: Peer,
}

impl<E: NodeEnv> RaftNetworkFactory<TypesOf<E>> for PeerConnector<E> {
    type Network = RaftConnection<E>;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> RaftConnection<E> {
        let RaftNode { address, store_id } = node.clone();
        let peer = Peer { node: NodeId(target), address, store_id };
        RaftConnection { connector: self.clone(), peer }
    }
}

impl<E: NodeEnv> RaftNetworkV2<TypesOf<E>> for RaftConnection<E> {
    type SnapshotData = Arc<ControlState>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypesOf<E>>,
        _: RPCOption,
    ) -> Result<AppendResult<TypesOf<E>>, RpcFailure<E>> {
        let is_heartbeat = request.entries.is_empty();
        let call = RaftCall::Append {
            previous: convert(request.prev_log_id),
            entries: request.entries.into_iter().map(Into::into).collect(),
            committed: convert(request.leader_commit),
        };
        let sent = self.call(request.vote, call, self.response_timeout());
        let response = if is_heartbeat { self.unless_abandoned(sent).await } else { sent.await };
        match response? {
            RaftResponse::Appended(matched) => Ok(Ok(convert(matched))),
            RaftResponse::Conflict(id) => {
                Ok(Err(AppendError::Conflict { log_id: id.into(), hint: None }))
            }
            RaftResponse::HigherVote(ballot) => Ok(Err(AppendError::HigherVote(ballot.into()))),
            RaftResponse::Vote { .. } | RaftResponse::Snapshot(_) | RaftResponse::Transferring => {
                Err(self.unexpected_response())
            }
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypesOf<E>>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypesOf<E>>, RpcFailure<E>> {
        let asked_by = convert(request.leadership_transfer_from);
        let call = RaftCall::Vote { last: convert(request.last_log_id), asked_by };
        self.vote_in(self.call(request.vote, call, self.response_timeout()).await?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypesOf<E>>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypesOf<E>>, RpcFailure<E>> {
        let call = RaftCall::PreVote { last: convert(request.last_log_id) };
        self.vote_in(self.call(request.vote, call, self.response_timeout()).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypesOf<E>>, StreamingError<TypesOf<E>>> {
        let progress = (&snapshot.meta).into();
        let control = snapshot.snapshot;
        let sent = self.call(vote, RaftCall::Snapshot { progress, control }, option.hard_ttl());
        match E::Rt::select2(cancel, sent).await {
            Select2::First(closed) => Err(closed.into()),
            Select2::Second(Ok(RaftResponse::Snapshot(it))) => Ok(SnapshotResponse::new(it.into())),
            Select2::Second(Ok(_)) => Err(self.unexpected_response().into()),
            Select2::Second(Err(error)) => Err(error.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypesOf<E>>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypesOf<E>>, RpcFailure<E>> {
        let to = NodeId(*request.to_node_id());
        let last = convert(request.last_log_id().copied());
        let call = RaftCall::TransferLeader { to, last };
        self.call(*request.from_leader(), call, self.response_timeout()).await.map(|_| Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

impl<E: NodeEnv> RaftConnection<E> {
    /// The timeouts that openraft suggests are derived from its timers, and are shorter than the
    /// round trip to a distant member. It still uses a response that arrives later.
    fn response_timeout(&self) -> Duration {
        let config = &self.connector.config;
        let divisor = if config.rules.allow_for_distant_members() { 1 } else { 3 };
        config.election_timeout() / divisor
    }

    async fn unless_abandoned(
        &self,
        heartbeat: impl Future<Output = Result<RaftResponse, RpcFailure<E>>> + Send,
    ) -> Result<RaftResponse, RpcFailure<E>> {
        let mut abandoned = self.connector.abandoned_heartbeats.clone();
        drop(abandoned.borrow_and_update());
        match E::Rt::select2(heartbeat, abandoned.changed()).await {
            Select2::First(response) => response,
            Select2::Second(_) => Err(self.timed_out(RPCTypes::AppendEntries, Duration::ZERO)),
        }
    }

    async fn call(
        &self,
        vote: Vote,
        call: RaftCall,
        deadline: Duration,
    ) -> Result<RaftResponse, RpcFailure<E>> {
        let action = match call {
            RaftCall::Append { .. } => RPCTypes::AppendEntries,
            RaftCall::Vote { .. } | RaftCall::PreVote { .. } => RPCTypes::Vote,
            RaftCall::Snapshot { .. } => RPCTypes::InstallSnapshot,
            RaftCall::TransferLeader { .. } => RPCTypes::TransferLeader,
        };
        let PeerConnector { network, process, control, refusing, .. } = &self.connector;
        let control = control.borrow_watched().clone();
        let mut peer = self.peer.clone();
        if let Some(member) = control.members.get(&peer.node)
            && member.store_id == peer.store_id
        {
            peer.address = process.new_addresses.address_of(peer.node, &member.address);
        }
        let needs = (control.needs.level > 1).then(|| control.needs.clone());
        let request = Request::Raft(RaftRequest { from: vote.into(), call, needs });
        let outcome = process.call(network, (&peer, control.version), request, deadline).await;
        refusing.send_if_modified(|members| match &outcome {
            Ok(_) => members.remove(&peer.node),
            Err(NetworkError::Refused(_) | NetworkError::Untrusted(_)) => members.insert(peer.node),
            Err(
                NetworkError::Unreachable(_)
                | NetworkError::TimedOut(_)
                | NetworkError::WrongStoreId(_),
            ) => false,
        });
        match outcome {
            // Report a refusal as unreachable, so that openraft backs off before retrying.
            Ok(Response::Refused(why)) => {
                Err(self.unreachable(&format!("{} refused the request: {why}", self.peer.node)))
            }
            Ok(Response::Raft(response)) => Ok(response),
            Ok(_) => Err(self.unexpected_response()),
            Err(NetworkError::TimedOut(_)) => Err(self.timed_out(action, deadline)),
            Err(error) => Err(self.unreachable(&error)),
        }
    }

    fn vote_in(&self, response: RaftResponse) -> Result<VoteResponse<TypesOf<E>>, RpcFailure<E>> {
        let RaftResponse::Vote { ballot, granted, last } = response else {
            return Err(self.unexpected_response());
        };
        Ok(VoteResponse::new(Vote::from(ballot), convert(last), granted))
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RpcFailure<E> {
        let id = self.connector.config.node.0;
        RPCError::Timeout(Timeout { action, id, target: self.peer.node.0, timeout })
    }

    fn unexpected_response(&self) -> RpcFailure<E> {
        self.unreachable(&format!("{} sent an unexpected response type", self.peer.node))
    }

    fn unreachable(&self, why: &impl Display) -> RpcFailure<E> {
        RPCError::Unreachable(Unreachable::from_string(why))
    }
}
