//! The network between members: JSON messages over TCP, with mutual TLS.
//!
//! A connection starts with a handshake. Both sides send their release, cluster, member number and
//! store ID. If something does not match, the server sends the reason and closes the connection.
//!
//! After the handshake, the client sends numbered requests. The responses carry the same numbers
//! and may come in any order. There is one connection per peer and `ConnectionKind`, so that a
//! large snapshot cannot delay a lease renewal. If a connection fails, the next request opens a new
//! one.
//!
//! A connection can also be a [`Tunnel`], which carries raw bytes after the handshake.

mod client;
mod frame;
mod heartbeat_window;
pub mod host_names;
mod server;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::BoxFuture;
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;
use pg_replica_protocol::control::Release;
use pg_replica_protocol::ids::{NodeId, StoreId};
use pg_replica_protocol::rules::Rules;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::{Notify, SetOnce, mpsc};
use tokio_rustls::TlsStream;

use crate::env::{Incoming, IsKnown, Network, NetworkError, Peer};
use crate::runtime::raft::{RaftCall, RaftRequest};
use crate::runtime::wire::{Request, Response};
use crate::sockets::{Sockets, Tcp};

use client::{Dialer, PeerConnection};
#[cfg(fuzzing)]
pub use frame::messages_in;
pub use tls::{Certificates, Pem, TlsError, client_config, client_config_for_any_member};
pub(crate) use tls::{names_in, verify_chain};

/// Capacity of the incoming request queue. When the queue is full, new requests are dropped, and
/// their callers time out.
const INBOX_MAX: usize = 1_024;
/// Timeout for the handshake on a new connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// A warning about a peer is repeated after this time if the problem persists.
const REPEAT_WARNING_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of distinct warnings per [`REPEAT_WARNING_AFTER`] interval. This prevents an
/// untrusted client from flooding the log.
const WARNINGS_MAX: usize = 64;

/// The identity that this member presents in handshakes.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The member ID, which must match the member's certificate.
    pub node: NodeId,
    /// The cluster name, which must be the same on both sides of a connection.
    pub cluster: String,
}

/// The first message in each direction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Handshake {
    /// The sender's release. All releases can connect to each other, and a future release may use
    /// this field to adapt to older peers.
    release: Release,
    cluster: String,
    /// The sender's member ID.
    from: NodeId,
    /// A client sends the store ID that it expects the server to have, or zero if unknown. A server
    /// sends its own store ID.
    store_id: StoreId,
    /// Whether the client is opening a [`Tunnel`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_tunnel: bool,
}

/// A connection between two members that carries raw bytes. Standbys use it for replication if they
/// cannot reach their upstream's PostgreSQL port.
pub type Tunnel<S = Tcp> = TlsStream<<S as Sockets>::Stream>;

/// Serves a tunnel from the member with this ID in its certificate.
pub type TunnelServer<S> =
    Box<dyn Fn(NodeId, Tunnel<S>) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

impl Identity {
    fn handshake(&self, store_id: StoreId) -> Handshake {
        Handshake {
            release: Release::THIS,
            cluster: self.cluster.clone(),
            from: self.node,
            store_id,
            is_tunnel: false,
        }
    }
}

/// Rate-limits warnings by suppressing recent duplicates.
#[derive(Debug)]
pub(crate) struct PeerWarnings<I>(Mutex<BTreeMap<String, I>>);

impl<I> Default for PeerWarnings<I> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<I: Instant> PeerWarnings<I> {
    /// Logs a warning about `peer`, unless the same one was logged recently.
    pub(crate) fn warn(&self, peer: &str, problem: &str) {
        let mut recent = self.0.lock();
        let line = format!("{peer}: {problem}");
        recent.retain(|_, at| at.elapsed() < REPEAT_WARNING_AFTER);
        if !recent.contains_key(&line) && recent.len() < WARNINGS_MAX {
            tracing::warn!("{line}");
            recent.insert(line, I::now());
        }
    }
}

/// The server's reply to a handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum HandshakeReply {
    /// The connection is accepted.
    Accepted(Handshake),
    /// The client expected a different store ID. Carries the server's actual ID.
    WrongStoreId(StoreId),
    /// The connection is refused, for this reason.
    Refused(String),
}

/// A request or response, together with the ID that correlates the two.
#[derive(Debug, Serialize, Deserialize)]
struct Envelope<T> {
    id: u64,
    body: T,
}

/// What a connection is used for. Each kind has its own connection, so slow messages delay only
/// messages of the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ConnectionKind {
    /// The small messages that a lease or a failover waits for. Pings keep this connection open.
    Urgent,
    /// Raft snapshots, which may be large.
    Snapshot,
    /// Everything else.
    Other,
}

impl ConnectionKind {
    fn of(request: &Request) -> Self {
        match request {
            Request::Stamped(_, request) => Self::of(request),
            Request::Raft(RaftRequest { call: RaftCall::Snapshot { .. }, .. }) => Self::Snapshot,
            Request::Raft(_)
            | Request::Heartbeat { .. }
            | Request::Ping
            | Request::ReportNow
            | Request::HasSent(_)
            | Request::RaftProgress => Self::Urgent,
            Request::Propose(_)
            | Request::Hello
            | Request::Addresses
            | Request::Reports
            | Request::ForceQuorum(_)
            | Request::Survey { .. }
            | Request::LastForcedQuorum { .. }
            | Request::MemberRequest(_) => Self::Other,
        }
    }
}

/// The open connections, keyed by member, address, expected store ID and kind.
type PeerConnections = BTreeMap<(String, ConnectionKind), Arc<PeerConnection>>;
type IncomingRequest = Incoming<Request, Response>;

struct NetworkState<S: Sockets> {
    sockets: S,
    identity: Identity,
    tls: Certificates,
    rules: Rules,
    connections: Mutex<PeerConnections>,
    arrivals: tokio::sync::Mutex<mpsc::Receiver<IncomingRequest>>,
    connection_lost: Arc<Notify>,
    store_id: SetOnce<StoreId>,
    is_known: Mutex<IsKnown>,
    tunnel_server: SetOnce<TunnelServer<S>>,
    warnings: PeerWarnings<<S::Rt as AsyncRuntime>::Instant>,
}

/// The TLS transport between members. Clones share the same listener and connections.
#[derive(Clone)]
pub struct OsNetwork<S: Sockets = Tcp>(Arc<NetworkState<S>>);

impl<S: Sockets> fmt::Debug for OsNetwork<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OsNetwork({})", self.0.identity.node)
    }
}

impl OsNetwork {
    /// Listens on `listen`. Needs a running Tokio runtime.
    pub async fn bind(
        identity: Identity,
        listen: SocketAddr,
        tls: Certificates,
    ) -> io::Result<Self> {
        Ok(Self::on(Tcp, TcpListener::bind(listen).await?, identity, tls, Rules::ALL_KEPT))
    }
}

impl<S: Sockets> OsNetwork<S> {
    /// Like [`OsNetwork::bind`], but uses the given transport and an existing listener.
    pub fn on(
        sockets: S,
        listener: S::Listener,
        identity: Identity,
        tls: Certificates,
        rules: Rules,
    ) -> Self {
        let (inbox, arrivals) = mpsc::channel(INBOX_MAX);
        let network = Self(Arc::new(NetworkState {
            sockets,
            identity,
            tls,
            rules,
            connections: Mutex::default(),
            arrivals: tokio::sync::Mutex::new(arrivals),
            connection_lost: Arc::default(),
            store_id: SetOnce::new(),
            is_known: Mutex::new(Box::new(|_| false)),
            tunnel_server: SetOnce::new(),
            warnings: PeerWarnings::default(),
        }));
        // The task ends when the last clone of the network is dropped.
        drop(S::Rt::spawn(server::listen(listener, Arc::downgrade(&network.0), inbox)));
        network
    }

    /// Waits until this member accepts connections from other members. The handshake includes the
    /// store ID, so connections are refused until the node has opened its Raft store.
    pub async fn wait_until_accepting(&self) {
        self.0.store_id.wait().await;
    }

    /// Starts accepting tunnels from members. Only the first call has any effect.
    pub fn serve_tunnels(&self, server: TunnelServer<S>) {
        let _ = self.0.tunnel_server.set(server);
    }

    /// Opens a tunnel to another member.
    pub async fn open_tunnel(&self, peer: &Peer) -> Result<Tunnel<S>, NetworkError> {
        self.dialer(peer).open_tunnel(&self.0.tls.now()).await
    }

    fn dialer(&self, peer: &Peer) -> Dialer<S> {
        Dialer {
            sockets: self.0.sockets.clone(),
            identity: self.0.identity.clone(),
            peer: peer.clone(),
            warnings: PeerWarnings::default(),
        }
    }

    fn connection(&self, peer: &Peer, kind: ConnectionKind) -> Arc<PeerConnection> {
        let mut connections = self.0.connections.lock();
        // The member ID and store ID are part of the key, because they are verified only during the
        // handshake.
        let key = (format!("{} {} {}", peer.node, peer.address, peer.store_id), kind);
        connections.retain(|_, connection| !connection.is_closed());
        let open = || {
            let lost = self.0.connection_lost.clone();
            PeerConnection::open(
                self.dialer(peer),
                self.0.tls.clone(),
                lost,
                kind == ConnectionKind::Urgent,
            )
        };
        connections.entry(key).or_insert_with(|| Arc::new(open())).clone()
    }
}

impl<S: Sockets> Network for OsNetwork<S> {
    type Request = Request;
    type Response = Response;

    async fn call(
        &self,
        peer: &Peer,
        request: Request,
        deadline: Duration,
    ) -> Result<Response, NetworkError> {
        let kind = ConnectionKind::of(&request);
        self.connection(peer, kind).call::<S>(peer.node, &request, deadline, self.0.rules).await
    }

    async fn connection_lost(&self) {
        self.0.connection_lost.notified().await;
    }

    fn set_known(&self, is_known: IsKnown) {
        *self.0.is_known.lock() = is_known;
    }

    async fn accept(&self, store_id: StoreId) -> Option<IncomingRequest> {
        // Only the first call sets the store ID, which never changes while the process is running.
        let _ = self.0.store_id.set(store_id);
        self.0.arrivals.lock().await.recv().await
    }
}
