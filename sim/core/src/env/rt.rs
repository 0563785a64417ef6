//! The async runtime for openraft, on top of madsim.
//!
//! Openraft obtains the time and random numbers through static functions. A thread-local table
//! therefore maps each madsim node to the clock and the random stream of its host. A task belongs
//! to the madsim node that spawned it and is killed when that node is killed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use madsim::task::NodeId as MadsimNode;
use openraft_rt::{AsyncRuntime, Instant, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use pg_replica_node::runtime::raft::OrderedWatch;
use pg_replica_protocol::ids::Moment;

use crate::env::clock::{HostClock, HostSleep};
use crate::streams::Stream;

type HostContexts = BTreeMap<MadsimNode, HostContext>;

thread_local! {
    static HOST_CONTEXTS: RefCell<HostContexts> = const { RefCell::new(HostContexts::new()) };
}

pub struct SimRt(madsim::runtime::Runtime);

/// An instant on the clock of the calling task's host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostInstant(Moment);

/// A future with a deadline on the host's clock.
#[derive(Debug)]
#[must_use = "futures do nothing unless polled"]
pub struct HostTimeout<F> {
    future: Pin<Box<F>>,
    sleep: HostSleep,
}

/// The error of a future that missed its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadlinePassed;

/// Random numbers from the stream of the calling task's host.
#[derive(Clone, Debug)]
pub struct HostRng(Stream);

#[derive(Clone)]
struct HostContext {
    clock: HostClock,
    stream: Stream,
}

/// Assigns a clock and a random stream to the tasks of a madsim node. Tasks of a node without them
/// get the true time and a fixed stream that does not depend on the seed.
pub fn bind(node: MadsimNode, clock: HostClock, stream: Stream) {
    HOST_CONTEXTS.with_borrow_mut(|table| table.insert(node, HostContext { clock, stream }));
}

/// Removes every assignment of this thread. Each run starts with this, because madsim gives the
/// nodes of every run the same numbers.
pub fn unbind_all() {
    drop(HOST_CONTEXTS.with_borrow_mut(std::mem::take));
}

/// The clock of the calling task's host.
#[must_use]
pub fn host_clock() -> HostClock {
    host_context(|host_context| host_context.clock.clone())
}

fn host_context<T>(read: impl FnOnce(&HostContext) -> T) -> T {
    let node = madsim::plugin::node();
    HOST_CONTEXTS.with_borrow_mut(|table| {
        let without_host =
            || HostContext { clock: HostClock::of_true_time(), stream: Stream::of(0, 0) };
        read(table.entry(node).or_insert_with(without_host))
    })
}

impl fmt::Debug for SimRt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimRt")
    }
}

impl AsyncRuntime for SimRt {
    type JoinError = madsim::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = madsim::task::JoinHandle<T>;
    type Sleep = HostSleep;
    type Instant = HostInstant;
    type TimeoutError = DeadlinePassed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = HostTimeout<T>;
    type ThreadLocalRng = HostRng;
    type Mpsc = TokioMpsc;
    type Watch = OrderedWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        madsim::task::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        let clock = host_clock();
        clock.sleep_until(clock.now() + duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        host_clock().sleep_until(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        HostTimeout { future: Box::pin(future), sleep: Self::sleep(duration) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        HostTimeout { future: Box::pin(future), sleep: Self::sleep_until(deadline) }
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        HostRng(host_context(|host_context| host_context.stream.clone()))
    }

    fn new(_threads: usize) -> Self {
        unbind_all();
        Self(madsim::runtime::Runtime::new())
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    /// Runs the function at once. The simulation has one thread, and blocking work takes no virtual
    /// time unless the disk model adds some.
    fn spawn_blocking<F, T>(f: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        std::future::ready(Ok(f()))
    }
}

impl Instant for HostInstant {
    fn now() -> Self {
        Self(host_context(|host_context| host_context.clock.now()))
    }

    fn checked_add(&self, span: Duration) -> Option<Self> {
        Some(*self + span).filter(|later| *later - *self == span)
    }

    fn checked_sub(&self, span: Duration) -> Option<Self> {
        Some(*self - span).filter(|earlier| *self - *earlier == span)
    }
}

impl Add<Duration> for HostInstant {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0 + span)
    }
}

impl AddAssign<Duration> for HostInstant {
    fn add_assign(&mut self, span: Duration) {
        *self = *self + span;
    }
}

impl Sub<Duration> for HostInstant {
    type Output = Self;

    fn sub(self, span: Duration) -> Self {
        Self(self.0.before(span))
    }
}

impl SubAssign<Duration> for HostInstant {
    fn sub_assign(&mut self, span: Duration) {
        *self = *self - span;
    }
}

impl Sub<Self> for HostInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.since(earlier.0)
    }
}

impl<F: Future> Future for HostTimeout<F> {
    type Output = Result<F::Output, DeadlinePassed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        Pin::new(&mut self.sleep).poll(context).map(|()| Err(DeadlinePassed))
    }
}

impl fmt::Display for DeadlinePassed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the deadline passed")
    }
}

impl std::error::Error for DeadlinePassed {}

impl rand_core::TryRng for HostRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        let upper = self.0.next_u64() >> 32;
        Ok(u32::try_from(upper).expect("the upper half of 64 bits fits 32"))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.0.next_u64())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            let drawn = self.0.next_u64().to_le_bytes();
            chunk.copy_from_slice(&drawn[..chunk.len()]);
        }
        Ok(())
    }
}
