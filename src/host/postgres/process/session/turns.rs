//! Logins of one kind take turns.
//!
//! A server process that waits for a disk keeps its slot although its client has left. So a node
//! that gave up such a login and began the next would fill all slots. Instead, a login goes on when
//! its caller stops waiting, and the next one begins when it has ended. After [`PATIENCE`] one more
//! may begin, so at most two of a kind hang. They end only when the server answers or disconnects.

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

/// After this time one further login may begin, in case only the process of the first is stuck.
const PATIENCE: Duration = Duration::from_mins(1);

/// Who logs in, to which address or socket, and to which database.
type Kind = (NodeId, String, &'static str);

static QUEUES: Mutex<BTreeMap<Kind, Weak<Queue>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Queue {
    turn: Arc<AsyncMutex<()>>,
    /// Held by the one login that has passed its turn on, and still hangs.
    overdue: AsyncMutex<()>,
}

/// The right to begin a login.
pub(super) struct Turn(Arc<Queue>, OwnedMutexGuard<()>);

impl Turn {
    /// Waits until the earlier logins of this kind have ended.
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

    /// Runs `login` to its end, also if this future is dropped.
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
