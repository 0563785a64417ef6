//! The protocol that decides which member is the primary. Nothing else is in here.
//!
//! [`Core::step`] takes one [`Event`] and appends the [`Action`]s that follow from it. It does no
//! IO, waits for nothing, reads no clock and cannot fail: failures arrive as events. So the
//! simulator attacks exactly the code that runs in production.
//!
//! # Raft and PostgreSQL
//!
//! *Leader*, *voter* and *term* belong to Raft, which replicates small decisions: the **control
//! state**. *Primary*, *standby* and *timeline* belong to PostgreSQL, which replicates the data.
//! The connection between the two is the **elected primary**: the control state names at most one
//! member that may be primary. Each election has a number, the **epoch**. It grows by one with each
//! election.
//!
//! # Agent and coordinator
//!
//! The **agent** runs on every member. Must this member's PostgreSQL be primary or standby, and may
//! it still accept writes? The **coordinator** runs on the Raft leader only. Who should be primary,
//! and which standbys must confirm a commit? They share the control state and the members'
//! [`Report`]s and nothing else, so you can read each of them alone.
//!
//! # The protocol
//!
//! 1. The elected primary has a **lease**. It asks the Raft leader to renew it several times per
//!    second, and counts it from the moment of the request (L1). The leader renews it only after a
//!    Raft quorum has confirmed its leadership, and only for the elected primary (L2). While no
//!    Raft leader answers, a majority of the voters renews the lease instead. See `lease`.
//! 2. PostgreSQL is stopped before the lease ends: by the node, which is the `pg_replica` process
//!    on this host (I5, `agent::decide::fencing`), or by the **guard**, a separate process that
//!    also works if the node is dead or frozen. The primary uses a lease only after the guard knows
//!    when it ends.
//! 3. If the primary is silent and no standby receives anything from it either, the coordinator
//!    ends its epoch. Nobody renews its lease from then on (`coordinator::failure_detection`).
//!    It does the same if the primary runs and cannot serve clients (`coordinator::cannot_serve`).
//! 4. Each standby first stops receiving WAL and then reports where its WAL ends (L3). So these
//!    positions cannot change during the election (`agent::knowledge::observe`).
//! 5. The next primary is elected when the former one certainly cannot acknowledge commits any
//!    more: its PostgreSQL has stopped; or its lease has expired (L4); or too few synchronous
//!    standbys are left to confirm its commits (L5).
//! 6. The member with the most WAL is elected: first by the epoch of its newest timeline, then by
//!    its flush LSN (I3, I4, `coordinator::election`). A disk can be older than it was. So a
//!    primary that has crashed stands for election, too, and the election does not rely on a member
//!    that has restarted while others may still come (L6, `agent::knowledge::continuity`).
//! 7. The elected primary gets a lease, sets its synchronous standbys and promotes PostgreSQL. Its
//!    new timeline is recorded in the control state before any standby follows it (I2).
//! 8. In quorum-sync mode, clients can connect once enough synchronous standbys have the WAL that
//!    the primary started with. So nobody reads a row that the next failover could lose.
//! 9. While the set of synchronous standbys changes, an election needs enough reports from the old
//!    set and from the new one, until the new standbys have all earlier WAL
//!    (`coordinator::sync_standbys`).
//! 10. A former primary compares its timelines with the recorded history. It follows, is rewound,
//!     or gets a base backup. WAL that only it has is retained, never deleted (I7,
//!     `agent::decide::rejoin`).
//!
//! # The invariants
//!
//! **I1** single writer · **I2** one primary per epoch · **I3** durability in quorum-sync · **I4**
//! bounded loss in async · **I5** self-fencing · **I6** a removed member never returns · **I7**
//! nothing destroyed · **I8** Raft's own guarantees · **I9** liveness · **I10** every order of an
//! operator is carried out once, refused, or reported as unknown.
//!
//! `docs/internals/proof.md` has the proof, with its lemmas L1 to L6. For each invariant it names
//! the check in the simulator, the scenarios that need it, and the mutants that it catches: builds
//! in which one of the [`crate::rules`] is broken on purpose.
//!
//! # Limits
//!
//! Safety needs no clocks in quorum-sync mode. In async mode the lease keeps two primaries apart.
//! So the clocks of two hosts may differ in speed by the configured rate at most. And if a host
//! freezes together with its clock, there can be two primaries for a moment. If both the node and
//! its guard fail, only the commit fence inside PostgreSQL (`extension/commit_fence.c`) stops the
//! server. A client that turns off `synchronous_commit` for its session gives up the guarantee for
//! its own commits.

mod action;
mod agent;
mod context;
mod coordinator;
mod core;
mod event;
mod lease;
mod report;
mod role;
mod step;
#[cfg(test)]
mod tests;
mod timers;

pub use action::{Action, Divergence, Operation};
pub use agent::{FenceReason, Overdue, StopReason};
pub use coordinator::{ElectionBlocker, Forecast, Forecaster, ZoneLoss};
pub use core::Core;
pub use event::{
    Ask, Event, HeartbeatReply, MemberRequest, NEAR_ENTRIES_MAX, OperationResult, RaftView,
    RequestId, Standing,
};
pub use lease::{DecisiveEntry, GuardDeadline, Lease, LeasePromise, PromisedLeases};
pub use report::{Activity, FailedCheck, ReceiverReport, Report, report_limit};
pub use role::Role;
