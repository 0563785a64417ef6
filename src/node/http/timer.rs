//! Makes the timers of an async runtime available to the HTTP library (hyper).

use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::Sleep;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;

/// Implements hyper's timer interface on top of the runtime `Rt`.
pub(super) struct HyperTimer<Rt>(pub(super) PhantomData<fn() -> Rt>);

/// A running timer. Hyper requires it to be `Sync`, hence the mutex.
struct RunningSleep(Mutex<Pin<Box<dyn Future<Output = ()> + Send>>>);

impl<Rt: AsyncRuntime> hyper::rt::Timer for HyperTimer<Rt> {
    fn sleep(&self, span: Duration) -> Pin<Box<dyn Sleep>> {
        // Defer creating the timer until the first poll, which is guaranteed to happen inside the
        // runtime.
        let sleep = async move { Rt::sleep(span).await };
        Box::pin(RunningSleep(Mutex::new(Box::pin(sleep))))
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }
}

impl Future for RunningSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.get_mut().as_mut().poll(context)
    }
}

impl Sleep for RunningSleep {}
