//! Detects that an upstream has permanently refused to stream to this standby. PostgreSQL reports
//! this only in the server log.

use parking_lot::Mutex;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::{server_log, server_messages};

/// Scans the messages logged since the standby's upstream was last set.
#[derive(Debug, Default)]
pub(super) struct StreamRefusals(Mutex<Scan>);

#[derive(Debug, Default)]
struct Scan {
    /// The length of the log when the upstream was set.
    from: u64,
    /// The offset up to which the log has been read.
    read: u64,
    /// The last permanent refusal.
    last: Option<String>,
}

impl StreamRefusals {
    /// Returns the latest permanent refusal logged after offset `from`. Returns `None` if the
    /// standby has streamed since then.
    pub(super) fn last(
        &self,
        instance: &PostgresInstance,
        from: u64,
        is_streaming: bool,
    ) -> Option<String> {
        let mut scan = self.0.lock();
        if is_streaming {
            *scan = Scan { from, read: server_messages::length(instance), last: None };
            return None;
        }
        if scan.from != from || server_messages::length(instance) < scan.read {
            *scan = Scan { from, read: from, last: None };
        }
        let (lines, read) = server_log::read_lines(&server_messages::path(instance), scan.read);
        scan.read = read;
        scan.last = refusal_in(&lines).or(scan.last.take());
        scan.last.clone()
    }
}

/// Finds the latest WAL receiver error that indicates a permanent refusal.
fn refusal_in(log: &str) -> Option<String> {
    log.lines().rev().find_map(refusal)
}

/// Returns the upstream's message if this line reports a permanent refusal.
fn refusal(line: &str) -> Option<String> {
    const BY_RECEIVER: [&str; 3] = [
        "could not start WAL streaming: ",
        "could not receive data from WAL stream: ",
        "could not receive timeline history file from the primary server: ",
    ];
    const PERMANENT: [&str; 5] = [
        // The upstream was created from a base backup taken after that timeline ended.
        ".history\": No such file",
        "requested WAL segment",
        "is not in this server's history",
        "is not a child of this server's history",
        "is ahead of the WAL flush position of this server",
    ];
    let error = server_log::message_of("walreceiver FATAL", line)?;
    let why = BY_RECEIVER.iter().find_map(|begin| error.strip_prefix(begin))?;
    let why = why.strip_prefix("ERROR:  ")?;
    let is_permanent = PERMANENT.iter().any(|sign| why.contains(sign));
    is_permanent.then(|| why.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOVED: &str =
        "ERROR:  requested WAL segment 000000010000000000000003 has already been removed";

    fn by_receiver(text: &str) -> String {
        format!("2026-12-22 02:00:00.123 UTC [7] walreceiver FATAL:  {text}")
    }

    #[test]
    fn only_refusals_that_the_wal_receiver_got_count() {
        let own = by_receiver(&format!("could not receive data from WAL stream: {REMOVED}"));
        let of_another = format!("2026-12-22 02:00:00.123 UTC [8] walsender 10.0.0.2 {REMOVED}");
        assert_eq!(refusal_in(&of_another), None);
        let refusal = refusal_in(&format!("{own}\n{of_another}\n")).unwrap();
        assert!(refusal.starts_with("requested WAL segment"), "{refusal}");
        let history = by_receiver(
            "could not receive timeline history file from the primary server: ERROR:  could not \
             open file \"pg_wal/00000002.history\": No such file",
        );
        let refusal = refusal_in(&history).unwrap();
        assert!(refusal.ends_with("00000002.history\": No such file"), "{refusal}");
    }

    /// Clients control the text of their queries, which can end up in the log.
    #[test]
    fn a_client_cannot_write_a_refusal() {
        let text = format!("walreceiver FATAL:  could not start WAL streaming: {REMOVED}");
        for line in [
            format!("2026-12-22 02:00:00.123 UTC [8] client backend ::1 STATEMENT:  [9] {text}"),
            format!("\t[9] {text}"),
        ] {
            assert_eq!(refusal_in(&line), None, "{line}");
        }
    }
}
