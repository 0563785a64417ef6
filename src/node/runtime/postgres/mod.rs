//! The node's tasks that call PostgreSQL and the guard.
//!
//! `operations` runs the core's operations one at a time, `guard` forwards leases, and
//! `record_history` writes the event log.

mod guard;
mod operations;
mod record_history;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::ha::Event;
use pg_replica_protocol::ids::ActionId;
use pg_replica_protocol::postgres::{Check, CheckFailure, Observation};
use tokio::sync::mpsc;

use crate::env::{Clock, Guard, Postgres};

use super::NodeEnv;
use super::context::NodeContext;

pub(super) use guard::{GuardCommand, drive_guard, pass_lease_to_fence};
use operations::{OperationQueue, no_postgres, outcome_of};
pub(super) use operations::{QUEUED_OPERATIONS_MAX, QueuedOperation};
pub(super) use record_history::{WrittenHistory, record_history};

/// The interval between maintenance runs. It is short enough that replication slots do not retain
/// much unneeded WAL.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn observe<E: NodeEnv>(context: Arc<NodeContext<E>>, id: ActionId) {
    let seen = match context.env.postgres() {
        Some(postgres) => postgres.observe().await,
        None => Ok(Observation::of_empty_directory()),
    };
    context.send_event(Event::Observed { id, outcome: outcome_of(seen.map(Box::new)) }).await;
}

pub(super) async fn run_check<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    check: Check,
    limit: Duration,
) {
    let clock = context.env.clock();
    let timeout = pin!(clock.sleep_until(clock.now() + limit));
    let checked = async {
        let refused = || CheckFailure::Refused(no_postgres().to_diagnostic());
        context.env.postgres().ok_or_else(refused)?.check(&check).await
    };
    let failure = match select(pin!(checked), timeout).await {
        Either::Left((Ok(()), timeout)) if check == Check::OwnLogin => {
            check_guard(&context, timeout).await
        }
        Either::Left((result, _)) => result.err(),
        Either::Right(_) => Some(CheckFailure::Dead(diagnostic!(
            "no response within {}",
            Diagnostic::public(format!("{limit:?}"))
        ))),
    };
    context.send_event(Event::Checked { check, failure }).await;
}

/// Checks that a standby's guard is responding. A primary exercises its guard at every lease
/// renewal, but on a standby a broken guard would otherwise go unnoticed until a failover.
async fn check_guard<E: NodeEnv>(
    context: &NodeContext<E>,
    timeout: impl Future<Output = ()> + Unpin,
) -> Option<CheckFailure> {
    let is_standby = context.raft.control().elected.primary != Some(context.config.node);
    if !is_standby {
        return None;
    }
    let asked = pin!(context.env.guard()?.armed());
    let has_answered = matches!(select(asked, timeout).await, Either::Left((Ok(_), _)));
    (!has_answered).then(|| CheckFailure::Unfit("its guard process is not responding".into()))
}

/// Runs the operations on PostgreSQL and passes their results to the loop.
pub(super) async fn drive_postgres<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    mut operations: mpsc::Receiver<QueuedOperation>,
) {
    let postgres = context.env.postgres().cloned();
    let mut queue = OperationQueue::<_, E::Rt>::new(postgres, context.config.rules);
    while let Some((id, outcome)) = queue.next(&mut operations).await {
        context.send_event(Event::OperationDone { id, outcome }).await;
    }
}

/// Notifies the core as soon as PostgreSQL exits.
pub(super) async fn await_end_of_postgres<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    while let Some(postgres) = context.env.postgres() {
        postgres.ended().await;
        context.send_event(Event::PostgresEnded).await;
    }
}

/// Periodically updates the replication slots that retain WAL for the other members. Also reverts
/// any user changes to settings managed by the node.
pub(super) async fn maintain_postgres<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let Some(postgres) = context.env.postgres() else { return };
    let own = context.config.node;
    let mut failed = String::new();
    loop {
        let clock = context.env.clock();
        clock.sleep_until(clock.now() + MAINTENANCE_INTERVAL).await;
        let control = context.raft.control();
        if !control.keeps_data(own) {
            continue;
        }
        let others = control.data_members().filter(|node| *node != own).collect();
        let cascaded = control.cascades.keys();
        let cascaded = cascaded.filter_map(|it| Some((*it, control.known_wal.get(it)?.flush_lsn)));
        let why = match postgres.maintain(&others, &cascaded.collect()).await {
            Ok(()) => String::new(),
            Err(why) => why.to_string(),
        };
        // Log the same problem only once; PostgreSQL may be down for a while.
        if !why.is_empty() && why == failed {
            tracing::debug!(member = %own, "PostgreSQL maintenance is still failing: {why}");
        } else if !why.is_empty() {
            tracing::info!(
                member = %own,
                "could not update PostgreSQL's replication slots or settings: {why}; retrying \
                 every 10 s"
            );
        }
        failed = why;
    }
}
