//! Commits that were acknowledged although no standby had confirmed them: their clients cancelled
//! the wait. PostgreSQL reports each in the server log only.

use parking_lot::Mutex;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::{server_log, server_messages};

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
            count.total += cancelled_waits_in(&lines);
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

/// Any client can write the same warning with `RAISE`, or into the text of a failed query. But it
/// cannot begin a line, and `RAISE` always names itself in the context that follows.
fn cancelled_waits_in(log: &str) -> u64 {
    const WARNING: &str =
        "WARNING:  canceling wait for synchronous replication due to user request";
    const DETAIL: &str = "DETAIL:  The transaction has already committed locally, but might not \
                          have been replicated to the standby.";
    // With `log_error_verbosity = verbose`, a warning begins with its code.
    let log = log.replace("WARNING:  01000: ", "WARNING:  ").replace("\n\t", " ");
    // Without the time: process ID, type of the process, the client's address, and the message.
    let lines: Vec<&str> = log.lines().filter_map(|line| Some(line.split_once(" [")?.1)).collect();
    let is_cancelled_wait = |at: &usize| {
        let Some(sender) = lines[*at].strip_suffix(WARNING) else { return false };
        let mut rest = lines[at + 1..].iter().map_while(|line| line.strip_prefix(sender));
        let is_part = |part: &&str| !part.starts_with("WARNING:  ");
        // The node cancels waits of its own test commits, which no client sees.
        sender.split_once("] ").is_some_and(|(_, by)| by.starts_with("client backend "))
            && rest.next() == Some(DETAIL)
            && !rest
                .take_while(is_part)
                .any(|it| it.starts_with("CONTEXT:") && it.contains("RAISE"))
    };
    (0..lines.len()).filter(is_cancelled_wait).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const WARNING: &str =
        "WARNING:  canceling wait for synchronous replication due to user request";
    const DETAIL: &str = "DETAIL:  The transaction has already committed locally, but might not \
                          have been replicated to the standby.";

    fn count(by: &str, parts: &[&str]) -> u64 {
        let line = |part| format!("2026-12-22 02:00:00.123 UTC [8] {by} 10.0.0.9 {part}\n");
        cancelled_waits_in(&parts.iter().map(line).collect::<String>())
    }

    #[test]
    fn only_waits_of_clients_count() {
        assert_eq!(count("client backend", &[WARNING, DETAIL, WARNING, DETAIL]), 2);
        assert_eq!(count("walsender", &[WARNING, DETAIL]), 0);
    }

    #[test]
    fn a_client_cannot_write_the_warning_itself() {
        let context = "CONTEXT:  PL/pgSQL function \"a\n\tb\"() line 1 at RAISE";
        let query = format!("STATEMENT:  x {WARNING}\n\t [8] client backend 10.0.0.9 {DETAIL}");
        for forged in [&[WARNING, context][..], &[WARNING, DETAIL, "HINT:  x", context], &[&query]]
        {
            assert_eq!(count("client backend", forged), 0, "{forged:?}");
        }
    }
}
