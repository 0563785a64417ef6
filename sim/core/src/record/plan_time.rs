//! Times relative to the moment when the clients start. The cluster is bootstrapped before that, so
//! violations during the bootstrap have negative times.

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};

/// A time since the clients started. If they never started: since the world began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlanTime {
    nanos: i128,
}

impl PlanTime {
    /// Converts the world's time `at`, where the clients started at `began`.
    #[must_use]
    pub fn of(at: Duration, began: Duration) -> Self {
        let nanos = |time: Duration| i128::try_from(time.as_nanos()).unwrap_or(i128::MAX);
        Self { nanos: nanos(at) - nanos(began) }
    }

    /// The time in seconds.
    #[must_use]
    pub fn as_secs_f64(self) -> f64 {
        self.nanos as f64 / 1e9
    }

    /// As a time in a plan. Times before the clients' start become zero.
    #[must_use]
    pub fn in_plan(self) -> Duration {
        Duration::from_nanos(u64::try_from(self.nanos.max(0)).unwrap_or(u64::MAX))
    }
}

impl From<Duration> for PlanTime {
    fn from(since: Duration) -> Self {
        Self::of(since, Duration::ZERO)
    }
}

impl fmt::Display for PlanTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}s", self.as_secs_f64())
    }
}

impl Serialize for PlanTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64(self.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_before_the_clients_start_is_negative() {
        let early = PlanTime::of(Duration::from_millis(500), Duration::from_secs(3));
        assert_eq!(early.to_string(), "-2.500s");
        assert_eq!(early.in_plan(), Duration::ZERO);
        let later = PlanTime::of(Duration::from_millis(4_250), Duration::from_secs(3));
        assert_eq!(
            (later.to_string(), later.in_plan()),
            ("1.250s".into(), Duration::from_millis(1_250))
        );
        assert!(early < later && later == Duration::from_millis(1_250).into());
    }
}
