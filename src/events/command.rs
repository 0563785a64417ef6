//! Commands: decisions that depend on earlier events.

use std::collections::BTreeMap;

use super::{Error, NewEvent, StoredEvent};

/// A decision. It is a value without side effects, because it may have to decide again.
pub trait LogCommand {
    /// The subjects on whose events the decision depends. If somebody else appends to one of them
    /// in the meantime, the command decides again.
    fn subjects(&self) -> Vec<String>;

    /// Checks the invariants, and returns the events that follow. An error refuses the command.
    fn decide(&self, history: &History) -> anyhow::Result<Vec<NewEvent>>;
}

/// The events on which a decision depends.
#[derive(Clone, Debug, Default)]
pub struct History(Vec<StoredEvent>);

impl History {
    /// These events, oldest first.
    #[must_use]
    pub fn new(events: Vec<StoredEvent>) -> Self {
        Self(events)
    }

    /// The events of a subject, oldest first.
    pub fn of<'a>(&'a self, subject: &'a str) -> impl Iterator<Item = &'a StoredEvent> {
        self.0.iter().filter(move |event| event.subject == subject)
    }

    /// The number of the last event of each of these subjects.
    pub(super) fn last_sequences(&self, subjects: &[String]) -> BTreeMap<String, i64> {
        let last = |subject: &String| self.of(subject).map(|event| event.sequence).max();
        subjects.iter().map(|name| (name.clone(), last(name).unwrap_or_default())).collect()
    }
}

/// Why a command was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The command itself refused, for this reason.
    #[error("{0:#}")]
    Refused(anyhow::Error),
    /// The event log could not be used. If this [is transient](Error::is_transient), the events may
    /// have been appended: repeat the command with the same ID.
    #[error("{0}")]
    Log(#[from] Error),
}
