//! What precedes the planned shutdown of a primary: checkpoints, so that the shutdown has little
//! left to write, and the drain, in which the sessions of routers finish their transactions.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::postgres::PostgresError;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::process::session::{LentSession, SessionError};

use super::ManagedServer;

/// A checkpoint that took longer is repeated: clients have written a lot in the meantime.
const SHORT: Duration = Duration::from_millis(500);
/// If the disk is slower than the clients, more checkpoints would not help.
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

    /// Begins the checkpoints and the drain in the background, and waits for them briefly.
    pub(super) async fn start(&self) -> Result<(), PostgresError> {
        let client = self.server.session().await?;
        let mut task = AbortOnDropHandle::new(tokio::spawn(prepare_shutdown(client)));
        // After the drain, clients wait. The next observation would show its end up to 100 ms late.
        drop(timeout(SHORT, &mut task).await);
        *self.task.lock() = Some(task);
        Ok(())
    }

    pub(super) fn is_running(&self) -> bool {
        self.task.lock().as_ref().is_some_and(|task| !task.is_finished())
    }
}

async fn prepare_shutdown(client: LentSession) -> Result<(), SessionError> {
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
