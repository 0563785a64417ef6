//! The history of all writes as the clients observed them, timestamped in true time.
//!
//! The oracle sees the responses that servers sent, whereas this history contains those that
//! clients received. Outages are measured here because they are defined from the client's point of
//! view.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use crate::record::facts::Row;

/// The outcome of a write for its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Acknowledged,
    /// The server reported that nothing was written.
    Refused,
    /// There was no answer.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub row: Row,
    /// The server that the client used.
    pub server: NodeId,
    /// When the client sent the write.
    pub invoked: Duration,
    /// When the answer arrived, or the client gave up.
    pub ended_at: Duration,
    pub ended: Ended,
    /// The row that was in the register before; only known for acknowledged writes.
    pub found: Option<Row>,
}

/// All writes of all clients, in the order in which they ended.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    /// When each write was sent, including those without an outcome yet.
    sent_at: BTreeMap<Row, Duration>,
    reads: u64,
    /// The server that acknowledged the last write, and since when no other one has.
    serving: Option<(NodeId, Duration)>,
    stale_attempts: u64,
}

impl History {
    /// All writes that have ended.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The number of answered reads.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.reads
    }

    /// How many writes used a connection to a former primary: it was opened before another server
    /// began to acknowledge writes.
    #[must_use]
    pub fn stale_attempts(&self) -> u64 {
        self.stale_attempts
    }

    /// The number of writes with this outcome.
    #[must_use]
    pub fn count(&self, ended: Ended) -> usize {
        self.operations.iter().filter(|operation| operation.ended == ended).count()
    }

    /// The rows that were refused. None of them may exist at the end.
    #[must_use]
    pub fn refused(&self) -> BTreeSet<Row> {
        let refused = self.operations.iter().filter(|o| o.ended == Ended::Refused);
        refused.map(|operation| operation.row).collect()
    }

    /// The writes that had no outcome when the run ended, and when they were sent.
    #[must_use]
    pub fn open(&self) -> BTreeMap<Row, Duration> {
        let ended: BTreeSet<Row> = self.operations.iter().map(|operation| operation.row).collect();
        let open = self.sent_at.iter().filter(|(row, _)| !ended.contains(row));
        open.map(|(row, at)| (*row, *at)).collect()
    }

    /// When the write of a row was sent; `None` if it never was.
    #[must_use]
    pub fn sent_at(&self, row: Row) -> Option<Duration> {
        self.sent_at.get(&row).copied()
    }

    pub(super) fn begin(&mut self, row: Row, at: Duration) {
        self.sent_at.insert(row, at);
    }

    pub(super) fn record(&mut self, operation: Operation, connected_since: Duration) {
        if let Some((serving, since)) = self.serving
            && serving != operation.server
            && connected_since < since
            && operation.invoked > since
        {
            self.stale_attempts += 1;
        }
        let changed = self.serving.is_none_or(|(serving, _)| serving != operation.server);
        if operation.ended == Ended::Acknowledged && changed {
            self.serving = Some((operation.server, operation.ended_at));
        }
        self.operations.push(operation);
    }

    pub(super) fn note_read(&mut self) {
        self.reads += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn write(client: u32, server: u64, at: u64, ended: Ended) -> Operation {
        let row = Row { client, number: at };
        let (server, invoked) = (NodeId(server), ms(at - 1));
        Operation { row, server, invoked, ended_at: ms(at), ended, found: None }
    }

    fn sample() -> History {
        let mut history = History::default();
        for at in [100, 200, 300, 1_300, 1_400] {
            history.record(write(1, 1, at, Ended::Acknowledged), ms(0));
        }
        history.record(write(2, 1, 1_450, Ended::Unknown), ms(0));
        history.record(write(2, 1, 1_460, Ended::Refused), ms(0));
        history
    }

    #[test]
    fn writes_are_counted_by_outcome() {
        let history = sample();
        assert_eq!(history.count(Ended::Acknowledged), 5);
        assert_eq!(history.refused().len(), 1);
        assert_eq!(history.count(Ended::Unknown), 1);
    }

    #[test]
    fn a_write_on_an_old_connection_to_a_former_primary_is_counted() {
        let mut history = sample();
        history.record(write(1, 2, 2_000, Ended::Acknowledged), ms(1_900));
        assert_eq!(history.stale_attempts(), 0);
        history.record(write(2, 1, 2_100, Ended::Unknown), ms(0));
        assert_eq!(history.stale_attempts(), 1);
        history.record(write(2, 1, 2_300, Ended::Refused), ms(2_200));
        assert_eq!(history.stale_attempts(), 1);
    }
}
