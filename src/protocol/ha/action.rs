//! The actions that the core emits. Their `Display` output appears in traces.
//!
//! Each action is fully specified, so the runtime makes no decisions of its own. The runtime starts
//! the actions in order, and reports the completion of asynchronous ones as events.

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

/// An operation on the local PostgreSQL server. Operations run one at a time, except that a stop
/// can interrupt any other operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Create a database in the empty data directory.
    Initdb(ClusterId),
    /// Replace the data directory with a base backup from one of these members. The primary is
    /// listed last.
    BaseBackup(Vec<Upstream>),
    /// Run `pg_rewind` to undo the changes that the primary does not have.
    Rewind(Upstream),
    /// Start PostgreSQL.
    Start(StartMode),
    /// Set the synchronous standbys, then promote the standby.
    Promote(SyncStandbys),
    /// Start streaming from this upstream.
    Follow(Upstream),
    /// Stop streaming.
    Detach,
    /// Unblock WAL replay on this standby.
    ReleaseReplay,
    /// Set the synchronous standbys.
    SetSyncStandbys(SyncStandbys),
    /// Start a checkpoint, so that a planned shutdown has little left to write.
    Checkpoint,
    /// Let clients connect.
    AcceptClients,
    /// Set the cluster's PostgreSQL parameters.
    SetParameters(BTreeMap<String, String>),
    /// Delete retained data directories and WAL.
    Purge,
    /// Run one step of a major upgrade.
    Upgrade(UpgradeWork),
    /// Stop PostgreSQL.
    Stop(StopMode),
}

/// Something for the runtime to do on the core's behalf.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Observe PostgreSQL. Completes with `Observed`.
    Observe {
        /// Echoed in the completion event.
        id: ActionId,
    },
    /// Run a disk or login check. Completes with `Checked`.
    Check {
        /// The check to run.
        check: Check,
        /// The check fails if it takes longer than this.
        limit: Duration,
    },
    /// Run an operation on PostgreSQL. Completes with `OperationDone`.
    Postgres {
        /// Echoed in the completion event.
        id: ActionId,
        /// The epoch in which the agent chose this operation.
        epoch: Epoch,
        /// The operation to run.
        operation: Operation,
    },
    /// Set a new deadline for the guard and the commit fence. Completes with `GuardArmed`.
    ArmGuard {
        /// Echoed in the completion event.
        id: ActionId,
        /// The lease from which the deadline was computed.
        lease: Lease,
        /// When the guard kills PostgreSQL.
        deadline: Moment,
        /// Until when new logins wait for a renewal, once the lease has expired.
        logins_wait_until: Moment,
    },
    /// Clear the guard's deadline, because PostgreSQL can no longer accept writes in this epoch.
    DisarmGuard {
        /// The epoch whose deadline should be cleared.
        epoch: Epoch,
    },
    /// Pass a lease that the guard has already accepted to the commit fence.
    PassLeaseToFence {
        /// The current lease.
        lease: Lease,
        /// Until when new logins wait for a renewal, once the lease has expired.
        logins_wait_until: Moment,
    },
    /// Make the commit fence refuse commits for the rest of the epoch, even under a valid lease.
    /// This takes effect before any later action starts.
    StopCommits {
        /// The current epoch.
        epoch: Epoch,
    },
    /// Send a heartbeat. Completes with `HeartbeatAnswered`.
    SendHeartbeat {
        /// The Raft leader, or another member.
        to: NodeId,
        /// If true, the recipient is asked for its own [`LeasePromise`](super::LeasePromise). If
        /// false, the heartbeat is meant for the Raft leader, and any other recipient forwards it
        /// there.
        promise: bool,
        /// The current time. If the heartbeat renews the lease, the lease starts at this time (L1).
        sent: Moment,
        /// This member's report.
        report: Box<Report>,
        /// What the heartbeat asks for.
        ask: Ask,
    },
    /// Ask a member to observe PostgreSQL and report without waiting for its next heartbeat.
    RequestReport {
        /// The member to ask, which may be this one.
        from: NodeId,
    },
    /// Confirm with a Raft quorum that this member is still the leader (ReadIndex). Completes with
    /// `ReadConfirmed`.
    ConfirmLeadership {
        /// The heartbeat that is waiting for the confirmation.
        request: RequestId,
    },
    /// Respond to a member's heartbeat.
    AnswerHeartbeat {
        /// The heartbeat being answered.
        request: RequestId,
        /// The response, which may renew a lease.
        answer: HeartbeatReply,
    },
    /// Respond to an operator's request concerning the local PostgreSQL server.
    AnswerOperator {
        /// The request being answered.
        request: RequestId,
        /// What the member will do, or why the request is refused.
        answer: Result<String, Refusal>,
    },
    /// Propose a command to Raft. Completes with `Proposed`.
    Propose {
        /// Echoed in the completion event.
        id: ActionId,
        /// Whether the command may be forwarded if another member is the Raft leader. An agent's
        /// commands may be forwarded, because they concern only the local PostgreSQL server. A
        /// coordinator's commands must never be forwarded, because a deposed leader may have issued
        /// them while cut off from the rest of the cluster.
        through_leader: bool,
        /// The command to append to the Raft log.
        command: Box<Command>,
    },
    /// Make another voter the Raft leader.
    TransferLeadership {
        /// The new leader.
        to: NodeId,
    },
    /// Make these members the Raft voters. All other members become learners.
    ChangeVoters {
        /// The complete new set of voters.
        voters: BTreeSet<NodeId>,
    },
    /// Write a line to the node's log.
    Log(String),
    /// Log a line that needs an operator's attention.
    Warn(String),
    /// Log a change of this member's role.
    AnnounceRole {
        /// The previous role.
        from: Role,
        /// The new role.
        to: Role,
        /// The epoch in which the role changed.
        epoch: Epoch,
    },
    /// I7: log the range of diverged WAL before the data directory is rewound or replaced.
    AnnounceDivergence(Divergence),
}

/// A range of WAL that may exist only on this member. The range is logged before the data directory
/// is rewound or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The start of the diverged WAL.
    pub from: Lsn,
    /// The end of the diverged WAL; `None` if it cannot be determined without crash recovery.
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
    /// Whether PostgreSQL may accept writes after this operation.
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

    /// Whether the operation may remove diverged WAL from the data directory.
    pub(super) fn replaces_data(&self) -> bool {
        matches!(self, Self::BaseBackup(_) | Self::Rewind(_))
    }

    /// Whether a permanent failure of this operation suggests that only a base backup can help.
    #[must_use]
    pub fn tests_directory(&self) -> bool {
        matches!(self, Self::Rewind(_) | Self::Start(StartMode::Standby { .. }))
    }

    /// Whether the operation fetches data or WAL from another server.
    pub(super) fn connects(&self) -> bool {
        self.replaces_data() || (self.changes_upstream() && *self != Self::Detach)
    }

    /// Whether the operation changes PostgreSQL's configured upstream.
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

/// Describes the operation as an activity, such as "taking a base backup".
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Initdb(_) => f.write_str("running initdb"),
            Self::BaseBackup(_) => f.write_str("taking a base backup"),
            Self::Rewind(source) => {
                write!(f, "running pg_rewind with {} as the source", source.node)
            }
            Self::Start(StartMode::Primary { .. }) => f.write_str("starting PostgreSQL as primary"),
            Self::Start(StartMode::Standby { upstream: None }) => {
                f.write_str("starting PostgreSQL as a standby")
            }
            Self::Start(StartMode::Standby { upstream: Some(upstream) }) => {
                write!(f, "starting PostgreSQL as a standby of {}", upstream.node)
            }
            Self::Promote(_) => f.write_str("promoting PostgreSQL"),
            Self::Follow(upstream) => write!(f, "connecting PostgreSQL to {}", upstream.node),
            Self::Detach => f.write_str("stopping the WAL receiver"),
            Self::ReleaseReplay => f.write_str("unblocking WAL replay"),
            Self::SetSyncStandbys(sync) => {
                write!(f, "changing the synchronous standbys to {sync}")
            }
            Self::Checkpoint => f.write_str("requesting a checkpoint"),
            Self::AcceptClients => f.write_str("opening PostgreSQL to clients"),
            Self::SetParameters(_) => f.write_str("setting PostgreSQL parameters"),
            Self::Upgrade(work) => work.fmt(f),
            Self::Purge => f.write_str("deleting retained data"),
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
            Self::DisarmGuard { epoch } => write!(f, "disarm the guard for epoch {}", epoch.0),
            Self::PassLeaseToFence { lease, .. } => {
                write!(f, "pass the lease for epoch {} to the commit fence", lease.epoch.0)
            }
            Self::StopCommits { epoch } => write!(f, "stop commits in epoch {}", epoch.0),
            Self::SendHeartbeat { to, promise: true, ask: Ask::Renewal(epoch), .. } => {
                write!(f, "ask {to} to promise the lease for epoch {}", epoch.0)
            }
            Self::SendHeartbeat { to, ask, .. } => match ask {
                Ask::Nothing => write!(f, "report to {to}"),
                Ask::Renewal(epoch) => {
                    write!(f, "ask {to} to renew the lease for epoch {}", epoch.0)
                }
                Ask::IsCurrent => write!(f, "ask {to} for the current version"),
            },
            Self::RequestReport { from } => write!(f, "ask {from} for a report"),
            Self::ConfirmLeadership { .. } => f.write_str("raft: ask a quorum for confirmation"),
            Self::AnswerHeartbeat { answer, .. } => write!(f, "answer: {answer}"),
            Self::AnswerOperator { answer: Ok(what), .. } => f.write_str(what),
            Self::AnswerOperator { answer: Err(why), .. } => write!(f, "{why}"),
            Self::Propose { id, command, .. } => write!(f, "{id} proposes: {command}"),
            Self::TransferLeadership { to } => write!(f, "raft: make {to} the leader"),
            Self::ChangeVoters { voters } => {
                write!(f, "raft: make {} the voters", voters.iter().format(", "))
            }
            Self::Log(line) | Self::Warn(line) => f.write_str(line),
            Self::AnnounceRole { from, to, epoch } => {
                write!(f, "role: {from} -> {to} (epoch {})", epoch.0)
            }
            Self::AnnounceDivergence(divergence) => divergence.fmt(f),
        }
    }
}
