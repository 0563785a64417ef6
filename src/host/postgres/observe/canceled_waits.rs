//! Counts commits that were acknowledged without a standby's confirmation because the client
//! canceled the wait. PostgreSQL reports these only in the server log.

use parking_lot::Mutex;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::{server_log, server_messages};

/// The number of canceled waits since the node started.
#[derive(Debug, Default)]
pub(super) struct CanceledWaits(Mutex<Count>);

#[derive(Debug, Default)]
struct Count {
    /// The offset up to which the log has been read; `None` before the first update.
    read: Option<u64>,
    total: u64,
}

impl CanceledWaits {
    pub(super) fn total(&self) -> u64 {
        self.0.lock().total
    }

    /// Reads what the server has logged since the last call.
    pub(super) fn update(&self, instance: &PostgresInstance) {
        let mut count = self.0.lock();
        let mut from = count.read.unwrap_or_else(|| server_messages::length(instance));
        let before = count.total;
        loop {
            let (lines, read) = server_log::read_lines(&server_messages::path(instance), from);
            if read == from {
                break;
            }
            count.total += canceled_waits_in(&lines);
            from = read;
        }
        count.read = Some(from);
        let new = count.total - before;
        if new > 0 {
            tracing::warn!(
                "clients canceled {new} commits that were waiting for a standby, so a failover \
                 could lose those transactions; increase the statement timeout in the client \
                 driver"
            );
        }
    }
}

/// Counts the warnings about canceled waits. A client cannot forge such a warning with `RAISE`,
/// because the extension copies only PostgreSQL's own warnings to the message file.
fn canceled_waits_in(messages: &str) -> u64 {
    const WARNING: &str = "canceling wait for synchronous replication due to user request";
    let warnings =
        messages.lines().filter_map(|line| server_log::message_of("client backend WARNING", line));
    warnings.filter(|warning| *warning == WARNING).count() as u64
}
