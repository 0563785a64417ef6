//! Sends HTTP requests to a node's API.

use std::marker::PhantomData;
use std::time::Duration;

use axum::http::{Method, Request, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use openraft_rt::AsyncRuntime;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::api::requests::REDACT_HEADER;
use crate::net::names_in;
use crate::sockets::{Sockets, Tcp, with_timeout};

/// This timeout applies separately to the TCP connection and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest response body that is accepted.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The reason why a request received no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    /// The request was not sent.
    #[error("{0}")]
    NotSent(String),
    /// The request was sent and may have been carried out.
    #[error("{0}")]
    NoAnswer(String),
}

/// A fully read HTTP response, together with the server's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The HTTP status code, which may indicate an error.
    pub status: u16,
    /// The complete response body.
    pub body: Vec<u8>,
    /// The names in the server's certificate; empty without TLS.
    pub names: Vec<String>,
    /// The server's certificate; `None` without TLS.
    pub certificate: Option<CertificateDer<'static>>,
}

/// A request to a node's HTTP API.
#[derive(Clone, Debug)]
pub struct HttpRequest<'a> {
    /// The HTTP method, such as `GET` or `POST`.
    pub method: Method,
    /// The request path, including any query string.
    pub path: &'a str,
    /// The bearer token for the `Authorization` header.
    pub token: Option<&'a str>,
    /// The user making the request, such as `alice@host`, sent in the `From` header.
    pub from: Option<&'a str>,
    /// Whether to ask the server to redact private text from the response.
    pub redact: bool,
    /// The JSON request body; empty if there is none.
    pub body: Vec<u8>,
}

impl<'a> HttpRequest<'a> {
    /// Creates a `GET` request without a token.
    #[must_use]
    pub fn get(path: &'a str) -> Self {
        Self { method: Method::GET, path, token: None, from: None, redact: false, body: Vec::new() }
    }

    /// Sends the request to the node at `address`, and waits up to `deadline` for the response.
    /// Uses TLS if a connector is given.
    pub async fn send(
        self,
        address: &str,
        tls: Option<&TlsConnector>,
        deadline: Duration,
    ) -> Result<HttpResponse, HttpError> {
        self.send_over(&Tcp, address, tls, deadline).await
    }

    /// Like [`Self::send`], but over the given transport.
    pub async fn send_over<S: Sockets>(
        self,
        sockets: &S,
        address: &str,
        tls: Option<&TlsConnector>,
        deadline: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let mut connection = HttpConnection::open(sockets, address, tls).await?;
        connection.send(self, deadline).await
    }

    fn build(self, address: &str) -> axum::http::Result<Request<Full<Bytes>>> {
        let mut request =
            Request::builder().method(self.method).uri(self.path).header(header::HOST, address);
        if let Some(token) = self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        if self.redact {
            request = request.header(REDACT_HEADER, "true");
        }
        if let Some(from) = self.from {
            request = request.header(header::FROM, from);
        }
        if !self.body.is_empty() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        request.body(Full::from(self.body))
    }
}

/// A connection to a node's API. The node keeps it open only for `/route` requests, and closes it
/// after any other request.
#[derive(Debug)]
pub struct HttpConnection<S = Tcp> {
    address: String,
    sender: http1::SendRequest<Full<Bytes>>,
    /// The server's certificate chain; empty without TLS.
    chain: Vec<CertificateDer<'static>>,
    sockets: PhantomData<fn() -> S>,
}

impl<S: Sockets> HttpConnection<S> {
    /// Connects to the node at `address`. Uses TLS if a connector is given.
    pub async fn open(
        sockets: &S,
        address: &str,
        tls: Option<&TlsConnector>,
    ) -> Result<Self, HttpError> {
        let not_sent = |why: String| HttpError::NotSent(format!("{address}: {why}"));
        let connected = with_timeout::<S::Rt, _>(CONNECT_TIMEOUT, sockets.connect(address)).await;
        let connected = connected.map_err(|_| not_sent("connection timed out".into()))?;
        let stream = connected.map_err(|error| not_sent(error.to_string()))?;
        let Some(connector) = tls else {
            return Self::start(stream, address, Vec::new()).await;
        };
        // The connector accepts the certificate of any member.
        let name = ServerName::try_from("node").map_err(|error| not_sent(error.to_string()))?;
        let secured = with_timeout::<S::Rt, _>(CONNECT_TIMEOUT, connector.connect(name, stream));
        let secured = secured.await.map_err(|_| not_sent("TLS handshake timed out".into()))?;
        let stream = secured.map_err(|error| not_sent(format!("TLS handshake failed: {error}")))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Self::start(stream, address, chain).await
    }

    async fn start(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        address: &str,
        chain: Vec<CertificateDer<'static>>,
    ) -> Result<Self, HttpError> {
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) =
            handshake.map_err(|error| HttpError::NotSent(format!("{address}: {error}")))?;
        drop(S::Rt::spawn(async move {
            // The error can be ignored here, because `send_request` also reports it.
            let _ = connection.await;
        }));
        Ok(Self { address: address.to_owned(), sender, chain, sockets: PhantomData })
    }

    /// Sends a request, and waits up to `deadline` for the response.
    pub async fn send(
        &mut self,
        request: HttpRequest<'_>,
        deadline: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let Self { address, sender, chain, .. } = self;
        let request = request
            .build(address)
            .map_err(|why| HttpError::NotSent(format!("{address}: {why}")))?;
        let answer = async {
            sender.ready().await?;
            let response = sender.send_request(request).await?;
            let status = response.status().as_u16();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes().to_vec();
            let certificate = chain.first().cloned();
            anyhow::Ok(HttpResponse { status, body, names: names_in(chain), certificate })
        };
        match with_timeout::<S::Rt, _>(deadline, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(why)) => Err(HttpError::NoAnswer(format!("{address}: {why}"))),
            Err(_) => Err(HttpError::NoAnswer(format!("{address}: request timed out"))),
        }
    }
}
