//! Forwards leases from the core to the guard and to PostgreSQL's commit fence.

use std::sync::Arc;

use pg_replica_protocol::ha::{Event, GuardDeadline, Lease};
use pg_replica_protocol::ids::{ActionId, Epoch, Moment};
use tokio::sync::mpsc;

use crate::env::{Guard, Postgres};
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;

/// A command for the guard.
pub(crate) enum GuardCommand {
    /// Set the guard's deadline for `lease`.
    Arm { id: ActionId, lease: Lease, deadline: Moment, logins_wait_until: Moment },
    /// Clear the deadline, because PostgreSQL has exited.
    Disarm { epoch: Epoch },
}

/// Sends commands to the guard one at a time. If the commands were reordered, a `Disarm` could
/// clear the deadline set by a later `Arm`.
pub(crate) async fn drive_guard<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    mut commands: mpsc::Receiver<GuardCommand>,
) {
    while let Some(command) = commands.recv().await {
        match (command, context.env.guard()) {
            (GuardCommand::Arm { id, lease, deadline, logins_wait_until }, Some(guard)) => {
                let Lease { epoch, until } = lease;
                let ok = guard.arm(GuardDeadline { epoch, deadline, until }).await.is_ok();
                // The core may use the lease only after the guard has started enforcing it.
                context.send_event(Event::GuardArmed { id, lease, ok }).await;
                if ok {
                    pass_lease_to_fence(&context, lease, logins_wait_until);
                }
            }
            (GuardCommand::Arm { id, lease, .. }, None) => {
                context.send_event(Event::GuardArmed { id, lease, ok: false }).await;
            }
            // An error means that the guard has exited, so there is no deadline left to clear.
            (GuardCommand::Disarm { epoch }, Some(guard)) => drop(guard.disarm(epoch).await),
            (GuardCommand::Disarm { .. }, None) => {}
        }
    }
}

/// Uses a separate task, because PostgreSQL may hang. Errors are ignored, since there is nothing to
/// extend if PostgreSQL is down.
pub(crate) fn pass_lease_to_fence<E: NodeEnv>(
    context: &NodeContext<E>,
    lease: Lease,
    logins_wait_until: Moment,
) {
    let Some(postgres) = context.env.postgres().cloned() else { return };
    context.spawn(async move {
        drop(postgres.extend_lease(lease.epoch, lease.until, logins_wait_until).await);
    });
}
