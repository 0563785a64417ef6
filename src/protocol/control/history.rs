//! The cluster's history: what happened to it, for people and for programs.
//!
//! The primary's node appends every entry to the event log in PostgreSQL. The
//! control state keeps the entries that may be missing there.

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, UnixTime};
use crate::rules::Rules;

use super::state::{ControlState, RequestOutcome};

/// How many entries are kept if the event log cannot be written. It then says what is missing.
pub const HISTORY_MAX: usize = 1_000;
/// How many entries stay after they were written. In async mode a failover can lose the end of the
/// event log, and the next primary writes it again.
const WRITTEN_KEPT: usize = 50;

/// How many entries one command can make.
const ENTRIES_PER_COMMAND: u64 = 16;

/// Something that happened to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The epoch in which it happened.
    pub epoch: Epoch,
    /// What happened, as a sentence.
    pub what: String,
    /// Grows from entry to entry, with gaps.
    pub number: u64,
    /// The number of the previous entry; zero if this is the first one.
    pub previous: u64,
    /// When the Raft leader proposed the command, by the clock of its host.
    pub at: UnixTime,
    /// The same for programs.
    pub event: ClusterEvent,
}

/// What can happen to a cluster, with members as people write them (`n1`). The event log contains
/// these as JSON, so a change of the names needs a new version there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the names say it, and `what` has the sentence")]
pub enum ClusterEvent {
    ClusterCreated {
        cluster: String,
        members: Vec<String>,
    },
    /// An operator has declared these members lost, and the others go on without them.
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
    /// The elected primary was given up, or stepped down.
    EpochEnded {
        member: String,
        reason: String,
        /// Whether it was requested.
        planned: bool,
        /// For how long it had not been heard, or had been down.
        down_ms: u64,
        /// Whether clients could write until then.
        begins_outage: bool,
    },
    /// An outage has begun, `down_ms` before this event, and the epoch goes on.
    WritesStopped {
        member: String,
        reason: String,
        /// Whether a switchover or a failover that an operator requested is in progress.
        planned: bool,
        down_ms: u64,
    },
    /// An outage has ended, `up_ms` before this event.
    WritesResumed {
        member: String,
        /// The number of the entry with which the outage began.
        outage: u64,
        up_ms: u64,
        /// If the outage began as a planned one and lasted too long for that, its real cause.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        overrun: Option<String>,
    },
    /// An outage began later than was recorded: `ago_ms` before this event.
    OutageCorrected {
        /// The number of the entry with which the outage began.
        outage: u64,
        ago_ms: u64,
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
        /// Who gave it, as far as that is known.
        by: Option<String>,
        outcome: String,
        message: String,
    },
    /// A request that was in progress has ended.
    RequestEnded {
        id: u64,
        outcome: String,
        message: String,
    },
}

impl ControlState {
    /// The number of the last entry of the history.
    #[must_use]
    pub fn last_event(&self) -> u64 {
        self.history.back().map_or(0, |last| last.number)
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

    /// Sets the time of the entries that a command has added, and makes room for them.
    pub(super) fn complete_entries_after(&mut self, last: u64, at: UnixTime, rules: Rules) {
        for entry in self.history.iter_mut().rev().take_while(|entry| entry.number > last) {
            entry.at = at;
        }
        self.history.drain(..self.history.len().saturating_sub(rules.limit(HISTORY_MAX)));
    }

    /// Drops old entries that the event log has: those up to the number `written_history`.
    pub(super) fn drop_written_history(&mut self, written_history: u64, rules: Rules) {
        let kept = if rules.keep_written_history() { WRITTEN_KEPT } else { 0 };
        let is_written = |entry: &&HistoryEntry| entry.number <= written_history;
        let written = self.history.iter().take_while(is_written).count();
        self.history.drain(..written.min(self.history.len().saturating_sub(kept)));
    }
}

impl RequestOutcome {
    /// The outcome in one word, and the text that comes with it.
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
