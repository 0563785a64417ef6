//! How a member answers Raft's messages.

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

/// How long a heartbeat waits for the library's answer, which may wait for the disk.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(20);

impl<E: NodeEnv> RaftHandle<E> {
    /// Answers a Raft message of another member.
    pub async fn serve(&self, request: RaftRequest) -> Response {
        let answer = self.answer(request).await;
        answer.map_or_else(|why| Response::Refused(Diagnostic::public(why)), Response::Raft)
    }

    /// I8: a program that is too old would drop what it does not know. Its Raft log therefore ends
    /// before the entry that raises the level.
    pub(crate) fn require(&self, needs: &Release) -> Result<(), TooOld> {
        let config = &self.0.config;
        if !config.rules.refuse_later_level() {
            return Ok(());
        }
        let warn = |why: &TooOld| self.0.warnings.warn(&config.node.to_string(), &why.to_string());
        config.release.satisfies(needs).inspect_err(warn)
    }

    /// After it has refused a leader's entries, this member refuses its heartbeats, too. If the
    /// majority has gone back to the old release, that leader can commit nothing, and has to be
    /// replaced.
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
        // A majority has already accepted what is committed.
        let entries = request.entries.iter().filter(|entry| Some(entry.log_id) > committed);
        let _changes = self.await_promised(entries.filter_map(|entry| self.decisive(entry))).await;
        let response = match self.append_entries(request).await? {
            Ok(matched) => RaftResponse::Appended(convert(matched)),
            Err(AppendError::HigherVote(vote)) => return Ok(RaftResponse::HigherVote(vote.into())),
            Err(AppendError::Conflict { log_id, .. }) => {
                // A request without entries names one that this member has acknowledged.
                if is_heartbeat {
                    self.note_forgotten(Some(log_id.into()), convert(committed));
                }
                RaftResponse::Conflict(log_id.into())
            }
        };
        self.0.leader_contact.record_now();
        Ok(response)
    }

    /// The library answers once everything that it has accepted is on the disk. A heartbeat need
    /// not wait for that: it asks only whether this member still follows the leader. Otherwise one
    /// slow sync would stop the renewal of leases.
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
            // The library reads this after it has processed the heartbeat and all votes before it.
            let follows = raft.with_raft_state(move |state| *state.vote_ref() == vote).await?;
            if follows && self.0.store.has_synced(vote, previous) {
                return Ok(Ok(previous));
            }
        }
        answer.await
    }
}
