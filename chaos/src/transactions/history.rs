//! What the clients did and were told, and the lists at the end.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use derive_more::Display;

pub(super) type ListKey = i64;
pub(super) type Element = i64;

/// Each level has its own lists, because a mixture of levels guarantees only the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub(super) enum Isolation {
    #[display("read committed")]
    ReadCommitted,
    #[display("repeatable read")]
    RepeatableRead,
    #[display("serializable")]
    Serializable,
}

impl Isolation {
    pub(super) const ALL: [Self; 3] =
        [Self::ReadCommitted, Self::RepeatableRead, Self::Serializable];
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ListOperation {
    /// The list is `None` if the client has not received it.
    Read(ListKey, Option<Vec<Element>>),
    Append(ListKey, Element),
    /// An append that was rolled back to a savepoint.
    UndoneAppend(ListKey, Element),
}

/// What the client may conclude from the replies, according to `docs/on-call/errors.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportedOutcome {
    Committed,
    Aborted,
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct ListTransaction {
    /// Identifies the client's connection, which may move between servers.
    pub(super) session: u64,
    pub(super) isolation: Isolation,
    pub(super) operations: Vec<ListOperation>,
    pub(super) outcome: ReportedOutcome,
    /// The SQLSTATE and message of the error that ended it.
    pub(super) error: Option<String>,
    pub(super) ended_at: Duration,
}

/// The record of a run of the transactional workload.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// In the order in which they began. A transaction's number is its index.
    pub(super) transactions: Vec<ListTransaction>,
    /// The final lists.
    pub(super) lists: BTreeMap<ListKey, Vec<Element>>,
    pub(super) sessions: u64,
}

impl History {
    #[must_use]
    pub fn committed(&self) -> u64 {
        let outcomes = self.transactions.iter().map(|it| it.outcome);
        outcomes.filter(|it| *it == ReportedOutcome::Committed).count() as u64
    }

    /// How many transactions ended with an error from a router.
    #[must_use]
    pub fn interrupted(&self) -> u64 {
        let errors = self.transactions.iter().filter_map(|it| it.error.as_ref());
        errors.filter(|it| it.contains("pg_replica router")).count() as u64
    }

    /// When a client got an append acknowledged.
    pub fn commit_times(&self) -> impl Iterator<Item = Duration> {
        let is_write = |it: &&ListTransaction| {
            it.outcome == ReportedOutcome::Committed && it.appends().next().is_some()
        };
        self.transactions.iter().filter(is_write).map(|it| it.ended_at)
    }
}

impl ListTransaction {
    /// The appends that take effect if it commits.
    pub(super) fn appends(&self) -> impl Iterator<Item = (ListKey, Element)> {
        self.operations.iter().filter_map(ListOperation::as_append)
    }
}

impl ListOperation {
    pub(super) fn as_append(&self) -> Option<(ListKey, Element)> {
        if let Self::Append(key, element) = self { Some((*key, *element)) } else { None }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, transaction) in self.transactions.iter().enumerate() {
            writeln!(f, "T{number}: {transaction:?}")?;
        }
        self.lists.iter().try_for_each(|(key, list)| writeln!(f, "list {key}: {list:?}"))
    }
}
