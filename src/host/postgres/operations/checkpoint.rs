//! Prepares a primary for a planned shutdown. Checkpoints reduce the amount of data to write during
//! the shutdown. The node then drains the sessions that came through the router, giving them time
//! to finish their transactions.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::postgres::PostgresError;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::process::session::{CachedSession, SessionError};

use super::ManagedServer;

/// A checkpoint that takes longer than this is repeated, because clients will have dirtied many
/// more pages in the meantime.
const SHORT: Duration = Duration::from_millis(500);
/// If the disk cannot keep up with the clients, further checkpoints will not help.
const CHECKPOINTS_MAX: usize = 3;

/// Owns the background task, which may outlive the operation that started it.
pub(super) struct ShutdownCheckpoint {
    server: Arc<ManagedServer>,
    task: Mutex<Option<AbortOnDropHandle<Result<(), SessionError>>>>,
}

impl ShutdownCheckpoint {
    pub(super) fn new(server: Arc<ManagedServer>) -> Self {
        Self { server, task: Mutex::default() }
    }

    /// Starts the checkpoints and the drain in the background, and waits briefly for them to
    /// finish.
    pub(super) async fn start(&self) -> Result<(), PostgresError> {
        let client = self.server.private_session().await?;
        let mut task = AbortOnDropHandle::new(tokio::spawn(prepare_shutdown(client)));
        // Clients are blocked as soon as the drain finishes, so wait for it here. Waiting for the
        // next observation would block them for up to 100 ms longer.
        drop(timeout(SHORT, &mut task).await);
        *self.task.lock() = Some(task);
        Ok(())
    }

    pub(super) fn is_running(&self) -> bool {
        self.task.lock().as_ref().is_some_and(|task| !task.is_finished())
    }
}

async fn prepare_shutdown(client: CachedSession) -> Result<(), SessionError> {
    for _ in 0..CHECKPOINTS_MAX {
        let begun = Instant::now();
        client.execute("checkpoint", Duration::MAX).await?;
        if begun.elapsed() <= SHORT {
            break;
        }
    }
    // `extension/drain.c` limits the wait.
    client.execute("set pg_replica.drain = on", Duration::MAX).await
}
