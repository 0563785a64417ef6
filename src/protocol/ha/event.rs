//! The events that drive the core. Their `Display` output appears in traces.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::control::MemberRequest;
use crate::control::{Applied, ControlState, EndReason};
use crate::ha::GuardDeadline;
use crate::ids::{ActionId, Epoch, Moment, NodeId, Term};
use crate::postgres::{Check, CheckFailure, Observation, Outcome, RewindReport};

use super::lease::{Lease, LeasePromise};
use super::report::Report;

/// Assigned by the runtime to each incoming request, so that the core's response can be routed back
/// to the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// A member can become a voter or the leader only if it is at most this many Raft log entries
/// behind. A busy leader has roughly this many entries in flight. A voter that is further behind
/// would weaken the quorum.
pub const NEAR_ENTRIES_MAX: u64 = 10;

/// This member's view of Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftView {
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Whether this member is the leader.
    pub leads: bool,
    /// The voters in Raft's current configuration.
    pub voters: BTreeSet<NodeId>,
    /// The members that receive the Raft log but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// Each peer's lag in Raft log entries. Available only on the leader.
    pub behind: BTreeMap<NodeId, u64>,
    /// Whether a membership change has begun, and has not been committed and applied yet.
    pub changing: bool,
    /// The members that are refusing connections, usually because their process has exited.
    /// Available only on the leader.
    pub refusing: BTreeSet<NodeId>,
}

/// Whether this process has verified its identity. Until it has, it could be running on a cloned
/// host or from an outdated snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityStatus {
    /// The identity is verified. Other members can reach this process at the member's address, and
    /// its epoch did not go backward across the restart.
    Verified,
    /// No other member has reached this process yet. If the wait drags on, the field holds a
    /// message for the operator.
    Unverified(Option<String>),
    /// The control state may be outdated, because the host could have been restored from a
    /// snapshot. If the check drags on, the field holds a message for the operator.
    CheckingRollback(Option<String>),
    /// This process is a clone, and another process is the real member. Carries a message for the
    /// operator.
    Cloned(String),
    /// The member was removed while it was out of contact.
    Removed,
}

impl Default for IdentityStatus {
    fn default() -> Self {
        Self::Unverified(None)
    }
}

impl IdentityStatus {
    /// Whether the cluster is known not to accept this process as the member.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        matches!(self, Self::Cloned(_) | Self::Removed)
    }

    /// The message to show to the operator, if any.
    #[must_use]
    pub fn problem(&self) -> Option<&str> {
        match self {
            Self::Verified | Self::Unverified(None) | Self::CheckingRollback(None) => None,
            Self::Unverified(Some(why)) | Self::CheckingRollback(Some(why)) | Self::Cloned(why) => {
                Some(why)
            }
            Self::Removed => Some("this member was removed from the cluster; stop pg_replica here"),
        }
    }
}

/// The result of an operation on PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// The operation returns no value. Its effect appears in the next observation.
    Plain,
    /// What a rewind has removed from the data directory.
    Rewound(RewindReport),
}

/// An input to the core.
#[derive(Clone, Debug)]
pub enum Event {
    /// The node has started.
    Started {
        /// The guard's deadline, if one is still set from before the restart.
        armed: Option<GuardDeadline>,
    },
    /// A timer is due.
    Wake,
    /// The control state has changed. The new state is already on disk, so a restart cannot undo
    /// it.
    Control(Arc<ControlState>),
    /// Raft's leader, term or members have changed.
    Raft(RaftView),
    /// This process's [`IdentityStatus`] has changed.
    IdentityStatus(IdentityStatus),
    /// This member is the Raft leader and has applied all previously committed entries.
    LeadershipReady {
        /// The term in which this member is the leader.
        term: Term,
    },
    /// An observation of PostgreSQL has completed.
    Observed {
        /// The action that requested the observation.
        id: ActionId,
        /// What was observed.
        outcome: Outcome<Box<Observation>>,
    },
    /// A check has completed.
    Checked {
        /// The check that was run.
        check: Check,
        /// Why the check failed; `None` if it passed.
        failure: Option<CheckFailure>,
    },
    /// The most recently observed server process has exited.
    PostgresEnded,
    /// An operation on PostgreSQL has completed.
    OperationDone {
        /// The action that started the operation.
        id: ActionId,
        /// Whether the operation succeeded.
        outcome: Outcome<OperationResult>,
    },
    /// The guard has responded to a new deadline.
    GuardArmed {
        /// The action that sent the deadline.
        id: ActionId,
        /// The lease from which the deadline was computed.
        lease: Lease,
        /// Whether the guard accepted the deadline.
        ok: bool,
    },
    /// A member has sent a heartbeat.
    Heartbeat {
        /// Identifies the heartbeat in the response.
        request: RequestId,
        /// The member's report.
        report: Box<Report>,
        /// What the member is requesting.
        ask: Ask,
    },
    /// The Raft leader has asked for a fresh report.
    ReportRequested,
    /// One of this member's own heartbeats has been answered or has failed.
    HeartbeatAnswered {
        /// The recipient of the heartbeat.
        to: NodeId,
        /// The time recorded just before the heartbeat was sent.
        sent: Moment,
        /// The response, if one arrived.
        answer: Option<HeartbeatReply>,
    },
    /// A Raft ReadIndex has completed. On success, a quorum confirmed this member's leadership
    /// after the request arrived, and every entry committed by then has been applied.
    ReadConfirmed {
        /// The heartbeat that is waiting for the confirmation.
        request: RequestId,
        /// The term in which leadership was confirmed; `None` on failure.
        term: Option<Term>,
    },
    /// An operator has sent a request concerning the local PostgreSQL server.
    MemberRequest {
        /// Identifies the request in the response.
        request: RequestId,
        /// What the operator asked for.
        member_request: MemberRequest,
    },
    /// A Raft proposal has completed.
    Proposed {
        /// The action that made the proposal.
        id: ActionId,
        /// The result of applying the command; `None` if the outcome is unknown.
        applied: Option<Applied>,
    },
}

/// What a heartbeat requests, in addition to delivering a report. The leader grants a request only
/// after confirming its leadership with a Raft quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ask {
    /// The heartbeat only delivers a report.
    Nothing,
    /// A renewal of the lease for this epoch.
    Renewal(Epoch),
    /// A request for the current control state version. A member must check this version before
    /// replacing its data directory.
    IsCurrent,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The Raft leader, if known to the responding member.
    pub leader: Option<NodeId>,
    /// Whether the Raft leader has received the report.
    pub heard: bool,
    /// The epoch whose lease was renewed, if any.
    pub renewed: Option<Epoch>,
    /// The lease duration, measured from when the heartbeat was sent.
    pub lease_ms: u64,
    /// The control state version at the time when leadership was confirmed. `None` if the heartbeat
    /// asked for nothing.
    pub current_version: Option<u64>,
    /// The voter's lease promise, if one was requested and given.
    pub promise: Option<LeasePromise>,
    /// How long clients have been unable to commit. This is 0 if there is no outage, or if it has
    /// already been recorded. A primary whose node has just restarted has no other way of finding
    /// out.
    pub down_ms: u64,
    /// The latest history entry that the Raft leader knew of when it measured `down_ms`. A leader
    /// that has been replaced may not know that its successor has recorded the outage.
    pub last_event: u64,
    /// Time since the Raft leader last knew the primary to be serving, or `None` if it never did.
    /// The next leader needs this to tell when an outage began.
    pub served_ms: Option<u64>,
    /// Set if the primary has to hand over to a standby, because it cannot serve clients.
    pub step_down: Option<EndReason>,
}

impl HeartbeatReply {
    /// A response that grants nothing, such as one from a member that is not the Raft leader.
    #[must_use]
    pub fn nothing(leader: Option<NodeId>) -> Self {
        Self { leader, ..Self::default() }
    }
}

impl fmt::Display for HeartbeatReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.renewed, self.current_version, &self.promise) {
            (Some(epoch), ..) => write!(f, "renewed the lease for epoch {}", epoch.0),
            (None, Some(version), _) => write!(f, "says that control state {version} is current"),
            (None, None, Some(promise)) => {
                write!(f, "promised the lease for epoch {}", promise.epoch.0)
            }
            (None, None, None) => f.write_str("received the report"),
        }
    }
}

fn write_control(f: &mut fmt::Formatter<'_>, control: &ControlState) -> fmt::Result {
    let epoch = control.elected.epoch.0;
    write!(f, "control state {}: ", control.version)?;
    match control.elected.primary {
        Some(primary) => write!(f, "{primary} is elected primary for epoch {epoch}"),
        None => write!(f, "no elected primary after epoch {epoch}"),
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { armed: Some(armed) } => write!(
                f,
                "node started; its guard has a lease for epoch {} until {}",
                armed.epoch.0, armed.until
            ),
            Self::Started { armed: None } => f.write_str("node started"),
            Self::Wake => f.write_str("timer"),
            Self::Control(control) => write_control(f, control),
            Self::Raft(raft) => match raft.leader {
                Some(leader) => write!(f, "raft: {leader} leads term {}", raft.term.0),
                None => write!(f, "raft: no leader in term {}", raft.term.0),
            },
            Self::IdentityStatus(IdentityStatus::Verified) => {
                f.write_str("member identity confirmed")
            }
            Self::IdentityStatus(_) => f.write_str("member identity not confirmed"),
            Self::LeadershipReady { term } => write!(f, "raft: ready to lead term {}", term.0),
            Self::Observed { outcome: Outcome::Done(seen), .. } => {
                write!(f, "observed {} ({})", seen.role, seen.process)?;
                seen.position().map_or(Ok(()), |position| write!(f, ", WAL to {position}"))
            }
            Self::Observed { outcome: Outcome::Failed(why), .. } => {
                write!(f, "cannot observe PostgreSQL: {why}")
            }
            Self::Observed { outcome: Outcome::Unknown, .. } => {
                f.write_str("cannot observe PostgreSQL")
            }
            Self::Checked { check, failure: None } => write!(f, "can {check}"),
            Self::Checked { check, failure: Some(why) } => write!(f, "cannot {check}: {why}"),
            Self::PostgresEnded => f.write_str("PostgreSQL has stopped"),
            Self::ReportRequested => f.write_str("the Raft leader asks for a report"),
            Self::OperationDone { id, outcome: Outcome::Done(_) } => write!(f, "{id} done"),
            Self::OperationDone { id, outcome: Outcome::Failed(why) } => {
                write!(f, "{id} failed: {why}")
            }
            Self::OperationDone { id, outcome: Outcome::Unknown } => {
                write!(f, "{id} interrupted, outcome unknown")
            }
            Self::GuardArmed { lease, ok: true, .. } => {
                write!(
                    f,
                    "guard accepted the lease for epoch {} until {}",
                    lease.epoch.0, lease.until
                )
            }
            Self::GuardArmed { lease, ok: false, .. } => {
                write!(f, "guard did not accept the lease for epoch {}", lease.epoch.0)
            }
            Self::Heartbeat { report, ask, .. } => match ask {
                Ask::Nothing => write!(f, "report from {report}"),
                Ask::Renewal(epoch) => {
                    write!(f, "report from {report}, asks to renew its lease for epoch {}", epoch.0)
                }
                Ask::IsCurrent => write!(f, "report from {report}, asks for the current version"),
            },
            Self::HeartbeatAnswered { to, answer: Some(answer), .. } => write!(f, "{to} {answer}"),
            Self::HeartbeatAnswered { to, answer: None, .. } => write!(f, "{to} did not answer"),
            Self::ReadConfirmed { term: Some(term), .. } => {
                write!(f, "raft: leadership confirmed for term {}", term.0)
            }
            Self::ReadConfirmed { term: None, .. } => {
                f.write_str("raft: could not confirm leadership")
            }
            Self::MemberRequest { member_request, .. } => {
                write!(f, "operator requests: {member_request}")
            }
            Self::Proposed { id, applied: Some(applied) } => write!(f, "{id} {applied}"),
            Self::Proposed { id, applied: None } => write!(f, "{id} outcome unknown"),
        }
    }
}
