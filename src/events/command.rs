//! Commands, which validate a change against earlier events before appending new ones.

use std::collections::BTreeMap;

use super::{Error, NewEvent, StoredEvent};

/// A command that derives new events from existing ones. It must have no side effects, because it
/// is re-evaluated after a conflict.
pub trait LogCommand {
    /// The subjects that this command depends on. If another client concurrently appends to one of
    /// these subjects, the command is re-evaluated.
    fn subjects(&self) -> Vec<String>;

    /// Checks the application's invariants and returns the events to append. Returning an error
    /// rejects the command.
    fn decide(&self, history: &History) -> anyhow::Result<Vec<NewEvent>>;
}

/// The existing events for a command's subjects.
#[derive(Clone, Debug, Default)]
pub struct History(Vec<StoredEvent>);

impl History {
    /// Creates a history from events that are ordered oldest first.
    #[must_use]
    pub fn new(events: Vec<StoredEvent>) -> Self {
        Self(events)
    }

    /// Returns the events for one subject, oldest first.
    pub fn of<'a>(&'a self, subject: &'a str) -> impl Iterator<Item = &'a StoredEvent> {
        self.0.iter().filter(move |event| event.subject == subject)
    }

    /// Returns the latest sequence number for each subject, or zero if the subject has no events.
    pub(super) fn last_sequences(&self, subjects: &[String]) -> BTreeMap<String, i64> {
        let last = |subject: &String| self.of(subject).map(|event| event.sequence).max();
        subjects.iter().map(|name| (name.clone(), last(name).unwrap_or_default())).collect()
    }
}

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The command's own validation rejected it.
    #[error("{0:#}")]
    Refused(anyhow::Error),
    /// The event log could not be accessed. If the error [is transient](Error::is_transient), the
    /// events may already have been appended, so retry with the same command ID.
    #[error("{0}")]
    Log(#[from] Error),
}
