//! Logs refused requests, with rate limiting so that an untrusted client cannot flood the log.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::Moment;

/// Identical refusals are logged only once per period.
const PERIOD: Duration = Duration::from_mins(1);
/// Maximum number of distinct refusals logged per period. The rest are only counted.
const LINES_MAX: usize = 100;

/// The rate limiter for one listening port.
#[derive(Debug, Default)]
pub(crate) struct RefusalLog(Mutex<RecentRefusals>);

#[derive(Debug, Default)]
struct RecentRefusals {
    since: Moment,
    lines: BTreeSet<String>,
    suppressed: u64,
}

impl RefusalLog {
    pub(crate) fn write(&self, now: Moment, line: String) {
        let mut recent = self.0.lock();
        let mut suppressed = 0;
        if now.since(recent.since) >= PERIOD {
            suppressed = recent.suppressed;
            *recent = RecentRefusals { since: now, ..RecentRefusals::default() };
        }
        let is_new = recent.lines.len() < LINES_MAX && recent.lines.insert(line.clone());
        recent.suppressed += u64::from(!is_new);
        // Release the lock first, because writing to the log may block.
        drop(recent);
        if suppressed > 0 {
            tracing::warn!("suppressed {suppressed} earlier log messages about refused requests");
        }
        if is_new {
            tracing::warn!("{line}");
        }
    }
}
