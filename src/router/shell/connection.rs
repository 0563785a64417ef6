//! A buffered connection to a client or a server.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pg_replica_node::net::host_names;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::message::{self, Next, OPENING_BYTES_MAX, Opening, Problem};

use super::cluster::Cluster;
use super::server_stream::ServerStream;

/// Maximum number of bytes per read.
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// Empty buffers are freed if their capacity exceeds this limit, which keeps idle sessions small.
const IDLE_BYTES_MAX: usize = 2 << 10;
/// Timeout for establishing a TCP connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The TCP keepalive idle time and probe interval. Three failed probes close the connection.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// How long a client may take to send its startup packet or password. The same limit applies to
/// reading the router's final output.
pub(super) const CLIENT_LIMIT: Duration = Duration::from_secs(10);

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(super) async fn connect(cluster: &Cluster, address: &str) -> io::Result<ServerStream> {
    let stream = timeout(CONNECT_LIMIT, host_names::connect(address)).await??;
    let failover_timeout = cluster.route.borrow().failover_timeout;
    Ok(ServerStream::new(stream, failover_timeout, cluster.silence_limit()))
}

/// Enables `TCP_NODELAY` and keepalives on a client's connection. Errors are ignored because they
/// mean that the connection is already closed, which the next read will detect.
pub(super) fn tune(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, KEEPALIVE);
    let _ = sockopt::set_tcp_keepintvl(stream, KEEPALIVE);
    let _ = sockopt::set_tcp_keepcnt(stream, 3);
}

pub(super) fn shrink(buffer: &mut Vec<u8>) {
    if buffer.is_empty() && buffer.capacity() > IDLE_BYTES_MAX {
        *buffer = Vec::new();
    }
}

pub(super) struct Connection {
    pub(super) stream: Box<dyn Stream>,
    pub(super) input: Vec<u8>,
    /// Whether written data may still be buffered in the TLS layer.
    is_unflushed: bool,
}

impl Connection {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        Self { stream, input: Vec::new(), is_unflushed: false }
    }

    /// Reads more data into `input`. EOF is reported as an error.
    pub(super) fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut space = [MaybeUninit::uninit(); CHUNK_BYTES];
        let mut chunk = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut chunk))?;
        self.input.extend_from_slice(chunk.filled());
        let ended = || io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed");
        Poll::Ready(if chunk.filled().is_empty() { Err(ended()) } else { Ok(()) })
    }

    /// Writes and flushes `output`, removing bytes as they are sent.
    pub(super) fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        output: &mut Vec<u8>,
    ) -> Poll<io::Result<()>> {
        while !output.is_empty() {
            let count = ready!(Pin::new(&mut self.stream).poll_write(cx, output))?;
            output.drain(..count);
            self.is_unflushed = true;
        }
        if self.is_unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    pub(super) async fn send(&mut self, mut output: Vec<u8>) -> io::Result<()> {
        poll_fn(|cx| self.poll_send(cx, &mut output)).await
    }

    pub(super) async fn receive(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_receive(cx)).await
    }

    /// Reads the next complete message during login. This method is cancellation-safe.
    pub(super) async fn message(&mut self) -> io::Result<Vec<u8>> {
        loop {
            match message::next(&self.input) {
                Next::Whole(message) => {
                    let size = message.0.len();
                    return Ok(self.input.drain(..size).collect());
                }
                Next::Incomplete => self.receive().await?,
                Next::Large(..) | Next::Invalid => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    /// Negotiates encryption if the client requests it, and returns the startup or cancel packet.
    pub(super) async fn opening(
        &mut self,
        mut tls: Option<&TlsAcceptor>,
    ) -> io::Result<Result<Opening, Problem>> {
        loop {
            let length = self.input.first_chunk().map(|it| u32::from_be_bytes(*it) as usize);
            match length {
                Some(..8 | OPENING_BYTES_MAX..) => return Ok(Opening::parse(&[])),
                Some(length) if length <= self.input.len() => {
                    let opening = Opening::parse(&self.input[4..length]);
                    self.input.drain(..length);
                    match tls.take_if(|_| opening == Ok(Opening::Tls) && self.input.is_empty()) {
                        Some(tls) => Box::pin(self.begin_tls(tls)).await?,
                        None if matches!(opening, Ok(Opening::Tls | Opening::Kerberos)) => {
                            self.send(b"N".to_vec()).await?;
                        }
                        None => return Ok(opening),
                    }
                }
                Some(_) | None => self.receive().await?,
            }
        }
    }

    async fn begin_tls(&mut self, tls: &TlsAcceptor) -> io::Result<()> {
        self.send(b"S".to_vec()).await?;
        let plain = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        self.stream = Box::new(tls.accept(plain).await?);
        Ok(())
    }

    /// Sends the remaining output and closes the connection, giving up after [`CLIENT_LIMIT`].
    pub(super) async fn end_with(mut self, output: Vec<u8>) {
        let end = async {
            self.send(output).await?;
            self.stream.shutdown().await
        };
        let _ = timeout(CLIENT_LIMIT, end).await;
    }
}
