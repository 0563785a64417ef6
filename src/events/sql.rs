//! The statements, for a connection of the caller's.
//!
//! All of them use the simple query protocol. So they also work through a pooler that gives every
//! transaction another connection, and on a connection for replication.

use std::collections::BTreeMap;
use std::fmt::Write;

use tokio_postgres::{GenericClient, SimpleQueryMessage};

use super::{Error, NewEvent, StoredEvent};

/// A text as SQL, whatever the settings of the session are.
#[must_use]
pub fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Appends these events, all or none, and returns the position of the last one.
///
/// `expected` names the subjects on which the decision was based, each with the number of its last
/// event. If there are more by now, nothing is appended, and the error is [`Error::Conflict`].
///
/// In a transaction, append at its end: until it has ended, no reader gets a later event.
pub async fn append(
    client: &impl GenericClient,
    events: &[NewEvent],
    expected: &BTreeMap<String, i64>,
) -> Result<i64, Error> {
    let events = literal(&json(events)?);
    let mut call = format!("select replica.append_events({events}");
    if !expected.is_empty() {
        write!(call, ", {}", literal(&json(expected)?)).expect("a String takes everything");
    }
    call.push(')');
    let position = texts(client, &call).await?.into_iter().next();
    let position = position.and_then(|text| text.parse().ok());
    position.ok_or_else(|| Error::Database("PostgreSQL returned no position".into()))
}

/// Reads the next events after a position, at most so many. A reader that continues from the last
/// position misses none, although events are appended at the same time.
pub async fn read_events(
    client: &impl GenericClient,
    after: i64,
    at_most: u32,
) -> Result<Vec<StoredEvent>, Error> {
    let call = format!("select to_jsonb(e) from replica.read_events({after}, {at_most}) as e");
    events(client, &call).await
}

/// Reads all events of these subjects.
pub async fn events_of(
    client: &impl GenericClient,
    subjects: &[String],
) -> Result<Vec<StoredEvent>, Error> {
    let subjects: Vec<String> = subjects.iter().map(|subject| literal(subject)).collect();
    let call = format!(
        "select to_jsonb(e) from replica.events as e where subject = any (array[{}]::text[]) \
         order by position",
        subjects.join(", ")
    );
    events(client, &call).await
}

async fn events(client: &impl GenericClient, query: &str) -> Result<Vec<StoredEvent>, Error> {
    texts(client, query).await?.iter().map(|text| parsed(text)).collect()
}

/// The first column of the result, without nulls.
pub(crate) async fn texts(client: &impl GenericClient, query: &str) -> Result<Vec<String>, Error> {
    let messages = client.simple_query(query).await?;
    let first = |message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        row.get(0).map(str::to_owned)
    };
    Ok(messages.into_iter().filter_map(first).collect())
}

pub(crate) fn parsed<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, Error> {
    serde_json::from_str(text).map_err(|why| Error::Database(format!("cannot read {text}: {why}")))
}

pub(crate) fn json(value: &(impl serde::Serialize + ?Sized)) -> Result<String, Error> {
    serde_json::to_string(value).map_err(|why| Error::Database(why.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_cannot_end_its_literal() {
        assert_eq!(literal(r"it's"), "E'it''s'");
        assert_eq!(literal(r"\'; drop"), r"E'\\''; drop'");
    }
}
