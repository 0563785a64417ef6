//! Limits the number of backends that the node ties up on a server (R5).
//!
//! A backend that is blocked on a hung disk keeps its connection slot even after its client has
//! disconnected. If the node kept timing out and retrying, it would use up all the slots.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::postgres::configuration::instance::PostgresInstance;

/// Enough for maintenance, a login check, a checkpoint and a few requests at the same time.
const LOCAL_SESSIONS_MAX: usize = 5;

/// The number of unfinished logins for each destination. One backend that is stuck must not keep
/// the node from ever logging in again.
const LOGINS_MAX: usize = 2;
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// The node's home directory, the server, and the database. A lock in one database must not keep
/// the node out of the others.
type Destination = (PathBuf, String, &'static str);

type Permits = Mutex<BTreeMap<Destination, Arc<Semaphore>>>;

static SLOTS: Permits = Mutex::new(BTreeMap::new());
static TURNS: Permits = Mutex::new(BTreeMap::new());

/// Waits for permission to open a session on the local server. The permit must be held until the
/// server has closed the connection.
pub(super) async fn local_session(
    instance: &PostgresInstance,
    database: &'static str,
) -> OwnedSemaphorePermit {
    acquire(&SLOTS, (instance.home.clone(), String::new(), database), LOCAL_SESSIONS_MAX).await
}

/// Waits for permission to start a login on the local server, in addition to [`local_session`]. The
/// permit must be held until the server has accepted or refused the login.
pub(super) async fn local_login(home: &Path, database: &'static str) -> OwnedSemaphorePermit {
    acquire(&TURNS, (home.to_owned(), String::new(), database), LOGINS_MAX).await
}

/// Like [`RemoteLogin::acquire`], but does not wait for a turn. The permit must be held until the
/// server has accepted or refused the login.
pub(super) async fn urgent_remote_login(
    home: &Path,
    server: &str,
    database: &'static str,
) -> OwnedSemaphorePermit {
    acquire(&SLOTS, (home.to_owned(), server.to_owned(), database), LOGINS_MAX).await
}

/// Permission to log in to another member. Logins take turns, so that a server that hangs loses
/// only one slot. A login that is stuck gives up its turn, but keeps counting toward the limit.
pub(super) struct RemoteLogin {
    turn: OwnedSemaphorePermit,
    slot: OwnedSemaphorePermit,
}

impl RemoteLogin {
    pub(super) async fn acquire(home: &Path, server: &str, database: &'static str) -> Self {
        let destination = || (home.to_owned(), server.to_owned(), database);
        let turn = acquire(&TURNS, destination(), 1).await;
        let slot = acquire(&SLOTS, destination(), LOGINS_MAX).await;
        Self { turn, slot }
    }

    /// Holds the permission until the server has accepted or refused the login.
    pub(super) async fn run<T>(self, login: impl Future<Output = T>) -> T {
        let Self { turn, slot: _slot } = self;
        let mut login = Box::pin(login);
        if let Ok(result) = timeout(STUCK_AFTER, &mut login).await {
            return result;
        }
        drop(turn);
        login.await
    }
}

async fn acquire(
    permits: &Permits,
    destination: Destination,
    limit: usize,
) -> OwnedSemaphorePermit {
    let new = || Arc::new(Semaphore::new(limit));
    let semaphore = permits.lock().entry(destination).or_insert_with(new).clone();
    semaphore.acquire_owned().await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_login_delays_the_next_one_and_two_block_all_others() {
        let acquire = || RemoteLogin::acquire(Path::new("home"), "stuck:5432", "postgres");
        let began = Instant::now();
        tokio::spawn(acquire().await.run(pending::<()>()));
        let second = timeout(STUCK_AFTER * 2, acquire()).await.expect("it gets its turn");
        assert!(began.elapsed() >= STUCK_AFTER);
        tokio::spawn(second.run(pending::<()>()));
        assert!(timeout(STUCK_AFTER * 60, acquire()).await.is_err());
    }
}
