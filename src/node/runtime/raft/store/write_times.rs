//! Measures how long the Raft store needs for a durable write. Every step of a failover waits for
//! such writes, so a slow state disk belongs in the forecast.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::Moment;

use crate::env::Clock;

/// The fastest of this many writes counts, so that a single slow one means nothing.
const SAMPLES: usize = 2;
/// A single write does count if it has been in progress for this long.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// An idle cluster writes nothing, and its disk may long have recovered.
const VALID_FOR: Duration = Duration::from_secs(30);

pub(super) struct WriteTimes {
    now: Box<dyn Fn() -> Moment + Send + Sync>,
    writes: Mutex<RecentWrites>,
}

#[derive(Debug, Default)]
struct RecentWrites {
    /// Since when a write has been in progress, and none has finished.
    busy_since: Option<Moment>,
    /// When each of the latest writes began, and how long it took.
    finished: VecDeque<(Moment, Duration)>,
}

impl fmt::Debug for WriteTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.writes.fmt(f)
    }
}

impl WriteTimes {
    pub(super) fn new(clock: impl Clock) -> Self {
        Self { now: Box::new(move || clock.now()), writes: Mutex::default() }
    }

    pub(super) async fn measure<T>(&self, write: impl Future<Output = T>) -> T {
        let began = (self.now)();
        self.writes.lock().busy_since.get_or_insert(began);
        let result = write.await;
        self.writes.lock().finish(began, (self.now)());
        result
    }

    /// Zero if there have been no writes lately.
    pub(super) fn typical(&self) -> Duration {
        self.writes.lock().typical((self.now)())
    }
}

impl RecentWrites {
    fn finish(&mut self, began: Moment, now: Moment) {
        self.busy_since = None;
        self.finished.push_front((began, now.since(began)));
        self.finished.truncate(SAMPLES);
    }

    fn typical(&self, now: Moment) -> Duration {
        if self.busy_since.is_some_and(|since| now.since(since) >= STALLED_AFTER) {
            return STALLED_AFTER;
        }
        let valid = self.finished.iter().filter(|(began, _)| now.since(*began) <= VALID_FOR);
        let times: Vec<Duration> = valid.map(|(_, took)| *took).collect();
        if times.len() < SAMPLES {
            return Duration::ZERO;
        }
        times.into_iter().min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u32) -> Moment {
        Moment::default() + SECOND * seconds
    }

    #[test]
    fn a_disk_is_slow_while_its_latest_writes_are() {
        let mut writes = RecentWrites::default();
        writes.finish(at(0), at(2));
        assert_eq!(writes.typical(at(2)), Duration::ZERO);
        writes.finish(at(2), at(3));
        assert_eq!(writes.typical(at(3)), SECOND);
        assert_eq!(writes.typical(at(40)), Duration::ZERO);
    }

    #[test]
    fn a_write_that_does_not_finish_counts() {
        let writes = RecentWrites { busy_since: Some(at(1)), ..RecentWrites::default() };
        assert_eq!(writes.typical(at(2)), Duration::ZERO);
        assert_eq!(writes.typical(at(3_600)), STALLED_AFTER);
    }
}
