//! The state of a member at an instant: its host, its node, its lease and its PostgreSQL server.
//!
//! These states are used to draw a recorded run.

use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::{Epoch, Term};
use pg_replica_protocol::postgres::{Process, ServerRole};

/// Whether a host or a process runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunState {
    /// It does not run.
    #[default]
    Stopped,
    Frozen,
    Running,
}

/// The phase of a lease by the primary's own clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeasePhase {
    #[default]
    None,
    /// The lease covers writes.
    Held,
    Over,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerPhase {
    /// It does not run.
    #[default]
    Down,
    /// It starts and accepts no connections yet.
    Starting,
    Standby,
    /// It is a primary that does not accept clients yet.
    RejectsClients,
    /// It is a primary that accepts clients, but would not acknowledge a commit now.
    CommitsWait,
    /// It is a primary that would acknowledge a commit now.
    AcceptsWrites,
    Stopping,
    /// Its process exists but does not respond.
    Hung,
}

impl ServerPhase {
    /// Derives the phase from what is known about the server.
    #[must_use]
    pub fn of(
        process: Process,
        role: Option<ServerRole>,
        accepts_clients: bool,
        can_acknowledge: bool,
    ) -> Self {
        match (process, role) {
            (Process::Down { .. }, _) => Self::Down,
            (Process::Starting, _) => Self::Starting,
            (Process::Stopping, _) => Self::Stopping,
            (Process::Hung, _) => Self::Hung,
            (Process::Up, Some(ServerRole::Primary)) if can_acknowledge => Self::AcceptsWrites,
            (Process::Up, Some(ServerRole::Primary)) if accepts_clients => Self::CommitsWait,
            (Process::Up, Some(ServerRole::Primary)) => Self::RejectsClients,
            (Process::Up, Some(ServerRole::Standby) | None) => Self::Standby,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    pub host: RunState,
    /// Its node, the `pg_replica` process.
    pub node: RunState,
    pub guard: RunState,
    /// The role that its node reports, if the node runs.
    pub role: Option<Role>,
    /// Whether it considers itself the Raft leader.
    pub leads_raft: bool,
    /// The newest epoch that it knows.
    pub epoch: Epoch,
    /// The newest Raft term that it knows.
    pub term: Term,
    /// Its lease by its own clock.
    pub lease: LeasePhase,
    /// Whether it has a lease in true time.
    pub has_lease: bool,
    pub server: ServerPhase,
}
