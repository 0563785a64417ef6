//! Writes the cluster's history to the event log in PostgreSQL, while this member is the primary.
//!
//! No other work waits for this task. If a write fails, the entries stay in the control state until
//! they are written, either by a retry or by the next primary.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::env::{Clock, Postgres};
use crate::event_log::RecentHistory;
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;

/// The interval between checks for new entries. This is also the initial retry interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this many consecutive failures, the problem is shown in `status` and retries slow down.
/// Retrying less often avoids flooding the PostgreSQL log with errors.
const QUICK_FAILURES: u32 = 5;
/// The retry interval once [`QUICK_FAILURES`] has been exceeded.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// This member's progress in writing the event log.
#[derive(Debug, Default)]
pub(crate) struct WrittenHistory {
    /// The epoch and entry number of the last successful write.
    pub(crate) last: Mutex<(Epoch, u64)>,
    /// The latest error, if writes are failing persistently.
    pub(crate) problem: Mutex<Option<Diagnostic>>,
}

pub(crate) async fn record_history<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let Some(postgres) = context.env.postgres() else { return };
    let node = context.config.node;
    let clock = context.env.clock();
    let written = &context.written_history;
    let mut logged = None;
    let mut failures = 0;
    loop {
        let wait = if failures > QUICK_FAILURES { RETRY_INTERVAL } else { INTERVAL };
        clock.sleep_until(clock.now().next_tick(wait)).await;
        let control = context.raft.control();
        // Each new primary compares the event log with the history again, because a failover in
        // async mode can lose the most recent events.
        let epoch = control.elected.epoch;
        let last = control.history.back().map_or(0, |last| last.number);
        if !is_primary(&control, node) || *written.last.lock() == (epoch, last) {
            *written.problem.lock() = None;
            // Reset the backoff, so that failures in one epoch do not delay writes in the next.
            failures = 0;
            continue;
        }
        let problem = match postgres.record_history(&RecentHistory::of(&control)).await {
            Ok(()) => {
                failures = 0;
                *written.last.lock() = (epoch, last);
                None
            }
            Err(why) => {
                failures += 1;
                Some(diagnostic!("could not write the cluster's history to the event log: {}", why))
            }
        };
        *written.problem.lock() = if failures > QUICK_FAILURES { problem.clone() } else { None };
        // Log the same problem only once, because a disk can stay full for a while.
        if problem != logged
            && let Some(problem) = &problem
        {
            tracing::info!(member = %node, "{}; retrying", problem.reveal());
        }
        logged = problem;
    }
}

fn is_primary(control: &ControlState, node: NodeId) -> bool {
    control.elected.primary == Some(node) && control.primary_is_promoted()
}
