//! Stores the cluster's history as events in PostgreSQL, and defines the tables derived from those
//! events.
//!
//! The node on the primary appends every [`HistoryEntry`] to a dedicated database. Using a separate
//! database keeps the log out of users' publications, dumps and search paths. This module performs
//! no I/O; the events are written by `src/host/postgres` or by the simulator.

mod projection;

use pg_replica_events::{NewEvent, literal};
use pg_replica_protocol::control::{ClusterEvent, ControlState, HistoryEntry};
use pg_replica_protocol::ids::UnixTime;
use serde_json::{Value, json};
use time::OffsetDateTime;
use uuid::Uuid;

pub use projection::{ClusterHistory, OUTAGES, PRIMARIES, REQUESTS};

/// The name of the database that holds the event log.
pub const DATABASE: &str = "pg_replica";

/// The migrations that create the [`ClusterHistory`] tables. Later releases may only append to this
/// list.
pub const SCRIPTS: [&str; 1] = [include_str!("schema.sql")];

/// The actor recorded for events that were not requested by an operator.
const ACTOR: &str = "pg_replica";

/// The event format version that this build writes. Events with a newer version cannot be read.
const VERSION: u32 = 1;

/// The history entries still held in the control state, ready to be copied to the event log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecentHistory {
    /// Distinguishes this cluster from earlier ones whose events are in the same database.
    pub id: u64,
    /// The entries, oldest first.
    pub entries: Vec<HistoryEntry>,
}

impl RecentHistory {
    /// Copies the history out of the control state.
    #[must_use]
    pub fn of(control: &ControlState) -> Self {
        Self { id: control.id.0, entries: control.history.iter().cloned().collect() }
    }

    /// The number of the last entry.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.entries.last().map_or(0, |last| last.number)
    }

    /// Returns the events that still need to be appended. `last` is the number of the newest event
    /// already logged for this cluster.
    ///
    /// If the control state discarded entries before they could be written, an `events_missing`
    /// event marks the gap.
    #[must_use]
    pub fn events_after(&self, last: Option<u64>) -> Vec<NewEvent> {
        let is_new = |entry: &&HistoryEntry| entry.number > last.unwrap_or_default();
        let new = || self.entries.iter().filter(is_new);
        let gap = new().next().filter(|first| last.is_some_and(|last| first.previous > last));
        let gap = gap.map(|first| self.missing_events(first));
        gap.into_iter().chain(new().filter_map(|entry| self.event(entry))).collect()
    }

    fn event(&self, entry: &HistoryEntry) -> Option<NewEvent> {
        let event = &entry.event;
        let mut data = serde_json::to_value(event).ok()?;
        let fields = data.as_object_mut()?;
        let Some(Value::String(kind)) = fields.remove("type") else { return None };
        fields.insert("epoch".into(), entry.epoch.0.into());
        fields.insert("message".into(), entry.what.clone().into());
        fields.values_mut().for_each(remove_nul_characters);
        let by = fields.get("by").and_then(Value::as_str).map(str::to_owned);
        Some(NewEvent {
            version: VERSION,
            id: Some(self.event_id(entry.number)),
            actor: Some(by.unwrap_or_else(|| ACTOR.into())),
            happened_at: Some(time_of(entry.at)),
            ..NewEvent::new(subject(event), kind, data)
        })
    }

    /// Builds a placeholder for the events lost between the end of the log and `next`.
    fn missing_events(&self, next: &HistoryEntry) -> NewEvent {
        let message = "events are missing here because the event log was unwritable for too long";
        NewEvent {
            id: Some(self.event_id(next.previous)),
            actor: Some(ACTOR.into()),
            happened_at: Some(time_of(next.at)),
            ..NewEvent::new(
                "cluster",
                "events_missing",
                json!({ "epoch": next.epoch.0, "message": message }),
            )
        }
    }

    fn event_id(&self, number: u64) -> Uuid {
        Uuid::from_u64_pair(self.id, number)
    }

    /// Returns a query that finds the ID of this cluster's newest event.
    #[must_use]
    pub fn newest_event_query(&self) -> String {
        let first = literal(&self.event_id(0).to_string());
        let last = literal(&self.event_id(u64::MAX).to_string());
        format!(
            "select id from replica.events where id between {first} and {last} \
             order by id desc limit 1"
        )
    }
}

/// Extracts the history entry number from an event ID.
#[must_use]
pub fn entry_number(event_id: Uuid) -> u64 {
    event_id.as_u64_pair().1
}

/// PostgreSQL cannot store NUL characters in `text` or `jsonb` values.
fn remove_nul_characters(value: &mut Value) {
    if let Value::String(text) = value {
        text.retain(|letter| letter != '\0');
    }
}

fn subject(event: &ClusterEvent) -> String {
    match event {
        ClusterEvent::ClusterCreated { .. } | ClusterEvent::QuorumForced { .. } => "cluster".into(),
        ClusterEvent::PrimaryElected { .. }
        | ClusterEvent::PrimaryPromoted { .. }
        | ClusterEvent::EpochEnded { .. }
        | ClusterEvent::SingleCopyStarted { .. }
        | ClusterEvent::SingleCopyEnded { .. }
        | ClusterEvent::FailoverWasAvoidable { .. }
        | ClusterEvent::WritesStopped { .. }
        | ClusterEvent::WritesResumed { .. } => "primary".into(),
        ClusterEvent::MemberAdded { member }
        | ClusterEvent::MemberCaughtUp { member }
        | ClusterEvent::MemberChanged { member }
        | ClusterEvent::MemberRemoved { member } => format!("member/{member}"),
        ClusterEvent::SettingsChanged { .. } => "settings".into(),
        ClusterEvent::RequestSubmitted { id, .. } | ClusterEvent::RequestEnded { id, .. } => {
            format!("request/{id}")
        }
    }
}

fn time_of(at: UnixTime) -> OffsetDateTime {
    let nanos = i128::from(at.0) * 1_000_000;
    OffsetDateTime::from_unix_timestamp_nanos(nanos).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use pg_replica_events::Rows;
    use pg_replica_protocol::control::EndReason;
    use pg_replica_protocol::ids::Epoch;

    use super::*;

    /// Entries with these epochs, one second apart.
    fn history(events: Vec<(u64, ClusterEvent)>) -> RecentHistory {
        let entry = |(number, (epoch, event))| HistoryEntry {
            epoch: Epoch(epoch),
            what: "a sentence".into(),
            number,
            previous: number - 1,
            at: UnixTime(number * 1_000),
            event,
        };
        RecentHistory { id: 7, entries: (1..).zip(events).map(entry).collect() }
    }

    fn elected(member: u64) -> ClusterEvent {
        ClusterEvent::PrimaryElected { member: format!("n{member}") }
    }

    fn promoted(member: u64) -> ClusterEvent {
        let start_lsn = "0/60".into();
        ClusterEvent::PrimaryPromoted { member: format!("n{member}"), timeline: 3, start_lsn }
    }

    fn ended(member: u64, down_ms: u64) -> ClusterEvent {
        let reason = EndReason::Silent.to_string();
        let member = format!("n{member}");
        let begins_outage = down_ms > 0;
        let down = pg_replica_protocol::control::Downtime::measured(down_ms);
        ClusterEvent::EpochEnded { member, reason, planned: false, down, begins_outage }
    }

    fn tables(history: &RecentHistory) -> Rows {
        let mut rows = Rows::default();
        for (position, new) in (1..).zip(history.events_after(None)) {
            assert!(new.id.is_some() && new.happened_at.is_some() && new.actor.is_some());
            let event = new.at_position(position);
            rows.apply::<ClusterHistory>(&event).unwrap();
        }
        rows
    }

    #[test]
    fn only_missing_events_are_appended() {
        let history = history((1..=4).map(|epoch| (epoch, elected(1))).collect());
        let numbers = |last| -> Vec<u64> {
            history.events_after(last).iter().map(|event| entry_number(event.id.unwrap())).collect()
        };
        assert_eq!(numbers(None), [1, 2, 3, 4]);
        assert_eq!(numbers(Some(2)), [3, 4]);
        assert_eq!(numbers(Some(4)), [0; 0]);
    }

    #[test]
    fn entries_that_were_dropped_too_early_leave_an_event() {
        let mut history = history((1..=4).map(|epoch| (epoch, elected(1))).collect());
        history.entries.drain(..2);
        let kinds = |last| -> Vec<String> {
            history.events_after(last).into_iter().map(|event| event.kind).collect()
        };
        assert_eq!(kinds(Some(2)), ["primary_elected"; 2]);
        assert_eq!(kinds(Some(1)), ["events_missing", "primary_elected", "primary_elected"]);
        // If the log is empty, the available entries are written without a gap marker.
        assert_eq!(kinds(None), ["primary_elected"; 2]);
    }

    #[test]
    fn an_outage_lasts_until_clients_can_commit_again() {
        let history = history(vec![
            (1, elected(1)),
            (1, promoted(1)),
            (1, ended(1, 600)),
            // n2 was elected but never promoted.
            (2, elected(2)),
            (2, ended(2, 0)),
            (3, elected(3)),
            (3, promoted(3)),
            (
                3,
                ClusterEvent::WritesResumed {
                    member: "n3".into(),
                    outage: 3,
                    up_ms: 100,
                    accuracy: pg_replica_protocol::control::Accuracy::AtMost,
                    overrun: None,
                },
            ),
        ]);
        let tables = tables(&history);
        let outages: Vec<&Value> = tables.of(&OUTAGES).collect();
        assert_eq!(outages.len(), 1);
        assert_eq!(outages[0]["accuracy"], "at most", "its start was measured, but not its end");
        assert_eq!(outages[0]["began_at"], "1970-01-01T00:00:02.4Z");
        assert_eq!(outages[0]["ended_at"], "1970-01-01T00:00:07.9Z");
        assert_eq!(
            (&outages[0]["former_primary"], &outages[0]["next_primary"]),
            (&json!("n1"), &json!("n3"))
        );
        let primaries: Vec<_> = tables.of(&PRIMARIES).map(|row| &row["member"]).collect();
        assert_eq!(primaries, ["n1", "n2", "n3"]);
    }

    #[test]
    fn a_request_ends_later_than_it_was_submitted() {
        let id = 9;
        let submitted = ClusterEvent::RequestSubmitted {
            id,
            request: "switchover to n2".into(),
            by: Some("alice".into()),
            outcome: "in progress".into(),
            message: String::new(),
        };
        let ended = ClusterEvent::RequestEnded {
            id,
            outcome: "done".into(),
            message: "n2 is primary".into(),
        };
        let tables = tables(&history(vec![(1, submitted), (2, ended)]));
        let requests: Vec<&Value> = tables.of(&REQUESTS).collect();
        assert_eq!(
            (&requests[0]["requested_by"], &requests[0]["outcome"]),
            (&json!("alice"), &json!("done"))
        );
        assert_eq!(requests[0]["requested_at"], "1970-01-01T00:00:01Z");
        assert_eq!(requests[0]["ended_at"], "1970-01-01T00:00:02Z");
    }
}
