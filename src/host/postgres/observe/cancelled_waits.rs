//! Commits that were acknowledged although no standby had confirmed them: their clients cancelled
//! the wait. PostgreSQL reports each in the server log only.

use std::sync::{Mutex, PoisonError};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::server_log;

/// Counts them since the node started.
#[derive(Debug, Default)]
pub(super) struct CancelledWaits(Mutex<Count>);

#[derive(Debug, Default)]
struct Count {
    /// How much of the log was read; `None` before the first time.
    read: Option<u64>,
    total: u64,
}

impl CancelledWaits {
    pub(super) fn total(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).total
    }

    /// Reads what the server has logged since the last call.
    pub(super) fn update(&self, instance: &PostgresInstance) {
        let mut count = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut from = count.read.unwrap_or_else(|| server_log::length(instance));
        let before = count.total;
        loop {
            let (lines, read) = server_log::read_lines(&instance.server_log(), from);
            if read == from {
                break;
            }
            count.total += lines.lines().filter(|line| is_cancelled_wait(line)).count() as u64;
            from = read;
        }
        count.read = Some(from);
        let new = count.total - before;
        if new > 0 {
            tracing::warn!(
                "clients have cancelled {new} commits that were waiting for a standby; a failover \
                 could lose them. Use a longer time limit for statements in the client's driver"
            );
        }
    }
}

/// The node cancels waits of its own test commits, which no client sees.
fn is_cancelled_wait(line: &str) -> bool {
    const CANCELLED: &str =
        "WARNING:  canceling wait for synchronous replication due to user request";
    line.contains("] client backend ") && line.ends_with(CANCELLED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waits_of_clients_count() {
        const TEXT: &str =
            "WARNING:  canceling wait for synchronous replication due to user request";
        let line = |by: &str| format!("2026-12-22 02:00:00.123 UTC [8] {by} app@shop {TEXT}");
        assert!(is_cancelled_wait(&line("client backend")));
        assert!(!is_cancelled_wait(&line("walsender")));
    }
}
