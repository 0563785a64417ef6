//! Low-level event log operations that run on a connection supplied by the caller.
//!
//! All operations use the simple query protocol, so they also work through a transaction-mode
//! pooler and on replication connections.

use std::collections::BTreeMap;
use std::fmt::Write;

use tokio_postgres::{GenericClient, SimpleQueryMessage};

use super::{Error, NewEvent, StoredEvent};

/// Quotes `text` as an SQL string literal that is valid regardless of
/// `standard_conforming_strings`.
#[must_use]
pub fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Appends events atomically, and returns the position of the last one.
///
/// `expected` gives the last sequence number that the caller has seen for each relevant subject. If
/// any of these subjects has newer events, nothing is appended and the call fails with
/// [`Error::Conflict`].
///
/// Inside a transaction, append as late as possible, because readers cannot see any later events
/// until the transaction ends.
pub async fn append(
    client: &impl GenericClient,
    events: &[NewEvent],
    expected: &BTreeMap<String, i64>,
) -> Result<i64, Error> {
    let events = literal(&json(events)?);
    let mut call = format!("select replica.append_events({events}");
    if !expected.is_empty() {
        write!(call, ", {}", literal(&json(expected)?)).expect("writing to a String cannot fail");
    }
    call.push(')');
    let position = texts(client, &call).await?.into_iter().next();
    let position = position.and_then(|text| text.parse().ok());
    position.ok_or_else(|| Error::Database("PostgreSQL returned no position".into()))
}

/// Reads up to `at_most` events, starting after the given position. A reader that resumes from the
/// last position it received never skips an event, even with concurrent appends.
pub async fn read_events(
    client: &impl GenericClient,
    after: i64,
    at_most: u32,
) -> Result<Vec<StoredEvent>, Error> {
    let call = format!("select to_jsonb(e) from replica.read_events({after}, {at_most}) as e");
    events(client, &call).await
}

/// Reads all events for the given subjects.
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

/// Runs a query and returns the non-null values in its first column.
pub(crate) async fn texts(client: &impl GenericClient, query: &str) -> Result<Vec<String>, Error> {
    let messages = client.simple_query(query).await?;
    let first = |message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        row.get(0).map(str::to_owned)
    };
    Ok(messages.into_iter().filter_map(first).collect())
}

pub(crate) fn parsed<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, Error> {
    serde_json::from_str(text)
        .map_err(|why| Error::Database(format!("could not parse {text}: {why}")))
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
