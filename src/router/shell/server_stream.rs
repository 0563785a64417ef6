//! A TCP connection to a server that fails when the server's host stops acknowledging data.
//!
//! If a firewall forgets an established connection, the kernel keeps retransmitting for about 15
//! minutes, and sends no keepalives in the meantime. `TCP_USER_TIMEOUT` would shorten that, but it
//! also closes a healthy connection whose receive window stays full. That happens whenever a client
//! sends a lot of data to a backend that is waiting for a lock, as `COPY` does. We therefore ask
//! the kernel whether anything is unacknowledged, once a second and only after a write.

use std::io;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Keepalives cover the wait for the reply to a request that was acknowledged. They have to go
/// unanswered for [`KEEPALIVE_PATIENCE`] longer than the failover timeout, so that an interruption
/// of the whole network does not close idle connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PATIENCE: Duration = Duration::from_secs(10);
/// Linux accepts no higher value.
const KEEPALIVE_PROBES_MAX: u32 = 127;

/// Tells whether to give up a connection whose data has been unacknowledged for this long.
pub(super) type SilenceLimit = Box<dyn Fn(Duration) -> bool + Send + Sync>;

pub(super) struct ServerStream {
    stream: TcpStream,
    has_timed_out: SilenceLimit,
    /// Set while written data may be undelivered.
    watch: Option<Watch>,
}

struct Watch {
    since: Instant,
    next_check: Pin<Box<Sleep>>,
}

impl ServerStream {
    /// Errors are ignored because they mean that the connection is already closed, which the next
    /// read will detect.
    pub(super) fn new(
        stream: TcpStream,
        failover_timeout: Duration,
        has_timed_out: SilenceLimit,
    ) -> Self {
        let probes = (failover_timeout + KEEPALIVE_PATIENCE).div_duration_f64(KEEPALIVE_INTERVAL);
        let _ = stream.set_nodelay(true);
        let _ = sockopt::set_socket_keepalive(&stream, true);
        let _ = sockopt::set_tcp_keepidle(&stream, KEEPALIVE_IDLE);
        let _ = sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_INTERVAL);
        let _ = sockopt::set_tcp_keepcnt(&stream, KEEPALIVE_PROBES_MAX.min(probes.ceil() as u32));
        Self { stream, has_timed_out, watch: None }
    }

    /// Fails if data has been waiting for an acknowledgment for too long. Otherwise, arranges for
    /// the task to be woken when the next check is due.
    fn check_delivery(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Some(watch) = &mut self.watch
            && watch.next_check.as_mut().poll(cx).is_ready()
        {
            let info = tcp_info(&self.stream)?;
            // A full receive window is probed. One unanswered probe may be due to packet loss.
            let awaits_ack = info.tcpi_unacked > 0 || info.tcpi_probes > 1;
            let last_ack = Duration::from_millis(info.tcpi_last_ack_recv.into());
            if awaits_ack && (self.has_timed_out)(last_ack.min(watch.since.elapsed())) {
                // Discard the unsent data. It could otherwise reach the server much later, after
                // the client has been told what became of its request.
                sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO))?;
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the server's host is not responding",
                ));
            }
            if !awaits_ack {
                watch.since = Instant::now();
            }
            if awaits_ack || info.tcpi_notsent_bytes > 0 {
                watch.next_check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            } else {
                self.watch = None;
            }
        }
        Ok(())
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, into);
        if read.is_pending() {
            self.check_delivery(cx)?;
        }
        read
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.watch.is_none() {
            let next_check = Box::pin(sleep(CHECK_INTERVAL));
            self.watch = Some(Watch { since: Instant::now(), next_check });
            // The task may already have polled for a reply, without a timer to wait for.
            cx.waker().wake_by_ref();
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

fn tcp_info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: `tcp_info` consists of integers, for which zero is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut size = size_of_val(&info) as libc::socklen_t;
    let into = (&raw mut info).cast();
    // SAFETY: the socket is open, and the kernel writes at most `size` bytes.
    let result = unsafe {
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut size)
    };
    if result == 0 { Ok(info) } else { Err(io::Error::last_os_error()) }
}
