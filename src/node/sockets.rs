//! An abstraction over TCP connections and the async runtime that serves them.
//!
//! The network between members and the HTTP server use only the traits in this file. The simulator
//! implements them with simulated connections, so it can inject failures that tests cannot
//! reproduce on a real network.

use std::fmt;
use std::future::Future;
use std::io;
pub use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::net::host_names;

/// Opens and accepts connections.
pub trait Sockets: Clone + fmt::Debug + Send + Sync + 'static {
    /// The async runtime that runs connection tasks and timers.
    type Rt: AsyncRuntime + Send + Sync;
    /// An open connection.
    type Stream: Socket;
    /// A listening port.
    type Listener: Send + Sync + 'static;

    /// Connects to `address`.
    fn connect(&self, address: &str) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Returns the next incoming connection and the client's address.
    fn accept(
        listener: &Self::Listener,
    ) -> impl Future<Output = io::Result<(Self::Stream, IpAddr)>> + Send;
}

/// An open connection that sends written data immediately, without coalescing small writes.
pub trait Socket: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin + 'static {
    /// Returns the local IP address.
    fn local_address(&self) -> io::Result<IpAddr>;

    /// Returns the remote IP address.
    fn peer_address(&self) -> io::Result<IpAddr>;

    /// Reads data without removing it from the stream. Returns 0 at the end of the stream.
    fn peek(&self, into: &mut [u8]) -> impl Future<Output = io::Result<usize>> + Send;
}

/// Real TCP connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Sockets for Tcp {
    type Rt = TokioRuntime;
    type Stream = TcpStream;
    type Listener = TcpListener;

    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let stream = host_names::connect(address).await?;
        set_tcp_options(&stream)?;
        Ok(stream)
    }

    async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, IpAddr)> {
        let (stream, from) = listener.accept().await?;
        // These fail only if the connection is already closed. The connection handler will detect
        // that.
        let _ = set_tcp_options(&stream);
        let _ = enable_keepalive(&stream);
        Ok((stream, from.ip()))
    }
}

/// Disables TCP delays that would eat into a lease. Nagle's algorithm is turned off, and a lost
/// packet is retransmitted about every 200 ms instead of with exponential backoff.
fn set_tcp_options(stream: &TcpStream) -> io::Result<()> {
    // If the kernel does not support this option, fall back to its default behavior.
    let _ = sockopt::set_tcp_thin_linear_timeouts(stream, true);
    stream.set_nodelay(true)
}

/// Closes the half-open connections that a host leaves behind when it loses power. Once the host
/// is back, it answers the next probe with a reset.
///
/// Unanswered probes close a connection only after two minutes, so that keepalives play no part in
/// failure detection.
fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    const INTERVAL: Duration = Duration::from_secs(5);
    const PROBES: u32 = 24;

    sockopt::set_tcp_keepidle(stream, INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    sockopt::set_socket_keepalive(stream, true)
}

impl Socket for TcpStream {
    fn local_address(&self) -> io::Result<IpAddr> {
        Ok(self.local_addr()?.ip())
    }

    fn peer_address(&self) -> io::Result<IpAddr> {
        Ok(self.peer_addr()?.ip())
    }

    async fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        TcpStream::peek(self, into).await
    }
}

/// The node's Unix socket, which the extension's SQL functions use to reach the HTTP API.
#[derive(Clone, Copy, Debug, Default)]
pub struct Local;

const THIS_HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

impl Sockets for Local {
    type Rt = TokioRuntime;
    type Stream = UnixStream;
    type Listener = UnixListener;

    async fn connect(&self, path: &str) -> io::Result<UnixStream> {
        UnixStream::connect(path).await
    }

    async fn accept(listener: &UnixListener) -> io::Result<(UnixStream, IpAddr)> {
        Ok((listener.accept().await?.0, THIS_HOST))
    }
}

impl Socket for UnixStream {
    fn local_address(&self) -> io::Result<IpAddr> {
        Ok(THIS_HOST)
    }

    fn peer_address(&self) -> io::Result<IpAddr> {
        Ok(THIS_HOST)
    }

    async fn peek(&self, _into: &mut [u8]) -> io::Result<usize> {
        // Peeking is needed only to detect TLS, which these connections never use.
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Runs `work`, and fails with `TimedOut` if it takes longer than `limit`.
pub(super) async fn with_timeout<Rt: AsyncRuntime, T: Send>(
    limit: Duration,
    work: impl Future<Output = T> + Send,
) -> io::Result<T> {
    Rt::timeout(limit, work).await.map_err(|_| io::ErrorKind::TimedOut.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_ends_send_at_once_and_retransmit_at_a_constant_interval() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (called, taken) = tokio::join!(Tcp.connect(&address), Tcp::accept(&listener));
        for end in [called.unwrap(), taken.unwrap().0] {
            assert!(end.nodelay().unwrap());
            assert!(sockopt::tcp_thin_linear_timeouts(&end).unwrap());
        }
    }
}
