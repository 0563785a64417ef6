//! The simulated network, with faults for each link and direction.
//!
//! A single task delivers all packets in time order, breaking ties by send order. A datagram is
//! dropped if the link is blocked at either the send time or the arrival time. A [`Channel`] models
//! one direction of a TCP connection, so its data is held until the link reopens. Payloads are
//! opaque to the network, because each delivery is just a closure that enqueues something.

mod channel;
mod deliveries;
mod link;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::env::clock::true_now;
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::streams::{Concern, Stream, Streams, lock};

pub use channel::Channel;
pub use link::{FirewallRule, LinkFault, Port};

use deliveries::{Delivery, DeliveryQueue};
use link::{Link, Route};

/// How long a packet takes from a host to itself.
const LOOPBACK: Duration = Duration::from_micros(20);

/// Tells whether a network is still in memory after its run has ended, which would be a leak.
#[derive(Clone, Debug, Default)]
pub struct LeakCheck(Weak<Inner>);

impl LeakCheck {
    /// Whether something still holds the network.
    #[must_use]
    pub fn has_leaked(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// The network. Its clones are the same network.
#[derive(Clone)]
pub struct Fabric(Arc<Inner>);

struct Inner {
    deliveries: DeliveryQueue,
    stream: Stream,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    links: BTreeMap<(Endpoint, Endpoint), link::Link>,
}

impl Fabric {
    /// A network without faults. Its delivery task runs on the supervisor's madsim node, so that
    /// faults of simulated hosts do not affect it.
    #[must_use]
    pub fn new(streams: &Streams) -> Self {
        let fabric = Self(Arc::new(Inner {
            deliveries: DeliveryQueue::default(),
            stream: streams.stream(Concern::Network),
            state: Mutex::default(),
        }));
        let weak = Arc::downgrade(&fabric.0);
        drop(engine::spawn(deliveries::run(weak)));
        fabric
    }

    /// Sends a datagram. It is delivered once, twice or never, and may overtake others. Without a
    /// port it is lost if the link is blocked for either port.
    pub fn send(
        &self,
        from: Endpoint,
        to: Endpoint,
        port: impl Into<Option<Port>>,
        deliver: impl FnMut() + Send + 'static,
    ) {
        self.send_on(Route::request(from, to, port.into()), Box::new(deliver));
    }

    /// Sends a datagram in response to one that `to` has sent.
    pub fn reply(
        &self,
        from: Endpoint,
        to: Endpoint,
        port: Port,
        deliver: impl FnMut() + Send + 'static,
    ) {
        self.send_on(Route::reply(from, to, Some(port)), Box::new(deliver));
    }

    fn send_on(&self, route: Route, mut deliver: Box<dyn FnMut() + Send>) {
        let now = true_now();
        if route.is_local() {
            self.0.deliveries.add(now + LOOPBACK, Delivery::Datagram { route, deliver });
            return;
        }
        let fault = self.fault(route);
        let stream = &self.0.stream;
        let lost = stream.chance(fault.loss);
        let twice = stream.chance(fault.duplicate);
        let first = now + draw_latency(stream, &fault);
        let second = now + draw_latency(stream, &fault);
        if lost || self.blocks(route) {
            return;
        }
        if twice {
            let shared = Arc::new(Mutex::new(deliver));
            let other = shared.clone();
            deliver = Box::new(move || lock(&shared)());
            let again: Box<dyn FnMut() + Send> = Box::new(move || lock(&other)());
            self.0.deliveries.add(second, Delivery::Datagram { route, deliver: again });
        }
        self.0.deliveries.add(first, Delivery::Datagram { route, deliver });
    }

    /// Opens a connection. Returns the channel from `from`, and the channel back to it.
    #[must_use]
    pub fn connect(&self, from: Endpoint, to: Endpoint, port: Port) -> [Channel; 2] {
        let routes = [Route::request(from, to, Some(port)), Route::reply(to, from, Some(port))];
        routes.map(|route| Channel::new(self.clone(), route))
    }

    /// Blocks the link in this direction, for one port or, with `None`, for both. Blocks are
    /// counted: the link is open when every block has ended.
    pub fn block(&self, from: Endpoint, to: Endpoint, port: impl Into<Option<Port>>) {
        let port = port.into();
        self.set_blocks([Route::request(from, to, port), Route::reply(from, to, port)], true);
    }

    /// Ends one block; does nothing if there is none.
    pub fn unblock(&self, from: Endpoint, to: Endpoint, port: impl Into<Option<Port>>) {
        let port = port.into();
        self.set_blocks([Route::request(from, to, port), Route::reply(from, to, port)], false);
    }

    /// Adds or removes a firewall rule. It also applies to the connections that exist already.
    pub fn set_firewall(&self, rule: FirewallRule, on: bool) {
        let FirewallRule { from, to, port, refuses } = rule;
        if refuses {
            lock(&self.0.state).links.entry((from, to)).or_default().set_refusal(port, on);
        } else {
            self.set_blocks([Route::request(from, to, port), Route::reply(to, from, port)], on);
        }
    }

    /// From now on, the existing connections deliver nothing in this direction. Neither end is
    /// notified, and new connections work.
    pub fn forget_connections(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        let now = true_now();
        lock(&self.0.state).links.entry((from, to)).or_default().forget_connections(port, now);
    }

    /// Whether the packets that `from` sends to this port of `to` are dropped; with `None`, to any
    /// port.
    #[must_use]
    pub fn is_blocked(&self, from: Endpoint, to: Endpoint, port: impl Into<Option<Port>>) -> bool {
        self.blocks(Route::request(from, to, port.into()))
    }

    /// Whether a firewall refuses the connections from `from` to this port. The network still
    /// delivers their packets, and the receiving side has to respond in the firewall's place.
    #[must_use]
    pub fn refuses(&self, from: Endpoint, to: Endpoint, port: Port) -> bool {
        lock(&self.0.state).links.get(&(from, to)).is_some_and(|link| link.refuses(port))
    }

    /// Whether a connection from `from` to this port of `to` would work in both directions.
    #[must_use]
    pub fn connects(&self, from: Endpoint, to: Endpoint, port: Port) -> bool {
        !self.is_blocked(from, to, port)
            && !self.blocks(Route::reply(to, from, Some(port)))
            && !self.refuses(from, to, port)
    }

    fn blocks(&self, route: Route) -> bool {
        let state = lock(&self.0.state);
        let link = state.links.get(&(route.from, route.to));
        !route.is_local() && link.is_some_and(|link| link.is_blocked(route))
    }

    fn set_blocks(&self, routes: [Route; 2], on: bool) {
        let now = true_now();
        let mut resumed = Vec::new();
        for route in routes {
            let mut state = lock(&self.0.state);
            let link = state.links.entry((route.from, route.to)).or_default();
            if on {
                link.block(route, now);
            } else {
                resumed.extend(link.unblock(route, now));
            }
        }
        self.mirror(routes[0].from, routes[0].to);
        self.resume(resumed);
    }

    /// Sets the fault of the link in this direction. It replaces the previous one.
    pub fn set_link(&self, from: Endpoint, to: Endpoint, fault: LinkFault) {
        lock(&self.0.state).links.entry((from, to)).or_default().fault = fault;
        engine::set_latency(from, to, fault);
    }

    /// Removes the fault that `set_link` set. Blocks stay.
    pub fn clear_link(&self, from: Endpoint, to: Endpoint) {
        self.set_link(from, to, LinkFault::default());
    }

    /// Ends all blocks and all faults.
    pub fn heal_all(&self) {
        let now = true_now();
        let mut resumed = Vec::new();
        let links: Vec<(Endpoint, Endpoint)> = lock(&self.0.state).links.keys().copied().collect();
        for (from, to) in links {
            self.clear_link(from, to);
            if let Some(link) = lock(&self.0.state).links.get_mut(&(from, to)) {
                resumed.append(&mut link.open(now));
            }
            self.mirror(from, to);
        }
        self.resume(resumed);
    }

    /// In the turmoil world, nodes do not use this network. Their connections get the same blocks.
    fn mirror(&self, from: Endpoint, to: Endpoint) {
        engine::set_blocked(from, to, self.is_blocked(from, to, Port::Node));
    }

    /// To check after the run that the network was dropped.
    #[must_use]
    pub fn leak_check(&self) -> LeakCheck {
        LeakCheck(Arc::downgrade(&self.0))
    }

    /// Ends the network and drops everything on its way. Deliveries may hold the network itself, so
    /// a run that ends without this call leaks memory.
    pub fn shut_down(&self) {
        self.0.deliveries.shut_down();
        let links = std::mem::take(&mut lock(&self.0.state).links);
        for (channel, _) in links.values().flat_map(Link::waiting) {
            channel::close(channel);
        }
    }

    fn fault(&self, route: Route) -> LinkFault {
        let state = lock(&self.0.state);
        state.links.get(&(route.from, route.to)).map_or_else(LinkFault::default, |link| link.fault)
    }

    /// Draws how long a segment of a channel takes, and how much its retransmissions add. A lost
    /// segment is sent again, which only delays it.
    fn draw_segment_latency(&self, route: Route) -> (Duration, Duration) {
        if route.is_local() {
            return (LOOPBACK, Duration::ZERO);
        }
        let fault = self.fault(route);
        let latency = draw_latency(&self.0.stream, &fault);
        let mut retries = Duration::ZERO;
        let mut retry = link::RETRY_FIRST;
        // Bounded, so that a link that loses every packet delays a segment by a minute and not
        // forever.
        for _ in 0..link::RETRIES_MAX {
            if !self.0.stream.chance(fault.loss) {
                break;
            }
            retries += retry;
            retry = (retry * 2).min(link::RETRY_LONGEST);
        }
        (latency, retries)
    }

    fn resume(&self, channels: Vec<(channel::ChannelRef, Duration)>) {
        for (channel, at) in channels {
            channel::resume(&self.0.deliveries, &channel, at);
        }
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Inner")
    }
}

impl fmt::Debug for Fabric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fabric")
    }
}

/// Draws how long a packet takes.
fn draw_latency(stream: &Stream, fault: &LinkFault) -> Duration {
    const TYPICAL: Duration = Duration::from_micros(500);
    const WORST: Duration = Duration::from_millis(25);
    let base = stream.long_tail(TYPICAL, WORST);
    base + fault.extra + stream.between(Duration::ZERO, fault.jitter)
}
