//! A black-box check of the responses that the clients observed. It verifies that a single,
//! fault-free server could have produced the same responses.
//!
//! All writers share one register. Each write is a swap, which stores a new row and returns the
//! previous one. Since rows are unique, each acknowledged write identifies its predecessor, and the
//! writes form chains. The history is linearizable if the writes have a total order that is
//! consistent with the request and response times. The chains let us determine whether such an
//! order exists without searching for it.
//!
//! A swap may return a row from an earlier write that was never acknowledged. That row's
//! predecessor is unknown, so a new chain starts there. Each chain must be contiguous in any valid
//! order. The check therefore only has to order the chains. If chain A finished before chain B
//! started, A must come first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::record::facts::Row;
use crate::scenario::{ClusterRequest, Fault, Overlap, Plan, outside_guarantee};
use pg_replica_protocol::control::Mode;

use super::history::{Ended, History, Operation};

/// What the clients can rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// All writes have one order, as on a single server that never fails. In `quorum-sync` mode.
    Linearizable,
    /// There is one history at a time. A failover may lose the last writes, and a later one may
    /// bring them back, but the history never changes more often than the primary. In `async` mode.
    OneHistoryAtATime,
    /// Every row that was found had been written. For plans in which two servers may acknowledge
    /// writes at the same time.
    NoInventedRows,
}

impl Consistency {
    /// What the clients of this plan can rely on.
    #[must_use]
    pub fn of(plan: &Plan) -> Self {
        let gives_up = plan.events.iter().any(|event| {
            let Fault::Request { request, .. } = &event.fault else { return false };
            matches!(
                request,
                ClusterRequest::SetMode { mode: Mode::Async }
                    | ClusterRequest::Failover { accept_data_loss: true, .. }
                    | ClusterRequest::ForceQuorum { .. }
            )
        });
        if plan.cluster.mode == Mode::QuorumSync && !gives_up {
            Self::Linearizable
        } else if outside_guarantee(plan).is_some() || plan.expect.overlap != Overlap::None {
            Self::NoInventedRows
        } else {
            Self::OneHistoryAtATime
        }
    }
}

/// An observation that contradicts what clients can rely on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anomaly {
    /// When the answer arrived that made it a contradiction.
    pub at: Duration,
    /// A description in one sentence.
    pub what: String,
}

/// An acknowledged write, with the row that it found in the register.
#[derive(Clone, Copy, Debug)]
struct Swap {
    row: Row,
    found: Option<Row>,
    invoked: Duration,
    ended: Duration,
}

/// A chain of writes of which each found the previous one. `first_answered_at`: when the first of
/// its answers arrived. `last_sent_at`: when the last of its writes was sent.
#[derive(Clone, Copy, Debug)]
struct Chain {
    first: Row,
    is_from_start: bool,
    first_answered_at: Duration,
    last_sent_at: Duration,
}

/// The acknowledged writes of a history, by row.
struct AcknowledgedWrites<'a> {
    history: &'a History,
    swaps: BTreeMap<Row, Swap>,
    /// The writes that found each row, which are its possible successors.
    successors: BTreeMap<Option<Row>, Vec<Row>>,
}

/// Finds everything in the history that contradicts `consistency`.
///
/// `before` is the row that was in the register at the start. `primaries` contains when each epoch
/// acknowledged its first commit; epochs without one do not matter.
#[must_use]
pub fn find_anomalies(
    history: &History,
    before: Option<Row>,
    consistency: Consistency,
    primaries: &[Duration],
) -> Vec<Anomaly> {
    let writes = AcknowledgedWrites::new(history, before);
    let mut anomalies = writes.invented_rows();
    anomalies.extend(before.into_iter().flat_map(|before| writes.lost_initial_row(before)));
    if anomalies.is_empty() {
        anomalies.extend(writes.rows_from_the_future());
    }
    if !anomalies.is_empty() {
        return anomalies;
    }
    match consistency {
        Consistency::Linearizable => {
            anomalies.extend(writes.duplicate_successors());
            if anomalies.is_empty() {
                anomalies.extend(writes.unorderable_chains());
            }
        }
        Consistency::OneHistoryAtATime => {
            anomalies.extend(writes.alternating_branches(primaries));
            anomalies.extend(writes.alternating_chains(primaries));
        }
        Consistency::NoInventedRows => {}
    }
    anomalies
}

/// Compares the final rows of the table with the history. No refused row may exist. In
/// `quorum-sync` mode every row must exist that was acknowledged before the rows were counted.
#[must_use]
pub fn check_final_rows(
    history: &History,
    consistency: Consistency,
    rows: &[Row],
    counted: Duration,
) -> Vec<Anomaly> {
    let rows: BTreeSet<Row> = rows.iter().copied().collect();
    let wrong = history.operations().iter().filter_map(|operation| {
        let (row, exists) = (operation.row, rows.contains(&operation.row));
        let must_exist = consistency == Consistency::Linearizable && operation.ended_at <= counted;
        let what = match operation.ended {
            Ended::Refused if exists => {
                format!("{row} exists in the end, although the server had reported an error for it")
            }
            Ended::Acknowledged if must_exist && !exists => format!(
                "{row} is missing in the end, although its commit was acknowledged at {}",
                seconds(operation.ended_at)
            ),
            Ended::Acknowledged | Ended::Refused | Ended::Unknown => return None,
        };
        Some(Anomaly { at: counted, what })
    });
    wrong.take(1).collect()
}

impl<'a> AcknowledgedWrites<'a> {
    fn new(history: &'a History, before: Option<Row>) -> Self {
        let swap = |operation: &Operation| {
            let found = operation.found.filter(|found| Some(*found) != before);
            let Operation { row, invoked, ended_at: ended, .. } = *operation;
            (row, Swap { row, found, invoked, ended })
        };
        let acknowledged = history.operations().iter().filter(|o| o.ended == Ended::Acknowledged);
        let swaps: BTreeMap<Row, Swap> = acknowledged.map(swap).collect();
        let mut successors: BTreeMap<Option<Row>, Vec<Row>> = BTreeMap::new();
        for swap in swaps.values() {
            successors.entry(swap.found).or_default().push(swap.row);
        }
        Self { history, swaps, successors }
    }

    /// Writes that found a row which was never written, was written later, or was refused.
    fn invented_rows(&self) -> Vec<Anomaly> {
        let refused = self.history.refused();
        let mut anomalies = Vec::new();
        for swap in self.swaps.values() {
            let Some(found) = swap.found else { continue };
            let why = match self.history.sent_at(found) {
                None => ", which no client wrote".to_owned(),
                Some(sent_at) if sent_at > swap.ended => {
                    format!(" before that was sent, at {}", seconds(sent_at))
                }
                Some(_) if refused.contains(&found) => {
                    ", for which the server had reported an error".to_owned()
                }
                Some(_) => continue,
            };
            let what = format!("{} found {found}{why}", swap.row);
            anomalies.push(Anomaly { at: swap.ended, what });
        }
        anomalies
    }

    /// Writes that found an empty register, although it contained a row at the start.
    fn lost_initial_row(&self, before: Row) -> Vec<Anomaly> {
        let acknowledged =
            self.history.operations().iter().filter(|o| o.ended == Ended::Acknowledged);
        let empty = acknowledged.filter(|operation| operation.found.is_none());
        let sentence = |operation: &Operation| {
            let successor = operation.row;
            let what = format!("{successor} found an empty register, which had contained {before}");
            Anomaly { at: operation.ended_at, what }
        };
        empty.map(sentence).collect()
    }

    /// Writes that were answered before one of their predecessors was sent.
    fn rows_from_the_future(&self) -> Vec<Anomaly> {
        let mut anomalies = Vec::new();
        let mut left: BTreeMap<Row, Duration> =
            self.swaps.values().map(|swap| (swap.row, swap.ended)).collect();
        for (head, sent_at) in self.chain_heads() {
            let mut open = vec![(head, sent_at)];
            while let Some((row, sent_at)) = open.pop() {
                let swap = &self.swaps[&row];
                left.remove(&row);
                if swap.ended < sent_at {
                    let what = format!(
                        "{} was answered at {}, but builds on a row that was sent only at {}",
                        row,
                        seconds(swap.ended),
                        seconds(sent_at)
                    );
                    anomalies.push(Anomaly { at: swap.ended, what });
                }
                let sent_at = sent_at.max(swap.invoked);
                open.extend(self.successors_of(row).iter().map(|successor| (*successor, sent_at)));
            }
        }
        // Writes that cannot be reached from the start of any chain have no start.
        let last = left.into_values().max();
        let circle = "some rows found each other in a circle";
        anomalies.extend(last.map(|at| Anomaly { at, what: circle.to_owned() }));
        anomalies
    }

    fn duplicate_successors(&self) -> Vec<Anomaly> {
        let twice = self.successors.iter().filter(|(_, successors)| successors.len() > 1);
        let sentence = |(found, successors): (&Option<Row>, &Vec<Row>)| {
            let found = found.map_or("the empty register".into(), |row| row.to_string());
            let mut swaps: Vec<&Swap> =
                successors.iter().map(|successor| &self.swaps[successor]).collect();
            swaps.sort_by_key(|swap| swap.ended);
            let (one, other) = (swaps[0], swaps[1]);
            let what = format!(
                "both {} (answered at {}) and {} (answered at {}) found {found}",
                one.row,
                seconds(one.ended),
                other.row,
                seconds(other.ended)
            );
            Anomaly { at: other.ended, what }
        };
        twice.map(sentence).collect()
    }

    /// Chains that cannot be put into any order.
    fn unorderable_chains(&self) -> Vec<Anomaly> {
        let mut left = self.chains();
        left.sort_by_key(|chain| (!chain.is_from_start, chain.last_sent_at));
        while !left.is_empty() {
            // The next chain is one that does not have to come after any other.
            let must_be_first = left.iter().any(|chain| chain.is_from_start);
            let next = left.iter().enumerate().position(|(index, chain)| {
                let mut others = left.iter().enumerate().filter(|(other, _)| *other != index);
                (chain.is_from_start || !must_be_first)
                    && others.all(|(_, other)| other.first_answered_at >= chain.last_sent_at)
            });
            let Some(next) = next else {
                let names: Vec<String> = left.iter().take(2).map(|s| s.first.to_string()).collect();
                let known =
                    left.iter().take(2).map(|s| s.last_sent_at.max(s.first_answered_at)).max();
                let what = format!(
                    "no order of all writes agrees with the answers: the chains that begin with {} \
                     would overlap",
                    names.join(" and with ")
                );
                return vec![Anomaly { at: known.unwrap_or_default(), what }];
            };
            left.remove(next);
        }
        Vec::new()
    }

    /// Finds rows with several successors, and checks how often the clients' writes alternated
    /// between the branches after them. The history of one primary contains only one of the
    /// successors, so every change to another branch needs another primary.
    fn alternating_branches(&self, primaries: &[Duration]) -> Vec<Anomaly> {
        let mut anomalies = Vec::new();
        for (found, successors) in
            self.successors.iter().filter(|(_, successors)| successors.len() > 1)
        {
            let found = found.map_or("the empty register".into(), |row| row.to_string());
            let mut answered: Vec<Duration> =
                successors.iter().map(|successor| self.swaps[successor].ended).collect();
            answered.sort_unstable();
            if let Some(TooManyTurns { at, turns, epochs }) = too_many_turns(&answered, primaries) {
                let what = format!(
                    "{turns} rows found {found} and were answered by {}, when only {epochs} \
                     epochs had acknowledged commits",
                    seconds(at)
                );
                anomalies.push(Anomaly { at, what });
                continue;
            }
            for (index, one) in successors.iter().enumerate() {
                for other in &successors[index + 1..] {
                    let requests = [self.turns(*one, *other), self.turns(*other, *one)];
                    let first =
                        requests.iter().filter_map(|turns| too_many_turns(turns, primaries));
                    anomalies.extend(first.min_by_key(|excess| excess.at).map(|excess| {
                        excess.of(&format!(
                            "{} and {} both found {found}, and the writes after them",
                            *one, *other
                        ))
                    }));
                }
            }
        }
        anomalies
    }

    /// Does the same for two chains that begin after an unanswered write, so that the point where
    /// they diverged is unknown.
    ///
    /// Either they are separate histories. Then every alternation needs another primary. Or one
    /// chain (the branch) continues the other one (the stem) after some unanswered writes. Then a
    /// single primary may have acknowledged first writes of the stem and then writes of the branch.
    /// This can happen only once, because a history that contains the branch never continues the
    /// stem. Therefore alternations are counted from the first write to the branch.
    ///
    /// A chain that begins with the empty register is always the stem. Otherwise either chain could
    /// be the stem, so a contradiction is reported only if there are too many alternations in both
    /// cases.
    fn alternating_chains(&self, primaries: &[Duration]) -> Vec<Anomaly> {
        let roots: Vec<Swap> =
            self.chain_heads().iter().map(|(head, _)| self.swaps[head]).collect();
        let mut anomalies = Vec::new();
        for (index, one) in roots.iter().enumerate() {
            // Two successors of one row are compared in `alternating_branches`.
            for other in roots[index + 1..].iter().filter(|other| other.found != one.found) {
                let first =
                    |stem: Row, branch: Row| too_many_turns(&self.turns(branch, stem), primaries);
                let excess = match (one.found, other.found) {
                    (None, _) => first(one.row, other.row),
                    (_, None) => first(other.row, one.row),
                    (Some(_), Some(_)) => first(one.row, other.row)
                        .zip(first(other.row, one.row))
                        .map(|(a, b)| if a.at < b.at { b } else { a }),
                };
                anomalies.extend(excess.map(|excess| {
                    excess
                        .of(&format!("the writes after {} and those after {}", one.row, other.row))
                }));
            }
        }
        anomalies
    }

    /// The least number of times that the writes alternated between two branches, beginning with
    /// `one`. Each turn contains a write that was sent after a write of the previous turn had been
    /// answered. Returns the time of that answer for each turn.
    fn turns(&self, one: Row, other: Row) -> Vec<Duration> {
        let sides = [self.branch(one), self.branch(other)];
        let mut turns: Vec<Duration> = Vec::new();
        for side in sides.iter().cycle() {
            let answered_at = turns.last();
            let later = side.iter().filter(|swap| answered_at.is_none_or(|at| swap.invoked > *at));
            let Some(next) = later.map(|swap| swap.ended).min() else { break };
            turns.push(next);
        }
        turns
    }

    /// The first write of each chain, and when the unanswered write that it found was sent.
    fn chain_heads(&self) -> Vec<(Row, Duration)> {
        let broken = self.swaps.values().filter(|swap| match swap.found {
            None => true,
            Some(found) => !self.swaps.contains_key(&found),
        });
        let sent_at = |found: Option<Row>| found.and_then(|found| self.history.sent_at(found));
        broken.map(|swap| (swap.row, sent_at(swap.found).unwrap_or_default())).collect()
    }

    fn chains(&self) -> Vec<Chain> {
        self.chain_heads().into_iter().map(|(head, sent_at)| self.chain(head, sent_at)).collect()
    }

    fn chain(&self, first: Row, sent_at: Duration) -> Chain {
        let swaps = self.branch(first);
        Chain {
            first,
            is_from_start: swaps[0].found.is_none(),
            first_answered_at: swaps.iter().map(|swap| swap.ended).min().unwrap_or_default(),
            last_sent_at: swaps.iter().map(|swap| swap.invoked).fold(sent_at, Duration::max),
        }
    }

    /// The write `first` and all its direct and indirect successors.
    fn branch(&self, first: Row) -> Vec<Swap> {
        let mut swaps = Vec::new();
        let mut open = vec![first];
        while let Some(row) = open.pop() {
            swaps.push(self.swaps[&row]);
            open.extend(self.successors_of(row));
        }
        swaps
    }

    fn successors_of(&self, row: Row) -> &[Row] {
        self.successors.get(&Some(row)).map_or(&[], Vec::as_slice)
    }
}

/// More alternations than primaries.
struct TooManyTurns {
    /// When the answer arrived that made them too many.
    at: Duration,
    /// The number of turns until then.
    turns: usize,
    /// The number of epochs that had acknowledged a commit until then.
    epochs: usize,
}

impl TooManyTurns {
    fn of(&self, which: &str) -> Anomaly {
        let Self { at, turns, epochs } = *self;
        let what = format!(
            "{which} alternated {turns} times by {}, when only {epochs} epochs had \
             acknowledged commits",
            seconds(at)
        );
        Anomaly { at, what }
    }
}

/// The first turn for which there were too few primaries: every turn needs another one.
fn too_many_turns(turns: &[Duration], primaries: &[Duration]) -> Option<TooManyTurns> {
    (1..).zip(turns).find_map(|(taken, at)| {
        let epochs = primaries.iter().filter(|first| *first <= at).count();
        (epochs < taken).then_some(TooManyTurns { at: *at, turns: taken, epochs })
    })
}

fn seconds(at: Duration) -> String {
    format!("{:.3}s", at.as_secs_f64())
}

#[cfg(test)]
mod tests;
