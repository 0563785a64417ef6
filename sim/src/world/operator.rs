//! The simulated operator: sends orders to any member, and repeats them until the outcome is known.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_protocol::control::{
    Applied, Command, Member, MemberChange, MemberKind, MemberTags, Order as ControlOrder,
    OrderOutcome, SettingsChange,
};
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId};

use crate::env::clock::{sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::invariants::OrderAnswer;
use crate::nemesis::FaultInjector;
use crate::scenario::{Answer, Order, Target};
use crate::streams::lock;

use super::cluster::World;

/// Timeout of one request.
const ASK_DEADLINE: Duration = Duration::from_secs(2);
/// Interval between two requests.
const ASK_INTERVAL: Duration = Duration::from_millis(400);
/// How long an order is repeated before its outcome counts as unknown.
const ORDER_LIMIT: Duration = Duration::from_secs(90);

/// The operator's orders and their outcomes.
#[derive(Debug, Default)]
pub(super) struct Orders {
    next: u64,
    next_member: usize,
    pending: u32,
    /// The order IDs that the plan chose, with the first order that used each.
    named: BTreeMap<CommandId, Order>,
    /// The run is about to end, so a refused order is not given again.
    ending: bool,
    lines: Vec<String>,
    unexpected: Vec<String>,
}

impl World {
    pub(super) fn orders_pending(&self) -> bool {
        lock(&self.orders).pending > 0
    }

    pub(super) fn give_no_more_orders(&self) {
        lock(&self.orders).ending = true;
    }

    pub(super) fn order_lines(&self) -> Vec<String> {
        lock(&self.orders).lines.clone()
    }

    pub(super) fn unexpected_outcomes(&self) -> Vec<String> {
        lock(&self.orders).unexpected.clone()
    }

    /// Sends an order `times` times with the same ID, each in a task of its own.
    pub(super) fn send_order(&self, order: Order, answer: Answer, times: u32, name: Option<u32>) {
        let id = name.map_or_else(|| self.next_order(), named);
        // If two different orders use one ID, the second gets an error that says nothing about the
        // first.
        let first = name.is_none() || {
            let mut orders = lock(&self.orders);
            *orders.named.entry(id).or_insert_with(|| order.clone()) == order
        };
        for _ in 0..times.max(1) {
            let world = self.shared_self();
            let order = order.clone();
            lock(&self.orders).pending += 1;
            engine::spawn(async move {
                let end = world.send_until_known(id, &order, first).await;
                world.record_end(&order, answer, end);
            });
        }
    }

    /// Adds the host `new` to the cluster and then removes `old`, which it replaces.
    pub(super) fn replace_member(&self, old: NodeId, new: NodeId) {
        let world = self.shared_self();
        let keeps_data = self.oracle.newest().keeps_data(old);
        lock(&self.orders).pending += 1;
        engine::spawn(async move {
            let add = Order::Add { node: new, witness: !keeps_data };
            let added = world.send_until_known(world.next_order(), &add, true).await;
            world.record_line(&add, &added);
            let limit = true_now() + ORDER_LIMIT;
            let remove = Order::Remove { target: Target::Node(old) };
            while true_now() < limit && !lock(&world.orders).ending {
                let end = world.send_until_known(world.next_order(), &remove, true).await;
                world.record_line(&remove, &end);
                let gone = !world.oracle.newest().members.contains_key(&old);
                if gone || matches!(end, OrderAnswer::Known(OrderOutcome::Done(_))) {
                    break;
                }
                if let OrderAnswer::Known(end) = &end
                    && let Some(tag) = Order::instead_of_removal(new, end)
                {
                    let tagged = world.send_until_known(world.next_order(), &tag, true).await;
                    world.record_line(&tag, &tagged);
                }
                sleep(ASK_INTERVAL * 5).await;
            }
            lock(&world.orders).pending -= 1;
        });
    }

    fn next_order(&self) -> CommandId {
        let mut orders = lock(&self.orders);
        orders.next += 1;
        CommandId(orders.next)
    }

    fn record_line(&self, order: &Order, end: &OrderAnswer) {
        let line = format!("{order} -> {end}");
        self.note(line.clone());
        lock(&self.orders).lines.push(line);
    }

    fn record_end(&self, order: &Order, answer: Answer, end: OrderAnswer) {
        self.record_line(order, &end);
        let right = match answer {
            Answer::Any => true,
            Answer::Done => matches!(end, OrderAnswer::Known(OrderOutcome::Done(_))),
            Answer::Refused => matches!(end, OrderAnswer::Known(OrderOutcome::Refused(_))),
        };
        let mut orders = lock(&self.orders);
        orders.pending -= 1;
        if !right {
            orders.unexpected.push(format!(
                "the order `{order}` must be {}, but the answer is: {end}",
                answer.name()
            ));
        }
    }

    async fn send_until_known(&self, id: CommandId, order: &Order, first: bool) -> OrderAnswer {
        let Some(order) = self.translate(order).await else { return OrderAnswer::Unknown };
        if !first {
            return self.ask_until_known(id, order).await;
        }
        self.oracle.order_sent(id);
        let end = self.ask_until_known(id, order).await;
        self.oracle.order_answered(id, &end);
        end
    }

    /// I10: repeats an order with the same ID, which must be carried out once.
    async fn ask_until_known(&self, id: CommandId, order: ControlOrder) -> OrderAnswer {
        let limit = true_now() + ORDER_LIMIT;
        if self.has_http() {
            while true_now() < limit {
                if let Some(answer) = self.order_over_http(id, &order).await {
                    return answer;
                }
                sleep(ASK_INTERVAL).await;
            }
            return OrderAnswer::Unknown;
        }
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
    async fn ask(
        &self,
        request: Request<crate::env::rt::SimRt>,
    ) -> Option<Response<crate::env::rt::SimRt>> {
        let hosts = self.hosts_in_order();
        let to = *hosts.get(self.draw_for_operator(hosts.len()))?;
        self.exchange.operator_call(Endpoint::Operator, to, request, ASK_DEADLINE).await.ok()
    }

    pub(super) fn draw_for_operator(&self, n: usize) -> usize {
        let mut orders = lock(&self.orders);
        // Round robin instead of a random choice: the number of requests depends on pg_replica, and
        // must not change the random numbers that the faults use.
        orders.next_member = orders.next_member.wrapping_add(1);
        orders.next_member % n.max(1)
    }

    /// Converts an order of the plan into one of pg_replica. For `add`, it starts the new host
    /// first and asks for its store ID.
    async fn translate(&self, order: &Order) -> Option<ControlOrder> {
        // The targets are resolved. pg_replica must answer whether such a member exists.
        let named = |target: &Target| {
            if let Target::Node(node) = target { Some(*node) } else { None }
        };
        let change = |change: SettingsChange| Some(ControlOrder::Configure(change));
        match order {
            Order::Switchover { to } => {
                Some(ControlOrder::Switchover { to: to.as_ref().and_then(named) })
            }
            Order::Failover { to, accept_data_loss } => Some(ControlOrder::Failover {
                to: to.as_ref().and_then(named),
                accept_data_loss: *accept_data_loss,
            }),
            Order::Pause => Some(ControlOrder::Pause),
            Order::Resume => Some(ControlOrder::Resume),
            Order::Add { node, witness } => self.add_member_order(*node, *witness).await,
            Order::Remove { target } => Some(ControlOrder::RemoveMember { node: named(target)? }),
            Order::SetMode(mode) => {
                change(SettingsChange { mode: Some(*mode), ..SettingsChange::default() })
            }
            Order::SetLease(lease) => {
                let mut timing = self.oracle.newest().settings.timing.clone();
                timing.lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
                change(SettingsChange { timing: Some(timing), ..SettingsChange::default() })
            }
            Order::SetMaxLag(bytes) => {
                change(SettingsChange { max_lag_bytes: Some(*bytes), ..SettingsChange::default() })
            }
            Order::SetParameter(name, value) => {
                let parameters = [(name.clone(), Some(value.clone()))].into();
                change(SettingsChange { parameters, ..SettingsChange::default() })
            }
            Order::Tag { target, priority, no_failover } => {
                let (priority, no_failover) = (Some(*priority), Some(*no_failover));
                let change = MemberChange { priority, no_failover, ..MemberChange::default() };
                Some(ControlOrder::ChangeMember { node: named(target)?, change })
            }
        }
    }

    async fn add_member_order(&self, node: NodeId, witness: bool) -> Option<ControlOrder> {
        if self.member(node).is_none() {
            self.add_host(node, BTreeMap::new());
            self.start_host(node);
        }
        // The HTTP interface asks the new member itself.
        let store_id =
            if self.has_http() { StoreId::default() } else { self.ask_store_id(node).await? };
        let kind = if witness { MemberKind::Witness } else { MemberKind::Data };
        let member = Member {
            kind,
            address: node.to_string(),
            postgres: format!("{node}-postgres"),
            store_id,
            priority: 1,
            no_failover: false,
            tags: MemberTags::default(),
        };
        Some(ControlOrder::AddMember { node, member })
    }

    async fn ask_store_id(&self, node: NodeId) -> Option<StoreId> {
        let limit = true_now() + ORDER_LIMIT;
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

/// The command ID for an order ID of the plan. It cannot collide with automatic IDs.
fn named(name: u32) -> CommandId {
    CommandId(u64::from(name) << 32)
}
