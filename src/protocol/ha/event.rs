//! The events that the core takes. Their `Display` is what a trace shows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::control::MemberRequest;
use crate::control::{Applied, ControlState};
use crate::ha::GuardDeadline;
use crate::ids::{ActionId, Epoch, Moment, NodeId, Term};
use crate::postgres::{Check, CheckFailure, Observation, Outcome, RewindReport};

use super::lease::{Lease, LeasePromise};
use super::report::Report;

/// The number that the runtime gives to a request from another member or an operator, so that the
/// core's answer finds its way back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// How many Raft log entries a member may lack and still become a voter or the leader: about as
/// many as a busy leader has in flight. A voter that lacks more would weaken its quorum.
pub const NEAR_ENTRIES_MAX: u64 = 10;

/// Raft, as this member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftView {
    /// The current term.
    pub term: Term,
    /// The leader, as far as this member knows.
    pub leader: Option<NodeId>,
    /// Whether this member is the leader.
    pub leads: bool,
    /// The voters.
    pub voters: BTreeSet<NodeId>,
    /// The members that receive the Raft log and do not vote.
    pub learners: BTreeSet<NodeId>,
    /// If this member is the leader: how many entries each other member lacks.
    pub behind: BTreeMap<NodeId, u64>,
    /// Whether a change of the voters is in progress.
    pub changing: bool,
    /// If this member is the leader: the members to which it cannot connect. Usually no process
    /// listens there any more.
    pub refusing: BTreeSet<NodeId>,
}

/// Whether this process may act as its member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It may: the others reach it at the member's address, and it knows the newest epoch that the
    /// member can have known before this start.
    Member,
    /// No other member has reached it yet. With the reason, once an operator should know it.
    Unproven(Option<String>),
    /// Its control state may be from before a restore of its host. With the reason, once an
    /// operator should know it.
    Recalling(Option<String>),
    /// Another process is the member. With a sentence for the operator.
    Copy(String),
}

impl Default for Standing {
    fn default() -> Self {
        Self::Unproven(None)
    }
}

impl Standing {
    /// What an operator should know.
    #[must_use]
    pub fn problem(&self) -> Option<&str> {
        match self {
            Self::Member | Self::Unproven(None) | Self::Recalling(None) => None,
            Self::Unproven(Some(why)) | Self::Recalling(Some(why)) | Self::Copy(why) => Some(why),
        }
    }
}

/// The result of an operation on PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// Nothing but its effect, which the next observation shows.
    Plain,
    /// What a rewind has removed from the data directory.
    Rewound(RewindReport),
}

/// An event.
#[derive(Clone, Debug)]
pub enum Event {
    /// The node has started.
    Started {
        /// The deadline that the guard has kept since before the start, if it has one.
        armed: Option<GuardDeadline>,
    },
    /// A timer is due.
    Wake,
    /// The control state has changed. It is on this member's disk, so a restart cannot undo it.
    Control(Arc<ControlState>),
    /// Raft's leader, term or members have changed.
    Raft(RaftView),
    /// Whether this process may act as its member has changed.
    Standing(Standing),
    /// This member is the Raft leader and has applied every entry that was committed before.
    LeadershipReady {
        /// The term in which it leads.
        term: Term,
    },
    /// An observation of PostgreSQL has ended.
    Observed {
        /// The action that requested it.
        id: ActionId,
        /// What was observed.
        outcome: Outcome<Box<Observation>>,
    },
    /// A check has ended.
    Checked {
        /// What was tried.
        check: Check,
        /// Why it failed; `None` if it succeeded.
        failure: Option<CheckFailure>,
    },
    /// The server that was observed last has ended.
    PostgresEnded,
    /// An operation on PostgreSQL has ended.
    OperationDone {
        /// The action that started it.
        id: ActionId,
        /// Its outcome.
        outcome: Outcome<OperationResult>,
    },
    /// The guard has answered a new deadline.
    GuardArmed {
        /// The action that sent the deadline.
        id: ActionId,
        /// The lease that the deadline belongs to.
        lease: Lease,
        /// Whether the guard enforces it.
        ok: bool,
    },
    /// A member has sent a heartbeat.
    Heartbeat {
        /// The request to answer.
        request: RequestId,
        /// The member's report.
        report: Box<Report>,
        /// What the member asks for.
        ask: Ask,
    },
    /// The answer to this member's own heartbeat.
    HeartbeatAnswered {
        /// Who was asked.
        to: NodeId,
        /// The time noted before the heartbeat was sent.
        sent: Moment,
        /// The answer. `None` if none came.
        answer: Option<HeartbeatReply>,
    },
    /// The result of a Raft ReadIndex: whether a quorum has confirmed, after the request arrived,
    /// that this member is the leader. Everything that was committed by then is applied.
    ReadConfirmed {
        /// The request that waits for it.
        request: RequestId,
        /// The term in which it was confirmed. `None` if it was not.
        term: Option<Term>,
    },
    /// An operator requests something for this member's PostgreSQL.
    MemberRequest {
        /// The request to answer.
        request: RequestId,
        /// What is requested.
        member_request: MemberRequest,
    },
    /// A proposal to Raft has ended.
    Proposed {
        /// The action that made it.
        id: ActionId,
        /// Its result. `None` if that is unknown.
        applied: Option<Applied>,
    },
}

/// What a heartbeat asks for, besides delivering a report. The leader grants it only after a Raft
/// quorum has confirmed its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ask {
    /// Nothing.
    Nothing,
    /// A renewal of the lease for this epoch.
    Renewal(Epoch),
    /// The current version of the control state. A member needs it before it replaces its data
    /// directory.
    IsCurrent,
}

/// The answer to a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The Raft leader, as far as the answering member knows.
    pub leader: Option<NodeId>,
    /// Whether the Raft leader has received the report.
    pub heard: bool,
    /// The epoch whose lease was renewed, if one was.
    pub renewed: Option<Epoch>,
    /// How long the lease lasts, counted from when the heartbeat was sent, in milliseconds.
    pub lease_ms: u64,
    /// The version of the control state that was current when a quorum confirmed the leader. `None`
    /// if the heartbeat asked for nothing.
    pub current_version: Option<u64>,
    /// The promise of a voter that was asked for one.
    pub promise: Option<LeasePromise>,
    /// For how long clients have been unable to commit; 0 if they can, or if the history has this
    /// outage already. A primary whose node has just started cannot know it.
    pub down_ms: u64,
}

impl HeartbeatReply {
    /// The answer of a member that is not the Raft leader, or grants nothing.
    #[must_use]
    pub fn nothing(leader: Option<NodeId>) -> Self {
        Self { leader, ..Self::default() }
    }
}

impl fmt::Display for HeartbeatReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.renewed, self.current_version, &self.promise) {
            (Some(epoch), ..) => write!(f, "renewed the lease of epoch {}", epoch.0),
            (None, Some(version), _) => write!(f, "says that control state {version} is current"),
            (None, None, Some(promise)) => {
                write!(f, "promised the lease of epoch {}", promise.epoch.0)
            }
            (None, None, None) => f.write_str("received the report"),
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { armed: Some(armed) } => write!(
                f,
                "node started; its guard has a lease of epoch {} until {}",
                armed.epoch.0, armed.until
            ),
            Self::Started { armed: None } => f.write_str("node started"),
            Self::Wake => f.write_str("timer"),
            Self::Control(control) => {
                let epoch = control.elected.epoch.0;
                write!(f, "control state {}: ", control.version)?;
                match control.elected.primary {
                    Some(primary) => write!(f, "{primary} is elected primary of epoch {epoch}"),
                    None => write!(f, "no elected primary after epoch {epoch}"),
                }
            }
            Self::Raft(raft) => match raft.leader {
                Some(leader) => write!(f, "raft: {leader} leads term {}", raft.term.0),
                None => write!(f, "raft: no leader in term {}", raft.term.0),
            },
            Self::Standing(Standing::Member) => f.write_str("counts as the member"),
            Self::Standing(_) => f.write_str("does not count as the member"),
            Self::LeadershipReady { term } => write!(f, "raft: ready to lead term {}", term.0),
            Self::Observed { outcome: Outcome::Done(seen), .. } => {
                write!(f, "observed {} ({})", seen.side, seen.process)?;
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
            Self::OperationDone { id, outcome: Outcome::Done(_) } => write!(f, "{id} done"),
            Self::OperationDone { id, outcome: Outcome::Failed(why) } => {
                write!(f, "{id} failed: {why}")
            }
            Self::OperationDone { id, outcome: Outcome::Unknown } => {
                write!(f, "{id} interrupted, outcome unknown")
            }
            Self::GuardArmed { lease, ok: true, .. } => {
                write!(f, "guard has the lease of epoch {} until {}", lease.epoch.0, lease.until)
            }
            Self::GuardArmed { lease, ok: false, .. } => {
                write!(f, "guard did not take the lease of epoch {}", lease.epoch.0)
            }
            Self::Heartbeat { report, ask, .. } => match ask {
                Ask::Nothing => write!(f, "report of {report}"),
                Ask::Renewal(epoch) => {
                    write!(f, "report of {report}, asks to renew its lease of epoch {}", epoch.0)
                }
                Ask::IsCurrent => write!(f, "report of {report}, asks for the current version"),
            },
            Self::HeartbeatAnswered { to, answer: Some(answer), .. } => write!(f, "{to} {answer}"),
            Self::HeartbeatAnswered { to, answer: None, .. } => write!(f, "{to} did not answer"),
            Self::ReadConfirmed { term: Some(term), .. } => {
                write!(f, "raft: a quorum confirms the leader of term {}", term.0)
            }
            Self::ReadConfirmed { term: None, .. } => {
                f.write_str("raft: no quorum confirms this leader")
            }
            Self::MemberRequest { member_request, .. } => {
                write!(f, "operator requests: {member_request}")
            }
            Self::Proposed { id, applied: Some(applied) } => write!(f, "{id} {applied}"),
            Self::Proposed { id, applied: None } => write!(f, "{id} outcome unknown"),
        }
    }
}
