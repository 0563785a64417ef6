//! Sends requests to the Raft leader, and asks other members for what the pages show.
//!
//! I10: a request is executed once, refused, or reported as unknown. Every request has an ID, and
//! the control state executes an ID only once. So if a response is lost, the request is sent again
//! under the same ID until its outcome is known. Requests go through the same [`Network`] as Raft.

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
use pg_replica_protocol::ha::MemberRequest;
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

/// How long one request to another member may take. Raft commits an entry in far less; there is no
/// use in waiting for a leader that cannot commit.
const REQUEST_DEADLINE: Duration = Duration::from_secs(2);
/// How long the leader may take to return the reports. A person waits for the page.
const REPORTS_DEADLINE: Duration = Duration::from_millis(400);
/// How often this member's control state is checked for the outcome of a request.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long an accepted request may take to appear in this member's control state before the
/// request is sent again. Sending it costs a Raft log entry, checking the control state costs
/// nothing.
const APPLY_TIMEOUT: Duration = Duration::from_millis(400);
/// The same for a request that is known to be in progress.
const PENDING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the outcome of a request that may have been accepted: longer than a forced
/// failover may take, plus the election of a Raft leader.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a member may take to ask all others before a recovery, also over slow links.
const FORCE_QUORUM_DEADLINE: Duration = Duration::from_secs(30);
/// How long to look for a Raft leader that accepts the request.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The beginning of the message if this member reaches no Raft leader.
const NO_LEADER_ACCEPTED: &str = "no Raft leader accepted the request";

/// How a request ended, for the client that sent it. The name of the variant is a label of a
/// metric.
#[derive(Clone, Debug, PartialEq, Eq, Display, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RequestEnd {
    /// The request was executed.
    #[display("done: {_0}")]
    Done(String),
    /// The request was not executed and will not be.
    #[display("refused: {_0}")]
    Refused(Refusal),
    /// The request was not executed, for a reason that is not about the request itself. Another
    /// member or a later attempt may succeed.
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

/// For what a client waits after it has sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitUntil {
    /// The cluster has accepted the request.
    Accepted,
    /// The outcome is known.
    Ended,
}

/// What the Raft leader knows about the members.
#[derive(Clone, Debug, Default)]
pub struct LeaderReports {
    /// The last report of each member, with its age.
    pub heard: Vec<MemberReport>,
    /// Why the Raft leader cannot elect a primary, or sees no commits on it.
    pub write_blocker: Option<String>,
}

/// What the HTTP interface needs from its node. Production uses [`ClusterClient`].
pub trait Backend: Send + Sync + 'static {
    /// The monotonic clock.
    fn now(&self) -> Moment;
    /// The wall clock in milliseconds since 1970, for people and for scheduled switchovers.
    fn wall_ms(&self) -> u64;
    /// An ID for a new request.
    fn new_request_id(&self) -> CommandId;
    /// Sends a request to the Raft leader. `by`: who gives it.
    fn send_request(
        &self,
        id: CommandId,
        request: ClusterRequest,
        by: Option<Author>,
        until: WaitUntil,
    ) -> BoxFuture<'_, RequestEnd>;
    /// Asks the Raft leader for the members' last reports. An error says why it did not respond.
    fn reports(&self) -> BoxFuture<'_, anyhow::Result<LeaderReports>>;
    /// Asks a member to restart, reload or reinitialize its PostgreSQL.
    fn member_request(&self, node: NodeId, request: MemberRequest)
    -> BoxFuture<'_, RequestOutcome>;
    /// Asks the remaining members to go on without a lost majority.
    fn force_quorum(&self, request: ForceQuorumRequest) -> BoxFuture<'_, RequestOutcome>;
    /// Whether this host accepts the new settings. An error says why not.
    fn check_settings(&self, change: SettingsChange) -> BoxFuture<'_, Result<(), Diagnostic>>;
    /// The cluster's history from the event log of this host's PostgreSQL: the last `limit` events,
    /// and what is derived from them.
    fn history(&self, limit: u32) -> BoxFuture<'_, Result<Value, Diagnostic>>;
    /// The client access rules in force on this member.
    fn hba_rules(&self) -> BoxFuture<'_, anyhow::Result<Vec<HbaRule>>>;
    /// The cluster's backups, oldest first.
    fn backups(&self) -> BoxFuture<'_, Result<Value, Diagnostic>>;
    /// Asks the node at `address`, which is about to become a member, for its store ID.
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

/// What only a host with PostgreSQL can answer.
#[allow(missing_docs, reason = "`Backend` describes the questions")]
pub trait DatabaseHost: Send + Sync {
    /// `next` are the settings after the change.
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

/// How far a request is known to have got. Later attempts cannot take that back.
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
    /// The request has ended.
    Ended(RequestEnd),
    /// The leader has applied the request. The control state will show whether it has ended.
    Applied,
    /// The leader has had the request before, and is still at work on it.
    Pending,
    /// The leader has not confirmed the request, for this reason.
    Failed(RequestProgress, String),
}

impl<N, C, R> ClusterClient<N, C, R>
where
    N: Network<Request = Request, Response = Response>,
    C: Clock,
    R: Entropy,
{
    /// A client that reads this member's `board` and sends requests through its `network`.
    #[must_use]
    pub fn new(board: Arc<StatusBoard>, network: N, clock: C, entropy: R) -> Self {
        Self { board, network, clock, entropy, host: None }
    }

    /// The same client for a host with PostgreSQL. `None` for a witness.
    #[must_use]
    pub fn with_host(self, host: Option<Arc<dyn DatabaseHost>>) -> Self {
        Self { host, ..self }
    }

    fn member(&self, node: NodeId) -> Option<Peer> {
        let control = self.board.snapshot().control.clone();
        let member = control.members.get(&node)?;
        Some(Peer { node, address: member.address.clone(), store_id: member.store_id })
    }

    /// The Raft leader, as far as this member knows.
    fn leader(&self) -> anyhow::Result<Peer> {
        let snapshot = self.board.snapshot();
        let leader = snapshot.raft.leader.and_then(|leader| self.member(leader));
        leader.with_context(|| format!("no Raft leader is known to {}", snapshot.node))
    }

    async fn pause(&self, span: Duration) {
        self.clock.sleep_until(self.clock.now() + span).await;
    }

    /// Sends the request until the client knows what it waits for, or the time is up.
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
            // The leader no longer answers a member that this request has removed.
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
                    // The leader will end the request, however long that takes.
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
                "the outcome of request {} is unknown ({last_error}); to find out, retry with \
                 the same id, which will not execute the request twice",
                id.0
            )),
        }
    }

    /// Sends the request to the Raft leader once. Other members would refuse it.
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

    /// How a request ended, as far as this member has applied it.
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

    fn new_request_id(&self) -> CommandId {
        // IDs must grow with time, even if the clock of this host is behind that of another one.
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
                // The Raft leader may run an older release, which would not see what is new.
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
            match self.network.call(&leader, Request::Reports, REPORTS_DEADLINE).await {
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
            self.ask_member(&peer, Request::MemberRequest(request), REQUEST_DEADLINE).await
        })
    }

    fn force_quorum(&self, request: ForceQuorumRequest) -> BoxFuture<'_, RequestOutcome> {
        Box::pin(async move {
            let decider = request.decider(&self.board.snapshot().control);
            let Some(peer) = decider.and_then(|node| self.member(node)) else {
                return RequestOutcome::refused("no data member would remain");
            };
            // Its store ID has changed if it has just decided the same for somebody else.
            let peer = Peer { store_id: StoreId::default(), ..peer };
            self.ask_member(&peer, Request::ForceQuorum(request), FORCE_QUORUM_DEADLINE).await
        })
    }

    fn check_settings(&self, change: SettingsChange) -> BoxFuture<'_, Result<(), Diagnostic>> {
        // The Raft leader refuses a change that is wrong on any host.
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
                Ok(Response::Hello { initialised: true, .. }) if self.member(node).is_none() => {
                    Err(anyhow!(
                        "pg_replica at {} already has Raft state from a cluster; a new member \
                         needs an unused number and an empty state directory",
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
                Err(NetworkError::Unreachable(_)) => Err(anyhow!(
                    "{node} is not responding at {}; start it first, configured with the same \
                     cluster name and member number {}",
                    peer.address,
                    node.0
                )),
                Err(why) => Err(anyhow!("{why} (address {})", peer.address)),
            }
        })
    }
}
