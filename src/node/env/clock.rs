//! Access to the host's clocks.

use std::future::Future;

use pg_replica_protocol::ids::Moment;

/// A host's monotonic clock and wall clock.
pub trait Clock: Clone + Send + Sync + 'static {
    /// Reads the monotonic clock. It keeps running while the host is suspended (`CLOCK_BOOTTIME`,
    /// not `CLOCK_MONOTONIC`), so a suspend cannot prolong a lease.
    fn now(&self) -> Moment;

    /// Reads the wall clock, in milliseconds since the Unix epoch. It can jump in either direction,
    /// so it is used for display, IDs and schedules, but never for leases or timeouts.
    fn wall_ms(&self) -> u64;

    /// Sleeps at least until `deadline`. This method is cancellation-safe.
    fn sleep_until(&self, deadline: Moment) -> impl Future<Output = ()> + Send;
}
