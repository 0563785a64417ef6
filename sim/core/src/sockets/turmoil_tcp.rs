//! Adapts turmoil's TCP connections to the production transport and HTTP API.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use openraft_rt_tokio::TokioRuntime;
use pg_replica_node::sockets::{IpAddr, Socket, Sockets};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream};

use super::{Service, parse_address};
use crate::streams::lock;

/// TCP of turmoil, as used from the turmoil host of the calling task.
#[derive(Clone, Copy, Debug)]
pub struct TurmoilTcp;

/// A connection. The lock makes `peek` possible with a shared reference.
#[derive(Debug)]
pub struct TurmoilStream(Mutex<TcpStream>);

impl TurmoilTcp {
    /// Listens on a port of the calling task's host.
    #[must_use]
    pub fn listen(service: Service) -> TcpListener {
        let listener = TcpListener::bind(("0.0.0.0", port(service))).now_or_never();
        listener.expect("turmoil binds at once").expect("the port is free")
    }
}

fn port(service: Service) -> u16 {
    match service {
        Service::Peers => 7400,
        Service::Http => 8008,
    }
}

impl Sockets for TurmoilTcp {
    type Rt = TokioRuntime;
    type Stream = TurmoilStream;
    type Listener = TcpListener;

    async fn connect(&self, address: &str) -> io::Result<TurmoilStream> {
        let (host, service) = parse_address(address)?;
        let stream = TcpStream::connect((host.to_string(), port(service))).await?;
        Ok(TurmoilStream(Mutex::new(stream)))
    }

    async fn accept(listener: &TcpListener) -> io::Result<(TurmoilStream, IpAddr)> {
        let (stream, from) = listener.accept().await?;
        Ok((TurmoilStream(Mutex::new(stream)), from.ip()))
    }
}

impl TurmoilStream {
    fn inner(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(self.0.get_mut().expect("no thread panics with the lock"))
    }
}

impl Socket for TurmoilStream {
    fn local_address(&self) -> io::Result<IpAddr> {
        Ok(lock(&self.0).local_addr()?.ip())
    }

    fn peer_address(&self) -> io::Result<IpAddr> {
        Ok(lock(&self.0).peer_addr()?.ip())
    }

    async fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        let mut into = ReadBuf::new(into);
        poll_fn(|context| lock(&self.0).poll_peek(context, &mut into)).await
    }
}

impl AsyncRead for TurmoilStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.inner().poll_read(context, into)
    }
}

impl AsyncWrite for TurmoilStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.inner().poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_shutdown(context)
    }
}
