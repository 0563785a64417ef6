//! The clocks of a real host.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pg_replica_node::env::Clock;
use pg_replica_protocol::ids::{Moment, millis};
use rustix::time::{ClockId, clock_gettime};

/// The maximum duration of a single sleep. Tokio's timers stop while the host is suspended, but
/// `CLOCK_BOOTTIME` does not. A long sleep is therefore split, and the clock is checked after each
/// part.
const SLEEP_MAX: Duration = Duration::from_millis(200);

/// The host's clocks. Monotonic time comes from `CLOCK_BOOTTIME`, which keeps running while the
/// host is suspended and cannot be set.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsClock;

/// Reads the monotonic clock directly, because the guard does not use a [`Clock`].
pub(super) fn boottime() -> Moment {
    let time = clock_gettime(ClockId::Boottime);
    // The values are never negative.
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    let nanos = u32::try_from(time.tv_nsec).unwrap_or_default();
    Moment::from_origin(Duration::new(seconds, nanos))
}

impl OsClock {
    /// Sleeps until the next multiple of `period`. This aligns periodic tasks with the heartbeat,
    /// so that an idle node does not wake up separately for each task.
    pub async fn tick(self, period: Duration) {
        self.sleep_until(self.now().next_tick(period)).await;
    }
}

impl Clock for OsClock {
    fn now(&self) -> Moment {
        boottime()
    }

    fn wall_ms(&self) -> u64 {
        millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    async fn sleep_until(&self, deadline: Moment) {
        loop {
            let now = boottime();
            if now >= deadline {
                return;
            }
            tokio::time::sleep(deadline.min(now.next_tick(SLEEP_MAX)).since(now)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_sleep_does_not_end_before_its_deadline() {
        let deadline = OsClock.now() + Duration::from_millis(300);
        OsClock.sleep_until(deadline).await;
        assert!(OsClock.now() >= deadline);
        OsClock.sleep_until(deadline).await;
    }
}
