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

/// A remote login that takes this long gives up its turn.
const STUCK_AFTER: Duration = Duration::from_secs(60);

static SEMAPHORES: Mutex<BTreeMap<(Destination, Limit), Arc<Semaphore>>> =
    Mutex::new(BTreeMap::new());

/// What is limited for each [`Destination`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Limit {
    /// Sessions on the local server, until the server has closed the connection.
    Sessions,
    /// Logins that the server has neither accepted nor refused yet.
    Logins,
    /// Remote logins that are neither urgent nor stuck. They take turns, so that a server that
    /// hangs loses only one slot.
    Turns,
}

impl Limit {
    fn permits(self) -> usize {
        match self {
            // Enough for maintenance, a login check, a checkpoint and a few requests.
            Self::Sessions => 5,
            // One backend that is stuck must not keep the node from ever logging in again.
            Self::Logins => 2,
            Self::Turns => 1,
        }
    }
}

/// Where a node logs in. Each database has its own limits, because a lock in one database must not
/// keep the node out of the others.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Destination {
    /// Tests run several nodes in one process.
    home: PathBuf,
    /// `None` for the local server.
    server: Option<String>,
    database: &'static str,
}

impl Destination {
    pub(super) fn local(home: &Path, database: &'static str) -> Self {
        Self { home: home.to_owned(), server: None, database }
    }

    pub(super) fn remote(home: &Path, server: String, database: &'static str) -> Self {
        Self { home: home.to_owned(), server: Some(server), database }
    }

    pub(super) async fn acquire(&self, limit: Limit) -> OwnedSemaphorePermit {
        let new = || Arc::new(Semaphore::new(limit.permits()));
        let semaphore = SEMAPHORES.lock().entry((self.clone(), limit)).or_insert_with(new).clone();
        semaphore.acquire_owned().await.expect("the semaphore is never closed")
    }

    pub(super) async fn wait_for_turn(&self) -> Turn {
        Turn { turn: self.acquire(Limit::Turns).await, login: self.acquire(Limit::Logins).await }
    }
}

/// Permission for a remote login that is not urgent.
pub(super) struct Turn {
    turn: OwnedSemaphorePermit,
    login: OwnedSemaphorePermit,
}

impl Turn {
    /// A login that is stuck gives up its turn, but keeps counting toward [`Limit::Logins`].
    pub(super) async fn run<T>(self, login: impl Future<Output = T>) -> T {
        let Self { turn, login: _permit } = self;
        let mut login = Box::pin(login);
        if let Ok(result) = timeout(STUCK_AFTER, &mut login).await {
            return result;
        }
        drop(turn);
        login.await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_login_delays_the_next_one_and_two_block_all_others() {
        let destination = Destination::remote(Path::new("home"), "stuck:5432".into(), "postgres");
        let acquire = || destination.wait_for_turn();
        let began = Instant::now();
        tokio::spawn(acquire().await.run(pending::<()>()));
        let second = timeout(STUCK_AFTER * 2, acquire()).await.expect("it gets its turn");
        assert!(began.elapsed() >= STUCK_AFTER);
        tokio::spawn(second.run(pending::<()>()));
        assert!(timeout(STUCK_AFTER * 60, acquire()).await.is_err());
    }
}
