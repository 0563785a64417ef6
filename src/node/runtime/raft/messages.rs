//! Handles incoming Raft RPCs.

use std::error::Error;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use openraft::errors::RaftError;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control::{Release, TooOld};
use pg_replica_protocol::diagnostic::Diagnostic;

use crate::runtime::NodeEnv;
use crate::runtime::wire::Response;

use super::formats::{Ballot, RaftCall, RaftRequest, RaftResponse, convert};
use super::handle::RaftHandle;
use super::types::{Entry, Snapshot, TypesOf, raised_level};

/// How long to wait for openraft to respond to a heartbeat. openraft may be blocked on disk I/O.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(20);

impl<E: NodeEnv> RaftHandle<E> {
    /// Handles a Raft RPC from another member.
    pub async fn serve(&self, request: RaftRequest) -> Response {
        let answer = self.answer(request).await;
        answer.map_or_else(|why| Response::Refused(Diagnostic::public(why)), Response::Raft)
    }

    /// Fails if this binary is older than `needs`.
    ///
    /// I8: an outdated binary would silently drop fields that it does not recognize. It must
    /// therefore not accept the entry that raises the format level, or any entry after it.
    pub(crate) fn require(&self, needs: &Release) -> Result<(), TooOld> {
        let config = &self.0.config;
        if !config.rules.refuse_later_level() {
            return Ok(());
        }
        let warn = |why: &TooOld| self.0.warnings.warn(&config.node.to_string(), &why.to_string());
        config.release.satisfies(needs).inspect_err(warn)
    }

    /// Rejects entries that require a newer release, and all subsequent heartbeats from the same
    /// leader. If a majority of members have been downgraded, that leader can no longer commit
    /// anything. Rejecting its heartbeats allows a new leader to be elected.
    fn require_level_of(&self, leader: Ballot, entries: &[Entry]) -> Result<(), TooOld> {
        let mut too_new = self.0.too_new_leader.lock();
        let known = too_new.as_ref().filter(|(known, _)| *known == leader).map(|(_, needs)| needs);
        let known = if self.0.config.rules.leave_leader_of_later_level() { known } else { None };
        let Some(needs) = raised_level(entries).or(known).cloned() else { return Ok(()) };
        self.require(&needs).inspect_err(|_| *too_new = Some((leader, needs.clone())))
    }

    async fn answer(
        &self,
        request: RaftRequest,
    ) -> Result<RaftResponse, Box<dyn Error + Send + Sync>> {
        self.admit(&request.call).await?;
        let raft = &self.0.raft;
        let vote = request.from.into();
        let voted = |it: VoteResponse<TypesOf<E>>| RaftResponse::Vote {
            ballot: it.vote.into(),
            granted: it.vote_granted,
            last: convert(it.last_log_id),
        };
        Ok(match request.call {
            RaftCall::Append { previous, entries, committed } => {
                let prev_log_id = convert(previous);
                let leader_commit = convert(committed);
                #[cfg(feature = "sim")]
                let entries = entries.into_iter().map(|it| it.read_by(&self.0.config.release));
                let entries: Vec<_> = entries.into_iter().map(Entry::from).collect();
                self.require_level_of(request.from, &entries)?;
                self.append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
                    .await?
            }
            RaftCall::Vote { last, asked_by } => {
                let last_log_id = convert(last);
                let leadership_transfer_from = convert(asked_by);
                voted(raft.vote(VoteRequest { vote, last_log_id, leadership_transfer_from }).await?)
            }
            RaftCall::PreVote { last } => {
                voted(raft.pre_vote(VoteRequest::new(vote, convert(last))).await?)
            }
            RaftCall::Snapshot { progress, control } => {
                self.require(&control.needs)?;
                let snapshot = Snapshot { meta: progress.into(), snapshot: control };
                let installed = raft.install_full_snapshot(vote, snapshot).await?;
                RaftResponse::Snapshot(installed.vote.into())
            }
            RaftCall::TransferLeader { to, last } => {
                let request = TransferLeaderRequest::new(vote, to.0, convert(last));
                raft.handle_transfer_leader(request).await??;
                RaftResponse::Transferring
            }
        })
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<TypesOf<E>>,
    ) -> Result<RaftResponse, RaftError<TypesOf<E>>> {
        let is_heartbeat = request.entries.is_empty();
        let committed = request.leader_commit;
        // Committed entries need not wait for promised leases to expire, because a majority has
        // already accepted those entries.
        let entries = request.entries.iter().filter(|entry| Some(entry.log_id) > committed);
        let _changes = self.await_promised(entries.filter_map(|entry| self.decisive(entry))).await;
        let response = match self.append_entries(request).await? {
            Ok(matched) => RaftResponse::Appended(convert(matched)),
            Err(AppendError::HigherVote(vote)) => return Ok(RaftResponse::HigherVote(vote.into())),
            Err(AppendError::Conflict { log_id, .. }) => {
                // A heartbeat refers to an entry that this member has already acknowledged, so a
                // conflict means that the store has lost data.
                if is_heartbeat {
                    self.note_forgotten(Some(log_id.into()), convert(committed));
                }
                RaftResponse::Conflict(log_id.into())
            }
        };
        self.0.leader_contact.record_now();
        Ok(response)
    }

    /// Passes an `AppendEntries` request to openraft, with a fast path for heartbeats.
    ///
    /// The library responds only after everything it has accepted is on disk. A heartbeat need not
    /// wait for the disk, because its only purpose is to check that this member still follows the
    /// leader. Without the fast path, a single slow fsync would stall lease renewal.
    async fn append_entries(
        &self,
        request: AppendEntriesRequest<TypesOf<E>>,
    ) -> Result<AppendResult<TypesOf<E>>, RaftError<TypesOf<E>>> {
        let vote = request.vote;
        let previous = request.prev_log_id;
        let is_heartbeat = request.entries.is_empty();
        let raft = &self.0.raft;
        let mut answer = pin!(raft.append_entries(request));
        if is_heartbeat && self.0.store.unfinished_write().is_some() {
            let timeout = pin!(E::Rt::sleep(HEARTBEAT_WAIT));
            if let Either::Left((answer, _)) = select(answer.as_mut(), timeout).await {
                return answer;
            }
            // The library runs this closure after processing the heartbeat and all earlier vote
            // requests.
            let follows = raft.with_raft_state(move |state| *state.vote_ref() == vote).await?;
            if follows && self.0.store.has_synced(vote, previous) {
                return Ok(Ok(previous));
            }
        }
        answer.await
    }
}
