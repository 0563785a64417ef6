//! The server side of the member-to-member transport, which accepts connections and queues their
//! requests for the node.

use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::certificate_names::member_name;
use pg_replica_protocol::ids::{NodeId, StoreId};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::codec::Framed;

use crate::env::{Incoming, ReplyTo};
use crate::runtime::wire::{Request, Response};

use super::super::connection_slots::{ConnectionSlot, accept_all};
use super::super::sockets::{Socket, Sockets, with_timeout};
use super::frame::{FRAME_MAX, FramedTls, UNTRUSTED_FRAME_MAX, decode, encode, frames};
use super::tls::{Certificates, Chain, Loaded, names_in};
use super::{
    Envelope, HANDSHAKE_TIMEOUT, Handshake, HandshakeReply, IncomingRequest, NetworkState,
};

/// The limit on open connections. A cluster of 15 members needs about 45.
pub(super) const CONNECTIONS_MAX: usize = 256;
/// Maximum number of in-flight requests per connection. At this limit, the server stops reading
/// until a request completes.
const PENDING_REQUESTS_MAX: usize = 64;
/// A silent connection is closed after this time. Clients close unused connections earlier.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// How often the client of an open tunnel is authorized again.
const TUNNEL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Inbox = mpsc::Sender<IncomingRequest>;

/// A client that has completed the handshake.
struct AcceptedClient {
    node: NodeId,
    is_tunnel: bool,
    /// The client's IP address.
    source: String,
    certificate: Chain,
    tls: Certificates,
    /// The trust roots against which the client's certificate was last verified.
    checked_with: Arc<Loaded>,
}

impl AcceptedClient {
    /// Verifies the certificate again if the trust roots have changed, so that removing a CA also
    /// cuts off existing connections.
    fn is_still_trusted(&mut self) -> bool {
        let before = std::mem::replace(&mut self.checked_with, self.tls.now());
        Arc::ptr_eq(&before, &self.checked_with) || self.checked_with.trusts(&self.certificate)
    }
}

/// Accepts connections until the network is dropped.
pub(super) async fn listen<S: Sockets>(
    listener: S::Listener,
    network: Weak<NetworkState<S>>,
    inbox: Inbox,
) {
    let serve = |stream, _, slot| serve_connection(stream, network.clone(), inbox.clone(), slot);
    tokio::select! {
        biased;
        () = inbox.closed() => {}
        () = accept_all::<S, _>(listener, "members' port", CONNECTIONS_MAX, serve) => {}
    }
}

async fn serve_connection<S: Sockets>(
    stream: S::Stream,
    network: Weak<NetworkState<S>>,
    inbox: Inbox,
    slot: ConnectionSlot,
) -> io::Result<()> {
    let accepted =
        with_timeout::<S::Rt, _>(HANDSHAKE_TIMEOUT, handshake(stream, &network)).await??;
    let Some((stream, client)) = accepted else { return Ok(()) };
    let from = client.node;
    let is_known = || network.upgrade().is_some_and(|it| it.is_known.lock()(from));
    if is_known() {
        slot.mark_as_member(from);
    }
    if client.is_tunnel {
        let state = network.upgrade().filter(|_| is_known());
        let served = state.and_then(|it| Some(it.tunnel_server.get()?(from, stream.into_inner())));
        let Some(served) = served else { return Ok(()) };
        return tokio::select! {
            biased;
            ended = served => ended,
            () = until_revoked::<S::Rt>(client, is_known) => Ok(()),
        };
    }
    serve_requests::<S::Rt>(stream, client, is_known, inbox).await
}

/// Waits until the client has been removed from the cluster, or its CA is no longer trusted.
async fn until_revoked<Rt: AsyncRuntime>(mut client: AcceptedClient, is_known: impl Fn() -> bool) {
    while is_known() && client.is_still_trusted() {
        Rt::sleep(TUNNEL_CHECK_INTERVAL).await;
    }
}

/// Performs the handshake. Returns `None` if the client was refused.
async fn handshake<S: Sockets>(
    stream: S::Stream,
    network: &Weak<NetworkState<S>>,
) -> io::Result<Option<(FramedTls<S::Stream>, AcceptedClient)>> {
    let Some(network) = network.upgrade() else { return Ok(None) };
    let source = stream.peer_address()?.to_string();
    let checked_with = network.tls.now();
    let own = network.identity.node;
    let (stream, certificate) = checked_with.accept(stream).await.inspect_err(|why| {
        let problem =
            format!("{own} refused the connection because the TLS handshake failed: {why}");
        network.warnings.warn(&source, &problem);
    })?;
    let mut stream = Framed::new(stream, frames());
    stream.codec_mut().set_max_frame_length(UNTRUSTED_FRAME_MAX);
    let Some(frame) = stream.next().await else { return Ok(None) };
    let handshake: Handshake = decode(&frame?)?;
    let reply = check_handshake(&handshake, &network, &names_in(&certificate));
    let accepted = matches!(reply, HandshakeReply::Accepted(_));
    if let HandshakeReply::Refused(why) = &reply {
        network.warnings.warn(&source, &format!("{own} refused the connection: {why}"));
    }
    stream.send(encode(&reply)?).await?;
    let Handshake { from: node, is_tunnel, .. } = handshake;
    let tls = network.tls.clone();
    let client = AcceptedClient { node, is_tunnel, source, certificate, tls, checked_with };
    Ok(accepted.then_some((stream, client)))
}

fn check_handshake<S: Sockets>(
    handshake: &Handshake,
    network: &NetworkState<S>,
    certified_names: &[String],
) -> HandshakeReply {
    let identity = &network.identity;
    match network.store_id.get() {
        _ if handshake.cluster != identity.cluster => HandshakeReply::Refused(format!(
            "{} belongs to cluster {:.60}, but {} belongs to cluster {}",
            handshake.from,
            handshake.cluster.escape_debug().to_string(),
            identity.node,
            identity.cluster
        )),
        _ if !certified_names.contains(&member_name(handshake.from, &identity.cluster)) => {
            HandshakeReply::Refused(format!(
                "the certificate does not belong to {}",
                handshake.from
            ))
        }
        None => HandshakeReply::Refused(format!("{} is still starting", identity.node)),
        Some(own) if ![StoreId::default(), *own].contains(&handshake.store_id) => {
            HandshakeReply::WrongStoreId(*own)
        }
        Some(own) => HandshakeReply::Accepted(identity.handshake(*own)),
    }
}

/// Reads requests and writes the responses as they become ready.
async fn serve_requests<Rt: AsyncRuntime + Send + Sync>(
    mut stream: FramedTls<impl Socket>,
    mut client: AcceptedClient,
    is_known: impl Fn() -> bool + Sync,
    inbox: Inbox,
) -> io::Result<()> {
    let (answers, mut ready) = mpsc::channel::<Bytes>(PENDING_REQUESTS_MAX);
    let room = Arc::new(Semaphore::new(PENDING_REQUESTS_MAX));
    loop {
        // The limit is chosen when a frame arrives, because the client may be removed while the
        // connection is idle.
        let next_frame = poll_fn(|context| {
            let limit = if is_known() { FRAME_MAX } else { UNTRUSTED_FRAME_MAX };
            stream.codec_mut().set_max_frame_length(limit);
            stream.poll_next_unpin(context)
        });
        tokio::select! {
            biased;
            Some(answer) = ready.recv() => {
                stream.codec_mut().set_max_frame_length(FRAME_MAX);
                with_timeout::<Rt, _>(HANDSHAKE_TIMEOUT, stream.send(answer)).await??;
            }
            frame = with_timeout::<Rt, _>(SILENCE_TIMEOUT, next_frame),
                if room.available_permits() > 0 =>
            {
                let Some(frame) = frame? else { return Ok(()) };
                if !client.is_still_trusted() {
                    return Ok(());
                }
                let Envelope { id, body } = decode::<Envelope<Request>>(&frame?)?;
                let permit = room.clone().try_acquire_owned().map_err(io::Error::other)?;
                let answers = answers.clone();
                let reply = ReplyTo::new(move |body: Response| {
                    if let Ok(frame) = encode(&Envelope { id, body }) {
                        // The channel cannot be full, because it has room for a response to every
                        // in-flight request.
                        let _ = answers.try_send(frame);
                    }
                    drop(permit);
                });
                // If the inbox is full, the request is dropped and its caller times out.
                let from = client.node;
                let source = client.source.clone();
                let _ = inbox.try_send(Incoming { from, source, request: body, reply });
            }
        }
    }
}
