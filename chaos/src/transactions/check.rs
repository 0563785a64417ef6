//! Finds anomalies in a history. The names in brackets are those of Adya's thesis, "Weak
//! Consistency" (1999), which Jepsen also uses.
//!
//! The final lists say which transactions took effect, and in which order they wrote each list.
//! Once every read has been found to be a prefix of a final list, the dependencies between the
//! transactions follow, and each isolation level forbids certain cycles among them.

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use itertools::Itertools;

use super::history::{
    Element, History, Isolation, ListKey, ListOperation, ListTransaction, ReportedOutcome,
};

/// Transactions are identified by their index in the history.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
pub(crate) enum Anomaly {
    #[display("list {_0} contains {_1}, which no transaction has appended to it")]
    ForeignElement(ListKey, Element),
    #[display("duplicated append: list {_0} contains {_1} twice")]
    Duplicate(ListKey, Element),
    #[display("aborted append (G1a): T{_0} or its savepoint was rolled back, but {_1} is stored")]
    AbortedAppend(usize, Element),
    #[display("lost append: T{_0} has committed, but {_1} is missing")]
    LostAppend(usize, Element),
    #[display("T{_0} has read a state of list {_1} that is not part of the list's history")]
    ImpossibleRead(usize, ListKey),
    #[display("T{_0} has not seen its own appends at the end of list {_1}")]
    OwnAppendUnseen(usize, ListKey),
    #[display("intermediate read (G1b): T{_0} has seen only part of an append to list {_1}")]
    IntermediateRead(usize, ListKey),
    #[display("{_0} forbids this cycle: {_1}")]
    Cycle(String, String),
}

/// Why one transaction must come before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
enum Dependency {
    /// The second appended right after the first.
    #[display("ww")]
    Write,
    /// The second read what the first had appended.
    #[display("wr")]
    Read,
    /// The first did not see what the second appended.
    #[display("rw")]
    Anti,
    /// The same session ran them in this order.
    #[display("session")]
    Session,
}

type Edge = (usize, Dependency, usize);
/// The transaction that appended each element of the final lists.
type Writers = BTreeMap<(ListKey, Element), usize>;

impl History {
    /// Returns the first anomaly.
    pub(crate) fn check(&self) -> Result<(), Anomaly> {
        let writers = self.writers()?;
        let committed = self.check_outcomes(&writers)?;
        let mut edges = self.read_dependencies(&writers)?;
        for (key, list) in &self.lists {
            let order = list.iter().map(|element| writers[&(*key, *element)]);
            edges.extend(order.tuple_windows().map(|(from, to)| (from, Dependency::Write, to)));
        }
        // A transaction with an unknown outcome may commit after its session's next one.
        let mut latest = BTreeMap::new();
        for (number, transaction) in self.transactions.iter().enumerate() {
            if transaction.outcome == ReportedOutcome::Committed {
                let before = latest.insert(transaction.session, number);
                edges.extend(before.map(|before| (before, Dependency::Session, number)));
            }
        }
        edges.retain(|(from, _, to)| {
            from != to && committed.contains(from) && committed.contains(to)
        });
        Isolation::ALL.into_iter().try_for_each(|level| {
            let of_level = edges.iter().filter(|edge| self.transactions[edge.0].isolation == level);
            let cycle = forbidden_cycle(level, of_level.copied());
            cycle.map_or(Ok(()), |cycle| Err(Anomaly::Cycle(level.to_string(), cycle)))
        })
    }

    fn writers(&self) -> Result<Writers, Anomaly> {
        let mut attempts = BTreeMap::new();
        for (number, transaction) in self.transactions.iter().enumerate() {
            let may_commit = transaction.outcome != ReportedOutcome::Aborted;
            attempts.extend(transaction.operations.iter().filter_map(|it| match *it {
                ListOperation::Append(key, element) => Some(((key, element), (number, may_commit))),
                ListOperation::UndoneAppend(key, element) => {
                    Some(((key, element), (number, false)))
                }
                ListOperation::Read(..) => None,
            }));
        }
        let mut writers = Writers::new();
        for (&key, list) in &self.lists {
            for &element in list {
                let attempt = attempts.get(&(key, element));
                let &(writer, may_commit) = attempt.ok_or(Anomaly::ForeignElement(key, element))?;
                if !may_commit {
                    return Err(Anomaly::AbortedAppend(writer, element));
                }
                if writers.insert((key, element), writer).is_some() {
                    return Err(Anomaly::Duplicate(key, element));
                }
            }
        }
        Ok(writers)
    }

    /// Returns the transactions that have committed: those that were reported to, and those that
    /// left an append behind. All of their appends must be stored.
    fn check_outcomes(&self, writers: &Writers) -> Result<BTreeSet<usize>, Anomaly> {
        let is_reported = |it: &ListTransaction| it.outcome == ReportedOutcome::Committed;
        let reported = self.transactions.iter().positions(is_reported);
        let committed: BTreeSet<usize> = reported.chain(writers.values().copied()).collect();
        for &number in &committed {
            let mut appends = self.transactions[number].appends();
            if let Some((_, element)) = appends.find(|append| !writers.contains_key(append)) {
                return Err(Anomaly::LostAppend(number, element));
            }
        }
        Ok(committed)
    }

    /// Checks every read, including those of aborted transactions.
    fn read_dependencies(&self, writers: &Writers) -> Result<Vec<Edge>, Anomaly> {
        let mut edges = Vec::new();
        for (reader, transaction) in self.transactions.iter().enumerate() {
            for (index, operation) in transaction.operations.iter().enumerate() {
                let ListOperation::Read(key, Some(read)) = operation else { continue };
                let earlier = transaction.operations[..index].iter();
                let own = earlier.filter_map(ListOperation::as_append).filter(|it| it.0 == *key);
                let own = own.map(|(_, element)| element).collect_vec();
                let seen = read.strip_suffix(&own[..]);
                let seen = seen.ok_or(Anomaly::OwnAppendUnseen(reader, *key))?;
                let list = self.lists.get(key).map_or(&[][..], Vec::as_slice);
                let unseen =
                    list.strip_prefix(seen).ok_or(Anomaly::ImpossibleRead(reader, *key))?;
                let [before, after] = [seen.last(), unseen.first()]
                    .map(|element| element.map(|element| writers[&(*key, *element)]));
                if before.is_some() && before == after {
                    return Err(Anomaly::IntermediateRead(reader, *key));
                }
                edges.extend(before.map(|writer| (writer, Dependency::Read, reader)));
                edges.extend(after.map(|writer| (reader, Dependency::Anti, writer)));
            }
        }
        Ok(edges)
    }
}

/// A transaction, and whether it was reached through an anti-dependency.
type Vertex = (usize, bool);

/// Serializability forbids every cycle (G2). Repeatable read is snapshot isolation in PostgreSQL,
/// and allows a cycle only if it has two anti-dependencies in a row. Read committed allows any
/// cycle with an anti-dependency, and forbids the rest (G0, G1c).
fn forbidden_cycle(level: Isolation, edges: impl Iterator<Item = Edge>) -> Option<String> {
    let mut graph: BTreeMap<Vertex, Vec<(Dependency, Vertex)>> = BTreeMap::new();
    for (from, dependency, to) in edges {
        let is_anti = dependency == Dependency::Anti;
        for follows_anti in [false, true] {
            let counts = match level {
                Isolation::ReadCommitted => !is_anti,
                Isolation::RepeatableRead => !(is_anti && follows_anti),
                Isolation::Serializable => true,
            };
            if counts {
                graph.entry((from, follows_anti)).or_default().push((dependency, (to, is_anti)));
            }
        }
    }
    // A depth-first search. `path` has the edges that lead from the start to the current vertex.
    while let Some(&start) = graph.keys().next() {
        let mut path: Vec<(Vertex, Dependency)> = Vec::new();
        let mut on_path = BTreeSet::new();
        let mut current = start;
        loop {
            if let Some((dependency, next)) = graph.get_mut(&current).and_then(Vec::pop) {
                path.push((current, dependency));
                on_path.insert(current);
                current = next;
                if on_path.contains(&next) {
                    let cycle = path.iter().skip_while(|(vertex, _)| *vertex != next);
                    let steps = cycle.map(|((from, _), why)| format!("T{from} -{why}->")).join(" ");
                    return Some(format!("{steps} T{}", next.0));
                }
            } else {
                graph.remove(&current);
                let Some((previous, _)) = path.pop() else { break };
                on_path.remove(&previous);
                current = previous;
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ListOperation::{Append, UndoneAppend};
    use ReportedOutcome::{Aborted, Committed, Unknown};

    use super::*;

    type Lists<'a> = &'a [(ListKey, &'a [Element])];

    fn read(key: ListKey, list: &[Element]) -> ListOperation {
        ListOperation::Read(key, Some(list.to_vec()))
    }

    /// Each transaction has its own session.
    fn history(
        isolation: Isolation,
        transactions: &[(ReportedOutcome, &[ListOperation])],
        lists: Lists<'_>,
    ) -> History {
        let transactions = (0..).zip(transactions).map(|(session, (outcome, operations))| {
            let (operations, outcome) = (operations.to_vec(), *outcome);
            let (error, ended_at) = (None, Duration::ZERO);
            ListTransaction { session, isolation, operations, outcome, error, ended_at }
        });
        let lists = lists.iter().map(|(key, list)| (*key, list.to_vec())).collect();
        History { transactions: transactions.collect(), lists, sessions: 0 }
    }

    /// Whether each level forbids these committed transactions, starting with read committed.
    fn forbidden(transactions: &[&[ListOperation]], lists: Lists<'_>) -> [bool; 3] {
        let transactions = transactions.iter().map(|it| (Committed, *it)).collect_vec();
        let check = |level| history(level, &transactions, lists).check();
        Isolation::ALL.map(|level| matches!(check(level), Err(Anomaly::Cycle(..))))
    }

    #[test]
    fn outcomes_must_match_the_final_lists() {
        let check = |outcome, list: &[Element]| {
            let operations = [Append(1, 1), UndoneAppend(1, 2), Append(1, 3)];
            history(Isolation::Serializable, &[(outcome, &operations)], &[(1, list)]).check()
        };
        assert_eq!(check(Committed, &[1, 3]), Ok(()));
        assert_eq!(check(Unknown, &[1, 3]).and(check(Unknown, &[])), Ok(()));
        assert_eq!(check(Committed, &[]), Err(Anomaly::LostAppend(0, 1)));
        assert_eq!(check(Unknown, &[1]), Err(Anomaly::LostAppend(0, 3)));
        assert_eq!(check(Aborted, &[1, 3]), Err(Anomaly::AbortedAppend(0, 1)));
        assert_eq!(check(Committed, &[1, 2, 3]), Err(Anomaly::AbortedAppend(0, 2)));
        assert_eq!(check(Committed, &[1, 3, 1]), Err(Anomaly::Duplicate(1, 1)));
        assert_eq!(check(Committed, &[1, 3, 4]), Err(Anomaly::ForeignElement(1, 4)));
    }

    #[test]
    fn even_an_aborted_transaction_reads_only_committed_states() {
        let check = |reads: &[ListOperation]| {
            let both = [(Committed, &[Append(1, 1), Append(1, 2)][..]), (Aborted, reads)];
            history(Isolation::ReadCommitted, &both, &[(1, &[1, 2])]).check()
        };
        assert_eq!(check(&[read(1, &[]), Append(1, 3), read(1, &[1, 2, 3])]), Ok(()));
        assert_eq!(check(&[read(1, &[1, 2, 9])]), Err(Anomaly::ImpossibleRead(1, 1)));
        assert_eq!(check(&[read(1, &[1])]), Err(Anomaly::IntermediateRead(1, 1)));
        assert_eq!(check(&[Append(1, 3), read(1, &[1, 2])]), Err(Anomaly::OwnAppendUnseen(1, 1)));
    }

    #[test]
    fn each_level_forbids_its_own_cycles() {
        let lists: Lists<'_> = &[(1, &[1]), (2, &[2])];
        let serial = [&[read(2, &[]), Append(1, 1)][..], &[read(1, &[1]), Append(2, 2)]];
        assert_eq!(forbidden(&serial, lists), [false; 3]);
        let write_skew = [&[read(2, &[]), Append(1, 1)][..], &[read(1, &[]), Append(2, 2)]];
        assert_eq!(forbidden(&write_skew, lists), [false, false, true]);
        let read_skew = [&[Append(1, 1), Append(2, 2)][..], &[read(1, &[]), read(2, &[2])]];
        assert_eq!(forbidden(&read_skew, lists), [false, true, true]);
        let long_fork = [
            &[Append(1, 1)][..],
            &[Append(2, 2)],
            &[read(1, &[1]), read(2, &[])],
            &[read(1, &[]), read(2, &[2])],
        ];
        assert_eq!(forbidden(&long_fork, lists), [false, true, true]);
        let circular = [&[read(2, &[2]), Append(1, 1)][..], &[read(1, &[1]), Append(2, 2)]];
        assert_eq!(forbidden(&circular, lists), [true; 3]);
        let dirty_write = [&[Append(1, 1), Append(2, 2)][..], &[Append(1, 3), Append(2, 4)]];
        assert_eq!(forbidden(&dirty_write, &[(1, &[1, 3]), (2, &[4, 2])]), [true; 3]);
    }

    #[test]
    fn a_session_sees_its_earlier_commits() {
        let both = [(Committed, &[Append(1, 1)][..]), (Committed, &[read(1, &[])])];
        let mut history = history(Isolation::RepeatableRead, &both, &[(1, &[1])]);
        assert_eq!(history.check(), Ok(()));
        history.transactions[1].session = 0;
        let expected = "repeatable read forbids this cycle: T1 -rw-> T0 -session-> T1";
        assert_eq!(history.check().unwrap_err().to_string(), expected);
    }
}
