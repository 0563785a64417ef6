//! One TCP connection: two ends, and a channel in each direction.
//!
//! Acknowledgments and window updates are not modeled as packets, so each end sees immediately
//! how much the other has read. Everything else travels over the simulated network.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, io};

use pg_replica_node::sockets::{IpAddr, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::env::clock::{TrueSleep, sleep};
use crate::env::endpoint::Endpoint;
use crate::env::fabric::Channel;
use crate::streams::lock;

use super::SimTcp;

/// How many bytes one end may send before the other has read them.
const WINDOW: usize = 64 << 10;
/// The largest segment, in bytes.
const SEGMENT_MAX: usize = 16 << 10;
/// What a segment costs on a link with limited bandwidth. That is about the size of a heartbeat.
/// The real length must not matter, because TLS makes it random.
const NOMINAL_SEGMENT_BYTES: u64 = 1_500;
/// A slow reader needs this many reads for each segment. It is not a number of bytes, because the
/// length of a signature varies by a byte between runs of one seed.
const SLOW_READS_PER_SEGMENT: usize = 3;
/// The pause before each read of a slow reader.
const SLOW_PAUSE: Duration = Duration::from_millis(20);

/// A connection, shared by both ends.
pub(super) struct Connection {
    tcp: SimTcp,
    /// The channel from the caller, and the one from the listener.
    channels: [Channel; 2],
    ends: Mutex<[End; 2]>,
}

struct End {
    place: Endpoint,
    /// Segments that have arrived and are not read yet.
    inbox: VecDeque<UnreadSegment>,
    /// Bytes that the other end has sent and this end has not read: in the inbox, or on their way.
    unread: usize,
    state: State,
    /// This end will send nothing more.
    finished: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// The other end will send nothing more.
    Ended,
    /// The other end does not know the connection.
    Reset,
    /// The process has closed its end. Data that arrives is answered with a reset.
    Closed,
}

struct UnreadSegment {
    /// The bytes that are not read yet.
    bytes: Vec<u8>,
    /// How many more reads a slow reader needs for them.
    reads_left: usize,
}

/// A packet of the connection.
#[derive(Clone, Debug)]
pub(super) enum Segment {
    Data(Vec<u8>),
    Finish,
    Reset,
}

/// One end, as its process uses it. Dropping it closes the end.
pub struct SimStream {
    connection: Arc<Connection>,
    side: usize,
    pause: Option<TrueSleep>,
}

impl Connection {
    /// Opens a connection. Returns the caller's end and the listener's end.
    pub(super) fn open(tcp: &SimTcp, from: Endpoint, to: Endpoint) -> (SimStream, SimStream) {
        let channels = tcp.channels(from, to);
        let ends = Mutex::new([End::at(from), End::at(to)]);
        let connection = Arc::new(Self { tcp: tcp.clone(), channels, ends });
        tcp.register(from, &connection);
        tcp.register(to, &connection);
        let end = |side| SimStream { connection: connection.clone(), side, pause: None };
        (end(0), end(1))
    }

    pub(super) fn channel(&self, side: usize) -> &Channel {
        &self.channels[side]
    }

    pub(super) fn place(&self, side: usize) -> Endpoint {
        lock(&self.ends)[side].place
    }

    fn send(self: &Arc<Self>, from: usize, segment: Segment) {
        let connection = self.clone();
        let deliver = move || connection.deliver(1 - from, segment);
        self.channels[from].send_bytes(NOMINAL_SEGMENT_BYTES, deliver);
    }

    /// A segment has arrived at the host of this side.
    fn deliver(self: Arc<Self>, side: usize, segment: Segment) {
        let place = self.place(side);
        if side == 1 && self.tcp.is_refused(self.place(0), place) {
            // The firewall responds, and the listener's end notices nothing.
            return self.send(side, Segment::Reset);
        }
        let tcp = self.tcp.clone();
        tcp.when_running(place, move || self.receive(side, segment));
    }

    fn receive(self: Arc<Self>, side: usize, segment: Segment) {
        let mut ends = lock(&self.ends);
        let end = &mut ends[side];
        match (end.state, segment) {
            (State::Reset, _) | (State::Closed, Segment::Finish | Segment::Reset) => return,
            (State::Closed, Segment::Data(_)) => {
                drop(ends);
                self.send(side, Segment::Reset);
                return;
            }
            (_, Segment::Data(mut bytes)) => {
                let places = [end.place, ends[1 - side].place];
                let end = &mut ends[side];
                let cut = self.tcp.draw_cut(places, bytes.len());
                if let Some(kept) = cut {
                    end.unread -= bytes.len() - kept;
                    bytes.truncate(kept);
                }
                // A segment that was cut to nothing only causes the reset. In the inbox it would
                // look like the end of the stream.
                if !bytes.is_empty() {
                    end.inbox
                        .push_back(UnreadSegment { bytes, reads_left: SLOW_READS_PER_SEGMENT });
                }
                if cut.is_some() {
                    ends.iter_mut().for_each(End::reset);
                }
            }
            (_, Segment::Finish) => end.state = State::Ended,
            (_, Segment::Reset) => end.reset(),
        }
        ends.iter_mut().for_each(End::wake);
    }

    /// The host at `place` has crashed and forgets the connection. It tells nobody; the other end
    /// gets a reset if it sends something after the host is back.
    pub(super) fn host_crashed(&self, place: Endpoint) {
        for end in lock(&self.ends).iter_mut().filter(|end| end.place == place) {
            end.inbox.clear();
            end.finished = true;
            end.state = State::Closed;
        }
    }

    /// The caller has stopped waiting. A late answer to its connect is answered with a reset.
    pub(super) fn connect_abandoned(&self) {
        let end = &mut lock(&self.ends)[1];
        end.reset();
        end.wake();
    }

    /// A process closes its end. The other end receives the end of the stream, or a reset if this
    /// end had unread data.
    fn close(self: &Arc<Self>, side: usize) {
        let last = {
            let mut ends = lock(&self.ends);
            let end = &mut ends[side];
            let unread = !end.inbox.is_empty();
            end.inbox.clear();
            let known = matches!(end.state, State::Open | State::Ended);
            if known {
                end.state = State::Closed;
            }
            match (known && !self.tcp.is_shut_down(), unread, end.finished) {
                (false, _, _) | (true, false, true) => None,
                (true, true, _) => Some(Segment::Reset),
                (true, false, false) => Some(Segment::Finish),
            }
        };
        if let Some(last) = last {
            self.send(side, last);
        }
    }
}

impl End {
    fn at(place: Endpoint) -> Self {
        Self {
            place,
            inbox: VecDeque::new(),
            unread: 0,
            state: State::Open,
            finished: false,
            reader: None,
            writer: None,
        }
    }

    fn reset(&mut self) {
        if self.state != State::Closed {
            self.state = State::Reset;
        }
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }

    /// The result of a read when no data is left; `None` if more may arrive.
    fn end_of_stream(&self) -> Option<io::Result<()>> {
        match self.state {
            State::Open => None,
            State::Ended | State::Closed => Some(Ok(())),
            State::Reset => Some(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }
}

impl SimStream {
    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    fn place(&self) -> Endpoint {
        self.connection.place(self.side)
    }

    fn poll_inbox<T>(
        &self,
        context: &Context<'_>,
        read: impl FnOnce(&mut End) -> Option<io::Result<T>>,
        nothing: T,
    ) -> Poll<io::Result<T>> {
        let end = &mut lock(&self.connection.ends)[self.side];
        if let Some(result) = read(end) {
            return Poll::Ready(result);
        }
        match end.end_of_stream() {
            Some(ended) => Poll::Ready(ended.map(|()| nothing)),
            None => {
                end.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Whether this end reads slowly. If it does, it waits for its pause first.
    fn wait_if_slow(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if !self.connection.tcp.is_slow_reader(self.place()) {
            self.pause = None;
            return Poll::Ready(false);
        }
        let pause = self.pause.get_or_insert_with(|| sleep(SLOW_PAUSE));
        std::task::ready!(Future::poll(Pin::new(pause), context));
        Poll::Ready(true)
    }
}

impl AsyncRead for SimStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let slow = std::task::ready!(self.wait_if_slow(context));
        let read = self.poll_inbox(
            context,
            |end| {
                let UnreadSegment { mut bytes, reads_left } = end.inbox.pop_front()?;
                let read_length = if slow { bytes.len().div_ceil(reads_left) } else { bytes.len() };
                let n = read_length.min(into.remaining());
                into.put_slice(&bytes[..n]);
                end.unread -= n;
                if n < bytes.len() {
                    let (bytes, reads_left) =
                        (bytes.split_off(n), reads_left.saturating_sub(1).max(1));
                    end.inbox.push_front(UnreadSegment { bytes, reads_left });
                }
                Some(Ok(()))
            },
            (),
        );
        if read.is_ready() {
            self.pause = None;
            // The other end may have waited for room in the window.
            let writer = lock(&self.connection.ends)[1 - self.side].writer.take();
            writer.into_iter().for_each(Waker::wake);
        }
        read
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let side = self.side;
        let n = {
            let mut ends = lock(&self.connection.ends);
            match ends[side].state {
                State::Reset => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                State::Closed => return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
                State::Open | State::Ended => {}
            }
            if ends[side].finished {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            let room = WINDOW.saturating_sub(ends[1 - side].unread);
            let n = bytes.len().min(room).min(SEGMENT_MAX);
            if n == 0 && !bytes.is_empty() {
                ends[side].writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            ends[1 - side].unread += n;
            n
        };
        if n > 0 {
            self.connection.send(side, Segment::Data(bytes[..n].to_vec()));
        }
        Poll::Ready(Ok(n))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let first = !std::mem::replace(&mut lock(&self.connection.ends)[self.side].finished, true);
        if first {
            self.connection.send(self.side, Segment::Finish);
        }
        Poll::Ready(Ok(()))
    }
}

impl Socket for SimStream {
    fn local_address(&self) -> io::Result<IpAddr> {
        Ok(address_of(self.place()))
    }

    fn peer_address(&self) -> io::Result<IpAddr> {
        Ok(address_of(self.connection.place(1 - self.side)))
    }

    async fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| {
            self.poll_inbox(
                context,
                |end| {
                    let bytes = &end.inbox.front()?.bytes;
                    let n = bytes.len().min(into.len());
                    into[..n].copy_from_slice(&bytes[..n]);
                    Some(Ok(n))
                },
                0,
            )
        })
        .await
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.connection.close(self.side);
    }
}

impl fmt::Debug for SimStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimStream({})", self.place())
    }
}

/// An IP address for each host, for code that asks for one.
pub(super) fn address_of(place: Endpoint) -> IpAddr {
    let (net, number) = match place {
        Endpoint::Host(node) => (1, node.0),
        Endpoint::Client(number) => (2, u64::from(number)),
        Endpoint::Operator => (3, 1),
    };
    let [.., high, low] = number.to_be_bytes();
    IpAddr::from([10, net, high, low])
}
