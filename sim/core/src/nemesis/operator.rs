//! The operator: gives the orders of a plan, replaces lost members, and notes how each order ended.
//!
//! How an order reaches the cluster is up to the world, through [`OrderChannel`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_protocol::control::OrderOutcome;
use pg_replica_protocol::ids::{CommandId, NodeId};

use super::FaultInjector;
use crate::invariants::OrderAnswer;
use crate::scenario::{Answer, Order, Target};
use crate::streams::lock;

/// How long the operator waits before asking again how an order has ended.
pub const ASK_INTERVAL: Duration = Duration::from_millis(400);
/// How long the operator waits before repeating a step of a replacement that was refused.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// What the operator needs from a world.
pub trait OrderChannel: FaultInjector + Send + Sync + 'static {
    /// How long the operator tries to get an order carried out.
    const ORDER_LIMIT: Duration;
    /// Whether the order to add a replacement is repeated if it is not carried out.
    const REPEATS_ADD: bool;

    /// The operator's notes.
    fn orders(&self) -> &Mutex<Orders>;
    /// The world's true time.
    fn true_time(&self) -> Duration;
    /// Waits for `span`.
    fn wait(span: Duration) -> impl Future<Output = ()> + Send;
    /// Starts a task on the operator's host.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
    /// The ID of a new order. `name` is the number that the plan has chosen for it, if any.
    fn new_id(&self, name: Option<u32>) -> CommandId;
    /// Whether the cluster has this member.
    fn is_member(&self, node: NodeId) -> bool;
    /// Sends an order until its outcome is known. With `is_checked`, I10 has to learn of the order
    /// and of its answer.
    fn deliver(
        &self,
        id: CommandId,
        order: &Order,
        is_checked: bool,
    ) -> impl Future<Output = OrderAnswer> + Send;
}

/// The operator's orders and their outcomes.
#[derive(Debug, Default)]
pub struct Orders {
    /// How many orders and replacements have not ended.
    pub pending: u32,
    /// The run is about to end, so a refused removal is not ordered again.
    pub ending: bool,
    /// Each order, and how it ended.
    pub lines: Vec<String>,
    /// The orders that ended differently than the plan expects, one sentence each.
    pub unexpected: Vec<String>,
    /// For each name in the plan: its ID, and the first order that used it.
    named: BTreeMap<u32, (CommandId, Order)>,
}

/// Sends an order `times` times with the same ID, each in a task of its own.
pub fn give_order<W: OrderChannel>(
    world: &Arc<W>,
    order: &Order,
    answer: Answer,
    times: u32,
    name: Option<u32>,
) {
    let new = || (world.new_id(name), order.clone());
    let (id, first) = match name {
        Some(name) => lock(world.orders()).named.entry(name).or_insert_with(new).clone(),
        None => new(),
    };
    // If two different orders use one ID, the second gets an error that says nothing about the
    // first.
    let is_checked = first == *order && order.is_proposed();
    for _ in 0..times.max(1) {
        let (own, order) = (world.clone(), order.clone());
        lock(world.orders()).pending += 1;
        world.spawn(async move {
            let end = own.deliver(id, &order, is_checked).await;
            record(&*own, &order, answer, &end);
            lock(own.orders()).pending -= 1;
        });
    }
}

/// Adds the host `new` to the cluster and then removes `old`, which it replaces.
pub fn replace_member<W: OrderChannel>(world: &Arc<W>, old: NodeId, new: NodeId, witness: bool) {
    let own = world.clone();
    lock(world.orders()).pending += 1;
    world.spawn(async move {
        add(&*own, new, witness).await;
        remove(&*own, old, new).await;
        lock(own.orders()).pending -= 1;
    });
}

async fn add<W: OrderChannel>(world: &W, node: NodeId, witness: bool) {
    let limit = world.true_time() + W::ORDER_LIMIT;
    while !is_done(&carry_out(world, Order::Add { node, witness }).await) && W::REPEATS_ADD {
        W::wait(RETRY_INTERVAL).await;
        if world.true_time() >= limit || world.is_member(node) {
            return;
        }
    }
}

async fn remove<W: OrderChannel>(world: &W, old: NodeId, new: NodeId) {
    let limit = world.true_time() + W::ORDER_LIMIT;
    while world.true_time() < limit && !lock(world.orders()).ending {
        let end = carry_out(world, Order::Remove { target: Target::Node(old) }).await;
        if is_done(&end) || !world.is_member(old) {
            return;
        }
        if let OrderAnswer::Known(end) = &end
            && let Some(tag) = Order::instead_of_removal(new, end)
        {
            carry_out(world, tag).await;
        }
        W::wait(RETRY_INTERVAL).await;
    }
}

async fn carry_out(world: &impl OrderChannel, order: Order) -> OrderAnswer {
    let end = world.deliver(world.new_id(None), &order, true).await;
    record(world, &order, Answer::Any, &end);
    end
}

fn record(world: &impl OrderChannel, order: &Order, answer: Answer, end: &OrderAnswer) {
    let line = format!("{order} -> {end}");
    world.note(line.clone());
    let is_expected = match answer {
        Answer::Any => true,
        Answer::Done => is_done(end),
        Answer::Refused => matches!(end, OrderAnswer::Known(OrderOutcome::Refused(_))),
    };
    let mut orders = lock(world.orders());
    orders.lines.push(line);
    if !is_expected {
        let what = format!("the order `{order}` must be {answer}, but the answer is: {end}");
        orders.unexpected.push(what);
    }
}

fn is_done(end: &OrderAnswer) -> bool {
    matches!(end, OrderAnswer::Known(OrderOutcome::Done(_)))
}
