//! Delivers operator requests to the simulated cluster, either as messages or over HTTP.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use pg_replica_node::api::RequestEnd;
use pg_replica_node::api::requests::{AddMember, ApiRequest};
use pg_replica_node::runtime::ForceQuorumRequest;
use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_protocol::control::{
    AccessRole, Applied, ClusterRequest as ControlRequest, Command, Grant, MemberChange, Release,
    RequestOutcome, SettingsChange, UpgradePlan,
};
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId, UnixTime};

use crate::env::clock::{WALL_START, sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::env::host::ProcessKind;
use crate::invariants::RequestAnswer;
use crate::nemesis::FaultInjector;
use crate::nemesis::operator::{POLL_INTERVAL, RequestChannel, Requests};
use crate::scenario::{Answer, ClusterRequest, Target, wall_time};
use crate::streams::lock;

use super::cluster::World;

/// Timeout of one request.
const ASK_DEADLINE: Duration = Duration::from_secs(2);
/// The same for a recovery.
const FORCE_QUORUM_DEADLINE: Duration = Duration::from_secs(10);

/// What the operator has used up.
#[derive(Debug, Default)]
pub(super) struct Turns {
    request_id: u64,
    member: usize,
}

/// How a request reaches the cluster.
enum Delivery {
    /// Through the HTTP interface of any member, in the worlds that have one.
    Http(ApiRequest),
    /// As a message to any member, which proposes it to Raft.
    Proposal(ControlRequest),
    /// As a message to the member that is to do it.
    Direct(NodeId, Request),
}

impl RequestChannel for World {
    const REQUEST_LIMIT: Duration = Duration::from_secs(90);

    fn requests(&self) -> &Mutex<Requests> {
        &self.requests
    }

    fn true_time(&self) -> Duration {
        true_now()
    }

    async fn wait(span: Duration) {
        sleep(span).await;
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        engine::spawn(task);
    }

    fn new_id(&self, name: Option<u32>) -> CommandId {
        let mut turns = lock(&self.turns);
        turns.request_id += u64::from(name.is_none());
        match name {
            // An ID of the plan cannot collide with the counted ones.
            Some(name) => CommandId(u64::from(name) << 32),
            // Complete nodes make requests too. Next to their IDs, a mere count would look expired.
            None if self.has_http() => CommandId::fresh(
                wall_time(WALL_START, true_now()).0,
                turns.request_id.reverse_bits(),
            ),
            None => CommandId(turns.request_id),
        }
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.oracle.newest().members.contains_key(&node)
    }

    async fn deliver(
        &self,
        id: CommandId,
        request: &ClusterRequest,
        is_checked: bool,
    ) -> RequestAnswer {
        if let ClusterRequest::Add { node, .. } = request
            && self.member(*node).is_none()
        {
            self.add_host(*node, BTreeMap::new());
            self.start_host(*node);
        }
        let Some(delivery) = self.delivery(request).await else { return RequestAnswer::Unknown };
        if is_checked {
            self.oracle.request_sent(id);
        }
        let end = match delivery {
            Delivery::Http(call) => {
                self.ask_over_http(id, &call, |to| !request.declares_lost(*to)).await
            }
            Delivery::Proposal(request) => self.propose_until_known(id, request).await,
            Delivery::Direct(node, request) => self.ask_member(node, request).await,
        };
        if is_checked {
            self.oracle.request_answered(id, &end);
        }
        if request.restarts() && matches!(end, RequestAnswer::Known(RequestOutcome::Done(_))) {
            return Box::pin(self.restart_pending()).await;
        }
        end
    }
}

impl World {
    /// Whether a request has no answer yet, or a scheduled switchover has not ended.
    pub(super) fn requests_pending(&self) -> bool {
        let control = self.oracle.newest();
        let is_switching = control.scheduled_switchover.is_some() || control.switchover.is_some();
        lock(&self.requests).pending > 0 || (is_switching && self.plan.schedules_switchover())
    }

    /// Does what the election asks for if only a member with `no_failover` has the commits.
    pub(super) fn remove_no_failover_tag(&self) {
        if let Some(node) = self.oracle.ineligible().filter(|_| !self.requests_pending()) {
            self.request(ClusterRequest::allow_failover(node), Answer::Any, 1, None);
        }
    }

    /// I10: repeats a request with the same ID, which must be carried out once.
    pub(super) async fn ask_over_http(
        &self,
        id: CommandId,
        call: &ApiRequest,
        remains: impl Fn(&NodeId) -> bool,
    ) -> RequestAnswer {
        // An operator logs in to a host whose node runs, and that the request does not declare
        // lost.
        let remains = |to: &NodeId| {
            self.member(*to).is_some_and(|member| member.host.is_running(ProcessKind::Node))
                && remains(to)
        };
        let limit = true_now() + Self::REQUEST_LIMIT;
        while true_now() < limit {
            let mut one_round = self.hosts_in_order().into_iter().filter_map(|_| self.next_host());
            let Some(to) = one_round.find(remains).or_else(|| self.next_host()) else { break };
            let end = match self.send_over_http(to, id, call).await {
                Ok(end) => end,
                Err(why) => return RequestAnswer::Declined(why),
            };
            match end {
                RequestEnd::Done(what) => return RequestAnswer::Known(RequestOutcome::Done(what)),
                RequestEnd::Refused(why) => {
                    return RequestAnswer::Known(RequestOutcome::Refused(why));
                }
                RequestEnd::Unknown(_) if !call.may_repeat => break,
                RequestEnd::Unknown(_) | RequestEnd::NotAccepted(_) | RequestEnd::InProgress => {}
            }
            sleep(POLL_INTERVAL).await;
        }
        RequestAnswer::Unknown
    }

    /// Sends a request once. A node accepts it only from a member, so it comes from the node's own
    /// host, as if the operator had used the HTTP interface there.
    async fn ask_member(&self, node: NodeId, request: Request) -> RequestAnswer {
        // Before a recovery, the member waits for all others.
        let limit = if matches!(request, Request::ForceQuorum(_)) {
            FORCE_QUORUM_DEADLINE
        } else {
            ASK_DEADLINE
        };
        let call = self.exchange.operator_call(Endpoint::Host(node), node, request, limit);
        RequestAnswer::Known(match call.await {
            Ok(Response::Accepted(what)) => RequestOutcome::Done(what),
            Ok(Response::Refused(why)) => RequestOutcome::refused(why),
            Err(why) if !why.outcome_unknown() => RequestOutcome::refused(why.to_string()),
            Ok(_) | Err(_) => return RequestAnswer::Unknown,
        })
    }

    /// I10: repeats a request with the same ID, which must be carried out once.
    async fn propose_until_known(&self, id: CommandId, request: ControlRequest) -> RequestAnswer {
        let limit = true_now() + Self::REQUEST_LIMIT;
        let command = Command::Operate { id, request, by: None };
        let mut last = RequestAnswer::Unknown;
        while true_now() < limit {
            match self.ask(Request::Propose(Box::new(command.clone()))).await {
                Some(Response::Proposed(Applied::Done)) => {
                    // The next answer says whether the request is completed or pending.
                    last = RequestAnswer::Known(RequestOutcome::Pending);
                    continue;
                }
                Some(Response::Proposed(Applied::Refused(why))) => {
                    return RequestAnswer::Known(RequestOutcome::Refused(why));
                }
                Some(Response::Proposed(Applied::Repeated(RequestOutcome::Pending))) => {
                    last = RequestAnswer::Known(RequestOutcome::Pending);
                }
                Some(Response::Proposed(Applied::Repeated(outcome))) => {
                    return RequestAnswer::Known(outcome);
                }
                Some(_) | None => {}
            }
            sleep(POLL_INTERVAL).await;
        }
        last
    }

    /// Sends a request to one of the members.
    async fn ask(&self, request: Request) -> Option<Response> {
        let to = self.next_host()?;
        self.exchange.operator_call(Endpoint::Operator, to, request, ASK_DEADLINE).await.ok()
    }

    fn next_host(&self) -> Option<NodeId> {
        let hosts = self.hosts_in_order();
        let mut turns = lock(&self.turns);
        // Round robin instead of a random choice: the number of requests depends on pg_replica, and
        // must not change the random numbers that the faults use.
        turns.member = turns.member.wrapping_add(1);
        hosts.get(turns.member % hosts.len().max(1)).copied()
    }

    /// Converts a request of the plan into what this world sends. `None`: the node of a new member
    /// does not tell its store ID.
    async fn delivery(&self, request: &ClusterRequest) -> Option<Delivery> {
        if self.has_http() {
            return Some(Delivery::Http(request.to_request(self.wall_began(), new_host)));
        }
        // The nemesis has resolved the target. pg_replica must answer whether such a member exists.
        let to = if let Some(Target::Node(node)) = request.target() { Some(node) } else { None };
        let (change, unchanged) = (ControlRequest::Configure, SettingsChange::default());
        Some(Delivery::Proposal(match request {
            ClusterRequest::Switchover { .. } => ControlRequest::Switchover { to },
            ClusterRequest::ScheduleSwitchover { due, .. } => {
                let at = wall_time(self.wall_began(), *due);
                ControlRequest::ScheduleSwitchover { at, from: None, to }
            }
            ClusterRequest::CancelSwitchover => {
                ControlRequest::CancelSwitchover { scheduled: None }
            }
            &ClusterRequest::Failover { accept_data_loss, .. } => {
                ControlRequest::Failover { to, accept_data_loss }
            }
            ClusterRequest::Upgrade { max_pause, .. } => upgrade(to, *max_pause),
            ClusterRequest::CancelUpgrade => ControlRequest::CancelUpgrade,
            ClusterRequest::FinalizeRelease => ControlRequest::FinalizeRelease,
            ClusterRequest::UseNextLevel => set_parameter(Release::NEXT_SETTING, "on"),
            ClusterRequest::Pause => ControlRequest::Pause,
            ClusterRequest::Resume => ControlRequest::Resume,
            ClusterRequest::Add { node, witness } => {
                self.add_member_request(*node, *witness).await?
            }
            ClusterRequest::Remove { .. } => ControlRequest::RemoveMember { node: to? },
            ClusterRequest::SetMode { mode } => {
                change(SettingsChange { mode: Some(*mode), ..unchanged })
            }
            ClusterRequest::SetLease { lease } => {
                let mut timing = self.oracle.newest().settings.timing.clone();
                timing.lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
                change(SettingsChange { timing: Some(timing), ..unchanged })
            }
            ClusterRequest::SetMaxLag { max_lag: bytes } => {
                change(SettingsChange { max_lag_bytes: Some(*bytes), ..unchanged })
            }
            ClusterRequest::SetRepository { repository } => {
                let backup = [("repository".into(), Some(repository.clone()))].into();
                change(SettingsChange { backup, ..unchanged })
            }
            ClusterRequest::SetParameter { parameter, value, .. } => {
                set_parameter(parameter, value)
            }
            ClusterRequest::Grant { holder } => grant_operator(holder),
            ClusterRequest::Revoke { holder } => ControlRequest::Revoke { name: holder.clone() },
            &ClusterRequest::Tag { priority, no_failover, no_sync, no_load_balance, .. } => {
                let (priority, no_failover) = (Some(priority), Some(no_failover));
                let unchanged = MemberChange::default();
                let change =
                    MemberChange { priority, no_failover, no_sync, no_load_balance, ..unchanged };
                ControlRequest::ChangeMember { node: to?, change }
            }
            ClusterRequest::SetVote { votes, .. } => {
                let change = MemberChange { no_vote: Some(!votes), ..MemberChange::default() };
                ControlRequest::ChangeMember { node: to?, change }
            }
            ClusterRequest::ForceQuorum { lost } => {
                let (lost, by) = (lost.clone(), "the operator".into());
                let request = ForceQuorumRequest { lost, is_preview: false, by };
                let decider = request.decider(&self.oracle.newest())?;
                return Some(Delivery::Direct(decider, Request::ForceQuorum(request)));
            }
            ClusterRequest::Member { request, .. } => {
                return Some(Delivery::Direct(to?, Request::MemberRequest(*request)));
            }
        }))
    }

    /// What a correct wall clock showed when the clients started.
    fn wall_began(&self) -> UnixTime {
        wall_time(WALL_START, *lock(&self.began))
    }

    async fn add_member_request(&self, node: NodeId, witness: bool) -> Option<ControlRequest> {
        let member = AddMember { witness, ..new_host(node) }.member(self.ask_store_id(node).await?);
        Some(ControlRequest::AddMember { node, member })
    }

    async fn ask_store_id(&self, node: NodeId) -> Option<StoreId> {
        let limit = true_now() + Self::REQUEST_LIMIT;
        while true_now() < limit {
            let hello =
                self.exchange.operator_call(Endpoint::Operator, node, Request::Hello, ASK_DEADLINE);
            if let Ok(Response::Hello { store_id, .. }) = hello.await {
                return Some(store_id);
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }
}

/// The addresses and the priority of a new member.
fn new_host(node: NodeId) -> AddMember {
    let (address, postgres) = (node.to_string(), Some(format!("{node}-postgres:5432")));
    AddMember { address, postgres, priority: Some(1), ..AddMember::default() }
}

fn set_parameter(name: &str, value: &str) -> ControlRequest {
    let parameters = [(name.into(), Some(value.into()))].into();
    ControlRequest::Configure(SettingsChange { parameters, ..SettingsChange::default() })
}

fn upgrade(keep: Option<NodeId>, max_pause: Option<Duration>) -> ControlRequest {
    let max_pause_seconds = max_pause.map_or(UpgradePlan::DEFAULT_PAUSE_S, |it| it.as_secs());
    ControlRequest::Upgrade(UpgradePlan {
        to: 18,
        max_pause_seconds,
        keep,
        ..UpgradePlan::default()
    })
}

fn grant_operator(name: &str) -> ControlRequest {
    let grant = Grant { role: AccessRole::Operator, token_hash: None };
    ControlRequest::Grant { name: name.into(), grant }
}
