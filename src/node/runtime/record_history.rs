//! Writes the cluster's history to the event log in PostgreSQL, while this member is the primary.
//!
//! Nothing waits for it. If it fails, the control state keeps the history, and the next attempt or
//! the next primary writes it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::env::{Clock, Postgres};
use crate::event_log::RecentHistory;

use super::NodeEnv;
use super::node::NodeContext;

/// How often to look for new entries, and to try again after a failure.
const INTERVAL: Duration = Duration::from_secs(1);
/// After so many failures in a row, the status shows the problem, and it is tried less often:
/// PostgreSQL logs each failure.
const QUICK_FAILURES: u32 = 5;
/// How often it is tried then.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The last epoch in which this member wrote to the event log, and the number of the last entry
/// that it wrote. Beside them, why it cannot write the rest, if that lasts.
#[derive(Debug, Default)]
pub(super) struct WrittenHistory(Mutex<(Epoch, u64)>, Mutex<Option<String>>);

impl WrittenHistory {
    pub(super) fn get(&self) -> (Epoch, u64) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, written: (Epoch, u64)) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = written;
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.1.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_problem(&self, problem: Option<String>) {
        *self.1.lock().unwrap_or_else(PoisonError::into_inner) = problem;
    }
}

pub(super) async fn record_history<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let (node, clock) = (context.config.node, context.env.clock());
    let (mut failed, mut failures) = (String::new(), 0);
    loop {
        let wait = if failures > QUICK_FAILURES { RETRY_INTERVAL } else { INTERVAL };
        clock.sleep_until(clock.now().next_tick(wait)).await;
        let control = context.raft.control();
        // In every epoch, the new primary compares its log with the history: a failover in async
        // mode can lose the end of the log.
        let epoch = control.elected.epoch;
        let last = control.history.back().map_or(0, |last| last.number);
        if !is_primary(&control, node) || context.written_history.get() == (epoch, last) {
            context.written_history.set_problem(None);
            // Failures in one epoch must not delay the entries of the next one.
            failures = 0;
            continue;
        }
        let why = match context.env.postgres().record_history(&RecentHistory::of(&control)).await {
            Ok(()) => {
                failures = 0;
                context.written_history.set((epoch, last));
                String::new()
            }
            Err(why) => {
                failures += 1;
                why.to_string()
            }
        };
        let problem = || format!("cannot write the cluster's history to the event log: {why}");
        context.written_history.set_problem((failures > QUICK_FAILURES).then(problem));
        // Log the same problem only once: a disk can be full for a while.
        if !why.is_empty() && why != failed {
            tracing::info!(%node, "{}; retrying", problem());
        }
        failed = why;
    }
}

fn is_primary(control: &ControlState, node: NodeId) -> bool {
    control.elected.primary == Some(node) && control.primary_is_promoted()
}
