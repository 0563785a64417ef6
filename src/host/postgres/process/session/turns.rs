//! Serialises logins to the same server and database.
//!
//! A backend that is blocked on disk I/O keeps its connection slot even after the client
//! disconnects. If the node kept timing out and retrying, it would use up all the slots. Instead, a
//! login continues in the background when its caller gives up, and the next login waits for it. A
//! second login is allowed to start after [`PATIENCE`], so at most two logins can be stuck at once.
//! They finish only when the server responds or disconnects.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::NodeId;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::timeout;

use super::SessionError;

/// If a login is stuck for this long, a second login is allowed to start, because the problem may
/// affect only one backend.
const PATIENCE: Duration = Duration::from_mins(1);

/// The connecting member, the server's address or socket, and the database.
type Kind = (NodeId, String, &'static str);

static QUEUES: Mutex<BTreeMap<Kind, Weak<Queue>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Queue {
    turn: Arc<AsyncMutex<()>>,
    /// A stuck login takes this lock before letting the next login start. This limits the number of
    /// stuck logins to two.
    overdue: AsyncMutex<()>,
}

/// Permission to start a login.
pub(super) struct Turn(Arc<Queue>, OwnedMutexGuard<()>);

impl Turn {
    /// Waits until earlier logins to this server and database have finished.
    pub(super) async fn wait(node: NodeId, server: &str, database: &'static str) -> Self {
        let queue = {
            let mut queues = QUEUES.lock();
            queues.retain(|_, queue| queue.strong_count() > 0);
            let known = queues.entry((node, server.to_owned(), database)).or_default();
            let queue = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&queue);
            queue
        };
        let turn = queue.turn.clone().lock_owned().await;
        Self(queue, turn)
    }

    /// Runs `login` to completion, even if this future is dropped.
    pub(super) async fn run<T: Send + 'static>(
        self,
        login: impl Future<Output = Result<T, SessionError>> + Send + 'static,
    ) -> Result<T, SessionError> {
        let Self(queue, turn) = self;
        let mut login = Box::pin(login);
        let task = tokio::spawn(async move {
            if let Ok(result) = timeout(PATIENCE, &mut login).await {
                return result;
            }
            let overdue = queue.overdue.try_lock();
            if overdue.is_ok() {
                drop(turn);
            }
            login.await
        });
        task.await.unwrap_or_else(|error| Err(SessionError::Failed(Diagnostic::private(error))))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_login_that_its_caller_has_left_keeps_its_turn_until_it_ends() {
        let turn = |database| Turn::wait(NodeId(1), "test of turns", database);
        let (finish, finished) = oneshot::channel::<()>();
        let login = turn("first").await.run(finished.map(Ok));
        assert!(timeout(Duration::from_millis(10), login).await.is_err());
        assert!(turn("first").now_or_never().is_none());
        assert!(turn("second").now_or_never().is_some());
        drop(finish);
        assert!(timeout(Duration::from_secs(5), turn("first")).await.is_ok());
    }
}
