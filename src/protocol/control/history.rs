//! The cluster's history, in both human-readable and machine-readable form.
//!
//! The primary's node appends every entry to the event log in PostgreSQL. The control state buffers
//! any entries that might not have been written there yet.

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, UnixTime};
use crate::rules::Rules;

use super::outage::{Accuracy, Downtime};
use super::state::{ControlState, RequestOutcome};

/// Maximum number of entries buffered while the event log cannot be written. If older entries are
/// dropped, the event log records the gap.
pub const HISTORY_MAX: usize = 1_000;
/// Number of entries that are kept even after they have been written to the event log. In async
/// mode, a failover can lose the tail of that log, and the next primary must then write those
/// entries again.
const WRITTEN_KEPT: usize = 50;

/// An epoch is short if it ends within this time.
const SHORT_EPOCH_MS: u64 = 5_000;

/// How many entry numbers are reserved for each command.
const ENTRIES_PER_COMMAND: u64 = 16;

/// Something that happened to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The epoch in which the event occurred.
    pub epoch: Epoch,
    /// A human-readable description.
    pub what: String,
    /// A sequence number, which is increasing but not contiguous.
    pub number: u64,
    /// The number of the previous entry; zero if this is the first one.
    pub previous: u64,
    /// The Raft leader's wall-clock time when it proposed the command.
    pub at: UnixTime,
    /// The machine-readable form of `what`.
    pub event: ClusterEvent,
}

/// The kinds of history event. Members are given as formatted IDs (`n1`). The event log stores
/// these events as JSON, so renaming anything here requires a new event version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum ClusterEvent {
    ClusterCreated {
        cluster: String,
        members: Vec<String>,
    },
    /// An operator has declared these members lost, and the cluster continues without them.
    QuorumForced {
        lost: Vec<String>,
        by: String,
    },
    PrimaryElected {
        member: String,
    },
    PrimaryPromoted {
        member: String,
        timeline: u32,
        start_lsn: String,
    },
    /// The elected primary was deposed or stepped down.
    EpochEnded {
        member: String,
        reason: String,
        /// Whether the primary was asked to step down.
        planned: bool,
        /// How long the primary had been unreachable or down.
        #[serde(flatten)]
        down: Downtime,
        /// Whether this event starts an outage. This is false if clients were already unable to
        /// write.
        begins_outage: bool,
    },
    /// A primary that was replaced for its silence had only been paused or cut off.
    FailoverWasAvoidable {
        member: String,
        /// How long the member was out of contact.
        away_ms: u64,
        /// A value of this setting with which the cluster would have waited.
        failover_timeout_ms: u64,
    },
    /// Writes stopped, but the epoch did not end. The outage started `down` before this event.
    WritesStopped {
        member: String,
        reason: String,
        /// Whether a switchover or manual failover is in progress.
        planned: bool,
        #[serde(flatten)]
        down: Downtime,
    },
    /// An outage ended `up_ms` before this event.
    WritesResumed {
        member: String,
        /// The number of the entry that recorded the start of the outage.
        outage: u64,
        up_ms: u64,
        /// [`Accuracy::AtMost`] if the outage may have ended earlier.
        #[serde(default, skip_serializing_if = "Accuracy::is_measured")]
        accuracy: Accuracy,
        /// If a planned outage lasts too long, it is reclassified as unplanned. This field then
        /// gives the cause.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        overrun: Option<String>,
    },
    /// No standby is available, so commits are stored only on this member.
    SingleCopyStarted {
        member: String,
    },
    /// Commits no longer depend on this member alone.
    SingleCopyEnded {
        member: String,
    },
    MemberAdded {
        member: String,
    },
    MemberCaughtUp {
        member: String,
    },
    MemberChanged {
        member: String,
    },
    MemberRemoved {
        member: String,
    },
    SettingsChanged {
        version: u64,
    },
    RequestSubmitted {
        id: u64,
        request: String,
        /// Who made the request, if known.
        by: Option<String>,
        outcome: String,
        message: String,
    },
    /// A pending request has finished.
    RequestEnded {
        id: u64,
        outcome: String,
        message: String,
    },
}

impl ControlState {
    /// The number of the latest history entry, or zero if there is none.
    #[must_use]
    pub fn last_event(&self) -> u64 {
        self.history.back().map_or(0, |last| last.number)
    }

    /// Whether an outage may have begun or ended since the entry with this number. Entries that
    /// have been dropped count as such, so that the answer never changes back.
    pub(crate) fn may_have_outage_after(&self, number: u64, rules: Rules) -> bool {
        let has_dropped_some = self.history.front().is_some_and(|first| first.previous > number);
        let mut later = self.history.iter().rev().take_while(|entry| entry.number > number);
        (has_dropped_some && rules.record_outage_once())
            || later.any(|entry| {
                matches!(
                    entry.event,
                    ClusterEvent::WritesStopped { .. }
                        | ClusterEvent::WritesResumed { .. }
                        | ClusterEvent::EpochEnded { .. }
                )
            })
    }

    /// How many of the latest epochs have ended within seconds of their election.
    pub(crate) fn short_epochs(&self) -> u32 {
        let ends = self.history.iter().rev();
        let ends = ends.filter(|entry| matches!(entry.event, ClusterEvent::EpochEnded { .. }));
        let is_short = |end: &&HistoryEntry| {
            let first = self.history.iter().find(|entry| entry.epoch == end.epoch);
            first.is_some_and(|first| end.at.0.saturating_sub(first.at.0) < SHORT_EPOCH_MS)
        };
        u32::try_from(ends.take_while(is_short).count()).unwrap_or(u32::MAX)
    }

    /// Adds an entry to the history.
    pub(super) fn note(&mut self, event: ClusterEvent, what: String) {
        let last = self.last_event();
        let first_of_command = (self.version + 1) * ENTRIES_PER_COMMAND;
        self.history.push_back(HistoryEntry {
            epoch: self.elected.epoch,
            what,
            number: first_of_command.max(last + 1),
            previous: last,
            at: UnixTime::default(),
            event,
        });
    }

    /// Timestamps the entries that a command has added, and trims the history to its size limit.
    pub(super) fn complete_entries_after(&mut self, last: u64, at: UnixTime, rules: Rules) {
        for entry in self.history.iter_mut().rev().take_while(|entry| entry.number > last) {
            entry.at = at;
        }
        self.history.drain(..self.history.len().saturating_sub(rules.limit(HISTORY_MAX)));
    }

    /// Drops old entries that are already in the event log. `written_history` is the number of the
    /// last entry written to that log.
    pub(super) fn drop_written_history(&mut self, written_history: u64, rules: Rules) {
        let kept = if rules.keep_written_history() { WRITTEN_KEPT } else { 0 };
        let is_written = |entry: &&HistoryEntry| entry.number <= written_history;
        let written = self.history.iter().take_while(is_written).count();
        self.history.drain(..written.min(self.history.len().saturating_sub(kept)));
    }
}

impl RequestOutcome {
    /// Splits the outcome into a short status and a message.
    #[must_use]
    pub fn parts(&self) -> (&'static str, String) {
        match self {
            Self::Pending => ("in progress", String::new()),
            Self::Done(what) => ("done", what.clone()),
            Self::Refused(why) => ("refused", why.to_string()),
            Self::Unknown(why) => ("unknown", why.clone()),
        }
    }
}
