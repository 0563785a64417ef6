//! How the operator's orders reach the simulated cluster: as messages, or over HTTP.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use pg_replica_node::api::OrderEnd;
use pg_replica_node::api::requests::{AddMember, ApiRequest};
use pg_replica_node::runtime::RecoverRequest;
use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_protocol::control::{
    AccessRole, Applied, Command, Grant, MemberChange, Order as ControlOrder, OrderOutcome,
    Release, SettingsChange, UpgradePlan,
};
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId, UnixTime};

use crate::env::clock::{WALL_START, sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::env::host::ProcessKind;
use crate::invariants::OrderAnswer;
use crate::nemesis::FaultInjector;
use crate::nemesis::operator::{ASK_INTERVAL, OrderChannel, Orders};
use crate::scenario::{Answer, Order, Target, wall_time};
use crate::streams::lock;

use super::cluster::World;

/// Timeout of one request.
const ASK_DEADLINE: Duration = Duration::from_secs(2);
/// The same for a recovery.
const RECOVER_DEADLINE: Duration = Duration::from_secs(10);

/// What the operator has used up.
#[derive(Debug, Default)]
pub(super) struct Turns {
    order_id: u64,
    member: usize,
}

/// How an order reaches the cluster.
enum Delivery {
    /// Through the HTTP interface of any member, in the worlds that have one.
    Http(ApiRequest),
    /// As a message to any member, which proposes it to Raft.
    Proposal(ControlOrder),
    /// As a message to the member that is to do it.
    Direct(NodeId, Request),
}

impl OrderChannel for World {
    const ORDER_LIMIT: Duration = Duration::from_secs(90);
    const REPEATS_ADD: bool = false;

    fn orders(&self) -> &Mutex<Orders> {
        &self.orders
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
        turns.order_id += u64::from(name.is_none());
        // An ID of the plan cannot collide with the counted ones.
        CommandId(name.map_or(turns.order_id, |name| u64::from(name) << 32))
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.oracle.newest().members.contains_key(&node)
    }

    async fn deliver(&self, id: CommandId, order: &Order, is_checked: bool) -> OrderAnswer {
        if let Order::Add { node, .. } = order
            && self.member(*node).is_none()
        {
            self.add_host(*node, BTreeMap::new());
            self.start_host(*node);
        }
        let Some(delivery) = self.delivery(order).await else { return OrderAnswer::Unknown };
        if is_checked {
            self.oracle.order_sent(id);
        }
        let end = match delivery {
            Delivery::Http(request) => self.ask_over_http(id, order, &request).await,
            Delivery::Proposal(order) => self.propose_until_known(id, order).await,
            Delivery::Direct(node, request) => self.ask_member(node, request).await,
        };
        if is_checked {
            self.oracle.order_answered(id, &end);
        }
        end
    }
}

impl World {
    /// Whether an order has no answer yet, or a scheduled switchover has not ended.
    pub(super) fn orders_pending(&self) -> bool {
        let control = self.oracle.newest();
        let is_switching = control.scheduled_switchover.is_some() || control.handover.is_some();
        lock(&self.orders).pending > 0 || (is_switching && self.plan.schedules_switchover())
    }

    /// Does what the election asks for if only a member with `no_failover` has the commits.
    pub(super) fn remove_barring_tag(&self) {
        if let Some(node) = self.oracle.barred().filter(|_| !self.orders_pending()) {
            self.order(Order::allow_failover(node), Answer::Any, 1, None);
        }
    }

    /// I10: repeats an order with the same ID, which must be carried out once.
    async fn ask_over_http(
        &self,
        id: CommandId,
        order: &Order,
        request: &ApiRequest,
    ) -> OrderAnswer {
        // An operator logs in to a host whose node runs, and that the order does not declare lost.
        let remains = |to: &NodeId| {
            self.member(*to).is_some_and(|member| member.host.is_running(ProcessKind::Node))
                && !matches!(order, Order::Recover { lost } if lost.contains(to))
        };
        let limit = true_now() + Self::ORDER_LIMIT;
        while true_now() < limit {
            let mut one_round = self.hosts_in_order().into_iter().filter_map(|_| self.next_host());
            let Some(to) = one_round.find(remains).or_else(|| self.next_host()) else { break };
            match self.send_over_http(to, id, request).await {
                OrderEnd::Done(what) => return OrderAnswer::Known(OrderOutcome::Done(what)),
                OrderEnd::Refused(why) => return OrderAnswer::Known(OrderOutcome::Refused(why)),
                OrderEnd::Unknown(_) if !request.may_repeat => break,
                OrderEnd::Unknown(_) | OrderEnd::NotAccepted(_) | OrderEnd::InProgress => {}
            }
            sleep(ASK_INTERVAL).await;
        }
        OrderAnswer::Unknown
    }

    /// Sends a request once. A node accepts it only from a member, so it comes from the node's own
    /// host, as if the operator had used the HTTP interface there.
    async fn ask_member(&self, node: NodeId, request: Request) -> OrderAnswer {
        // Before a recovery, the member waits for all others.
        let limit =
            if matches!(request, Request::Recover(_)) { RECOVER_DEADLINE } else { ASK_DEADLINE };
        let call = self.exchange.operator_call(Endpoint::Host(node), node, request, limit);
        OrderAnswer::Known(match call.await {
            Ok(Response::Accepted(what)) => OrderOutcome::Done(what),
            Ok(Response::Refused(why)) => OrderOutcome::refused(why),
            Err(why) if !why.outcome_unknown() => OrderOutcome::refused(why.to_string()),
            Ok(_) | Err(_) => return OrderAnswer::Unknown,
        })
    }

    /// I10: repeats an order with the same ID, which must be carried out once.
    async fn propose_until_known(&self, id: CommandId, order: ControlOrder) -> OrderAnswer {
        let limit = true_now() + Self::ORDER_LIMIT;
        let command = Command::Operate { id, order, by: None };
        let mut last = OrderAnswer::Unknown;
        while true_now() < limit {
            match self.ask(Request::Propose(Box::new(command.clone()))).await {
                Some(Response::Proposed(Applied::Done)) => {
                    // The next answer says whether the order is completed or pending.
                    last = OrderAnswer::Known(OrderOutcome::Pending);
                    continue;
                }
                Some(Response::Proposed(Applied::Refused(why))) => {
                    return OrderAnswer::Known(OrderOutcome::Refused(why));
                }
                Some(Response::Proposed(Applied::Repeated(OrderOutcome::Pending))) => {
                    last = OrderAnswer::Known(OrderOutcome::Pending);
                }
                Some(Response::Proposed(Applied::Repeated(outcome))) => {
                    return OrderAnswer::Known(outcome);
                }
                Some(_) | None => {}
            }
            sleep(ASK_INTERVAL).await;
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

    /// Converts an order of the plan into what this world sends. `None`: the node of a new member
    /// does not tell its store ID.
    async fn delivery(&self, order: &Order) -> Option<Delivery> {
        if self.has_http() {
            return Some(Delivery::Http(order.to_request(self.wall_began(), new_host)));
        }
        // The nemesis has resolved the target. pg_replica must answer whether such a member exists.
        let to = if let Some(Target::Node(node)) = order.target() { Some(node) } else { None };
        let (change, unchanged) = (ControlOrder::Configure, SettingsChange::default());
        Some(Delivery::Proposal(match order {
            Order::Switchover { .. } => ControlOrder::Switchover { to },
            Order::ScheduleSwitchover { due, .. } => {
                let at = wall_time(self.wall_began(), *due);
                ControlOrder::ScheduleSwitchover { at, from: None, to }
            }
            Order::CancelSwitchover => ControlOrder::CancelSwitchover { scheduled: None },
            &Order::Failover { accept_data_loss, .. } => {
                ControlOrder::Failover { to, accept_data_loss }
            }
            Order::Upgrade { max_pause, .. } => upgrade(to, *max_pause),
            Order::CancelUpgrade => ControlOrder::CancelUpgrade,
            Order::FinishUpdate => ControlOrder::FinishUpdate,
            Order::UseNextLevel => set_parameter(Release::NEXT_SETTING, "on"),
            Order::Pause => ControlOrder::Pause,
            Order::Resume => ControlOrder::Resume,
            Order::Add { node, witness } => self.add_member_order(*node, *witness).await?,
            Order::Remove { .. } => ControlOrder::RemoveMember { node: to? },
            Order::SetMode { mode } => change(SettingsChange { mode: Some(*mode), ..unchanged }),
            Order::SetLease { lease } => {
                let mut timing = self.oracle.newest().settings.timing.clone();
                timing.lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
                change(SettingsChange { timing: Some(timing), ..unchanged })
            }
            Order::SetMaxLag { max_lag: bytes } => {
                change(SettingsChange { max_lag_bytes: Some(*bytes), ..unchanged })
            }
            Order::SetRepository { repository } => {
                let backup = [("repository".into(), Some(repository.clone()))].into();
                change(SettingsChange { backup, ..unchanged })
            }
            Order::SetParameter { parameter, value } => set_parameter(parameter, value),
            Order::Grant { holder } => {
                let grant = Grant { role: AccessRole::Operator, token_hash: None };
                ControlOrder::Grant { name: holder.clone(), grant }
            }
            Order::Revoke { holder } => ControlOrder::Revoke { name: holder.clone() },
            &Order::Tag { priority, no_failover, no_sync, no_load_balance, .. } => {
                let (priority, no_failover) = (Some(priority), Some(no_failover));
                let unchanged = MemberChange::default();
                let change =
                    MemberChange { priority, no_failover, no_sync, no_load_balance, ..unchanged };
                ControlOrder::ChangeMember { node: to?, change }
            }
            Order::SetVote { votes, .. } => {
                let change = MemberChange { no_vote: Some(!votes), ..MemberChange::default() };
                ControlOrder::ChangeMember { node: to?, change }
            }
            Order::Recover { lost } => {
                let (lost, by) = (lost.clone(), "the operator".into());
                let request = RecoverRequest { lost, is_preview: false, by };
                let decider = request.decider(&self.oracle.newest())?;
                return Some(Delivery::Direct(decider, Request::Recover(request)));
            }
            Order::Request { request, .. } => {
                return Some(Delivery::Direct(to?, Request::MemberOrder(*request)));
            }
        }))
    }

    /// What a correct wall clock showed when the clients started.
    fn wall_began(&self) -> UnixTime {
        wall_time(WALL_START, *lock(&self.began))
    }

    async fn add_member_order(&self, node: NodeId, witness: bool) -> Option<ControlOrder> {
        let member = AddMember { witness, ..new_host(node) }.member(self.ask_store_id(node).await?);
        Some(ControlOrder::AddMember { node, member })
    }

    async fn ask_store_id(&self, node: NodeId) -> Option<StoreId> {
        let limit = true_now() + Self::ORDER_LIMIT;
        while true_now() < limit {
            let hello =
                self.exchange.operator_call(Endpoint::Operator, node, Request::Hello, ASK_DEADLINE);
            if let Ok(Response::Hello { store_id, .. }) = hello.await {
                return Some(store_id);
            }
            sleep(ASK_INTERVAL).await;
        }
        None
    }
}

/// The addresses and the priority of a new member.
fn new_host(node: NodeId) -> AddMember {
    let (address, postgres) = (node.to_string(), Some(format!("{node}-postgres:5432")));
    AddMember { address, postgres, priority: Some(1), ..AddMember::default() }
}

fn set_parameter(name: &str, value: &str) -> ControlOrder {
    let parameters = [(name.into(), Some(value.into()))].into();
    ControlOrder::Configure(SettingsChange { parameters, ..SettingsChange::default() })
}

fn upgrade(keep: Option<NodeId>, max_pause: Option<Duration>) -> ControlOrder {
    let max_pause_seconds = max_pause.map_or(UpgradePlan::DEFAULT_PAUSE_S, |it| it.as_secs());
    ControlOrder::Upgrade(UpgradePlan { to: 18, max_pause_seconds, keep, ..UpgradePlan::default() })
}
