//! Limits the number of backends that the node ties up on a server (R5).
//!
//! A backend that is blocked on a hung disk keeps its connection slot even after its client has
//! disconnected. If the node kept timing out and retrying, it would use up all the slots.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::postgres::configuration::instance::PostgresInstance;

/// Enough for maintenance, a login check, a checkpoint and a few requests at the same time.
const LOCAL_SESSIONS_MAX: usize = 5;

/// The node's home directory, the server, and the database. A lock in one database must not keep
/// the node out of the others.
type Destination = (PathBuf, String, &'static str);

static PERMITS: Mutex<BTreeMap<Destination, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Waits for permission to open a session on the local server. The permit must be held until the
/// server has closed the connection.
pub(super) async fn local_session(
    instance: &PostgresInstance,
    database: &'static str,
) -> OwnedSemaphorePermit {
    acquire((instance.home.clone(), String::new(), database), LOCAL_SESSIONS_MAX).await
}

/// Waits for permission to log in to another member. The permit must be held until the server has
/// accepted or refused the login.
pub(super) async fn remote_login(
    instance: &PostgresInstance,
    server: &str,
    database: &'static str,
) -> OwnedSemaphorePermit {
    acquire((instance.home.clone(), server.to_owned(), database), 1).await
}

async fn acquire(destination: Destination, limit: usize) -> OwnedSemaphorePermit {
    let new = || Arc::new(Semaphore::new(limit));
    let semaphore = PERMITS.lock().entry(destination).or_insert_with(new).clone();
    semaphore.acquire_owned().await.expect("the semaphore is never closed")
}
