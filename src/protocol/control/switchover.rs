//! Switchovers, which move the primary role to another member on request without losing any
//! commits.
//!
//! A switchover is an ordinary epoch change in which the old primary cooperates. It therefore
//! relies on the same election and the same proof as a failover. Suppose that an operator moves the
//! primary role from n1 to n2 in epoch 7:
//!
//! 1. The request is recorded in the control state as a [`PendingSwitchover`] (this file).
//! 2. n1 keeps serving clients until n2's lag is within `max_lag_bytes`. Next, n1 writes a
//!    checkpoint and shuts PostgreSQL down, which sends the remaining WAL to the standbys. Finally,
//!    n1 ends epoch 7 (`ha/agent/decide/switchover.rs`).
//! 3. The members detach and report their WAL positions. The election waits up to two seconds for
//!    n2's report, and n2 wins any tie for the most WAL (`ha/coordinator/election/switchover.rs`).
//!    There is no need to wait for n1's lease to expire, because n1 has reported that it is
//!    stopped.
//! 4. n2 is promoted in epoch 8, which completes the request (this file). n1 restarts as a standby.
//!
//! If a step stalls, the Raft leader times the request out (`ha/coordinator/switchover.rs`).
//!
//! A manual failover uses the same record, but skips step 2: the Raft leader ends the epoch without
//! waiting for the primary.

use std::fmt;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::{CommandId, Epoch, NodeId, UnixTime};

use super::command::EndReason;
use super::refusal::{Refusal, refuse};
use super::state::{ControlState, MemberKind, RequestOutcome};

/// The two ways in which an operator can move the primary role.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum SwitchoverKind {
    /// The primary shuts down cleanly first, so that no commit is lost.
    #[display("switchover")]
    Planned,
    /// The primary is replaced without its cooperation.
    #[display("failover{}", with_data_loss(*accept_data_loss))]
    ManualFailover {
        /// Whether the operator accepts losing any commits that have not reached the new primary.
        accept_data_loss: bool,
    },
}

/// A switchover or a manual failover that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
#[display("{kind}{} (request {})", to_member(*to), id.0)]
pub struct PendingSwitchover {
    /// The ID of the operator's request.
    pub id: CommandId,
    /// Whether the old primary shuts down cleanly first.
    pub kind: SwitchoverKind,
    /// The epoch that this switchover ends.
    pub from: Epoch,
    /// The member that was elected in epoch `from`. This is set even if that epoch ended before the
    /// request arrived.
    pub former: Option<NodeId>,
    /// The requested new primary; `None` means the most advanced standby.
    pub to: Option<NodeId>,
    /// Whether the switchover has passed the point of no return. This happens when the request ends
    /// the epoch, or when the next election takes place. From then on, the request is no longer
    /// refused if it times out. Its outcome depends on which member becomes the primary.
    pub begun: bool,
}

/// A switchover that is scheduled for a later time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledSwitchover {
    /// The request that scheduled the switchover.
    pub id: CommandId,
    /// The start time, according to the Raft leader's wall clock.
    pub at: UnixTime,
    /// If set, the switchover starts only if this member is still the primary.
    pub from: Option<NodeId>,
    /// The requested new primary; `None` means the most advanced standby.
    pub to: Option<NodeId>,
}

impl fmt::Display for ScheduledSwitchover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(from) = self.from {
            write!(f, "from {from} ")?;
        }
        if let Some(to) = self.to {
            write!(f, "to {to} ")?;
        }
        write!(f, "at {}", self.at)
    }
}

/// Returns a suffix such as ` to n2`, or an empty string if the operator did not specify a member.
pub(super) fn to_member(to: Option<NodeId>) -> String {
    to.map(|node| format!(" to {node}")).unwrap_or_default()
}

/// The suffix for describing a failover that may lose commits.
pub(super) fn with_data_loss(is_accepted: bool) -> &'static str {
    if is_accepted { " with data loss accepted" } else { "" }
}

impl ControlState {
    /// Returns the planned switchover in progress. Returns `None` once the new primary has been
    /// elected.
    pub(crate) fn planned_switchover(&self) -> Option<&PendingSwitchover> {
        self.switchover.as_ref().filter(|switchover| {
            switchover.from == self.elected.epoch && switchover.kind == SwitchoverKind::Planned
        })
    }

    /// Whether a manual failover is waiting for the current epoch to end.
    pub(crate) fn is_failover_requested(&self) -> bool {
        self.switchover.as_ref().is_some_and(|switchover| {
            switchover.from == self.elected.epoch && switchover.kind != SwitchoverKind::Planned
        })
    }

    /// Records a switchover or failover. The Raft leader and the primary then carry it out.
    pub(super) fn begin_switchover(
        &mut self,
        id: CommandId,
        kind: SwitchoverKind,
        to: Option<NodeId>,
    ) -> Result<RequestOutcome, Refusal> {
        if !self.has_had_primary() {
            return refuse("the cluster is still bootstrapping; wait until it has a primary");
        }
        if let Some(other) = &self.switchover {
            return refuse(format!(
                "another request is in progress: {other}; wait for it to finish"
            ));
        }
        if kind == SwitchoverKind::Planned && self.has_no_primary() {
            return refuse(
                "cannot switch over, because the cluster has no primary; use `pg_replica failover` \
                 instead",
            );
        }
        if let Some(to) = to {
            self.check_candidate(to)?;
        }
        self.abort_upgrade(&diagnostic!("a {} was requested", Diagnostic::public(&kind)));
        let from = self.elected.epoch;
        let former = self.elected.last_primary;
        self.switchover = Some(PendingSwitchover { id, kind, from, former, to, begun: false });
        Ok(RequestOutcome::Pending)
    }

    pub(super) fn schedule_switchover(
        &mut self,
        scheduled: ScheduledSwitchover,
    ) -> Result<RequestOutcome, Refusal> {
        if let Some(to) = scheduled.to {
            self.check_candidate(to)?;
        }
        self.scheduled_switchover = Some(scheduled);
        Ok(RequestOutcome::Done(format!("scheduled a switchover {scheduled}")))
    }

    pub(super) fn cancel_switchover(
        &mut self,
        id: Option<CommandId>,
    ) -> Result<RequestOutcome, Refusal> {
        let is_meant = |known: &mut ScheduledSwitchover| id.is_none_or(|id| known.id == id);
        let scheduled = self.scheduled_switchover.take_if(is_meant);
        let scheduled = scheduled.ok_or(Refusal::NoSwitchoverScheduled)?;
        Ok(RequestOutcome::Done(format!("the switchover {scheduled} was canceled")))
    }

    /// Starts the scheduled switchover. If two successive Raft leaders both submit this request,
    /// the second request is refused because the switchover is no longer scheduled. A switchover
    /// that cannot start at its scheduled time is canceled, not retried.
    pub(super) fn begin_scheduled_switchover(
        &mut self,
        id: CommandId,
        scheduled: CommandId,
    ) -> Result<RequestOutcome, Refusal> {
        let Some(due) = self.scheduled_switchover.take_if(|known| known.id == scheduled) else {
            return refuse("this switchover was canceled or has already started");
        };
        match (due.from, self.elected.primary) {
            (Some(from), Some(primary)) if from != primary => {
                refuse(format!("{primary} is the primary, not {from}"))
            }
            _ => self.begin_switchover(id, SwitchoverKind::Planned, due.to),
        }
    }

    fn check_candidate(&self, node: NodeId) -> Result<(), Refusal> {
        match self.members.get(&node) {
            None => Err(Refusal::NotAMember(node)),
            Some(_) if self.elected.primary == Some(node) => {
                refuse(format!("{node} is already the primary"))
            }
            Some(member) if member.kind == MemberKind::Witness => {
                refuse(format!("{node} is a witness and has no data, so it cannot become primary"))
            }
            Some(member) if member.tags.no_vote => refuse(format!(
                "{node} is tagged no_vote; remove the tag before promoting this member"
            )),
            Some(member) if member.no_failover => refuse(format!(
                "{node} is tagged no_failover; remove the tag before promoting this member"
            )),
            Some(_) => Ok(()),
        }
    }

    /// Updates the pending switchover when its epoch ends. If the primary stepped down as
    /// requested, the switchover continues with an election. If the primary failed, the switchover
    /// is refused and a failover follows. The switchover's own shutdown may have caused the
    /// failure, so the election waits for the old primary's WAL. This wait is skipped if the
    /// primary was still running but unable to serve clients.
    pub(super) fn switchover_after_epoch_end(&mut self, epoch: Epoch, why: &EndReason) {
        let Some(switchover) =
            self.switchover.as_mut().filter(|switchover| switchover.from == epoch)
        else {
            return;
        };
        if *why == EndReason::Operator {
            switchover.begun = true;
        } else if switchover.kind == SwitchoverKind::Planned {
            let id = switchover.id;
            self.switchover = None;
            self.elected.interrupted_switchover = !self.sync.relies_on_standbys()
                && self.timelines.contains_key(&epoch)
                && !matches!(why, EndReason::CannotServe { .. });
            let why = format!("the primary failed before the switchover: {why}");
            self.record_outcome(id, RequestOutcome::refused(why));
        }
    }

    /// Marks the switchover as begun after an election. Its outcome now depends on which member is
    /// promoted next.
    pub(super) fn switchover_after_election(&mut self, after: Epoch) {
        if let Some(switchover) =
            self.switchover.as_mut().filter(|switchover| switchover.from == after)
        {
            switchover.begun = true;
        }
    }

    /// Completes a switchover when a primary is promoted in a later epoch. If the request named a
    /// member, it succeeds only if that member was promoted. If no member was named, it succeeds as
    /// long as the primary has changed.
    pub(super) fn finish_switchover(&mut self, epoch: Epoch, primary: NodeId) {
        // If the request arrived after this primary was elected but before it was promoted, the
        // request stays pending.
        let Some(switchover) = self.switchover.take_if(|switchover| switchover.from < epoch) else {
            return;
        };
        let outcome = match switchover.to {
            Some(to) if to != primary => RequestOutcome::refused(format!(
                "{primary} became primary instead, because {to} had less WAL or did not respond"
            )),
            None if switchover.former == Some(primary) => RequestOutcome::refused(format!(
                "{primary} became primary again, because no other member could take over"
            )),
            Some(_) | None => RequestOutcome::Done(format!("{primary} is now the primary")),
        };
        self.record_outcome(switchover.id, outcome);
    }

    /// Abandons a switchover. If the epoch has already ended, the election continues and may still
    /// choose the requested member. In that case the outcome is reported as unknown rather than
    /// refused (I10).
    pub(super) fn end_switchover(
        &mut self,
        id: CommandId,
        outcome: &RequestOutcome,
    ) -> Result<(), Refusal> {
        let Some(switchover) = self.switchover.take_if(|switchover| switchover.id == id) else {
            return Err(Refusal::NotInProgress(id));
        };
        let outcome = match outcome {
            RequestOutcome::Refused(why) if switchover.begun => RequestOutcome::Unknown(format!(
                "the former primary has stepped down, but the election is still in progress \
                 ({why}); check `pg_replica status`"
            )),
            RequestOutcome::Refused(_)
            | RequestOutcome::Pending
            | RequestOutcome::Done(_)
            | RequestOutcome::Unknown(_) => outcome.clone(),
        };
        self.record_outcome(id, outcome);
        Ok(())
    }

    pub(super) fn require_no_switchover_to(&self, node: NodeId) -> Result<(), Refusal> {
        if let Some(switchover) = &self.switchover
            && switchover.to == Some(node)
        {
            return refuse(format!(
                "{node} is about to become primary, because a {switchover} is in progress"
            ));
        }
        Ok(())
    }
}
