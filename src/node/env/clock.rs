//! The clocks of a host.

use std::future::Future;

use pg_replica_protocol::ids::Moment;

/// The clocks of a host.
pub trait Clock: Clone + Send + Sync + 'static {
    /// The monotonic clock. It also runs while the host is suspended (`CLOCK_BOOTTIME`, not
    /// `CLOCK_MONOTONIC`), so a lease can expire during a suspend.
    fn now(&self) -> Moment;

    /// The wall clock, in milliseconds since 1970. It can jump in both directions. It is shown to
    /// people and is part of IDs, but no decision depends on it.
    fn wall_ms(&self) -> u64;

    /// Returns at `deadline` or later, never earlier. Harmless to cancel.
    fn sleep_until(&self, deadline: Moment) -> impl Future<Output = ()> + Send;
}
