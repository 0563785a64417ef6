//! The operator: sends orders to any member that answers, and asks until it knows their outcome.

use std::sync::Arc;
use std::time::Duration;

use pg_replica_host::{OsClock, OsEntropy};
use pg_replica_node::env::{Clock, Entropy};
use pg_replica_protocol::control::OrderOutcome;
use pg_replica_protocol::ha::OperatorRequest;
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use sim::invariants::OrderAnswer;
use sim::nemesis::FaultInjector;
use sim::scenario::{Answer, Order, Target, wall_time};
use tokio::time::sleep;

use super::World;
use super::evidence::SentOrder;

/// How long to wait before asking again.
const ASK_INTERVAL: Duration = Duration::from_millis(400);
/// How long the outcome of an order is asked for.
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);

impl World {
    pub(crate) fn has_pending_orders(&self) -> bool {
        *self.pending_orders.lock() > 0
    }

    /// Sends an order this many times under one ID, and follows each of them in a task of its own.
    pub(crate) fn give_order(
        self: Arc<Self>,
        order: Order,
        answer: Answer,
        times: u32,
        name: Option<u32>,
    ) {
        let id = match name {
            None => new_order_id(),
            Some(name) => *self.order_ids.lock().entry(name).or_insert_with(new_order_id),
        };
        // If a plan uses one name for two different orders, the second one is refused. That answer
        // says nothing about the first order.
        let is_first = name.is_none() || {
            let mut named = self.orders_by_id.lock();
            *named.entry(id).or_insert_with(|| order.clone()) == order
        };
        self.add_host_for(&order);
        for _ in 0..times.max(1) {
            *self.pending_orders.lock() += 1;
            let (world, order) = (self.clone(), order.clone());
            drop(self.lab.client_namespace.spawn(async move {
                let end = world.carry_out(id, &order, is_first).await;
                world.record_outcome(&order, answer, &end);
                *world.pending_orders.lock() -= 1;
            }));
        }
    }

    /// Adds the new member, and then removes the old one that it replaces.
    pub(crate) fn replace_member(self: Arc<Self>, old: NodeId, new: NodeId) {
        if old == new {
            let back = self.with_host(old, |_| Some(()));
            debug_assert!(back.is_none(), "a destroyed host has no processes");
            if let Some(host) = self.hosts.lock().get_mut(&old) {
                host.destroyed = false;
            }
            return self.start_host(old);
        }
        let add = Order::Add { node: new, witness: !self.plan.cluster.keeps_data(old) };
        self.add_host_for(&add);
        *self.pending_orders.lock() += 1;
        let world = self.clone();
        drop(self.lab.client_namespace.spawn(async move {
            let limit = world.now() + ORDER_TIMEOUT;
            // The member that is asked may not reach the Raft leader.
            while world.now() < limit && !world.members().contains_key(&new) {
                let added = world.carry_out(new_order_id(), &add, true).await;
                world.record_outcome(&add, Answer::Any, &added);
                if matches!(added, OrderAnswer::Known(OrderOutcome::Done(_))) {
                    break;
                }
                sleep(ASK_INTERVAL * 5).await;
            }
            let limit = world.now() + ORDER_TIMEOUT;
            let remove = Order::Remove { target: Target::Node(old) };
            while world.now() < limit {
                let end = world.carry_out(new_order_id(), &remove, true).await;
                world.record_outcome(&remove, Answer::Any, &end);
                let is_removed = !world.members().contains_key(&old);
                if is_removed || matches!(end, OrderAnswer::Known(OrderOutcome::Done(_))) {
                    break;
                }
                if let OrderAnswer::Known(end) = &end
                    && let Some(tag) = Order::instead_of_removal(new, end)
                {
                    let tagged = world.carry_out(new_order_id(), &tag, true).await;
                    world.record_outcome(&tag, Answer::Any, &tagged);
                }
                sleep(ASK_INTERVAL * 5).await;
            }
            *world.pending_orders.lock() -= 1;
        }));
    }

    fn record_outcome(&self, order: &Order, answer: Answer, end: &OrderAnswer) {
        let line = format!("{order} -> {end}");
        self.add_note(line.clone());
        self.order_log.lock().push(line);
        let as_expected = match answer {
            Answer::Any => true,
            Answer::Done => matches!(end, OrderAnswer::Known(OrderOutcome::Done(_))),
            Answer::Refused => matches!(end, OrderAnswer::Known(OrderOutcome::Refused(_))),
        };
        if !as_expected {
            self.report_violation(
                "expect",
                format!("the order `{order}` must be {answer}, but the answer is: {end}"),
            );
        }
    }

    /// Creates the host of a new member before the order to add it is sent.
    fn add_host_for(&self, order: &Order) {
        if let Order::Add { node, .. } = order
            && let Err(error) = self.add_host(*node, true)
        {
            self.laboratory_error(&format!("cannot create the host {node}: {error}"));
        }
    }

    async fn carry_out(&self, id: CommandId, order: &Order, is_first: bool) -> OrderAnswer {
        if let Order::Request { target, request } = order {
            // I10 does not cover it: it does not go through Raft.
            let end = self.ask_until_known(id, order).await;
            if let (Target::Node(node), OperatorRequest::Purge) = (target, request)
                && !matches!(end, OrderAnswer::Known(OrderOutcome::Refused(_)))
            {
                self.evidence.lock().purged.insert(*node);
            }
            return end;
        }
        if matches!(order, Order::Recover { .. }) {
            // It replaces the Raft logs. A host without one fails the verdict anyway.
            self.hosts().into_iter().for_each(|node| drop(self.cluster.keep_raft_log(node)));
        }
        if !is_first || !order.is_proposed() {
            return self.ask_until_known(id, order).await;
        }
        let at = self.now();
        self.evidence.lock().orders.push(SentOrder { id, at, answers: Vec::new() });
        let end = self.ask_until_known(id, order).await;
        let now = self.now();
        let mut evidence = self.evidence.lock();
        if let Some(sent) = evidence.orders.iter_mut().find(|sent| sent.id == id && sent.at == at) {
            sent.answers.push((now, end.clone()));
        }
        end
    }

    /// I10: the order is sent again and again under the same ID, which carries it out once. A
    /// request to one member is not repeated if it may have arrived.
    async fn ask_until_known(&self, id: CommandId, order: &Order) -> OrderAnswer {
        let limit = self.now() + ORDER_TIMEOUT;
        let began = *self.wall_began.get_or_init(|| {
            wall_time(UnixTime(0), self.wall_at_start() + *self.clients_began.lock())
        });
        let may_repeat = !matches!(order, Order::Request { .. });
        let mut last = OrderAnswer::Unknown;
        for attempt in 0.. {
            if self.now() >= limit {
                break;
            }
            let mut hosts = self.hosts();
            hosts.retain(|it| !matches!(order, Order::Recover { lost } if lost.contains(it)));
            let Some(to) = hosts.get(attempt % hosts.len().max(1)) else { break };
            match self.cluster.send_order(*to, id, order, began).await {
                None | Some(OrderOutcome::Pending) => {}
                Some(unknown @ OrderOutcome::Unknown(_)) if may_repeat => {
                    last = OrderAnswer::Known(unknown)
                }
                Some(end) => return OrderAnswer::Known(end),
            }
            sleep(ASK_INTERVAL).await;
        }
        last
    }
}

fn new_order_id() -> CommandId {
    CommandId::fresh(OsClock.wall_ms(), OsEntropy.next_u64())
}
