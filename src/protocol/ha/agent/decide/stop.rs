//! The one place where the agent stops PostgreSQL. Every stop has a reason, which is logged.

use std::fmt;
use std::time::Duration;

use crate::postgres::{Process, StopMode};

use super::fencing::FenceReason;
use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::agent::role_state::RoleState;
use crate::ha::context::Context;

/// Why the node is stopping PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum StopReason {
    /// The server is no longer the primary, or has had no lease for too long.
    Fenced(FenceReason),
    /// The server is hung or is making no progress.
    Overdue(Overdue),
    /// A clean shutdown is the only way to get all WAL to the next primary.
    #[display("a switchover is in progress")]
    Switchover,
    /// The old and new data directories are about to be swapped.
    #[display("a major upgrade is swapping its data directory")]
    Upgrade,
    /// An operator ran `pg_replica restart`.
    #[display("an operator has requested a restart")]
    Restart,
    /// Both `pg_rewind` and a base backup require the server to be stopped.
    #[display("its data directory has to be rewound or replaced")]
    Replacement,
    /// I6: a removed member must not serve clients.
    #[display("this member was removed from the cluster")]
    Removed,
}

/// Ways in which PostgreSQL can stall. The log appends the time limit to each message, as in "… for
/// 1 s".
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Symptom {
    #[display("an operation has made no progress")]
    NoProgress,
    #[display("an operator's request takes priority over the operation in progress")]
    Overruled,
    #[display("the election needs this member's WAL position")]
    BlocksElection,
    #[display("the upgrade was aborted")]
    UpgradeAborted,
    #[display("the upstream is no longer sending WAL")]
    UpstreamLost,
    #[display("a failover is faster than waiting for this primary, which has been down")]
    PrimaryDown,
    #[display("cannot observe PostgreSQL")]
    Unobservable,
    #[display("it has not accepted new connections")]
    NoLogin,
    #[display("this host is a clone and must not receive WAL")]
    CloneHasUpstream,
    #[display("it has not responded")]
    Hung,
    #[display("its shutdown has made no progress")]
    StuckShutdown,
    #[display("startup is waiting for WAL from an upstream that may be stale")]
    OldUpstream,
    #[display("it has not streamed from the primary")]
    NoStream,
}

/// A symptom that did not clear within its timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overdue {
    pub(super) symptom: Symptom,
    pub(super) limit: Duration,
    /// Describes either the interrupted operation or the underlying error.
    pub(super) details: Option<String>,
}

impl fmt::Display for Overdue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.symptom.fmt(f)?;
        if !self.limit.is_zero() {
            write!(f, " for {} s", self.limit.as_secs_f64())?;
        }
        self.details.as_ref().map_or(Ok(()), |details| write!(f, " ({details})"))
    }
}

impl Agent {
    /// Kills PostgreSQL. If an attempt to stop the server has just failed, this does nothing, and
    /// the next call to `review` tries again.
    pub(super) fn kill(&mut self, why: StopReason, cx: &mut Context) {
        if cx.now >= self.retry.stop_at {
            self.stop(StopMode::Immediate, why, cx);
        }
    }

    /// Requests the stop, preempting any operation in progress.
    pub(super) fn stop(&mut self, how: StopMode, why: StopReason, cx: &mut Context) {
        if how == StopMode::Fast {
            cx.log(format!("shutting down PostgreSQL: {why}"));
            cx.review_agent_at(cx.now + Duration::from_millis(cx.timing().stop_ms));
        } else {
            cx.warn(format!("killing PostgreSQL: {why}"));
            if matches!(why, StopReason::Fenced(_)) && self.postgres.serves_clients() {
                self.outlived_epoch = self.newest_epoch();
            }
            self.directory.shutdown_interrupted |= self.postgres.is(Process::Stopping)
                || self.operation() == Some(&Operation::Stop(StopMode::Fast));
            if matches!(self.operation(), Some(Operation::Initdb(_)))
                && let RoleState::Primary(primary) = &mut self.state
            {
                primary.refused_promotion = Some("initdb made no progress".into());
            }
        }
        self.begin(Operation::Stop(how), Some(why), cx);
    }

    /// Why PostgreSQL is being killed. Also returns a reason if an attempt to fence the server has
    /// failed and must be retried.
    pub(crate) fn why_killed(&self, cx: &Context) -> Option<StopReason> {
        let kill = Operation::Stop(StopMode::Immediate);
        let running = self.running.as_ref().filter(|running| running.operation == kill);
        let why = running.and_then(|running| running.stop_reason.clone());
        why.or_else(|| self.must_fence(cx).map(StopReason::Fenced))
    }
}
