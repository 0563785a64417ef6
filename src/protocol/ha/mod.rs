//! The protocol that decides which member is the primary.
//!
//! [`Core::step`] consumes one [`Event`] and appends the resulting [`Action`]s. It performs no I/O,
//! never blocks, reads no clock and cannot fail, because failures arrive as events. The simulator
//! can therefore test exactly the code that runs in production.
//!
//! # Raft and PostgreSQL
//!
//! *Leader*, *voter* and *term* refer to Raft, which replicates a small **control state**.
//! *Primary*, *standby* and *timeline* refer to PostgreSQL, which replicates the data. The two are
//! linked by the **elected primary**: the control state names at most one member that may run as
//! primary. Each election is given a sequential number, called the **epoch**.
//!
//! # Agent and coordinator
//!
//! The **agent** runs on every member. It decides whether the local PostgreSQL server should be a
//! primary or a standby, and whether that server may still accept writes. The **coordinator** runs
//! only on the Raft leader, and chooses the primary and the synchronous standbys. They communicate
//! through the control state and through heartbeats, which carry [`Report`]s and leases. You can
//! therefore read the code for either one independently. The only direct link is in `step`, which
//! passes one timing hint between them.
//!
//! # The protocol
//!
//! 1. The elected primary holds a **lease**, which it asks the Raft leader to renew several times
//!    per second. The lease is measured from the time of the request (L1). The leader renews it
//!    only for the elected primary, and only after confirming its own leadership with a quorum
//!    (L2). While no Raft leader is responding, a majority of the voters renews the lease instead
//!    (`lease`).
//! 2. A primary without a lease is **fenced** (I5): the extension makes its clients wait until the
//!    lease is renewed (`extension/commit_fence.c`). The server is killed only once its epoch has
//!    ended, or after `unresponsive_ms`. This is normally done by the node, the `pg_replica`
//!    process on that host (`agent::decide::fencing`). If the node is dead or frozen, a separate
//!    **guard** process kills the server.
//! 3. If a majority of the voters stops hearing from the primary for `failover_timeout_ms`, and no
//!    standby can reach it either, the coordinator ends the epoch, and the lease is no longer
//!    renewed (`coordinator::failure_detection`). The same happens if the primary is running but
//!    cannot serve clients (`coordinator::cannot_serve`). Such a primary loses no commit (I14).
//! 4. Each standby stops receiving WAL before it reports its WAL position (L3), so the reported
//!    positions cannot change during the election (`agent::knowledge::observe`).
//! 5. The next primary is elected once the former primary provably cannot acknowledge commits. That
//!    is the case when its server has stopped, its lease has expired (L4), or too few synchronous
//!    standbys are left to confirm its commits (L5).
//! 6. The member with the most WAL is elected. Members are compared by the epoch of their latest
//!    timeline, and then by flush LSN (I3, I4, `coordinator::election`). Disks can lose writes or
//!    be restored from snapshots. A crashed primary therefore has to be re-elected. For the same
//!    reason, the election waits for missing members before it trusts a restarted member (L6,
//!    `agent::knowledge::continuity`).
//! 7. The elected primary obtains a lease, sets its synchronous standbys and promotes PostgreSQL.
//!    Its new timeline is then recorded in the control state (I2). A standby waits for that record
//!    before it follows the new primary, unless the standby is known not to be ahead of it.
//! 8. In quorum-sync mode, clients are admitted once enough synchronous standbys have the WAL that
//!    the primary started with. Clients therefore never see a row that could be lost in the next
//!    failover.
//! 9. While the synchronous standbys are changing, an election needs enough reports from both the
//!    old and the new set, until the new set has all earlier WAL (`coordinator::sync_standbys`).
//! 10. A former primary compares its timelines with the recorded history, and then follows the new
//!     primary directly, rewinds, or takes a base backup. Its diverged WAL is retained, never
//!     deleted (I7, `agent::decide::rejoin`).
//!
//! # The invariants
//!
//! **I1** single writer · **I2** one primary per epoch · **I3** durability in quorum-sync · **I4**
//! bounded loss in async · **I5** self-fencing · **I6** a removed member never returns · **I7**
//! nothing destroyed · **I8** Raft's own guarantees · **I9** liveness · **I10** every operator
//! request is executed once, refused, or reported as unknown · **I13** a healthy majority makes
//! progress, whatever faults the other members have · **I14** no commit of a running, reachable
//! primary is abandoned · **I15** no needless intervention.
//!
//! `docs/internals/proof.md` contains the proof and lemmas L1 to L6. For each invariant, it lists
//! the simulator's check, the scenarios that exercise the check, and the mutants that the check
//! catches. A mutant is a variant in which one of the [`crate::rules`] is deliberately broken.
//!
//! # Limits
//!
//! In quorum-sync mode, safety does not depend on clocks. In async mode, the lease is what prevents
//! two primaries, so the hosts' clock rates must not differ by more than `clock_rate_ppm`. If a
//! host is suspended and its clock stops, two primaries can briefly coexist when the host resumes.
//! A client that turns off `synchronous_commit` forfeits the durability guarantee for its own
//! commits.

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
    Ask, Event, HeartbeatReply, IdentityStatus, MemberRequest, NEAR_ENTRIES_MAX, OperationResult,
    RaftView, RequestId,
};
pub use lease::{DecisiveEntry, GuardDeadline, Lease, LeasePromise, PromisedLeases};
pub use report::{Activity, FailedCheck, LinkState, ReceiverReport, Report, report_limit};
pub use role::Role;
