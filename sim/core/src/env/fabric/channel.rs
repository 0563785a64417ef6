//! One direction of a TCP connection. Delivery is ordered and lossless, and stalls while the link
//! is blocked.
//!
//! TCP acknowledgments are not modeled, so a channel delivers even if the opposite direction is
//! blocked. As with TCP, callers need their own timeouts to detect an unresponsive peer.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::env::clock::true_now;
use crate::streams::lock;

use super::Fabric;
use super::deliveries::{Delivery, DeliveryQueue};
use super::link::{RETRY_FIRST, Route};

/// One direction of a TCP connection. Its clones are the same channel.
#[derive(Clone)]
pub struct Channel {
    fabric: Fabric,
    channel: ChannelRef,
}

/// How the network refers to a channel.
pub(super) type ChannelRef = Arc<Mutex<ChannelState>>;

pub(super) struct ChannelState {
    route: Route,
    opened_at: Duration,
    segments: VecDeque<Segment>,
    /// Whether the delivery queue or the blocked link will process this channel again.
    scheduled: bool,
    /// Nothing may arrive before this time: the previous arrival, or the next retransmission.
    not_before: Duration,
    /// When a link with limited bandwidth has transmitted all segments sent so far.
    transmitted_at: Duration,
    closed: bool,
}

struct Segment {
    arrives_at: Duration,
    /// When a retransmission gets through, if the link keeps losing packets until then.
    retransmitted_at: Duration,
    deliver: Box<dyn FnOnce() + Send>,
}

impl Segment {
    /// When the segment may arrive. Its retransmissions stop being lost once the link has healed.
    fn next_attempt(&self, is_lossy: bool) -> Duration {
        if !is_lossy {
            return self.arrives_at;
        }
        self.arrives_at.max(self.retransmitted_at.min(true_now() + RETRY_FIRST))
    }
}

impl Channel {
    pub(super) fn new(fabric: Fabric, route: Route) -> Self {
        let state = ChannelState {
            route,
            opened_at: true_now(),
            segments: VecDeque::new(),
            scheduled: false,
            not_before: Duration::ZERO,
            transmitted_at: Duration::ZERO,
            closed: false,
        };
        Self { fabric, channel: Arc::new(Mutex::new(state)) }
    }

    /// Sends a segment whose size is negligible. It arrives once and after all earlier ones, unless
    /// the channel is closed before.
    pub fn send(&self, deliver: impl FnOnce() + Send + 'static) {
        self.send_bytes(0, deliver);
    }

    /// The same for a message that is large enough for the link's bandwidth to matter.
    pub fn send_bytes(&self, bytes: u64, deliver: impl FnOnce() + Send + 'static) {
        let route = lock(&self.channel).route;
        let (latency, retries) = self.fabric.draw_segment_latency(route);
        let transmission = self.fabric.fault(route).transmission_time(bytes);
        let mut state = lock(&self.channel);
        if state.closed {
            return;
        }
        state.transmitted_at = state.transmitted_at.max(true_now()) + transmission;
        let arrives_at = (state.transmitted_at + latency).max(state.not_before);
        let retransmitted_at = state.transmitted_at + latency + retries;
        state.not_before = arrives_at;
        let deliver = Box::new(deliver);
        state.segments.push_back(Segment { arrives_at, retransmitted_at, deliver });
        if !state.scheduled {
            state.scheduled = true;
            drop(state);
            self.fabric.0.deliveries.add(arrives_at, Delivery::Channel(self.channel.clone()));
        }
    }

    /// Drops the segments on their way, and all that are sent later.
    pub fn close(&self) {
        close(&self.channel);
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        lock(&self.channel).closed
    }

    /// Whether a segment that is sent now would get through to the other end.
    #[must_use]
    pub fn delivers(&self) -> bool {
        let (route, is_forgotten) = route_of(&self.fabric, &self.channel);
        !is_forgotten && !self.fabric.blocks(route)
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let route = lock(&self.channel).route;
        write!(f, "Channel({} -> {})", route.from, route.to)
    }
}

pub(super) fn close(channel: &ChannelRef) {
    let dropped = {
        let mut state = lock(channel);
        state.closed = true;
        std::mem::take(&mut state.segments)
    };
    drop(dropped);
}

/// The channel's route, and whether a firewall has forgotten its connection.
fn route_of(fabric: &Fabric, channel: &ChannelRef) -> (Route, bool) {
    let ChannelState { route, opened_at, .. } = *lock(channel);
    let state = lock(&fabric.0.state);
    let link = state.links.get(&(route.from, route.to));
    (route, link.is_some_and(|link| link.has_forgotten(route.port, opened_at)))
}

/// Delivers the segments that are due. If the link is blocked, the channel waits at the link.
pub(super) fn deliver_due(fabric: &Fabric, channel: &ChannelRef) {
    let (route, is_forgotten) = route_of(fabric, channel);
    if is_forgotten {
        return close(channel);
    }
    if fabric.blocks(route) {
        let mut state = lock(&fabric.0.state);
        state.links.entry((route.from, route.to)).or_default().wait(channel.clone(), route);
        return;
    }
    let is_lossy = fabric.fault(route).loss > 0.0;
    loop {
        let mut state = lock(channel);
        let Some(arrives_at) = state.segments.front().map(|it| it.next_attempt(is_lossy)) else {
            state.scheduled = false;
            return;
        };
        if arrives_at > true_now() {
            drop(state);
            fabric.0.deliveries.add(arrives_at, Delivery::Channel(channel.clone()));
            return;
        }
        let due = state.segments.pop_front().expect("a segment was seen at the front");
        // Delivered without the lock, because the receiver may send on this channel or close it.
        drop(state);
        (due.deliver)();
    }
}

/// The link is open again: all waiting segments arrive with the retransmission at `at`.
pub(super) fn resume(deliveries: &DeliveryQueue, channel: &ChannelRef, at: Duration) {
    {
        let mut state = lock(channel);
        for segment in &mut state.segments {
            segment.arrives_at = segment.arrives_at.max(at);
        }
        state.not_before = state.not_before.max(at);
    }
    deliveries.add(at, Delivery::Channel(channel.clone()));
}
