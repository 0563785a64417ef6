//! Simulated TCP connections, which carry the production transport and HTTP API in the sockets
//! world.
//!
//! A connection consists of two [`Channel`]s, so packet loss and blocked links only delay data.
//! Failures behave as in real TCP: an exiting process closes its connections, a crashed host goes
//! silent, a restarted host resets unknown connections, and a frozen host receives nothing until it
//! resumes.

mod connection;
mod dns;
#[cfg(test)]
mod tests;
mod turmoil_tcp;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Poll, Waker};
use std::{fmt, io};

use pg_replica_node::sockets::{IpAddr, Sockets};
use pg_replica_protocol::ids::NodeId;
use tokio::sync::oneshot;

use crate::env::endpoint::Endpoint;
use crate::env::fabric::{Channel, Fabric, Port};
use crate::env::rt::SimRt;
use crate::scenario::SocketFlaw;
use crate::streams::{Stream, lock};

use connection::Connection;
pub use connection::SimStream;
pub use dns::Resolver;
pub use turmoil_tcp::{TurmoilStream, TurmoilTcp};

/// How many connections wait to be accepted. Packets that would open more are lost.
const BACKLOG: usize = 128;
/// How many of 1000 segments are cut short while `SocketFlaw::CutFrames` is on.
const CUTS_PER_MILLE: u64 = 30;

/// The name of every simulated cluster.
pub const CLUSTER: &str = "simulated";
/// The highest number of a member that has a certificate; the lowest is 1.
pub const MEMBERS_MAX: u64 = 20;

/// The two ports of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// Requests between members.
    Peers,
    Http,
}

impl Service {
    /// The default port number.
    #[must_use]
    pub fn port(self) -> u16 {
        match self {
            Self::Peers => 7400,
            Self::Http => 8008,
        }
    }
}

/// The TCP connections of all hosts. Its clones are the same.
#[derive(Clone)]
pub struct SimTcp(Arc<Inner>);

struct Inner {
    fabric: Fabric,
    stream: Stream,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    down: bool,
    listening: BTreeMap<(Endpoint, Service), Arc<Backlog>>,
    connections: BTreeMap<Endpoint, Vec<Weak<Connection>>>,
    /// Packets for frozen hosts, which receive them when they continue.
    frozen: BTreeMap<Endpoint, Vec<Box<dyn FnOnce() + Send>>>,
    flaws: BTreeSet<(Endpoint, SocketFlaw)>,
}

#[derive(Default)]
struct Backlog(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    streams: VecDeque<SimStream>,
    acceptor: Option<Waker>,
}

/// A listening port. Dropping it ends listening.
pub struct SimListener {
    tcp: SimTcp,
    at: (Endpoint, Service),
    backlog: Arc<Backlog>,
}

/// TCP as one host uses it.
#[derive(Clone)]
pub struct SimSockets {
    tcp: SimTcp,
    place: Endpoint,
    resolver: Resolver,
}

impl SimTcp {
    /// TCP over `fabric`. `stream` decides what the faults leave open.
    #[must_use]
    pub fn new(fabric: Fabric, stream: Stream) -> Self {
        Self(Arc::new(Inner { fabric, stream, state: Mutex::default() }))
    }

    #[must_use]
    pub fn at(&self, place: Endpoint) -> SimSockets {
        SimSockets { tcp: self.clone(), place, resolver: Resolver::default() }
    }

    /// Whether DNS lookups fail on this host. The clients' hosts share the members' DNS server, so
    /// they are affected by every outage.
    #[must_use]
    pub fn has_dns_outage(&self, place: Endpoint) -> bool {
        let is_client = matches!(place, Endpoint::Client(_));
        let state = lock(&self.0.state);
        let mut flaws = state.flaws.iter();
        flaws.any(|(at, flaw)| *flaw == SocketFlaw::DnsOutage && (is_client || *at == place))
    }

    /// Listens on a port. A previous listener stops receiving connections.
    #[must_use]
    pub fn listen(&self, node: NodeId, service: Service) -> SimListener {
        let at = (Endpoint::Host(node), service);
        let backlog = Arc::<Backlog>::default();
        let before = lock(&self.0.state).listening.insert(at, backlog.clone());
        drop(before);
        SimListener { tcp: self.clone(), at, backlog }
    }

    /// A host crashed and forgets its connections.
    pub fn host_crashed(&self, node: NodeId) {
        let place = Endpoint::Host(node);
        let (frozen, lost) = {
            let mut state = lock(&self.0.state);
            // A crashed host is not frozen with packets waiting for it.
            let frozen = state.frozen.get_mut(&place).map(std::mem::take);
            (frozen, state.connections.remove(&place))
        };
        drop(frozen);
        for connection in lost.into_iter().flatten().filter_map(|weak| weak.upgrade()) {
            connection.host_crashed(place);
        }
    }

    /// Freezes a host: packets for it wait.
    pub fn freeze(&self, node: NodeId) {
        lock(&self.0.state).frozen.entry(Endpoint::Host(node)).or_default();
    }

    /// Ends the freeze, and delivers the packets that waited.
    pub fn thaw(&self, node: NodeId) {
        let waited = lock(&self.0.state).frozen.remove(&Endpoint::Host(node));
        waited.into_iter().flatten().for_each(|deliver| deliver());
    }

    /// Switches a fault of a host's connections on or off.
    pub fn set_flaw(&self, node: NodeId, flaw: SocketFlaw, on: bool) {
        let place = Endpoint::Host(node);
        if on {
            lock(&self.0.state).flaws.insert((place, flaw));
        } else {
            lock(&self.0.state).flaws.remove(&(place, flaw));
        }
    }

    #[must_use]
    pub fn has_flaw(&self, node: NodeId, flaw: SocketFlaw) -> bool {
        lock(&self.0.state).flaws.contains(&(Endpoint::Host(node), flaw))
    }

    /// Ends all faults.
    pub fn heal(&self) {
        lock(&self.0.state).flaws.clear();
    }

    /// Ends the run: drops all connections and packets, and sends nothing more.
    pub fn shut_down(&self) {
        let state = {
            let mut state = lock(&self.0.state);
            std::mem::replace(&mut *state, State { down: true, ..State::default() })
        };
        drop(state);
    }

    fn is_shut_down(&self) -> bool {
        lock(&self.0.state).down
    }

    fn channels(&self, from: Endpoint, to: Endpoint) -> [Channel; 2] {
        self.0.fabric.connect(from, to, Port::Node)
    }

    fn is_refused(&self, from: Endpoint, to: Endpoint) -> bool {
        self.0.fabric.refuses(from, to, Port::Node)
    }

    fn register(&self, place: Endpoint, connection: &Arc<Connection>) {
        let mut state = lock(&self.0.state);
        let known = state.connections.entry(place).or_default();
        if known.len() == known.capacity() {
            known.retain(|weak| weak.strong_count() > 0);
        }
        known.push(Arc::downgrade(connection));
    }

    /// Calls `deliver` now, or when the frozen host at `place` continues.
    fn when_running(&self, place: Endpoint, deliver: impl FnOnce() + Send + 'static) {
        if let Some(waiting) = lock(&self.0.state).frozen.get_mut(&place) {
            waiting.push(Box::new(deliver));
            return;
        }
        deliver();
    }

    fn is_slow_reader(&self, place: Endpoint) -> bool {
        let state = lock(&self.0.state);
        state.flaws.contains(&(place, SocketFlaw::SlowReaders))
    }

    /// How many bytes of this segment arrive, if the fault cuts it and breaks the connection.
    fn draw_cut(&self, places: [Endpoint; 2], length: usize) -> Option<usize> {
        let state = lock(&self.0.state);
        let cuts = |place: &Endpoint| state.flaws.contains(&(*place, SocketFlaw::CutFrames));
        if !places.iter().any(cuts) || self.0.stream.below(1_000) >= CUTS_PER_MILLE {
            return None;
        }
        // Relative to the length, because the length of a signature varies by a byte between runs.
        let parts = usize::try_from(self.0.stream.below(1_000)).unwrap_or_default();
        Some(length * parts / 1_000)
    }

    /// A packet that opens a connection has arrived at its host.
    fn receive_connect(
        &self,
        at: (Endpoint, Service),
        stream: SimStream,
        reply: oneshot::Sender<io::Result<()>>,
    ) {
        let backlog = lock(&self.0.state).listening.get(&at).cloned();
        let connection = stream.connection().clone();
        let answer = match backlog.filter(|_| !self.is_refused(connection.place(0), at.0)) {
            None => Err(io::ErrorKind::ConnectionRefused.into()),
            Some(backlog) => {
                let mut waiting = lock(&backlog.0);
                if waiting.streams.len() >= BACKLOG {
                    // The packet is lost; the caller gets no answer.
                    return;
                }
                waiting.streams.push_back(stream);
                if let Some(acceptor) = waiting.acceptor.take() {
                    acceptor.wake();
                }
                Ok(())
            }
        };
        let called = connection.clone();
        connection.channel(1).send(move || {
            if reply.send(answer).is_err() {
                called.connect_abandoned();
            }
        });
    }
}

impl Sockets for SimSockets {
    type Rt = SimRt;
    type Stream = SimStream;
    type Listener = SimListener;

    async fn connect(&self, address: &str) -> io::Result<SimStream> {
        let (node, service) = parse_address(address)?;
        self.resolver.resolve(node, service.port(), self.tcp.has_dns_outage(self.place))?;
        let to = (Endpoint::Host(node), service);
        let (own, other) = Connection::open(&self.tcp, self.place, to.0);
        let (reply, connected) = oneshot::channel();
        let tcp = self.tcp.clone();
        own.connection().channel(0).send(move || {
            let then = tcp.clone();
            tcp.when_running(to.0, move || then.receive_connect(to, other, reply));
        });
        let mut pending_connect = PendingConnect(Some(own));
        match connected.await {
            Ok(answer) => {
                let own = pending_connect.0.take().expect("it was put there above");
                answer.map(|()| own)
            }
            // The packet or its answer was lost.
            Err(_) => std::future::pending().await,
        }
    }

    async fn accept(listener: &SimListener) -> io::Result<(SimStream, IpAddr)> {
        use pg_replica_node::sockets::Socket;
        let stream = poll_fn(|context| {
            let mut waiting = lock(&listener.backlog.0);
            if let Some(stream) = waiting.streams.pop_front() {
                return Poll::Ready(stream);
            }
            waiting.acceptor = Some(context.waker().clone());
            Poll::Pending
        });
        let stream = stream.await;
        let from = stream.peer_address()?;
        Ok((stream, from))
    }
}

/// An attempt to connect. Dropping it stops retransmissions of its first packet.
struct PendingConnect(Option<SimStream>);

impl Drop for PendingConnect {
    fn drop(&mut self) {
        if let Some(own) = &self.0 {
            own.connection().channel(0).close();
        }
    }
}

/// The address of a member's port.
#[must_use]
pub fn address(node: NodeId, service: Service) -> String {
    match service {
        Service::Peers => node.to_string(),
        Service::Http => format!("{node}:pages"),
    }
}

fn parse_address(address: &str) -> io::Result<(NodeId, Service)> {
    let (host, service) = match address.strip_suffix(":pages") {
        Some(host) => (host, Service::Http),
        None => (address, Service::Peers),
    };
    let unknown = |_| io::Error::new(io::ErrorKind::NotFound, "no member has this address");
    host.parse().map(|node| (node, service)).map_err(unknown)
}

impl Drop for SimListener {
    fn drop(&mut self) {
        let mut state = lock(&self.tcp.0.state);
        let own = |listening: &Arc<Backlog>| Arc::ptr_eq(listening, &self.backlog);
        if state.listening.get(&self.at).is_some_and(own) {
            state.listening.remove(&self.at);
        }
        drop(state);
        // Connections that were not accepted yet are closed.
        let waiting = std::mem::take(&mut lock(&self.backlog.0).streams);
        drop(waiting);
    }
}

impl fmt::Debug for SimTcp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wires")
    }
}

impl fmt::Debug for SimListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimListener({:?})", self.at)
    }
}

impl fmt::Debug for SimSockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimSockets({})", self.place)
    }
}
