//! Connections between clients, standbys and servers, and the messages on them.
//!
//! A connection has a channel in each direction. Messages that are sent while the link is blocked
//! arrive when it reopens. If the receiver has exited by then, the sender gets a reset, just as it
//! would from a real operating system.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, SystemId, Timeline};
use pg_replica_protocol::postgres::{TimelineOrigin, Upstream};
use tokio::sync::oneshot;

use super::control::Control;
use super::durable::{Directory, Record};
use super::operations::within;
use super::routed::RoutedRequest;
use super::server::{Core, Server};
use super::session::ClientInbox;
use crate::env::clock::true_now;
use crate::env::endpoint::Endpoint;
use crate::env::fabric::{Channel, Fabric, Port};
use crate::record::facts::{Row, UnacknowledgedRow};
use crate::streams::lock;

/// All servers of a simulated world by member, and the network between them. It does not keep
/// servers alive.
#[derive(Clone)]
pub struct Registry {
    fabric: Fabric,
    state: Arc<Mutex<RegistryState>>,
}

#[derive(Default)]
struct RegistryState {
    servers: BTreeMap<NodeId, Weak<Core>>,
    acknowledged: BTreeSet<Row>,
    connections: u64,
}

/// A reference to a connection. Both ends hold one.
pub(super) type Link = Arc<Connection>;

/// The two channels of a connection, and its ends.
pub(super) struct Connection {
    /// Unique in a simulated world.
    pub(super) number: u64,
    pub(super) server: NodeId,
    from: Endpoint,
    port: Port,
    peer: Peer,
    registry: Registry,
    forward: Channel,
    back: Channel,
}

/// The end that opened a connection.
pub(super) enum Peer {
    Client(Arc<ClientInbox>),
    /// The WAL receiver of a standby.
    Standby(NodeId),
}

/// A message to the process of a server.
pub(super) enum Input {
    /// A command of the node on the same host.
    Control(Control),
    /// A client opens a session.
    Connect(Link),
    /// A client sends a request in its session.
    ClientRequest(Link, u64, ClientRequest),
    /// A client has closed its session.
    Closed(Link),
    /// A standby asks for streaming replication.
    Attach(Link, StreamingRequest),
    /// A standby has flushed the WAL up to here.
    Confirm(Link, Lsn),
    /// The WAL receiver of a standby has ended.
    ReceiverGone(Link),
    ReplicationMessage(Link, ReplicationMessage),
    /// A request for a copy of the data directory.
    Copy(CopyRequest),
    /// One round trip of the handshake before streaming.
    Handshake(HandshakeReply),
}

pub(super) enum ClientRequest {
    /// Insert a row and commit.
    Write(Row),
    Read,
    /// What the extension does for a router.
    Routed(RoutedRequest),
}

pub(super) enum ClientResponse {
    Opened {
        primary: bool,
    },
    /// The session was refused, or has ended.
    Closed(String),
    /// The commit is acknowledged. `found` is the row that the table held before.
    Committed {
        found: Option<Row>,
    },
    /// The statement failed and has no effect.
    Refused(String),
    /// To a routed request: what the extension reports, by name.
    Reports(Vec<(&'static str, String)>),
    /// The result of a read.
    VisibleRows {
        rows: u64,
        upto: Lsn,
        primary: bool,
    },
}

/// A standby's request for streaming replication.
pub(super) struct StreamingRequest {
    pub(super) standby: NodeId,
    /// It comes from a copy of that member's host. Only the checks may look at this.
    pub(super) is_copy: bool,
    pub(super) epoch: Epoch,
    pub(super) system_id: SystemId,
    pub(super) timeline: Timeline,
    pub(super) start: Lsn,
    /// `wal_sender_timeout`.
    pub(super) timeout: Duration,
}

/// A message from an upstream to a standby.
#[derive(Clone)]
pub(super) enum ReplicationMessage {
    /// Streaming begins. Contains the timeline history of the upstream.
    Accepted(Vec<TimelineOrigin>, Lsn),
    /// Streaming is refused; with `permanent`, every later attempt will be refused too.
    Refused {
        why: String,
        permanent: bool,
    },
    Wal(Arc<[Record]>),
    /// The upstream is alive and has nothing to send. With `reply` it asks for a confirmation.
    /// A real standby learns `is_read_only` on a separate connection.
    Keepalive {
        reply: bool,
        is_read_only: bool,
    },
    /// The walsender has ended.
    Reset,
}

/// A request for a copy of everything that a server has on its disk.
pub(super) struct CopyRequest {
    pub(super) primary_only: bool,
    pub(super) reply: CopyReply,
}

type HandshakeReply = Box<dyn FnOnce(Result<(), String>) + Send>;
type CopyReply = Box<dyn FnOnce(Result<Directory, String>) + Send>;

/// The member and port to which a standby connects.
pub(super) fn route_to(upstream: &Upstream) -> (NodeId, Port) {
    (upstream.node, if upstream.is_forwarded { Port::Node } else { Port::Postgres })
}

impl Registry {
    /// A registry without servers.
    #[must_use]
    pub fn new(fabric: Fabric) -> Self {
        Self { fabric, state: Arc::default() }
    }

    /// The server of `node`, if it exists.
    #[must_use]
    pub fn server(&self, node: NodeId) -> Option<Server> {
        let state = lock(&self.state);
        state.servers.get(&node)?.upgrade().map(Server::from_core)
    }

    pub(super) fn register(&self, node: NodeId, core: &Arc<Core>) {
        let mut state = lock(&self.state);
        state.servers.insert(node, Arc::downgrade(core));
    }

    /// Records that a client got an acknowledgment for `row`.
    pub(super) fn acknowledge(&self, row: Row) {
        let mut state = lock(&self.state);
        state.acknowledged.insert(row);
    }

    /// Removes the rows whose commits were acknowledged.
    pub(super) fn retain_unacknowledged(&self, rows: &mut Vec<UnacknowledgedRow>) {
        let state = lock(&self.state);
        rows.retain(|entry| !state.acknowledged.contains(&entry.row));
    }

    /// Opens a connection from `from` to the server of `node`. With [`Port::Node`], the nodes on
    /// both hosts forward it.
    pub(super) fn link(&self, from: Endpoint, node: NodeId, port: Port, peer: Peer) -> Link {
        let number = {
            let mut state = lock(&self.state);
            state.connections += 1;
            state.connections
        };
        let [forward, back] = self.channels(from, node, port);
        Arc::new(Connection {
            number,
            server: node,
            from,
            port,
            peer,
            registry: self.clone(),
            forward,
            back,
        })
    }

    fn channels(&self, from: Endpoint, node: NodeId, port: Port) -> [Channel; 2] {
        self.fabric.connect(from, Endpoint::Host(node), port)
    }

    fn is_refused(&self, from: Endpoint, node: NodeId, port: Port) -> bool {
        let forwards = |host| self.server(host).is_some_and(|it| it.core().has_working_node());
        let is_forwarded = matches!(from, Endpoint::Host(own) if forwards(own) && forwards(node));
        self.fabric.refuses(from, Endpoint::Host(node), port)
            || (port == Port::Node && !is_forwarded)
    }

    /// Requests a copy of everything that the server of `node` has on its disk.
    pub(super) fn copy(
        &self,
        from: Endpoint,
        (node, port): (NodeId, Port),
        primary_only: bool,
    ) -> oneshot::Receiver<Result<Directory, String>> {
        let (send, receive) = oneshot::channel();
        let [forward, back] = self.channels(from, node, port);
        let registry = self.clone();
        let reply: CopyReply = Box::new(move |result| {
            back.send(move || {
                // The caller may have stopped waiting.
                let _ = send.send(result);
            });
        });
        forward.send(move || {
            registry.deliver_request(
                from,
                node,
                port,
                Input::Copy(CopyRequest { primary_only, reply }),
            );
        });
        receive
    }

    /// Performs a handshake with the server of `node`: this many round trips on one connection.
    pub(super) async fn handshake(
        &self,
        from: Endpoint,
        (node, port): (NodeId, Port),
        round_trips: u32,
        each: Duration,
    ) -> Result<(), String> {
        let [forward, back] = self.channels(from, node, port);
        for _ in 0..round_trips {
            let (send, receive) = oneshot::channel();
            let (registry, back) = (self.clone(), back.clone());
            let reply: HandshakeReply = Box::new(move |answer| {
                back.send(move || {
                    // The caller may have stopped waiting.
                    let _ = send.send(answer);
                });
            });
            forward
                .send(move || registry.deliver_request(from, node, port, Input::Handshake(reply)));
            match within(each, receive).await {
                Some(Ok(answer)) => answer?,
                Some(Err(_)) => return Err("the connection broke".to_owned()),
                None => return Err(format!("{node} does not answer")),
            }
        }
        Ok(())
    }

    /// Delivers what the opener of a connection has sent, unless a firewall refuses it.
    fn deliver_request(&self, from: Endpoint, node: NodeId, port: Port, input: Input) {
        if self.is_refused(from, node, port) {
            return input.refuse();
        }
        let is_login = input.needs_postmaster() && port == Port::Postgres;
        if is_login
            && from != Endpoint::Host(node)
            && let Some(server) = self.server(node)
            && let Some(run) = &mut server.core().state().running
        {
            run.port_heard_at = true_now();
        }
        self.deliver(node, input);
    }

    /// Delivers `input` to the process of `node`. If that process does not run, the sender's
    /// connection is refused.
    fn deliver(&self, node: NodeId, input: Input) {
        let refused = match self.server(node) {
            Some(server) => server.core().enqueue(input),
            None => Some(input),
        };
        if let Some(input) = refused {
            input.refuse();
        }
    }
}

impl Connection {
    pub(super) fn send_to_server(self: &Arc<Self>, input: Input) {
        let registry = self.registry.clone();
        let server = self.server;
        let from = self.from;
        let port = self.port;
        self.forward.send(move || registry.deliver_request(from, server, port, input));
    }

    pub(super) fn send_to_standby(self: &Arc<Self>, message: ReplicationMessage) {
        self.send_bytes_to_standby(0, message);
    }

    /// Sends one message with `bytes` of WAL.
    pub(super) fn send_wal(self: &Arc<Self>, bytes: u64, records: &[Record]) {
        self.send_bytes_to_standby(bytes, ReplicationMessage::Wal(records.into()));
    }

    fn send_bytes_to_standby(self: &Arc<Self>, bytes: u64, message: ReplicationMessage) {
        let Peer::Standby(standby) = self.peer else { return };
        let link = self.clone();
        self.back.send_bytes(bytes, move || {
            let is_broken = link.port == Port::Node && link.is_refused();
            let message = if is_broken { ReplicationMessage::Reset } else { message };
            link.registry.clone().deliver(standby, Input::ReplicationMessage(link, message));
        });
    }

    pub(super) fn send_to_client(self: &Arc<Self>, request: u64, answer: ClientResponse) {
        let Peer::Client(end) = &self.peer else { return };
        let end = end.clone();
        self.back.send(move || end.receive(request, answer));
    }

    /// Whether the link is open in both directions.
    pub(super) fn is_open(&self) -> bool {
        self.forward.delivers() && self.back.delivers() && !self.is_refused()
    }

    fn is_refused(&self) -> bool {
        self.registry.is_refused(self.from, self.server, self.port)
    }

    /// Whether it is a working connection to the PostgreSQL port, rather than through the node.
    pub(super) fn reaches_postgres_port(&self) -> bool {
        self.port == Port::Postgres && self.is_open()
    }

    /// Whether the connection came through the PostgreSQL port from another host.
    pub(super) fn is_remote(&self) -> bool {
        self.from != Endpoint::Host(self.server)
    }
}

impl Input {
    /// Whether it is a new connection, or a command that takes a signal or a new session.
    pub(super) fn needs_postmaster(&self) -> bool {
        match self {
            Self::Control(control) => !matches!(control, Control::ExtendLease(..)),
            Self::Connect(_) | Self::Attach(..) | Self::Copy(_) | Self::Handshake(_) => true,
            Self::ClientRequest(..)
            | Self::Closed(_)
            | Self::Confirm(..)
            | Self::ReceiverGone(_)
            | Self::ReplicationMessage(..) => false,
        }
    }

    /// Refuses the sender, in place of a process or a connection that does not exist.
    pub(super) fn refuse(self) {
        let refused = || "connection refused".to_owned();
        match self {
            // The sender of a dropped command sees its connection break.
            Self::Control(_) | Self::Closed(_) | Self::ReceiverGone(_) => {}
            Self::Connect(link) => link.send_to_client(0, ClientResponse::Closed(refused())),
            Self::ClientRequest(link, request, _) => {
                link.send_to_client(request, ClientResponse::Closed(refused()))
            }
            Self::Attach(link, _) => {
                link.send_to_standby(ReplicationMessage::Refused {
                    why: refused(),
                    permanent: false,
                });
            }
            Self::Confirm(link, _) => link.send_to_standby(ReplicationMessage::Reset),
            Self::ReplicationMessage(
                _,
                ReplicationMessage::Reset | ReplicationMessage::Refused { .. },
            ) => {}
            Self::ReplicationMessage(
                link,
                ReplicationMessage::Accepted(..)
                | ReplicationMessage::Wal(_)
                | ReplicationMessage::Keepalive { .. },
            ) => link.clone().send_to_server(Self::ReceiverGone(link)),
            Self::Copy(request) => (request.reply)(Err(refused())),
            Self::Handshake(reply) => reply(Err(refused())),
        }
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Registry")
    }
}
