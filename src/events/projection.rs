//! Projections, which derive tables from the event log.
//!
//! A projection is a pure function that takes an event and the current rows, and returns a set of
//! row changes. The tables therefore depend only on the events. As a result, a projection can
//! resume after a crash, and a rebuild from the start of the log produces the same rows.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_postgres::{Client, GenericClient};

use super::sql::{json, literal, parsed, read_events, texts};
use super::{Error, StoredEvent};

/// How many events are read at a time.
const BATCH: u32 = 1_000;

/// A table whose rows are managed by a projection. The table must already exist.
#[derive(Clone, Copy, Debug)]
pub struct Table {
    /// The schema-qualified table name.
    pub name: &'static str,
    /// The column that identifies a row.
    pub key: &'static str,
}

/// Derives the contents of one or more tables from the events.
pub trait Projection {
    /// The projection's name, which must be unique within the database.
    const NAME: &'static str;
    /// Increment this whenever [`apply`](Self::apply) changes, to trigger a rebuild of the tables.
    const VERSION: u32;
    /// The tables that this projection manages.
    const TABLES: &'static [Table];

    /// Updates the rows affected by `event`.
    ///
    /// Always propagate errors from [`Rows::get`] with `?`. That method signals a cache miss by
    /// returning an error. The missing row is then loaded, and `apply` is called again.
    fn apply(event: &StoredEvent, rows: &mut Rows) -> Result<(), Stop>;
}

/// The reason why a projection could not finish applying an event.
#[derive(Debug)]
pub struct Stop(Reason);

#[derive(Debug)]
enum Reason {
    /// A row has to be loaded first.
    Missing(RowName),
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self(Reason::Failed(error))
    }
}

/// A table name and a row key.
type RowName = (&'static str, String);

/// A projection's view of its tables. A row can be any value that serializes to a JSON object keyed
/// by column name.
#[derive(Clone, Debug, Default)]
pub struct Rows {
    /// Cached rows. `None` means that the row is known not to exist.
    known: BTreeMap<RowName, Option<Value>>,
    /// The changes made by the event currently being applied.
    changes: BTreeMap<RowName, Option<Value>>,
    /// Modified rows that have not been written to the database yet.
    unwritten: Vec<RowName>,
    /// Whether the database may contain rows that are not in `known`.
    stored: bool,
}

impl Rows {
    /// The row with this key, if it exists.
    pub fn get<T: DeserializeOwned>(
        &self,
        table: &Table,
        key: impl ToString,
    ) -> Result<Option<T>, Stop> {
        let name = (table.name, key.to_string());
        let row = match self.changes.get(&name).or_else(|| self.known.get(&name)) {
            Some(row) => row,
            None if self.stored => return Err(Stop(Reason::Missing(name))),
            None => &None,
        };
        let read = |row: &Value| T::deserialize(row);
        row.as_ref().map(read).transpose().map_err(|why| {
            let text = format!("could not decode row {} of table {}: {why}", name.1, name.0);
            Stop(Reason::Failed(Error::Outdated(text)))
        })
    }

    /// Inserts a row, or replaces the one with the same key.
    pub fn put(&mut self, table: &Table, row: impl Serialize) -> Result<(), Stop> {
        let row = serde_json::to_value(row).map_err(|why| Error::Database(why.to_string()))?;
        let key = match &row[table.key] {
            Value::String(text) => text.clone(),
            Value::Null
            | Value::Bool(_)
            | Value::Number(_)
            | Value::Array(_)
            | Value::Object(_) => row[table.key].to_string(),
        };
        self.changes.insert((table.name, key), Some(row));
        Ok(())
    }

    /// Removes a row, if it exists.
    pub fn remove(&mut self, table: &Table, key: impl ToString) {
        self.changes.insert((table.name, key.to_string()), None);
    }

    /// Iterates over a table's in-memory rows, sorted by the text form of their keys.
    pub fn of(&self, table: &Table) -> impl Iterator<Item = &Value> {
        let name = table.name;
        self.known
            .iter()
            .filter(move |((of, _), _)| *of == name)
            .filter_map(|(_, row)| row.as_ref())
    }

    /// Applies an event in memory, for tests and simulations that have no database.
    pub fn apply<P: Projection>(&mut self, event: &StoredEvent) -> Result<(), Error> {
        match self.try_apply::<P>(event) {
            Ok(()) => Ok(()),
            Err(Reason::Failed(error)) => Err(error),
            Err(Reason::Missing((table, key))) => {
                Err(Error::Database(format!("row {key} of table {table} is not loaded")))
            }
        }
    }

    fn try_apply<P: Projection>(&mut self, event: &StoredEvent) -> Result<(), Reason> {
        let applied = P::apply(event, self);
        let changes = std::mem::take(&mut self.changes);
        applied.map_err(|stop| stop.0)?;
        for (name, row) in changes {
            self.unwritten.push(name.clone());
            self.known.insert(name, row);
        }
        Ok(())
    }

    /// Applies an event, loading rows from the database as needed.
    async fn apply_stored<P: Projection>(
        &mut self,
        client: &impl GenericClient,
        event: &StoredEvent,
    ) -> Result<(), Error> {
        loop {
            let (table, key) = match self.try_apply::<P>(event) {
                Ok(()) => return Ok(()),
                Err(Reason::Failed(error)) => return Err(error),
                Err(Reason::Missing(name)) => name,
            };
            let column = key_column::<P>(table);
            let query =
                format!("select to_jsonb(t) from {table} as t where {column} = {}", literal(&key));
            let row = texts(client, &query).await?;
            let row = row.first().map(|text| parsed(text)).transpose()?;
            self.known.insert((table, key), row);
        }
    }

    /// Flushes the changed rows to the database.
    async fn write<P: Projection>(&mut self, client: &impl GenericClient) -> Result<(), Error> {
        let mut changed = std::mem::take(&mut self.unwritten);
        changed.sort();
        changed.dedup();
        for Table { name: table, key: column } in P::TABLES {
            let of_table = || changed.iter().filter(|(of, _)| of == table);
            if of_table().next().is_none() {
                continue;
            }
            let keys: Vec<String> = of_table().map(|(_, key)| literal(key)).collect();
            let rows: Vec<&Value> =
                of_table().filter_map(|name| self.known.get(name)?.as_ref()).collect();
            let statements = format!(
                "delete from {table} where {column} in ({}); \
                 insert into {table} select * from jsonb_populate_recordset(null::{table}, {})",
                keys.join(", "),
                literal(&json(&rows)?)
            );
            client.batch_execute(&statements).await?;
        }
        Ok(())
    }
}

fn key_column<P: Projection>(table: &str) -> &'static str {
    let found = P::TABLES.iter().find(|known| known.name == table);
    found.expect("a projection may only read its own tables").key
}

/// Applies new events to a projection's tables, in batches of up to 1,000. Returns whether any
/// progress was made.
pub async fn project<P: Projection>(client: &mut Client) -> Result<bool, Error> {
    let name = literal(P::NAME);
    // Fast path: usually there are no new events, and one short query is enough.
    let is_up_to_date = format!(
        "select 1 from replica.projections where name = {name} and version = {} \
         and position >= (select last_value from replica.last_position)",
        P::VERSION
    );
    if !texts(client, &is_up_to_date).await?.is_empty() {
        return Ok(false);
    }
    let transaction =
        client.build_transaction().isolation_level(tokio_postgres::IsolationLevel::ReadCommitted);
    let transaction = transaction.start().await?;
    let checkpoint = format!(
        "insert into replica.projections values ({name}, {}, -1) on conflict do nothing",
        P::VERSION
    );
    transaction.batch_execute(&checkpoint).await?;
    // The row lock serializes clients that are running the same projection.
    let checkpoint =
        format!("select to_jsonb(p) from replica.projections as p where name = {name} for update");
    let checkpoint: Vec<Value> = texts(&transaction, &checkpoint)
        .await?
        .iter()
        .map(|text| parsed(text))
        .collect::<Result<_, _>>()?;
    let number = |column: &str| checkpoint.first().and_then(|row| row[column].as_i64());
    let version = number("version");
    let mut position = number("position").unwrap_or(-1);
    if version > Some(P::VERSION.into()) {
        return Err(Error::Outdated(format!(
            "projection {} is maintained by a newer version of this application; upgrade the \
             application",
            P::NAME
        )));
    }
    let is_rebuild = version < Some(P::VERSION.into()) || position < 0;
    if is_rebuild {
        for Table { name, .. } in P::TABLES {
            transaction.batch_execute(&format!("delete from {name}")).await?;
        }
        position = 0;
    }
    let mut rows = Rows { stored: !is_rebuild, ..Rows::default() };
    let mut progressed = is_rebuild;
    loop {
        let events = read_events(&transaction, position, BATCH).await?;
        for event in &events {
            rows.apply_stored::<P>(&transaction, event).await?;
            position = event.position;
        }
        progressed |= !events.is_empty();
        rows.write::<P>(&transaction).await?;
        // A rebuild processes all events in one transaction, so that readers never see partially
        // populated tables.
        if !is_rebuild || events.len() < BATCH as usize {
            break;
        }
        rows = Rows { stored: true, ..Rows::default() };
    }
    let checkpoint = format!(
        "update replica.projections set version = {}, position = {position} where name = {name}",
        P::VERSION
    );
    transaction.batch_execute(&checkpoint).await?;
    transaction.commit().await?;
    Ok(progressed)
}

/// Rebuilds a projection's tables from the start of the log. Other sessions see the old rows until
/// the rebuild commits.
pub async fn rebuild<P: Projection>(client: &mut Client) -> Result<(), Error> {
    let name = literal(P::NAME);
    client
        .batch_execute(&format!("update replica.projections set position = -1 where name = {name}"))
        .await?;
    project::<P>(client).await.map(drop)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use time::OffsetDateTime;
    use uuid::Uuid;

    use super::*;

    /// Counts events per subject, and deletes the subject's row on an `ended` event.
    struct Counts;

    const COUNTS: Table = Table { name: "counts", key: "subject" };

    impl Projection for Counts {
        const NAME: &'static str = "counts";
        const VERSION: u32 = 1;
        const TABLES: &'static [Table] = &[COUNTS];

        fn apply(event: &StoredEvent, rows: &mut Rows) -> Result<(), Stop> {
            if event.kind == "ended" {
                rows.remove(&COUNTS, &event.subject);
                return Ok(());
            }
            event.data::<Value>(1)?;
            let row: Option<Value> = rows.get(&COUNTS, &event.subject)?;
            let count = row.map_or(0, |row| row["count"].as_u64().unwrap_or_default());
            rows.put(&COUNTS, json!({ "subject": event.subject, "count": count + 1 }))
        }
    }

    fn event(subject: &str, kind: &str, version: u32) -> StoredEvent {
        StoredEvent {
            position: 1,
            subject: subject.into(),
            sequence: 1,
            id: Uuid::nil(),
            kind: kind.into(),
            version,
            happened_at: OffsetDateTime::UNIX_EPOCH,
            actor: "test".into(),
            data: json!({}),
        }
    }

    #[test]
    fn events_change_the_rows_that_they_name() {
        let mut rows = Rows::default();
        for subject in ["a", "b", "a", "c"] {
            rows.apply::<Counts>(&event(subject, "counted", 1)).unwrap();
        }
        rows.apply::<Counts>(&event("b", "ended", 1)).unwrap();
        let counts: Vec<&Value> = rows.of(&COUNTS).map(|row| &row["count"]).collect();
        assert_eq!(counts, [2, 1]);
    }

    #[test]
    fn an_event_of_an_unknown_version_stops_the_projection() {
        let mut rows = Rows::default();
        let why = rows.apply::<Counts>(&event("a", "counted", 2)).unwrap_err().to_string();
        assert_eq!(
            why,
            "event counted at position 1 has version 2, but this application supports only \
             versions up to 1; upgrade the application"
        );
        assert_eq!(rows.of(&COUNTS).count(), 0);
    }

    #[test]
    fn a_row_that_is_not_loaded_is_asked_for() {
        let mut rows = Rows { stored: true, ..Rows::default() };
        let missing = rows.try_apply::<Counts>(&event("a", "counted", 1));
        assert!(matches!(missing, Err(Reason::Missing(("counts", key))) if key == "a"));
        rows.known.insert(("counts", "a".into()), Some(json!({ "subject": "a", "count": 7 })));
        rows.try_apply::<Counts>(&event("a", "counted", 1)).unwrap();
        assert_eq!(rows.of(&COUNTS).next().unwrap()["count"], 8);
    }
}
