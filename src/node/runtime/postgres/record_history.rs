//! Writes the cluster's history to the event log in PostgreSQL, while this member is the primary.
//!
//! Nothing waits for it. If it fails, the control state keeps the history, and the next attempt or
//! the next primary writes it.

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

/// How often to look for new entries, and to try again after a failure.
const INTERVAL: Duration = Duration::from_secs(1);
/// After so many failures in a row, the status shows the problem, and it is tried less often:
/// PostgreSQL logs each failure.
const QUICK_FAILURES: u32 = 5;
/// How often it is tried then.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How far this member has written the event log.
#[derive(Debug, Default)]
pub(crate) struct WrittenHistory {
    /// The last epoch in which it wrote, and the number of the last entry that it wrote.
    pub(crate) last: Mutex<(Epoch, u64)>,
    /// Why it cannot write the rest, if that lasts.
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
        // In every epoch, the new primary compares its log with the history: a failover in async
        // mode can lose the end of the log.
        let epoch = control.elected.epoch;
        let last = control.history.back().map_or(0, |last| last.number);
        if !is_primary(&control, node) || *written.last.lock() == (epoch, last) {
            *written.problem.lock() = None;
            // Failures in one epoch must not delay the entries of the next one.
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
                Some(diagnostic!("cannot write the cluster's history to the event log: {}", why))
            }
        };
        *written.problem.lock() = if failures > QUICK_FAILURES { problem.clone() } else { None };
        // Log the same problem only once: a disk can be full for a while.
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
