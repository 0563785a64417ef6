//! The task that delivers all packets, and its queue.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::future::{Future as _, poll_fn};
use std::pin::Pin;
use std::sync::{Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;

use crate::env::clock::{TrueSleep, sleep_until_true, true_now};
use crate::streams::lock;

use super::channel::{self, ChannelRef};
use super::link::Route;
use super::{Fabric, Inner};

/// All packets on their way, and the task that waits for them.
#[derive(Default)]
pub(super) struct DeliveryQueue {
    queue: Mutex<QueueState>,
    waker: AtomicWaker,
}

pub(super) enum Delivery {
    /// A closure to call, unless the link is blocked by then.
    Datagram {
        /// The link and port.
        route: Route,
        deliver: Box<dyn FnMut() + Send>,
    },
    /// A channel whose oldest segment is due.
    Channel(ChannelRef),
}

#[derive(Default)]
struct QueueState {
    heap: BinaryHeap<Scheduled>,
    next_sequence: u64,
    /// The time for which the task has set its timer.
    timer: Option<Duration>,
    shut_down: bool,
}

struct Scheduled {
    at: Duration,
    sequence: u64,
    delivery: Delivery,
}

impl Delivery {
    /// Drops the delivery. Segments in a channel may hold the channel itself, so it has to be
    /// closed to free both.
    fn discard(self) {
        match self {
            Self::Datagram { .. } => {}
            Self::Channel(channel) => channel::close(&channel),
        }
    }
}

impl DeliveryQueue {
    /// Adds a delivery to the queue, and wakes the task if this is the first one due.
    pub(super) fn add(&self, at: Duration, delivery: Delivery) {
        let is_first = {
            let mut queue = lock(&self.queue);
            if queue.shut_down {
                drop(queue);
                delivery.discard();
                return;
            }
            let sequence = queue.next_sequence;
            queue.next_sequence += 1;
            queue.heap.push(Scheduled { at, sequence, delivery });
            queue.timer.is_none_or(|timer| at < timer)
        };
        if is_first {
            self.waker.wake();
        }
    }

    /// Drops all deliveries, and all that will be added later.
    pub(super) fn shut_down(&self) {
        let heap = {
            let mut queue = lock(&self.queue);
            queue.shut_down = true;
            std::mem::take(&mut queue.heap)
        };
        heap.into_iter().for_each(|scheduled| scheduled.delivery.discard());
        self.waker.wake();
    }

    fn is_shut_down(&self) -> bool {
        lock(&self.queue).shut_down
    }

    /// Takes a delivery that is due. Otherwise returns when the next one will be, if there is one.
    fn next(&self, now: Duration) -> Result<Delivery, Option<Duration>> {
        let mut queue = lock(&self.queue);
        match queue.heap.peek().map(|scheduled| scheduled.at) {
            Some(at) if at <= now => Ok(queue.heap.pop().expect("the heap is not empty").delivery),
            next => {
                queue.timer = next;
                Err(next)
            }
        }
    }
}

/// Delivers until the network is shut down or dropped.
pub(super) async fn run(fabric: Weak<Inner>) {
    let mut timer: Option<TrueSleep> = None;
    poll_fn(|context| run_until_idle(&fabric, &mut timer, context)).await;
}

fn run_until_idle(
    fabric: &Weak<Inner>,
    timer: &mut Option<TrueSleep>,
    context: &mut Context<'_>,
) -> Poll<()> {
    let Some(inner) = fabric.upgrade() else { return Poll::Ready(()) };
    let fabric = Fabric(inner);
    if fabric.0.deliveries.is_shut_down() {
        return Poll::Ready(());
    }
    fabric.0.deliveries.waker.register(context.waker());
    loop {
        let at = match fabric.0.deliveries.next(true_now()) {
            Ok(delivery) => {
                deliver_now(&fabric, delivery);
                continue;
            }
            Err(None) => {
                *timer = None;
                return Poll::Pending;
            }
            Err(Some(at)) => at,
        };
        if timer.as_ref().is_none_or(|timer| timer.deadline() != at) {
            *timer = Some(sleep_until_true(at));
        }
        let timer = timer.as_mut().expect("it was set above");
        if Pin::new(timer).poll(context).is_pending() {
            return Poll::Pending;
        }
    }
}

fn deliver_now(fabric: &Fabric, delivery: Delivery) {
    match delivery {
        Delivery::Datagram { route, mut deliver } => {
            if !fabric.blocks(route) {
                deliver();
            }
        }
        Delivery::Channel(channel) => channel::deliver_due(fabric, &channel),
    }
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    /// Reversed: the heap's top is the earliest.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}
