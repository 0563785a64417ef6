//! Role-specific state, which is discarded when the member's role changes.
//!
//! The control state assigns the role. Whenever a primary is elected or an epoch ends, the agent
//! replaces its [`RoleState`] with a fresh one. Information about the previous primary therefore
//! cannot affect later decisions. The [`Role`](crate::ha::Role) that users see is more detailed,
//! because it also reflects the state of PostgreSQL.

use std::time::Duration;

use crate::ids::{Lsn, Moment, WalPosition, millis};
use crate::postgres::{Observation, Process, ServerRole};

use super::decide::step_down::GracefulStepDown;
use super::knowledge::streaming::{StreamRefusal, StreamWatch};
use crate::ha::context::Context;

#[derive(Debug)]
pub(crate) enum RoleState {
    /// This member is the elected primary, although it may not have been promoted yet.
    Primary(PrimaryState),
    /// Another member is the elected primary.
    Standby(StandbyState),
    /// The cluster has no elected primary.
    Electing(ElectingState),
}

#[derive(Debug, Default)]
pub(crate) struct PrimaryState {
    /// The reason for a permanent promotion failure.
    pub(super) refused_promotion: Option<String>,
    /// Where the WAL ended when PostgreSQL left recovery. Clients cannot connect until the
    /// synchronous standbys have confirmed this LSN (I3). The field is cleared once clients are
    /// admitted.
    pub(crate) recovered_wal_end: Option<Lsn>,
    /// When PostgreSQL became unavailable.
    pub(super) down_since: Option<Moment>,
    /// Whether the agent has killed PostgreSQL for taking too long to start.
    pub(super) start_was_too_slow: bool,
    /// When PostgreSQL was last seen accepting clients under a valid lease.
    pub(super) last_served: Option<Moment>,
    /// How long the primary has been out of service according to the Raft leader. A node that has
    /// restarted has no other way to find out.
    pub(super) downtime_from_leader: Option<KnownDowntime>,
    /// The longest time between two leases since the history last recorded an outage. No Raft
    /// leader may have seen it, because the voters can renew a lease before a report gets through.
    pub(super) lease_lapse: Option<KnownDowntime>,
    pub(super) step_down: Option<GracefulStepDown>,
}

/// A period in which clients could not commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownDowntime {
    pub(super) duration: Duration,
    /// When the primary learned of it. The period lasted until at least then.
    pub(super) until: Moment,
    /// The latest history entry known to the member that measured it.
    pub(super) last_event: u64,
}

impl KnownDowntime {
    pub(super) fn until_now(duration: Duration, cx: &Context) -> Self {
        Self { duration, until: cx.now, last_event: cx.control.last_event() }
    }

    pub(super) fn is_unrecorded(&self, cx: &Context) -> bool {
        !cx.control.may_have_outage_after(self.last_event, cx.rules)
    }

    /// Whether this is still missing from the history, and is longer than `duration`.
    pub(super) fn outweighs(&self, duration: Duration, cx: &Context) -> bool {
        self.is_unrecorded(cx) && self.duration > duration
    }
}

#[derive(Debug, Default)]
pub(crate) struct StandbyState {
    pub(super) stream: StreamWatch,
    pub(super) refusal: StreamRefusal,
}

#[derive(Debug, Default)]
pub(crate) struct ElectingState {
    pub(super) detached: Option<Detached>,
    /// How many times PostgreSQL has been restarted because it could not be observed.
    restarts: u32,
}

/// A guarantee that elections depend on (L3). Until the next epoch, this member will neither
/// receive WAL nor run a primary, so its WAL position is final.
#[derive(Clone, Copy, Debug)]
pub(super) struct Detached {
    /// Where the WAL ends, or `None` if the member has no usable database.
    pub(super) position: Option<WalPosition>,
}

impl Default for RoleState {
    fn default() -> Self {
        Self::Electing(ElectingState::default())
    }
}

impl RoleState {
    /// Creates the initial state for this member's assigned role.
    pub(super) fn assigned(cx: &Context) -> Self {
        match cx.control.elected.primary {
            Some(primary) if primary == cx.me => Self::Primary(PrimaryState::default()),
            Some(_) => Self::Standby(StandbyState::default()),
            None => Self::Electing(ElectingState::default()),
        }
    }

    pub(crate) fn primary(&self) -> Option<&PrimaryState> {
        if let Self::Primary(primary) = self { Some(primary) } else { None }
    }

    pub(super) fn standby(&self) -> Option<&StandbyState> {
        if let Self::Standby(standby) = self { Some(standby) } else { None }
    }

    pub(super) fn detached(&self) -> Option<Detached> {
        if let Self::Electing(electing) = self { electing.detached } else { None }
    }

    /// How many times a restart has been tried as a remedy. This does not apply to a primary, which
    /// steps down instead of restarting.
    pub(super) fn restarts(&self) -> u32 {
        match self {
            Self::Primary(_) => 0,
            Self::Standby(standby) => standby.stream.restarts,
            Self::Electing(electing) => electing.restarts,
        }
    }

    /// Gives a standby the full time to start streaming again.
    pub(super) fn forget_stall(&mut self) {
        if let Self::Standby(standby) = self {
            standby.stream.stall = None;
        }
    }

    pub(super) fn note_restart(&mut self) {
        match self {
            Self::Primary(_) => {}
            Self::Standby(standby) => standby.stream.note_restart(),
            Self::Electing(electing) => electing.restarts = electing.restarts.saturating_add(1),
        }
    }
}

impl PrimaryState {
    /// Records the end of WAL after recovery. At that point, the server is running as a primary but
    /// is not yet accepting clients. The position of a stopped server is of no use here, because
    /// its data directory could be replaced before the next start.
    pub(super) fn note_recovered_wal(&mut self, seen: &Observation) {
        let is_closed_primary = seen.process == Process::Up
            && seen.role == ServerRole::Primary
            && !seen.accepts_clients;
        if !is_closed_primary {
            self.recovered_wal_end = None;
        } else if self.recovered_wal_end.is_none() {
            self.recovered_wal_end = seen.flush_lsn;
        }
    }

    pub(super) fn is_down_longer_than(&self, limit: Duration, now: Moment) -> bool {
        self.down_since.is_some_and(|since| now.since(since) > limit)
    }

    /// How long clients have been without service. The value is recorded in the outage history.
    pub(super) fn down_ms(&self, now: Moment) -> u64 {
        match (self.last_served, self.downtime_from_leader) {
            (Some(last_served), _) => millis(now.since(last_served)),
            (None, Some(downtime)) => millis(downtime.duration + now.since(downtime.until)),
            (None, None) => 0,
        }
    }
}
