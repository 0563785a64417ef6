//! Logs refused requests, without letting a stranger fill the log.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::Moment;

/// The same refusal is logged once in this time.
const PERIOD: Duration = Duration::from_mins(1);
/// So many different ones are logged in that time. The others are counted.
const LINES_MAX: usize = 100;

/// The refusals of one port.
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
        // Writing to the log may block.
        drop(recent);
        if suppressed > 0 {
            tracing::warn!("refused {suppressed} more requests in the minute of the last refusal");
        }
        if is_new {
            tracing::warn!("{line}");
        }
    }
}
