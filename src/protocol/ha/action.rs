//! The actions that the core asks for. Their `Display` is what a trace shows.
//!
//! An action is complete: the runtime adds no decision of its own. It starts actions in order, and
//! those that take time end with an event.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use itertools::Itertools;

use crate::control::{Command, Refusal};
use crate::ids::{ActionId, ClusterId, Epoch, Lsn, Moment, NodeId};
use crate::postgres::{Check, StartMode, StopMode, SyncStandbys, UpgradeWork, Upstream};

use super::event::{Ask, HeartbeatReply, RequestId};
use super::lease::Lease;
use super::report::Report;
use super::role::Role;

/// An operation on this member's PostgreSQL. There is one at a time, but a stop may interrupt any
/// other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Create a database in the empty data directory.
    Initdb(ClusterId),
    /// Replace the data directory by a base backup of one of these members. The last one is the
    /// primary.
    BaseBackup(Vec<Upstream>),
    /// Remove the WAL that the primary does not have, with `pg_rewind`.
    Rewind(Upstream),
    /// Start PostgreSQL.
    Start(StartMode),
    /// Set the synchronous standbys, then promote the standby.
    Promote(SyncStandbys),
    /// Stream from the primary.
    Follow(Upstream),
    /// Stop streaming.
    Detach,
    /// Remove what holds up the replay of this standby.
    ReleaseReplay,
    /// Set the synchronous standbys.
    SetSyncStandbys(SyncStandbys),
    /// Begin a checkpoint, so that a planned shutdown has little left to write.
    Checkpoint,
    /// Let clients connect.
    AcceptClients,
    /// Set the cluster's PostgreSQL parameters.
    SetParameters(BTreeMap<String, String>),
    /// Delete the data directories and WAL that were retained.
    Purge,
    /// Take a step of a major upgrade.
    Upgrade(UpgradeWork),
    /// Stop PostgreSQL.
    Stop(StopMode),
}

/// An action.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Observe PostgreSQL. Ends with `Observed`.
    Observe {
        /// The number of this action.
        id: ActionId,
    },
    /// Try something that clients need. Ends with `Checked`.
    Check {
        /// What to try.
        check: Check,
        /// After this time the check has failed.
        limit: Duration,
    },
    /// Run an operation on PostgreSQL. Ends with `OperationDone`.
    Postgres {
        /// The number of this action.
        id: ActionId,
        /// The epoch for which it was decided.
        epoch: Epoch,
        /// The operation.
        operation: Operation,
    },
    /// Give the guard and the commit fence a new deadline. Ends with `GuardArmed`.
    ArmGuard {
        /// The number of this action.
        id: ActionId,
        /// The lease.
        lease: Lease,
        /// When the guard kills PostgreSQL.
        deadline: Moment,
    },
    /// Remove the guard's deadline: this epoch's PostgreSQL has stopped.
    DisarmGuard {
        /// The epoch.
        epoch: Epoch,
    },
    /// Send a heartbeat. Ends with `HeartbeatAnswered`.
    SendHeartbeat {
        /// The Raft leader, or another member.
        to: NodeId,
        /// Whether this asks the member itself for a [`LeasePromise`](super::LeasePromise). If not,
        /// a member that is not the leader passes the heartbeat on to the leader.
        promise: bool,
        /// The current time. A lease is counted from it.
        sent: Moment,
        /// This member's report.
        report: Box<Report>,
        /// What the heartbeat asks for.
        ask: Ask,
    },
    /// Have a Raft quorum confirm that this member is the leader (ReadIndex). Ends with
    /// `ReadConfirmed`.
    ConfirmLeadership {
        /// The request that waits for it.
        request: RequestId,
    },
    /// Answer a member's heartbeat.
    AnswerHeartbeat {
        /// The request.
        request: RequestId,
        /// The answer.
        answer: HeartbeatReply,
    },
    /// Answer an operator's request for this member's PostgreSQL.
    AnswerOperator {
        /// The request.
        request: RequestId,
        /// What will be done, or why it is refused.
        answer: Result<String, Refusal>,
    },
    /// Propose a command to Raft. Ends with `Proposed`.
    Propose {
        /// The number of this action.
        id: ActionId,
        /// Whether the command may be sent to another Raft leader. An agent's command may: it is
        /// about its own PostgreSQL. A coordinator's may not: another leader decides for itself.
        through_leader: bool,
        /// The command.
        command: Box<Command>,
    },
    /// Make another voter the Raft leader.
    TransferLeadership {
        /// The voter.
        to: NodeId,
    },
    /// Make these members the Raft voters, and all others learners.
    ChangeVoters {
        /// The voters.
        voters: BTreeSet<NodeId>,
    },
    /// Write a line to the node's log.
    Log(String),
    /// Log that this member has another role now.
    AnnounceRole {
        /// The role before.
        from: Role,
        /// The role now.
        to: Role,
        /// The epoch in which it changed.
        epoch: Epoch,
    },
    /// I7: tell the operator which WAL is about to be retained.
    AnnounceDivergence(Divergence),
}

/// WAL that may exist only in this member's data directory, which is about to be rewound or
/// replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// Where it starts.
    pub from: Lsn,
    /// Where it ends. `None` if only crash recovery can tell.
    pub to: Option<Lsn>,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this member's WAL from {} to ", self.from)?;
        match self.to {
            Some(to) => write!(f, "{to}")?,
            None => f.write_str("its end")?,
        }
        f.write_str(" may exist nowhere else, so pg_replica keeps a copy of it")
    }
}

impl Operation {
    /// Whether PostgreSQL may accept writes afterwards.
    #[must_use]
    pub fn makes_primary(&self) -> bool {
        match self {
            Self::Promote(_) | Self::Start(StartMode::Primary { .. }) => true,
            Self::Initdb(_)
            | Self::BaseBackup(_)
            | Self::Rewind(_)
            | Self::Start(StartMode::Standby { .. })
            | Self::Follow(_)
            | Self::Detach
            | Self::SetSyncStandbys(_)
            | Self::ReleaseReplay
            | Self::Checkpoint
            | Self::AcceptClients
            | Self::SetParameters(_)
            | Self::Purge
            | Self::Upgrade(_)
            | Self::Stop(_) => false,
        }
    }

    /// Whether it may move WAL aside that only this member has.
    pub(super) fn replaces_data(&self) -> bool {
        matches!(self, Self::BaseBackup(_) | Self::Rewind(_))
    }

    /// Whether it gets data or WAL from another server.
    pub(super) fn connects(&self) -> bool {
        self.replaces_data() || (self.changes_upstream() && *self != Self::Detach)
    }

    /// Whether it changes the upstream that PostgreSQL's configuration names.
    #[must_use]
    pub fn changes_upstream(&self) -> bool {
        match self {
            Self::Follow(_) | Self::Detach => true,
            Self::Start(how) => matches!(how, StartMode::Standby { upstream: Some(_) }),
            Self::Initdb(_)
            | Self::BaseBackup(_)
            | Self::Rewind(_)
            | Self::Promote(_)
            | Self::SetSyncStandbys(_)
            | Self::ReleaseReplay
            | Self::Checkpoint
            | Self::AcceptClients
            | Self::SetParameters(_)
            | Self::Purge
            | Self::Upgrade(_)
            | Self::Stop(_) => false,
        }
    }
}

/// What the node is doing: "taking a base backup from n2".
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Initdb(_) => f.write_str("running initdb"),
            Self::BaseBackup(_) => f.write_str("taking a base backup"),
            Self::Rewind(source) => {
                write!(f, "running pg_rewind with {} as source", source.node)
            }
            Self::Start(StartMode::Primary { .. }) => f.write_str("starting PostgreSQL as primary"),
            Self::Start(StartMode::Standby { upstream: None }) => {
                f.write_str("starting PostgreSQL as standby")
            }
            Self::Start(StartMode::Standby { upstream: Some(upstream) }) => {
                write!(f, "starting PostgreSQL as standby of {}", upstream.node)
            }
            Self::Promote(_) => f.write_str("promoting PostgreSQL"),
            Self::Follow(upstream) => write!(f, "connecting PostgreSQL to {}", upstream.node),
            Self::Detach => f.write_str("stopping the WAL receiver"),
            Self::ReleaseReplay => f.write_str("removing what holds up the replay"),
            Self::SetSyncStandbys(sync) => {
                write!(f, "changing the synchronous standbys to {sync}")
            }
            Self::Checkpoint => f.write_str("requesting a checkpoint"),
            Self::AcceptClients => f.write_str("opening PostgreSQL to clients"),
            Self::SetParameters(_) => f.write_str("setting PostgreSQL parameters"),
            Self::Upgrade(work) => work.fmt(f),
            Self::Purge => f.write_str("deleting what was retained"),
            Self::Stop(StopMode::Fast) => f.write_str("shutting down PostgreSQL"),
            Self::Stop(StopMode::Immediate) => f.write_str("stopping PostgreSQL immediately"),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Observe { .. } => f.write_str("observe PostgreSQL"),
            Self::Check { check, .. } => write!(f, "try to {check}"),
            Self::Postgres { id, operation, .. } => write!(f, "{id} begins: {operation}"),
            Self::ArmGuard { lease, deadline, .. } => {
                write!(f, "arm the guard for epoch {} until {deadline}", lease.epoch.0)
            }
            Self::DisarmGuard { epoch } => write!(f, "disarm the guard of epoch {}", epoch.0),
            Self::SendHeartbeat { to, promise: true, ask: Ask::Renewal(epoch), .. } => {
                write!(f, "ask {to} to promise the lease of epoch {}", epoch.0)
            }
            Self::SendHeartbeat { to, ask, .. } => match ask {
                Ask::Nothing => write!(f, "report to {to}"),
                Ask::Renewal(epoch) => {
                    write!(f, "ask {to} to renew the lease of epoch {}", epoch.0)
                }
                Ask::IsCurrent => write!(f, "ask {to} for the current version"),
            },
            Self::ConfirmLeadership { .. } => f.write_str("raft: ask a quorum for confirmation"),
            Self::AnswerHeartbeat { answer, .. } => write!(f, "answer: {answer}"),
            Self::AnswerOperator { answer: Ok(what), .. } => f.write_str(what),
            Self::AnswerOperator { answer: Err(why), .. } => write!(f, "{why}"),
            Self::Propose { id, command, .. } => write!(f, "{id} proposes: {command}"),
            Self::TransferLeadership { to } => write!(f, "raft: make {to} the leader"),
            Self::ChangeVoters { voters } => {
                write!(f, "raft: make {} the voters", voters.iter().format(", "))
            }
            Self::Log(line) => f.write_str(line),
            Self::AnnounceRole { from, to, epoch } => {
                write!(f, "role: {from} -> {to} (epoch {})", epoch.0)
            }
            Self::AnnounceDivergence(divergence) => divergence.fmt(f),
        }
    }
}
