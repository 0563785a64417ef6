//! The client side of the member-to-member transport.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{Fuse, FusedFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use openraft_rt::{AsyncRuntime, Instant};
use pg_replica_protocol::ids::{NodeId, StoreId};
use pg_replica_protocol::rules::Rules;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::codec::Framed;

use crate::env::{NetworkError, Peer};

use super::super::sockets::{Sockets, with_timeout};
use super::frame::{FramedTls, decode, encode, frames};
use super::heartbeat_window::HeartbeatWindows;
use super::tls::{Certificates, Loaded};
use super::{
    Envelope, HANDSHAKE_TIMEOUT, Handshake, HandshakeReply, Identity, PeerWarnings, Request,
    Response, Tunnel,
};

/// Capacity of the send queue. When the queue is full, requests fail immediately, because a peer
/// with this much backlog is effectively down.
const QUEUED_CALLS_MAX: usize = 64;
/// How long to wait for a new connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// If nothing is received for this long while responses are outstanding, the connection is closed.
/// The peer may have lost power or connectivity.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// After an interruption, TCP waits ever longer before it retransmits, and a full second before it
/// repeats a lost SYN. A member would then stay silent long after the network had recovered. If an
/// urgent connection is silent for this long, a replacement is therefore opened alongside it.
const REPLACE_AFTER: Duration = Duration::from_millis(500);
/// For the same reason, a further attempt to connect starts this often until one is answered.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

type CallResult = Result<Response, NetworkError>;
type InstantOf<S> = <<S as Sockets>::Rt as AsyncRuntime>::Instant;

/// A request that is awaiting its response.
struct Call {
    id: u64,
    frame: Bytes,
    answer: oneshot::Sender<CallResult>,
}

/// A connection to one peer for one kind of traffic. It is not opened until the first request is
/// sent.
pub(super) struct PeerConnection {
    calls: mpsc::Sender<Call>,
    numbers: AtomicU64,
    heartbeats: HeartbeatWindows,
}

impl PeerConnection {
    pub(super) fn open<S: Sockets>(
        dialer: Dialer<S>,
        tls: Certificates,
        lost: Arc<Notify>,
        is_urgent: bool,
    ) -> Self {
        let (calls, waiting) = mpsc::channel(QUEUED_CALLS_MAX);
        let caller = ConnectionTask { dialer, tls, waiting, lost, is_urgent };
        drop(S::Rt::spawn(caller.run()));
        Self { calls, numbers: AtomicU64::new(0), heartbeats: HeartbeatWindows::default() }
    }

    /// Whether the connection's task has exited after being idle.
    pub(super) fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }

    pub(super) async fn call<S: Sockets>(
        &self,
        to: NodeId,
        request: &Request,
        deadline: Duration,
        rules: Rules,
    ) -> CallResult {
        let window = self.heartbeats.of(request).filter(|_| rules.limit_heartbeats_in_flight());
        let called = InstantOf::<S>::now();
        let _permit = match window {
            Some(window) => {
                let entered = S::Rt::timeout(deadline, window.enter()).await;
                Some(entered.ok().flatten().ok_or(NetworkError::TimedOut(to))?)
            }
            None => None,
        };
        let id = self.numbers.fetch_add(1, Ordering::Relaxed);
        let Ok(frame) = encode(&Envelope { id, body: request }) else {
            return Err(NetworkError::Unreachable(to));
        };
        let (answer, answered) = oneshot::channel();
        if self.calls.try_send(Call { id, frame, answer }).is_err() {
            return Err(NetworkError::Unreachable(to));
        }
        match S::Rt::timeout_at(called + deadline, answered).await {
            Ok(Ok(answer)) => answer,
            // The connection failed after the request was sent.
            Ok(Err(_)) | Err(_) => Err(NetworkError::TimedOut(to)),
        }
    }
}

/// Opens connections to one peer.
pub(super) struct Dialer<S: Sockets> {
    pub(super) sockets: S,
    pub(super) identity: Identity,
    pub(super) peer: Peer,
    pub(super) warnings: PeerWarnings<InstantOf<S>>,
}

impl<S: Sockets> Dialer<S> {
    /// The server sends nothing after its handshake until the client has, so no data is buffered.
    pub(super) async fn open_tunnel(&self, tls: &Loaded) -> Result<Tunnel<S>, NetworkError> {
        Ok(self.connect_in_time(tls, true).await?.into_inner())
    }

    async fn connect_in_time(
        &self,
        tls: &Loaded,
        is_tunnel: bool,
    ) -> Result<FramedTls<S::Stream>, NetworkError> {
        let connected =
            with_timeout::<S::Rt, _>(CONNECT_TIMEOUT, self.connect(tls, is_tunnel)).await;
        connected.unwrap_or(Err(NetworkError::Unreachable(self.peer.node)))
    }

    /// Returns the outcome of the first attempt that has one.
    async fn open_socket(&self) -> io::Result<S::Stream> {
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.push(self.sockets.connect(&self.peer.address));
            if let Ok(Some(outcome)) = S::Rt::timeout(ATTEMPT_INTERVAL, attempts.next()).await {
                return outcome;
            }
        }
    }

    fn peer_name(&self) -> String {
        format!("{} at {}", self.peer.node, self.peer.address)
    }

    async fn connect(
        &self,
        tls: &Loaded,
        is_tunnel: bool,
    ) -> Result<FramedTls<S::Stream>, NetworkError> {
        let unreachable = |why: io::Error| {
            tracing::debug!("could not connect to {}: {why}", self.peer_name());
            if is_untrusted_certificate(&why) {
                NetworkError::Untrusted(self.peer.node)
            } else if is_refusal(&why) {
                NetworkError::Refused(self.peer.node)
            } else {
                NetworkError::Unreachable(self.peer.node)
            }
        };
        let stream = self.open_socket().await.map_err(unreachable)?;
        let connecting = tls.connect(stream, self.peer.node, &self.identity.cluster);
        let connected = connecting.await.inspect_err(|why| {
            let own = self.identity.node;
            let problem = format!("TLS handshake with {own} failed: {why}; retrying");
            self.warnings.warn(&self.peer_name(), &problem);
        });
        let mut framed = Framed::new(connected.map_err(unreachable)?, frames());
        let handshake = Handshake { is_tunnel, ..self.identity.handshake(self.peer.store_id) };
        let frame = encode(&handshake).map_err(unreachable)?;
        framed.send(frame).await.map_err(unreachable)?;
        let reply = match with_timeout::<S::Rt, _>(HANDSHAKE_TIMEOUT, framed.next()).await {
            Ok(Some(frame)) => decode(&frame.map_err(unreachable)?).map_err(unreachable)?,
            Ok(None) => return Err(NetworkError::Refused(self.peer.node)),
            Err(_) => return Err(NetworkError::Unreachable(self.peer.node)),
        };
        match reply {
            HandshakeReply::Accepted(other) => {
                let expected = self.peer.store_id;
                let same = expected == StoreId::default() || other.store_id == expected;
                if other.from != self.peer.node || !same {
                    return Err(NetworkError::WrongStoreId(self.peer.node));
                }
                Ok(framed)
            }
            HandshakeReply::WrongStoreId(_) => Err(NetworkError::WrongStoreId(self.peer.node)),
            HandshakeReply::Refused(why) => {
                let own = self.identity.node;
                let problem = format!("refused the connection from {own}: {why}; retrying");
                self.warnings.warn(&self.peer_name(), &problem);
                Err(NetworkError::Refused(self.peer.node))
            }
        }
    }
}

/// The task that owns the connection.
struct ConnectionTask<S: Sockets> {
    dialer: Dialer<S>,
    tls: Certificates,
    waiting: mpsc::Receiver<Call>,
    lost: Arc<Notify>,
    is_urgent: bool,
}

impl<S: Sockets> ConnectionTask<S> {
    async fn run(mut self) {
        while let Ok(Some(call)) = with_timeout::<S::Rt, _>(IDLE_TIMEOUT, self.waiting.recv()).await
        {
            let mut next = Some(call).filter(|call| !call.answer.is_closed());
            while let Some(call) = next.take() {
                let tls = self.tls.now();
                match self.dialer.connect_in_time(&tls, false).await {
                    Ok(stream) => next = self.run_connection(stream, &tls, call).await,
                    Err(error) => self.fail_waiting_calls(call, error),
                }
            }
        }
    }

    /// Fails `call` and all queued calls with `error`. None of them has been sent.
    fn fail_waiting_calls(&mut self, call: Call, error: NetworkError) {
        let _ = call.answer.send(Err(error.clone()));
        while let Ok(call) = self.waiting.try_recv() {
            let _ = call.answer.send(Err(error.clone()));
        }
    }

    /// Exchanges requests and responses until the connection fails or reaches its idle timeout. If
    /// the certificates have changed, the connection is closed between requests. In that case, this
    /// function returns the next unsent request so that the caller can send it on a new connection.
    async fn run_connection(
        &mut self,
        mut stream: FramedTls<S::Stream>,
        opened_with: &Arc<Loaded>,
        first: Call,
    ) -> Option<Call> {
        let mut pending: BTreeMap<u64, oneshot::Sender<CallResult>> = BTreeMap::new();
        let mut next = Some(first);
        let opened = InstantOf::<S>::now();
        let mut heard = opened;
        let mut replacement = pin!(Fuse::terminated());
        let mut is_sending = false;
        loop {
            if let Some(Call { id, frame, answer }) = next.take() {
                if pending.is_empty() {
                    heard = InstantOf::<S>::now();
                }
                pending.insert(id, answer);
                stream.start_send_unpin(frame).ok()?;
                is_sending = true;
            }
            pending.retain(|_, answer| !answer.is_closed());
            let is_busy = is_sending || !pending.is_empty();
            let limit = heard + if is_busy { SILENCE_TIMEOUT } else { IDLE_TIMEOUT };
            if self.is_urgent && is_busy && replacement.is_terminated() {
                let dialer = &self.dialer;
                let connect = async move {
                    S::Rt::sleep_until(heard + REPLACE_AFTER).await;
                    match dialer.connect(opened_with, false).await {
                        Ok(stream) => stream,
                        // The present connection may be the only one that the peer has room for.
                        Err(_) => std::future::pending().await,
                    }
                };
                replacement.set(connect.fuse());
            }
            tokio::select! {
                biased;
                event = S::Rt::timeout_at(limit, advance::<S>(&mut stream, is_sending)) => {
                    match event.ok()? {
                        ConnectionEvent::Sent => is_sending = false,
                        ConnectionEvent::Received(frame) => {
                            let Envelope { id, body } = decode(&frame).ok()?;
                            heard = InstantOf::<S>::now();
                            replacement.set(Fuse::terminated());
                            if let Some(answer) = pending.remove(&id) {
                                let _ = answer.send(Ok(body));
                            }
                        }
                        ConnectionEvent::Closed => {
                            // Ignore short-lived connections. Otherwise, a peer that keeps
                            // disconnecting could cause a reconnect loop.
                            if opened.elapsed() > CONNECT_TIMEOUT {
                                self.lost.notify_one();
                            }
                            return None;
                        }
                    }
                }
                connected = &mut replacement => {
                    stream = connected;
                    is_sending = false;
                    pending.clear();
                }
                call = self.waiting.recv(), if !is_sending => {
                    let is_outdated = || !Arc::ptr_eq(opened_with, &self.tls.now());
                    if call.is_none() || (pending.is_empty() && is_outdated()) {
                        return call;
                    }
                    next = call.filter(|call| !call.answer.is_closed());
                }
            }
        }
    }
}

/// What has happened on a connection.
enum ConnectionEvent {
    /// The operating system has accepted the request.
    Sent,
    Received(BytesMut),
    Closed,
}

/// Sends and receives at the same time, because a dead link soon fills the send buffer.
async fn advance<S: Sockets>(
    stream: &mut FramedTls<S::Stream>,
    is_sending: bool,
) -> ConnectionEvent {
    poll_fn(|context| {
        if is_sending && let Poll::Ready(sent) = SinkExt::<Bytes>::poll_flush_unpin(stream, context)
        {
            return Poll::Ready(sent.map_or(ConnectionEvent::Closed, |()| ConnectionEvent::Sent));
        }
        stream.poll_next_unpin(context).map(|frame| match frame {
            Some(Ok(frame)) => ConnectionEvent::Received(frame),
            Some(Err(_)) | None => ConnectionEvent::Closed,
        })
    })
    .await
}

/// Whether the peer's host refused the connection, or closed it during the handshake.
fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof)
}

/// Whether either side rejected the other's certificate as untrusted. A name mismatch is excluded,
/// because it only means that the address now belongs to another member.
fn is_untrusted_certificate(error: &io::Error) -> bool {
    use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
    let error = error.get_ref().and_then(|inner| inner.downcast_ref());
    if let Some(rustls::Error::InvalidCertificate(why)) = error {
        return !matches!(why, NotValidForName | NotValidForNameContext { .. });
    }
    matches!(error, Some(rustls::Error::AlertReceived(_)))
}
