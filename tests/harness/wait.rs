//! Helpers that wait for a condition, so that no test has to guess how long to sleep.

use std::fmt::Display;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a test waits for a cluster, unless the time is what it tests.
pub const LIMIT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats `attempt` until it succeeds, and returns its value. After `limit`, the test fails with
/// the last error.
#[track_caller]
pub fn eventually<T, E: Display>(
    limit: Duration,
    what: &str,
    attempt: impl FnMut() -> Result<T, E>,
) -> T {
    match retry(limit, attempt) {
        Ok(value) => value,
        Err(error) => panic!("not within {} s: {what}: {error}", limit.as_secs()),
    }
}

/// Waits until `holds` returns true. After `limit`, the test fails.
#[track_caller]
pub fn within(limit: Duration, what: &str, holds: impl FnMut() -> bool) {
    assert!(holds_within(limit, holds), "not within {} s: {what}", limit.as_secs());
}

/// Waits until `holds` returns true, and returns whether that happened in time.
pub fn holds_within(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    retry(limit, || if holds() { Ok(()) } else { Err(()) }).is_ok()
}

fn retry<T, E>(limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let began = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || began.elapsed() >= limit {
            return result;
        }
        sleep(POLL_INTERVAL);
    }
}
