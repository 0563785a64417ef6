//! Facts that the simulated world reports to its observers, mainly to the oracle.
//!
//! The PostgreSQL model reports each fact the moment it occurs, in true time. Unlike the production
//! code, it has a global view of all servers.

use std::fmt;
use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, SystemId, Timeline};
use pg_replica_protocol::postgres::{ServerRole, SyncStandbys, TimelineOrigin};

/// A row that a client wrote. It is unique in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Row {
    pub client: u32,
    /// The client's number for the row; it counts up.
    pub number: u64,
}

impl Row {
    /// The "client" that writes the event log: the node of the primary.
    const EVENT_LOG: u32 = u32::MAX - 1;
    /// The "client" of all rows that are written through routers.
    const ROUTED: u32 = u32::MAX - 2;

    /// The event of the cluster's history with this number.
    #[must_use]
    pub fn event(number: u64) -> Self {
        Self { client: Self::EVENT_LOG, number }
    }

    /// The row with this number of the table that routers write.
    #[must_use]
    pub fn routed(number: u64) -> Self {
        Self { client: Self::ROUTED, number }
    }

    /// Whether a client has written it without a router. I11 and I12 check the other tables.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        ![Self::EVENT_LOG, Self::ROUTED].contains(&self.client)
    }

    /// Whether it is an event of the cluster's history, and not the row of a client.
    #[must_use]
    pub fn is_event(&self) -> bool {
        self.client == Self::EVENT_LOG
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_event() {
            return write!(f, "event {}", self.number);
        }
        if !self.is_direct() {
            return write!(f, "row {} of the routers", self.number);
        }
        write!(f, "row {} of client {}", self.number, self.client)
    }
}

/// A commit that a server acknowledged to its client.
#[derive(Clone, Debug)]
pub struct Acknowledged {
    /// The true time of the acknowledgment.
    pub at: Duration,
    pub server: NodeId,
    /// The epoch in which the server was primary.
    pub epoch: Epoch,
    /// The timeline of the commit record, with the epoch that created it.
    pub origin: TimelineOrigin,
    /// The end of the commit record in the WAL.
    pub lsn: Lsn,
    pub row: Row,
    /// The synchronous standbys that were in force at the acknowledgment.
    pub sync: SyncStandbys,
}

/// A row that a client could read although its commit was not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnacknowledgedRow {
    pub row: Row,
    /// How many standbys had to confirm the commit before the row became visible; 0 if none.
    pub confirmations: u32,
}

/// The ways in which pg_replica ends a server, as they appear in [`Fact::ProcessEnded`].
pub(crate) const FAST_STOP: &str = "fast stop";
pub(crate) const IMMEDIATE_STOP: &str = "immediate stop";
pub(crate) const GUARD: &str = "its guard";
pub(crate) const DELIBERATE_STOPS: [&str; 3] = [FAST_STOP, IMMEDIATE_STOP, GUARD];

/// Something that happened in the simulated world.
#[derive(Clone, Debug)]
pub enum Fact {
    /// A server acknowledged a commit. Reported when the answer leaves the server.
    Acknowledged(Acknowledged),
    /// A client read from a primary.
    Read {
        server: NodeId,
        /// The epoch in which the server was primary.
        epoch: Epoch,
        /// The end of the last commit record that the client could see.
        upto: Lsn,
        /// All visible rows whose commits were not acknowledged yet.
        unacknowledged: Vec<UnacknowledgedRow>,
        /// The synchronous standbys in force.
        sync: SyncStandbys,
    },
    /// A server was promoted, or started as a primary.
    BecamePrimary {
        server: NodeId,
        /// The epoch in which it is primary.
        epoch: Epoch,
        /// Its timeline history, oldest first.
        history: Vec<TimelineOrigin>,
        /// Its PostgreSQL system identifier.
        system_id: SystemId,
        /// Every row in its history, in the order of the WAL.
        rows: Vec<Row>,
    },
    ProcessEnded {
        server: NodeId,
        /// Whether it was a primary or a standby.
        role: ServerRole,
        /// What ended it.
        by: &'static str,
    },
    /// A data directory was replaced or removed.
    DirectoryReplaced {
        server: NodeId,
        /// The rows that the old directory had and the new one lacks.
        lost: Vec<Row>,
        /// The ends of the first and of the last commit record of the lost rows; equal if there are
        /// none.
        span: (Lsn, Lsn),
        /// Whether the old directory was retained.
        retained: bool,
    },
    TimelineCreated {
        server: NodeId,
        /// The new timeline, the epoch that created it, and its start.
        origin: TimelineOrigin,
        parent: Timeline,
    },
    /// The commit fence made a session wait because the lease had expired.
    WaitedForLease {
        server: NodeId,
        /// The epoch in which it was primary.
        epoch: Epoch,
    },
    /// A standby connected to a primary.
    Attached {
        standby: NodeId,
        /// Whether a clone of its host has connected under its name.
        is_copy: bool,
        primary: NodeId,
        /// The epoch in the name under which the standby connected.
        epoch: Epoch,
    },
}

pub trait FactSink: Send + Sync {
    /// Takes a fact. It must not call back into the world.
    fn fact(&self, fact: Fact);
}
