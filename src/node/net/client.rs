//! The client side of the member-to-member transport.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use openraft_rt::{AsyncRuntime, Instant};
use pg_replica_protocol::ids::{NodeId, StoreId};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::codec::Framed;

use crate::env::{NetworkError, Peer};

use super::super::sockets::{Sockets, with_timeout};
use super::frame::{FramedTls, decode, encode, frames};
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
}

impl PeerConnection {
    pub(super) fn open<S: Sockets>(
        dialer: Dialer<S>,
        tls: Certificates,
        lost: Arc<Notify>,
    ) -> Self {
        let (calls, waiting) = mpsc::channel(QUEUED_CALLS_MAX);
        let caller = ConnectionTask { dialer, tls, waiting, lost };
        drop(S::Rt::spawn(caller.run()));
        Self { calls, numbers: AtomicU64::new(0) }
    }

    /// Whether the connection's task has exited after being idle.
    pub(super) fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }

    pub(super) async fn call<Rt: AsyncRuntime>(
        &self,
        to: NodeId,
        request: &Request,
        deadline: Duration,
    ) -> CallResult {
        let id = self.numbers.fetch_add(1, Ordering::Relaxed);
        let Ok(frame) = encode(&Envelope { id, body: request }) else {
            return Err(NetworkError::Unreachable(to));
        };
        let (answer, answered) = oneshot::channel();
        if self.calls.try_send(Call { id, frame, answer }).is_err() {
            return Err(NetworkError::Unreachable(to));
        }
        match Rt::timeout(deadline, answered).await {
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
        let stream = self.sockets.connect(&self.peer.address).await.map_err(unreachable)?;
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
        loop {
            if let Some(Call { id, frame, answer }) = next.take() {
                if pending.is_empty() {
                    heard = InstantOf::<S>::now();
                }
                pending.insert(id, answer);
                let sent = with_timeout::<S::Rt, _>(SILENCE_TIMEOUT, stream.send(frame)).await;
                if !matches!(sent, Ok(Ok(()))) {
                    return None;
                }
            }
            pending.retain(|_, answer| !answer.is_closed());
            let limit = heard + if pending.is_empty() { IDLE_TIMEOUT } else { SILENCE_TIMEOUT };
            tokio::select! {
                biased;
                frame = S::Rt::timeout_at(limit, stream.next()) => {
                    let Some(Ok(frame)) = frame.ok()? else {
                        // Ignore short-lived connections. Otherwise, a peer that keeps
                        // disconnecting could cause a reconnect loop.
                        if opened.elapsed() > CONNECT_TIMEOUT {
                            self.lost.notify_one();
                        }
                        return None;
                    };
                    let Ok(Envelope { id, body }) = decode(&frame) else { return None };
                    heard = InstantOf::<S>::now();
                    if let Some(answer) = pending.remove(&id) {
                        let _ = answer.send(Ok(body));
                    }
                }
                call = self.waiting.recv() => {
                    let is_outdated = || !Arc::ptr_eq(opened_with, &self.tls.now());
                    if call.is_none() || (pending.is_empty() && is_outdated()) {
                        return call;
                    }
                    next = call;
                }
            }
        }
    }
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
