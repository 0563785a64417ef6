//! Outages: the periods in which no client can commit.
//!
//! An outage starts when an epoch ends, or earlier if the Raft leader detects that commits have
//! stopped. The outage lasts until commits are possible again, which may be long after the
//! promotion.
//!
//! Whether an outage is in progress matters to a few decisions, none of which concerns safety:
//! `can-stop` refuses during one, backups wait for its end, and standbys put off work that would
//! slow a failover. Its recorded duration is only for the history and `status`.

use std::collections::BTreeSet;

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId, UnixTime};

use super::command::ClusterRequest;
use super::history::ClusterEvent;
use super::refusal::Refusal;
use super::state::ControlState;
use super::upgrade::UpgradeStep;

/// A switchover that stops writes for longer than this is treated as an unplanned outage.
const SWITCHOVER_PAUSE_MAX_MS: u64 = 5_000;

/// How long an outage had already lasted when it was recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    /// The duration in milliseconds.
    #[serde(rename = "down_ms")]
    pub ms: u64,
    /// Whether the duration is only a bound.
    #[serde(default, skip_serializing_if = "Accuracy::is_measured")]
    pub accuracy: Accuracy,
}

impl Downtime {
    /// A duration whose start was observed.
    #[must_use]
    pub fn measured(ms: u64) -> Self {
        Self { ms, accuracy: Accuracy::Measured }
    }
}

/// How well the duration of an outage is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Accuracy {
    /// It is known to within the interval between two reports.
    #[default]
    #[serde(rename = "measured")]
    Measured,
    /// The outage may have begun earlier, because no remaining member saw its start.
    #[serde(rename = "at least")]
    AtLeast,
    /// The outage may have begun later or ended earlier. The primary may have been committing
    /// without the other members noticing, or its clients may have been idle.
    #[serde(rename = "at most")]
    AtMost,
    /// The outage may have both begun and ended earlier.
    #[serde(rename = "about")]
    About,
}

impl Accuracy {
    /// Whether the duration is more than a bound.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        *self == Self::Measured
    }

    /// Combines the accuracy of an outage's start with that of its end.
    #[must_use]
    pub fn and(self, end: Self) -> Self {
        match (self, end) {
            (Self::Measured, other) | (other, Self::Measured) => other,
            (start, end) if start == end => start,
            _ => Self::About,
        }
    }
}

/// Whether clients can commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Writes {
    /// The cluster is new and has not accepted writes yet, which is not considered an outage.
    #[default]
    NotYet,
    /// Clients can commit.
    Possible,
    /// An outage is in progress.
    Stopped {
        /// The number of the history entry that recorded the start of the outage.
        entry: u64,
        /// How long the outage had already lasted when it was recorded.
        down_ms: u64,
    },
}

impl ControlState {
    pub(super) fn writes_stopped(
        &mut self,
        epoch: Epoch,
        why: &str,
        down: Downtime,
    ) -> Result<(), Refusal> {
        let member = self.require_current_epoch(epoch)?.to_string();
        if self.writes != Writes::Possible {
            return Err("the outage is already recorded".into());
        }
        let what = format!("clients cannot write on {member}: {why}");
        let is_stopping = self.upgrade.as_ref().is_some_and(|it| it.step == UpgradeStep::Stopping);
        let planned = self.switchover.is_some() || is_stopping;
        let reason = if planned { self.planned_stop_reason() } else { why.to_owned() };
        self.note(ClusterEvent::WritesStopped { member, reason, planned, down }, what);
        self.begin_outage(down.ms);
        Ok(())
    }

    /// Marks the latest history entry as the start of an outage.
    pub(super) fn begin_outage(&mut self, down_ms: u64) {
        let entry = self.last_event();
        self.writes = Writes::Stopped { entry, down_ms };
    }

    /// Describes why the primary is being stopped and who requested it. The requester is not always
    /// an operator, because a member also requests a switchover when its host shuts down.
    pub(super) fn planned_stop_reason(&self) -> String {
        let Some(switchover) = &self.switchover else {
            let reason = if self.upgrade.is_some() { "a major upgrade" } else { "a planned stop" };
            return reason.into();
        };
        let request = self.requests.iter().find(|request| request.id == switchover.id);
        match request.and_then(|request| request.by.as_ref()) {
            Some(author) => format!("{} by {author}", switchover.kind),
            None => format!("a requested {}", switchover.kind),
        }
    }

    /// Returns the start time of the current outage. Returns `None` unless a switchover or manual
    /// failover caused the outage.
    #[must_use]
    pub fn switchover_pause_began_at(&self) -> Option<UnixTime> {
        let Writes::Stopped { entry, down_ms } = self.writes else { return None };
        let first = self.history.iter().rfind(|it| it.number == entry)?;
        let is_planned = matches!(
            first.event,
            ClusterEvent::EpochEnded { planned: true, .. }
                | ClusterEvent::WritesStopped { planned: true, .. }
        );
        // An upgrade is also planned, but has its own time limit.
        let request = self.requests.iter().map(|record| &record.request).rfind(|request| {
            matches!(
                request,
                ClusterRequest::Upgrade(_)
                    | ClusterRequest::Switchover { .. }
                    | ClusterRequest::BeginScheduledSwitchover { .. }
                    | ClusterRequest::Failover { .. }
            )
        });
        let is_upgrade = matches!(request, Some(ClusterRequest::Upgrade(_)));
        (is_planned && !is_upgrade).then(|| UnixTime(first.at.0.saturating_sub(down_ms)))
    }

    /// If a switchover turned into an unplanned outage, returns the reason. For example, suppose
    /// that db1 switches over because its host is rebooting, and db2 reboots a second later. Writes
    /// are then blocked until one of the two hosts is back.
    fn overrun(&self, ended_at_ms: u64, absent: &BTreeSet<NodeId>) -> Option<String> {
        let lasted_ms = ended_at_ms.saturating_sub(self.switchover_pause_began_at()?.0);
        if lasted_ms <= SWITCHOVER_PAUSE_MAX_MS {
            return None;
        }
        let members = absent.iter().join(", ");
        Some(match absent.len() {
            0 => "a switchover did not finish in time".into(),
            1 => format!("{members} was down during a switchover"),
            _ => format!("{members} were down during a switchover"),
        })
    }

    pub(super) fn writes_resumed(
        &mut self,
        epoch: Epoch,
        up_ms: u64,
        accuracy: Accuracy,
        absent: &BTreeSet<NodeId>,
        at: UnixTime,
    ) -> Result<(), Refusal> {
        let member = self.require_current_epoch(epoch)?.to_string();
        let overrun = self.overrun(at.0.saturating_sub(up_ms), absent);
        match std::mem::replace(&mut self.writes, Writes::Possible) {
            Writes::Possible => return Err("no outage is in progress".into()),
            Writes::NotYet => {}
            Writes::Stopped { entry: outage, .. } => {
                let what = format!("clients can write on {member}");
                let event =
                    ClusterEvent::WritesResumed { member, outage, up_ms, accuracy, overrun };
                self.note(event, what);
            }
        }
        Ok(())
    }
}
