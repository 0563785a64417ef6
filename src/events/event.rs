//! Events, as they are sent and as they are read.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use time::serde::rfc3339;
use uuid::Uuid;

use super::Error;

/// An event that is to be appended.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NewEvent {
    /// What it is about, such as `tenant/acme`. Each subject counts its own events.
    pub subject: String,
    /// What happened, in the past tense, such as `tenant_added`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The version of the format of `data`.
    pub version: u32,
    /// The details.
    pub data: Value,
    /// Repeat the ID when you repeat the call: an event that the log has already is not appended
    /// again. `None` gives every call a new event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<Uuid>,
    /// Who caused it; `None` means the role that is logged in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// When it happened; `None` means now, by the clock of the database.
    #[serde(with = "rfc3339::option", skip_serializing_if = "Option::is_none")]
    pub happened_at: Option<OffsetDateTime>,
}

impl NewEvent {
    /// An event of version 1, whose `data` can be written as JSON.
    ///
    /// # Panics
    ///
    /// If `data` cannot: it has a map whose keys are not strings, for example.
    #[must_use]
    pub fn new(subject: impl Into<String>, kind: impl Into<String>, data: impl Serialize) -> Self {
        Self {
            subject: subject.into(),
            kind: kind.into(),
            version: 1,
            data: serde_json::to_value(data).expect("the data of an event can be written as JSON"),
            id: None,
            actor: None,
            happened_at: None,
        }
    }

    /// The same event with a new ID, so that it can be sent repeatedly.
    #[must_use]
    pub fn with_new_id(self) -> Self {
        Self { id: Some(Uuid::new_v4()), ..self }
    }

    /// The event as it is at this position of a log: for tests and simulations without a database.
    #[must_use]
    pub fn at_position(self, position: i64) -> StoredEvent {
        StoredEvent {
            position,
            subject: self.subject,
            sequence: position,
            id: self.id.unwrap_or_default(),
            kind: self.kind,
            version: self.version,
            happened_at: self.happened_at.unwrap_or(OffsetDateTime::UNIX_EPOCH),
            actor: self.actor.unwrap_or_default(),
            data: self.data,
        }
    }
}

/// An event of the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredEvent {
    /// Its place in the log. Later events have higher positions, with gaps.
    pub position: i64,
    /// What it is about.
    pub subject: String,
    /// Its number among the events of its subject, from 1.
    pub sequence: i64,
    /// The ID that the sender chose.
    pub id: Uuid,
    /// What happened.
    #[serde(rename = "type")]
    pub kind: String,
    /// The version of the format of `data`.
    pub version: u32,
    /// When it happened, as the sender says.
    #[serde(with = "rfc3339")]
    pub happened_at: OffsetDateTime,
    /// Who caused it, as the sender says.
    pub actor: String,
    /// The details.
    pub data: Value,
}

impl StoredEvent {
    /// The details in the form `T`. Fails for an event of a later version than `newest`, which this
    /// program could misunderstand.
    pub fn data<T: DeserializeOwned>(&self, newest: u32) -> Result<T, Error> {
        let Self { position, kind, version, .. } = self;
        if *version > newest {
            return Err(Error::Outdated(format!(
                "the event {kind} at position {position} has version {version}, and this program \
                 knows versions up to {newest}: update the program"
            )));
        }
        T::deserialize(&self.data).map_err(|why| {
            Error::Outdated(format!("cannot read the event {kind} at position {position}: {why}"))
        })
    }
}
