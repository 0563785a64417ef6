//! The HTTP server. It identifies the caller and limits connections and requests. `api` handles the
//! requests themselves.

use std::convert::Infallible;
use std::io;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use openraft_rt::AsyncRuntime;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::api::Caller;
use crate::net::{Certificates, names_in};

use super::super::connection_slots::{ConnectionSlot, accept_all};
use super::super::sockets::{Socket, Sockets, with_timeout};
use super::timer::HyperTimer;

/// Maximum number of open connections. This is enough for several load balancers, dashboards and
/// interactive users.
pub const CONNECTIONS_MAX: usize = 256;
/// How long a client may take to send its request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for handling a request. It must exceed the time that the API waits for a change to
/// complete.
const REQUEST_MAX: Duration = Duration::from_secs(60);
/// Maximum lifetime of a connection. This also prevents slow readers from holding a connection
/// indefinitely.
const CONNECTION_MAX: Duration = Duration::from_secs(120);
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: usize = 16 << 10;
/// The first byte of a TLS connection. No HTTP method starts with it.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// Accepts and serves connections until the future is dropped.
///
/// If `tls` is given, clients may use TLS or clear text on the same port, so that load balancer
/// health checks do not need a certificate.
pub async fn serve<S: Sockets>(listener: S::Listener, router: Router, tls: Option<Certificates>) {
    accept_all::<S, _>(listener, "HTTP API", CONNECTIONS_MAX, |stream, from, slot| {
        let router = router.clone();
        let tls = tls.clone();
        async move {
            let handled = handle_connection::<S>(stream, from, router, tls, Arc::new(slot));
            with_timeout::<S::Rt, _>(CONNECTION_MAX, handled).await?
        }
    })
    .await;
}

async fn handle_connection<S: Sockets>(
    stream: S::Stream,
    from: IpAddr,
    router: Router,
    tls: Option<Certificates>,
    slot: Arc<ConnectionSlot>,
) -> io::Result<()> {
    // If the source and destination addresses are equal, the client must be on this host.
    let own = stream.local_address()?.to_canonical();
    let from = from.to_canonical();
    let loopback = from.is_loopback() || from == own;
    let caller = Caller { address: Some(from), loopback, ..Caller::default() };
    let mut first = [0];
    let peeked = match &tls {
        Some(_) => with_timeout::<S::Rt, _>(HEADER_TIMEOUT, stream.peek(&mut first)).await??,
        None => 0,
    };
    match tls {
        Some(tls) if peeked > 0 && first[0] == TLS_HANDSHAKE_RECORD => {
            let accepting = tls.now().any_client.accept(stream);
            let stream = with_timeout::<S::Rt, _>(HEADER_TIMEOUT, accepting).await??;
            // The TLS handshake has verified the certificate.
            let names = names_in(stream.get_ref().1.peer_certificates().unwrap_or_default());
            let caller = Caller { encrypted: true, names, ..caller };
            serve_http::<S::Rt>(stream, caller, router, slot).await
        }
        Some(_) | None => serve_http::<S::Rt>(stream, caller, router, slot).await,
    }
}

async fn serve_http<Rt: AsyncRuntime>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send,
    caller: Caller,
    router: Router,
    slot: Arc<ConnectionSlot>,
) -> io::Result<()> {
    let service = TowerToHyperService::new(router);
    let service_with_caller = service_fn(move |mut request: axum::http::Request<Incoming>| {
        // Pass the slot along, so that the access check can protect the connection from eviction
        // once the request is authorized.
        request.extensions_mut().insert(slot.clone());
        request.extensions_mut().insert(caller.clone());
        let only_reads = request.method().is_safe();
        // Allow keep-alive only for routers, which poll continuously. Other connections are closed
        // after one request, because they may be holding a slot that cannot be evicted.
        let stays_open = only_reads && request.uri().path() == "/route";
        let answer =
            with_timeout::<Rt, _>(REQUEST_MAX, run::<Rt>(service.call(request), only_reads));
        async move {
            let mut response = answer.await.ok().flatten().unwrap_or_else(timeout_response);
            if !stays_open {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });
    http1::Builder::new()
        .timer(HyperTimer::<Rt>(PhantomData))
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service_with_caller)
        .await
        .map_err(io::Error::other)
}

/// Runs mutating requests in a separate task that outlives the connection. Otherwise a client could
/// disconnect after a change was made but before the change was recorded in the history.
async fn run<Rt: AsyncRuntime>(
    handler: impl Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    only_reads: bool,
) -> Option<Response<Body>> {
    if only_reads { handler.await.ok() } else { Rt::spawn(handler).await.ok()?.ok() }
}

fn timeout_response() -> Response<Body> {
    let body =
        r#"{"code":"outcome_unknown","error":"the request took too long; its outcome is unknown"}"#;
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = StatusCode::GATEWAY_TIMEOUT;
    response
}
