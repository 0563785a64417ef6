//! **I11 event log.** Every event in the cluster's history appears in the primary's event log
//! exactly once and in order. The tables derived from the log match the cluster's decisions.
//!
//! **Check.** No server becomes primary with duplicate or out-of-order events. At the end of a run,
//! the final primary has every event that was ever in any member's control state. The derived
//! tables list the primary of every epoch, and show no ongoing outage.
//!
//! **Assumptions.** In `async` mode, a failover can lose the tail of the log, but the new primary
//! writes those events again, so the final check still applies. Events that have not yet reached
//! the log can be lost in two ways. A forced quorum discards events that only the lost members had,
//! and the history drops its oldest entries when it is full. A failover with `--accept-data-loss`
//! may discard more of the log than the history can write again.
//!
//! **Tested by** the unit tests below and the mutants for I11 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_events::Rows;
use pg_replica_node::event_log::{ClusterHistory, OUTAGES, PRIMARIES, RecentHistory};
use pg_replica_protocol::control::ClusterEvent::PrimaryPromoted;
use pg_replica_protocol::control::{ControlState, HistoryEntry};
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::record::facts::Row;

use super::{Check, Findings};

#[derive(Debug, Default)]
pub(super) struct EventLog {
    /// Every entry of the history that a member has had, by its number.
    history: BTreeMap<u64, HistoryEntry>,
    /// The promoted primary of each epoch.
    primaries: BTreeMap<Epoch, NodeId>,
    /// The numbers of the entries that no remaining member knew at a recovery.
    given_up: BTreeSet<u64>,
    pub(super) history_max: Option<usize>,
    /// The entries below this number were pushed out of a full history, or had left the history
    /// when an operator accepted the loss of the log's tail.
    first_kept: u64,
}

impl EventLog {
    /// The newest control state.
    pub(super) fn control(&mut self, state: &ControlState) {
        let known = self.history.last_key_value().map_or(0, |(number, _)| *number);
        let new = state.history.iter().rev().take_while(|entry| entry.number > known);
        if let Some(first) = new.clone().last().filter(|_| state.forced_quorum.is_some()) {
            self.given_up.extend(self.history.range(first.previous + 1..).map(|(it, _)| *it));
        }
        self.history.extend(new.map(|entry| (entry.number, entry.clone())));
        let is_full = Some(state.history.len()) == self.history_max;
        if let Some(first) = state.history.front()
            && (is_full || state.accepts_data_loss(state.elected.epoch))
        {
            self.first_kept = first.number;
        }
        let promoted = state.timelines.iter().map(|(epoch, record)| (*epoch, record.primary));
        self.primaries.extend(promoted);
    }

    /// A server became primary with these rows.
    pub(super) fn became_primary(
        at: Duration,
        server: NodeId,
        rows: &[Row],
        findings: &mut Findings,
    ) {
        let numbers: Vec<u64> = events(rows).collect();
        if let Some(pair) = numbers.windows(2).find(|pair| pair[0] >= pair[1]) {
            let [earlier, later] = [pair[0], pair[1]];
            let what = format!("the event log of {server} has event {later} after event {earlier}");
            findings.add_violation(Check::I11, at, what);
        }
    }

    /// Every entry that the history has had, oldest first.
    pub(super) fn history(&self) -> impl Iterator<Item = &HistoryEntry> {
        self.history.values()
    }

    /// Whether a log with these rows has every event.
    pub(super) fn is_complete(&self, rows: &[Row]) -> bool {
        self.missing(rows).is_none()
    }

    /// The end of the run: the rows of the last primary.
    pub(super) fn finish(
        &self,
        at: Duration,
        server: NodeId,
        rows: &[Row],
        findings: &mut Findings,
    ) {
        findings.applies_if(Check::I11, self.primaries.len() > 1);
        Self::became_primary(at, server, rows, findings);
        if let Some(missing) = self.missing(rows) {
            let HistoryEntry { number, what, .. } = missing;
            let what = format!("the event log of {server} lacks event {number}: {what}");
            findings.add_violation(Check::I11, at, what);
        } else if let Err(what) = self.check_derived_tables(rows) {
            findings.add_violation(Check::I11, at, what);
        }
    }

    fn missing(&self, rows: &[Row]) -> Option<&HistoryEntry> {
        let logged: BTreeSet<u64> = events(rows).collect();
        let mut kept = self.history.values().filter(|entry| !self.given_up.contains(&entry.number));
        kept.find(|entry| entry.number >= self.first_kept && !logged.contains(&entry.number))
    }

    /// Derives the tables from the log, with the functions of the product.
    fn check_derived_tables(&self, log: &[Row]) -> Result<(), String> {
        let logged = events(log).filter_map(|number| self.history.get(&number).cloned());
        let history = RecentHistory { id: 1, entries: logged.collect() };
        let mut tables = Rows::default();
        for (position, event) in (1..).zip(history.events_after(None)) {
            event.happened_at.ok_or("an event has no time")?;
            let event = event.at_position(position);
            tables.apply::<ClusterHistory>(&event).map_err(|why| why.to_string())?;
        }
        if self.history.range(..self.first_kept).any(|(it, _)| !events(log).any(|own| own == *it)) {
            // The log has a gap, and says so.
            return Ok(());
        }
        let promoted = tables.of(&PRIMARIES).filter(|row| !row["promoted_at"].is_null());
        let derived: BTreeMap<u64, String> = promoted
            .filter_map(|row| Some((row["epoch"].as_u64()?, row["member"].as_str()?.to_owned())))
            .collect();
        let is_given_up = |epoch: Epoch| {
            let mut entries = self.given_up.iter().map(|number| &self.history[number]);
            entries.any(|it| it.epoch == epoch && matches!(it.event, PrimaryPromoted { .. }))
        };
        let decided = self.primaries.iter();
        let decided = decided.filter(|(it, _)| derived.contains_key(&it.0) || !is_given_up(**it));
        let decided: BTreeMap<u64, String> =
            decided.map(|(epoch, node)| (epoch.0, node.to_string())).collect();
        if derived != decided {
            return Err(format!("the log says that {derived:?} were primary, not {decided:?}"));
        }
        let open = tables.of(&OUTAGES).filter(|row| row["ended_at"].is_null()).count();
        if open > 0 {
            return Err(format!("the log says that {open} outages last, and there is a primary"));
        }
        Ok(())
    }
}

fn events(rows: &[Row]) -> impl Iterator<Item = u64> + '_ {
    rows.iter().filter(|row| row.is_event()).map(|row| row.number)
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::ClusterEvent;
    use pg_replica_protocol::ids::UnixTime;

    use super::super::testing::{assert_no_violation, assert_violation, ms, state};
    use super::*;

    /// n1 was elected and promoted, and is primary.
    fn check() -> EventLog {
        let mut state = state(2, 1, Some(1));
        let (member, start_lsn) = ("n1".to_owned(), "0/0".into());
        let events = [
            ClusterEvent::PrimaryElected { member: member.clone() },
            ClusterEvent::PrimaryPromoted { member, timeline: 1, start_lsn },
        ];
        state.history = (1..)
            .zip(events)
            .map(|(number, event)| HistoryEntry {
                epoch: Epoch(1),
                what: "something happened".into(),
                number,
                previous: number - 1,
                at: UnixTime(number),
                event,
            })
            .collect();
        let mut check = EventLog::default();
        check.control(&state);
        check.primaries = [(Epoch(1), NodeId(1))].into();
        check
    }

    fn findings(check: &EventLog, numbers: &[u64]) -> Findings {
        let rows: Vec<Row> = numbers.iter().map(|number| Row::event(*number)).collect();
        let mut findings = Findings::default();
        check.finish(ms(9), NodeId(1), &rows, &mut findings);
        findings
    }

    #[test]
    fn a_log_with_every_event_is_correct() {
        assert_no_violation(&findings(&check(), &[1, 2]));
    }

    #[test]
    fn a_missing_event_is_reported() {
        assert_violation(&findings(&check(), &[1]), Check::I11, "lacks event 2");
    }

    #[test]
    fn an_event_that_was_written_twice_is_reported() {
        assert_violation(&findings(&check(), &[1, 2, 2]), Check::I11, "after event 2");
    }

    #[test]
    fn a_primary_that_the_log_does_not_name_is_reported() {
        let mut check = check();
        check.primaries.insert(Epoch(1), NodeId(2));
        assert_violation(&findings(&check, &[1, 2]), Check::I11, "were primary, not");
    }
}
