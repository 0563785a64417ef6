//! Raft's messages between members, and how a member answers them.

use std::fmt::Display;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use openraft::RaftTypeConfig;
use openraft::errors::RaftError;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control;
use pg_replica_protocol::ids::{NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::runtime::NodeEnv;
use crate::runtime::wire::Response;

use super::handle::RaftHandle;
use super::types::{Entry, Snapshot, SnapshotMeta, TypeConfig, TypesOf, Vote};

/// How long a heartbeat waits for the library's answer, which may wait for the disk.
const HEARTBEAT_PATIENCE: Duration = Duration::from_millis(20);

/// A request of Raft.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum RaftRequest<C: RaftTypeConfig<Entry: Clone>> {
    /// New log entries, or a heartbeat of the Raft leader.
    Append(AppendEntriesRequest<C>),
    /// A candidate asks for a vote.
    Vote(VoteRequest<C>),
    /// Would this member vote for the sender?
    PreVote(VoteRequest<C>),
    /// A snapshot. It is small, so it is sent in one message.
    Snapshot {
        /// The sender's vote.
        vote: Vote,
        /// The Raft log entries that it covers.
        meta: SnapshotMeta,
        /// The control state, encoded.
        data: Vec<u8>,
    },
    /// Become the leader.
    TransferLeader(TransferLeaderRequest<C>),
}

/// The response to a [`RaftRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum RaftResponse<C: RaftTypeConfig> {
    /// To `Append`.
    Append(AppendEntriesResponse<C>),
    /// To `Vote` and `PreVote`.
    Vote(VoteResponse<C>),
    /// To `Snapshot`.
    Snapshot(SnapshotResponse<C>),
    /// To `TransferLeader`: whether this member tries to become the leader.
    Transferred(TransferLeaderResponse<C>),
}

impl<Rt: AsyncRuntime + Send + Sync> RaftRequest<TypeConfig<Rt>> {
    /// The leader or candidate in whose name this request is sent, and its term.
    pub(crate) fn sender(&self) -> (NodeId, Term) {
        let vote = match self {
            Self::Append(request) => &request.vote,
            Self::Vote(request) | Self::PreVote(request) => &request.vote,
            Self::Snapshot { vote, .. } => vote,
            Self::TransferLeader(request) => request.from_leader(),
        };
        (NodeId(vote.leader_id.voted_for), Term(vote.leader_id.term))
    }
}

impl<E: NodeEnv> RaftHandle<E> {
    /// The library answers once everything that it has accepted is on the disk. A heartbeat need
    /// not wait for that: it asks only whether this member still follows the leader. Otherwise one
    /// slow sync would stop the renewal of leases.
    async fn append_entries(
        &self,
        request: AppendEntriesRequest<TypesOf<E>>,
    ) -> Result<AppendEntriesResponse<TypesOf<E>>, RaftError<TypesOf<E>>> {
        let (vote, previous) = (request.vote, request.prev_log_id);
        let is_heartbeat = request.entries.is_empty();
        let raft = &self.0.raft;
        let mut answer = pin!(raft.append_entries(request));
        if is_heartbeat && self.0.store.unfinished_write().is_some() {
            let patience = pin!(E::Rt::sleep(HEARTBEAT_PATIENCE));
            if let Either::Left((answer, _)) = select(answer.as_mut(), patience).await {
                return answer;
            }
            // The library reads this after it has processed the heartbeat and all votes before it.
            let follows = raft.with_raft_state(move |state| *state.vote_ref() == vote).await?;
            if follows && self.0.store.has_synced(vote, previous) {
                return Ok(AppendEntriesResponse::Success);
            }
        }
        answer.await
    }

    /// Answers a Raft message of another member.
    pub async fn serve(&self, request: RaftRequest<TypesOf<E>>) -> Response<E::Rt> {
        if let Err(why) = self.admit(&request).await {
            return Response::Refused(why.into());
        }
        let raft = &self.0.raft;
        match request {
            RaftRequest::Append(request) => {
                // A majority has already accepted what is committed.
                let is_new = |entry: &&Entry| Some(entry.log_id) > request.leader_commit;
                let entries = request.entries.iter().filter(is_new);
                let entries = entries.filter_map(|entry| self.decisive(entry));
                let _changes = self.await_promised(entries).await;
                // A request without entries names one that this member has acknowledged.
                let acknowledged = request.prev_log_id.filter(|_| request.entries.is_empty());
                let committed = request.leader_commit;
                let outcome = self.append_entries(request).await;
                if acknowledged.is_some() && matches!(outcome, Ok(AppendEntriesResponse::Conflict))
                {
                    self.note_forgotten(acknowledged, committed);
                }
                if let Ok(response) = &outcome
                    && !matches!(response, AppendEntriesResponse::HigherVote(_))
                {
                    self.0.leader_contact.record_now();
                }
                response_of(outcome, RaftResponse::Append)
            }
            RaftRequest::Vote(request) => response_of(raft.vote(request).await, RaftResponse::Vote),
            RaftRequest::PreVote(request) => {
                response_of(raft.pre_vote(request).await, RaftResponse::Vote)
            }
            RaftRequest::Snapshot { vote, meta, data } => {
                // Check the snapshot first: if the library cannot install it, Raft ends.
                if let Err(error) = control::decode(&data) {
                    return Response::Refused(error.to_string());
                }
                let snapshot = Snapshot { meta, snapshot: data };
                let installed = raft.install_full_snapshot(vote, snapshot).await;
                response_of(installed, RaftResponse::Snapshot)
            }
            RaftRequest::TransferLeader(request) => {
                // This member may now become the leader, which needs the library's timers.
                raft.runtime_config().tick(true);
                response_of(raft.handle_transfer_leader(request).await, RaftResponse::Transferred)
            }
        }
    }
}

fn response_of<Rt: AsyncRuntime + Send + Sync, T>(
    outcome: Result<T, impl Display>,
    wrap: impl FnOnce(T) -> RaftResponse<TypeConfig<Rt>>,
) -> Response<Rt> {
    match outcome {
        Ok(value) => Response::Raft(wrap(value)),
        Err(error) => Response::Refused(error.to_string()),
    }
}
