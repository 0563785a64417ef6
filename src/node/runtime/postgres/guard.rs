//! Passes the core's leases on to the guard, and to the commit fence in PostgreSQL.

use std::sync::Arc;

use pg_replica_protocol::ha::{Event, GuardDeadline, Lease};
use pg_replica_protocol::ids::{ActionId, Epoch, Moment};
use tokio::sync::mpsc;

use crate::env::{Guard, Postgres};
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;

/// A command for the guard.
pub(crate) enum GuardCommand {
    /// Set the guard's deadline, which belongs to `lease`.
    Arm { id: ActionId, lease: Lease, deadline: Moment },
    /// Remove the deadline: PostgreSQL has ended.
    Disarm { epoch: Epoch },
}

/// Sends commands to the guard, one after the other. Out of order, a `Disarm` could remove the
/// deadline of a later `Arm`.
pub(crate) async fn drive_guard<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    mut commands: mpsc::Receiver<GuardCommand>,
) {
    while let Some(command) = commands.recv().await {
        match (command, context.env.guard()) {
            (GuardCommand::Arm { id, lease, deadline }, Some(guard)) => {
                let Lease { epoch, until } = lease;
                let ok = guard.arm(GuardDeadline { epoch, deadline, until }).await.is_ok();
                // Only now: a lease counts only while the guard enforces it.
                context.send_event(Event::GuardArmed { id, lease, ok }).await;
                if ok && let Some(postgres) = context.env.postgres().cloned() {
                    // In a task of its own, because PostgreSQL may hang. An error is ignored: if
                    // PostgreSQL is down or has no commit fence, there is nothing to extend.
                    context.spawn(async move { drop(postgres.extend_lease(epoch, until).await) });
                }
            }
            (GuardCommand::Arm { id, lease, .. }, None) => {
                context.send_event(Event::GuardArmed { id, lease, ok: false }).await;
            }
            // An error means that the guard has ended, and its deadline with it.
            (GuardCommand::Disarm { epoch }, Some(guard)) => drop(guard.disarm(epoch).await),
            (GuardCommand::Disarm { .. }, None) => {}
        }
    }
}
