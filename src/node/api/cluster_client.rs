//! Forwards requests to the Raft leader, and fetches status information from other members.
//!
//! I10: a request is either executed once, refused, or reported as having an unknown outcome. Every
//! request has an ID, and the control state executes each ID only once. If a response is lost, the
//! request can therefore be retried with the same ID until its outcome is known. Requests use the
//! same [`Network`] as Raft.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use derive_more::Display;
use futures_util::future::BoxFuture;
use pg_replica_protocol::control::{
    Applied, Author, ClusterRequest, Command, ControlState, Refusal, RequestOutcome, Settings,
    SettingsChange,
};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::{LinkState, MemberRequest};
use pg_replica_protocol::ids::{CommandId, Moment, NodeId, StoreId, UnixTime};
use pg_replica_protocol::rules::Rules;
use serde_json::Value;
use strum::IntoStaticStr;

use crate::env::{Clock, Entropy, Network, NetworkError, Peer};
use crate::event_log::RecentHistory;
use crate::runtime::ForceQuorumRequest;
use crate::runtime::wire::{MemberReport, Request, Response};

use super::HbaRule;
use super::board::StatusBoard;

/// Timeout for a single call to another member. A Raft commit normally takes far less time, and
/// there is no point in waiting for a leader that cannot commit.
const REQUEST_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout for fetching reports from the leader. It is short because a user is waiting for the
/// page.
const REPORTS_DEADLINE: Duration = Duration::from_millis(400);
/// A distant leader is given this many round trips more, enough to open a connection first.
const REPORTS_ROUND_TRIPS: u32 = 5;
/// How often this member's control state is checked for the outcome of a request.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Once a request is accepted, the local control state is polled for its outcome. If no outcome
/// appears within this time, the request is resent. Polling is free, whereas each resend adds a
/// Raft log entry.
const APPLY_TIMEOUT: Duration = Duration::from_millis(400);
/// Replaces [`APPLY_TIMEOUT`] once the request is known to be in progress.
const PENDING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the outcome of a request that may have been accepted. This allows for a
/// forced failover plus a Raft leader election.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout for a `force-quorum` request. The receiving member must first contact all the other
/// members, possibly over slow links.
const FORCE_QUORUM_DEADLINE: Duration = Duration::from_secs(30);
/// How long to look for a Raft leader that accepts the request.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Prefix of the error message when this member cannot reach a Raft leader.
const NO_LEADER_ACCEPTED: &str = "no Raft leader accepted the request";

/// The outcome of a request, as seen by the client. Variant names are used as metric label values.
#[derive(Clone, Debug, PartialEq, Eq, Display, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RequestEnd {
    /// The request was executed.
    #[display("done: {_0}")]
    Done(String),
    /// The request was not executed and will not be.
    #[display("refused: {_0}")]
    Refused(Refusal),
    /// The request was not executed, for a reason unrelated to its content. It may succeed later or
    /// on another member.
    #[display("refused: {_0}")]
    #[strum(serialize = "refused")]
    NotAccepted(String),
    /// The outcome is not known. The client may send the same request with the same ID again.
    #[display("outcome unknown: {_0}")]
    Unknown(String),
    /// The cluster has accepted the request, and the client did not want to wait for its outcome.
    #[display("in progress")]
    InProgress,
}

/// The stage that a request must reach before the client stops waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitUntil {
    /// The cluster has accepted the request.
    Accepted,
    /// The outcome is known.
    Ended,
}

/// The Raft leader's view of the members.
#[derive(Clone, Debug, Default)]
pub struct LeaderReports {
    /// The last report of each member, with its age.
    pub heard: Vec<MemberReport>,
    /// Why the Raft leader cannot elect a primary, or why the primary is not committing.
    pub write_blocker: Option<String>,
}

/// The services that the HTTP API needs from the node. [`ClusterClient`] is the production
/// implementation.
pub trait Backend: Send + Sync + 'static {
    /// Reads the monotonic clock.
    fn now(&self) -> Moment;
    /// Returns Unix time in milliseconds, for display and for scheduled switchovers.
    fn wall_ms(&self) -> u64;
    /// Waits until `span` has passed on the monotonic clock.
    fn pause(&self, span: Duration) -> BoxFuture<'_, ()>;
    /// Generates an ID for a new request.
    fn new_request_id(&self) -> CommandId;
    /// Sends a request to the Raft leader on behalf of the author `by`.
    fn send_request(
        &self,
        id: CommandId,
        request: ClusterRequest,
        by: Option<Author>,
        until: WaitUntil,
    ) -> BoxFuture<'_, RequestEnd>;
    /// Fetches the members' latest reports from the Raft leader.
    fn reports(&self) -> BoxFuture<'_, anyhow::Result<LeaderReports>>;
    /// Asks a member to restart, reload or reinitialize its PostgreSQL server.
    fn member_request(&self, node: NodeId, request: MemberRequest)
    -> BoxFuture<'_, RequestOutcome>;
    /// Forces a quorum among the surviving members after a majority has been lost.
    fn force_quorum(&self, request: ForceQuorumRequest) -> BoxFuture<'_, RequestOutcome>;
    /// Validates a settings change on this host.
    fn check_settings(&self, change: SettingsChange) -> BoxFuture<'_, Result<(), Diagnostic>>;
    /// Queries the event log in the local PostgreSQL server. Returns the last `limit` events along
    /// with the derived tables.
    fn history(&self, limit: u32) -> BoxFuture<'_, Result<Value, Diagnostic>>;
    /// Lists the `pg_hba.conf` rules in effect on this member.
    fn hba_rules(&self) -> BoxFuture<'_, anyhow::Result<Vec<HbaRule>>>;
    /// Lists the cluster's backups, oldest first.
    fn backups(&self) -> BoxFuture<'_, Result<Value, Diagnostic>>;
    /// Fetches the store ID of the prospective member at `address`.
    fn store_id_at(&self, node: NodeId, address: String) -> BoxFuture<'_, anyhow::Result<StoreId>>;
}

/// The backend of a running node.
pub struct ClusterClient<N, C, R> {
    board: Arc<StatusBoard>,
    network: N,
    clock: C,
    entropy: R,
    host: Option<Arc<dyn DatabaseHost>>,
}

/// The [`Backend`] operations that require PostgreSQL, and are therefore unavailable on a witness.
#[allow(missing_docs, reason = "`Backend` documents these methods")]
pub trait DatabaseHost: Send + Sync {
    /// `next` holds the settings as they would be after the change.
    fn check_settings(
        &self,
        change: SettingsChange,
        next: Settings,
    ) -> BoxFuture<'_, Result<(), Diagnostic>>;
    fn history(
        &self,
        limit: u32,
        recent: RecentHistory,
    ) -> BoxFuture<'_, Result<Value, Diagnostic>>;
    fn hba_rules(&self) -> BoxFuture<'_, anyhow::Result<Vec<HbaRule>>>;
    fn backups(&self, control: Arc<ControlState>) -> BoxFuture<'_, Result<Value, Diagnostic>>;
}

/// How far a request has progressed, across all attempts to send it.
///
/// Progress never moves backward. Suppose the first attempt times out and the second cannot even
/// connect. The first attempt may still have been executed, so the outcome must be reported as
/// unknown rather than refused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RequestProgress {
    NotSent,
    MaybeSent,
    Accepted,
}

impl RequestProgress {
    fn timeout(self) -> Duration {
        if self == Self::NotSent { ACCEPT_TIMEOUT } else { OUTCOME_TIMEOUT }
    }
}

/// The result of sending a request to the Raft leader once.
enum Attempt {
    /// The outcome is final.
    Ended(RequestEnd),
    /// The leader has applied the request. The outcome will appear in the control state.
    Applied,
    /// The leader received the request earlier and is still working on it.
    Pending,
    /// The leader did not confirm the request, for the given reason.
    Failed(RequestProgress, String),
}

impl<N, C, R> ClusterClient<N, C, R>
where
    N: Network<Request = Request, Response = Response>,
    C: Clock,
    R: Entropy,
{
    /// Creates a client that reads the local state from `board` and sends requests over `network`.
    #[must_use]
    pub fn new(board: Arc<StatusBoard>, network: N, clock: C, entropy: R) -> Self {
        Self { board, network, clock, entropy, host: None }
    }

    /// Gives the client access to the local PostgreSQL server. Pass `None` on a witness.
    #[must_use]
    pub fn with_host(self, host: Option<Arc<dyn DatabaseHost>>) -> Self {
        Self { host, ..self }
    }

    fn member(&self, node: NodeId) -> Option<Peer> {
        let control = self.board.snapshot().control.clone();
        let member = control.members.get(&node)?;
        Some(Peer { node, address: member.address.clone(), store_id: member.store_id })
    }

    /// The last known Raft leader.
    fn leader(&self) -> anyhow::Result<Peer> {
        let snapshot = self.board.snapshot();
        let leader = snapshot.raft.leader.and_then(|leader| self.member(leader));
        leader.with_context(|| format!("no Raft leader is known to {}", snapshot.node))
    }

    /// Retries until the request reaches the specified stage or times out.
    async fn send_until_settled(
        &self,
        id: CommandId,
        command: &Command,
        until: WaitUntil,
    ) -> RequestEnd {
        let mut progress = RequestProgress::NotSent;
        let mut since = self.clock.now();
        let mut last_error = String::from("there is no Raft leader");
        while self.clock.now().since(since) < progress.timeout() {
            // Check the local state first. If the request removed this member, the leader will no
            // longer respond to us.
            if progress == RequestProgress::Accepted
                && let Some(end) = self.end_of(id)
            {
                return end;
            }
            let repeat_after = match self.send(command).await {
                Attempt::Ended(end) => return end,
                Attempt::Failed(this_time, why) => {
                    progress = progress.max(this_time);
                    last_error = why;
                    self.pause(CHECK_INTERVAL * 2).await;
                    continue;
                }
                Attempt::Applied => APPLY_TIMEOUT,
                Attempt::Pending => {
                    // The leader always finishes a pending request eventually, so restart the
                    // timeout.
                    since = self.clock.now();
                    PENDING_TIMEOUT
                }
            };
            progress = RequestProgress::Accepted;
            if until == WaitUntil::Accepted {
                return RequestEnd::InProgress;
            }
            if let Some(end) = self.await_outcome(id, repeat_after).await {
                return end;
            }
        }
        match progress {
            RequestProgress::NotSent => {
                RequestEnd::NotAccepted(format!("{NO_LEADER_ACCEPTED}: {last_error}"))
            }
            RequestProgress::MaybeSent | RequestProgress::Accepted => RequestEnd::Unknown(format!(
                "the outcome of request {} is unknown ({last_error}); retry with the same id to \
                 get the result (the request will not be executed twice)",
                id.0
            )),
        }
    }

    /// Makes one attempt to send the request to the Raft leader, the only member that can accept
    /// it.
    async fn send(&self, command: &Command) -> Attempt {
        let leader = match self.leader() {
            Ok(leader) => leader,
            Err(why) => return Attempt::Failed(RequestProgress::NotSent, why.to_string()),
        };
        let request = Request::Propose(Box::new(command.clone()));
        let maybe_sent = |why| Attempt::Failed(RequestProgress::MaybeSent, why);
        match self.network.call(&leader, request, REQUEST_DEADLINE).await {
            Ok(Response::Proposed(Applied::Done)) => Attempt::Applied,
            Ok(Response::Proposed(Applied::Refused(why))) => {
                Attempt::Ended(RequestEnd::Refused(why))
            }
            Ok(Response::Proposed(Applied::Repeated(outcome))) => {
                settled(outcome).map_or(Attempt::Pending, Attempt::Ended)
            }
            Ok(Response::Refused(why)) => maybe_sent(format!("{}: {why}", leader.node)),
            Ok(_) => maybe_sent(unexpected_response(leader.node)),
            Err(why) if why.outcome_unknown() => maybe_sent(why.to_string()),
            Err(why) => Attempt::Failed(RequestProgress::NotSent, why.to_string()),
        }
    }

    /// Sends a request that does not go through Raft.
    async fn ask_member(&self, peer: &Peer, request: Request, limit: Duration) -> RequestOutcome {
        let node = peer.node;
        match self.network.call(peer, request, limit).await {
            Ok(Response::Accepted(what)) => RequestOutcome::Done(what),
            Ok(Response::Refused(why)) => RequestOutcome::refused(why),
            Ok(_) => RequestOutcome::refused(unexpected_response(node)),
            Err(why) if why.outcome_unknown() => RequestOutcome::Unknown(format!(
                "{why}; {node} may or may not have received the request"
            )),
            Err(why) => RequestOutcome::refused(why.to_string()),
        }
    }

    /// Waits until this member's own control state contains the outcome of the request.
    async fn await_outcome(&self, id: CommandId, timeout: Duration) -> Option<RequestEnd> {
        let limit = self.clock.now() + timeout;
        while self.clock.now() < limit {
            if let Some(end) = self.end_of(id) {
                return Some(end);
            }
            self.pause(CHECK_INTERVAL).await;
        }
        None
    }

    /// Looks up a request's final outcome in the local control state.
    fn end_of(&self, id: CommandId) -> Option<RequestEnd> {
        settled(self.board.snapshot().control.outcome_of(id)?.clone())
    }
}

fn unexpected_response(node: NodeId) -> String {
    format!(
        "unexpected response from {node}, which may be running a different version of pg_replica"
    )
}

fn settled(outcome: RequestOutcome) -> Option<RequestEnd> {
    match outcome {
        RequestOutcome::Pending => None,
        RequestOutcome::Done(text) => Some(RequestEnd::Done(text)),
        RequestOutcome::Refused(why) => Some(RequestEnd::Refused(why)),
        RequestOutcome::Unknown(why) => Some(RequestEnd::Unknown(why)),
    }
}

impl<N, C, R> Backend for ClusterClient<N, C, R>
where
    N: Network<Request = Request, Response = Response>,
    C: Clock,
    R: Entropy,
{
    fn now(&self) -> Moment {
        self.clock.now()
    }

    fn wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    fn pause(&self, span: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.clock.sleep_until(self.clock.now() + span))
    }

    fn new_request_id(&self) -> CommandId {
        // IDs must increase over time, even if this host's clock is behind another member's.
        let now = self.board.snapshot().control.latest_time(UnixTime(self.clock.wall_ms()));
        CommandId::fresh(now.0, self.entropy.next_u64())
    }

    fn send_request(
        &self,
        id: CommandId,
        request: ClusterRequest,
        by: Option<Author>,
        until: WaitUntil,
    ) -> BoxFuture<'_, RequestEnd> {
        Box::pin(async move {
            let from = by.as_ref().map(|by| format!(" from {by}")).unwrap_or_default();
            let command = Command::Operate { id, request: request.clone(), by };
            let control = self.board.snapshot().control.clone();
            let end = if control.cluster.is_empty() {
                RequestEnd::NotAccepted(format!(
                    "{NO_LEADER_ACCEPTED}: {} is not a member of a running cluster yet; send the \
                     request to an existing member, or wait for bootstrap to finish",
                    self.board.snapshot().node
                ))
            } else if let Err(why) = control.check_before_proposal(&command, Rules::ALL_KEPT) {
                // Check before sending, because a leader on an older release would silently ignore
                // any fields introduced by a newer release.
                RequestEnd::Refused(why)
            } else {
                self.send_until_settled(id, &command, until).await
            };
            tracing::info!(id = id.0, "request `{request}`{from}: {end}");
            self.board.count_request((&end).into());
            end
        })
    }

    fn reports(&self) -> BoxFuture<'_, anyhow::Result<LeaderReports>> {
        Box::pin(async move {
            let leader = self.leader()?;
            let own_report = self.board.snapshot().own_report.clone();
            let link = own_report.and_then(|(own, _)| own.links.get(&leader.node).copied());
            let round_trip = link.map(LinkState::round_trip).unwrap_or_default();
            let deadline = REPORTS_DEADLINE + round_trip * REPORTS_ROUND_TRIPS;
            match self.network.call(&leader, Request::Reports, deadline).await {
                Ok(Response::Reports { heard, blocker: write_blocker }) => {
                    Ok(LeaderReports { heard, write_blocker })
                }
                Ok(Response::Refused(why)) => Err(anyhow!("{}: {why}", leader.node)),
                Ok(_) => Err(anyhow!(unexpected_response(leader.node))),
                Err(why) => Err(why.into()),
            }
        })
    }

    fn member_request(
        &self,
        node: NodeId,
        request: MemberRequest,
    ) -> BoxFuture<'_, RequestOutcome> {
        Box::pin(async move {
            let Some(peer) = self.member(node) else {
                return RequestOutcome::Refused(Refusal::NotAMember(node));
            };
            // If the member's host was reset, the open connection is dead and fails its next
            // request. This request cannot be repeated, so a harmless one goes first.
            let _ = self.network.call(&peer, Request::Addresses, REQUEST_DEADLINE).await;
            self.ask_member(&peer, Request::MemberRequest(request), REQUEST_DEADLINE).await
        })
    }

    fn force_quorum(&self, request: ForceQuorumRequest) -> BoxFuture<'_, RequestOutcome> {
        Box::pin(async move {
            let decider = request.decider(&self.board.snapshot().control);
            let Some(peer) = decider.and_then(|node| self.member(node)) else {
                return RequestOutcome::refused("no data member would remain");
            };
            // Accept any store ID. If the member has just forced a quorum for another caller, its
            // store ID will have changed.
            let peer = Peer { store_id: StoreId::default(), ..peer };
            self.ask_member(&peer, Request::ForceQuorum(request), FORCE_QUORUM_DEADLINE).await
        })
    }

    fn check_settings(&self, change: SettingsChange) -> BoxFuture<'_, Result<(), Diagnostic>> {
        // Only host-specific checks are done here. If the change is invalid for any other reason,
        // the Raft leader will refuse it.
        match (&self.host, self.board.snapshot().control.settings.after(&change)) {
            (Some(host), Ok(next)) => host.check_settings(change, next),
            (None, _) | (_, Err(_)) => Box::pin(async { Ok(()) }),
        }
    }

    fn hba_rules(&self) -> BoxFuture<'_, anyhow::Result<Vec<HbaRule>>> {
        match &self.host {
            Some(host) => host.hba_rules(),
            None => {
                Box::pin(async { Err(anyhow!("a witness has no client authentication rules")) })
            }
        }
    }

    fn backups(&self) -> BoxFuture<'_, Result<Value, Diagnostic>> {
        match &self.host {
            Some(host) => host.backups(self.board.snapshot().control.clone()),
            None => Box::pin(async { Err("a witness cannot list backups".into()) }),
        }
    }

    fn history(&self, limit: u32) -> BoxFuture<'_, Result<Value, Diagnostic>> {
        match &self.host {
            Some(host) => host.history(limit, RecentHistory::of(&self.board.snapshot().control)),
            None => {
                let node = self.board.snapshot().node;
                let why =
                    diagnostic!("{} is a witness and has no event log; try another member", node);
                Box::pin(async { Err(why) })
            }
        }
    }

    fn store_id_at(&self, node: NodeId, address: String) -> BoxFuture<'_, anyhow::Result<StoreId>> {
        Box::pin(async move {
            let peer = Peer { node, address, store_id: StoreId::default() };
            match self.network.call(&peer, Request::Hello, REQUEST_DEADLINE).await {
                Ok(Response::Hello { initialized: true, .. }) if self.member(node).is_none() => {
                    Err(anyhow!(
                        "pg_replica at {} already has Raft state; a new member needs an unused \
                         member number and an empty state directory",
                        peer.address
                    ))
                }
                Ok(Response::Hello { store_id, release, .. }) => {
                    let needs = &self.board.snapshot().control.needs;
                    release.satisfies(needs).map_err(anyhow::Error::msg)?;
                    Ok(store_id)
                }
                Ok(Response::Refused(why)) => Err(anyhow!("{node} at {}: {why}", peer.address)),
                Ok(_) => Err(anyhow!("{} (address {})", unexpected_response(node), peer.address)),
                Err(NetworkError::Refused(_) | NetworkError::Unreachable(_)) => Err(anyhow!(
                    "{node} is not responding at {}; start it first, using this cluster's name and \
                     member number {}",
                    peer.address,
                    node.0
                )),
                Err(why) => Err(anyhow!("{why} (address {})", peer.address)),
            }
        })
    }
}
