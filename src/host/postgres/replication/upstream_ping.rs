//! Whether the upstream's PostgreSQL answers queries.
//!
//! The walsender of an idle primary sends nothing for seconds, so a standby cannot tell from the
//! stream soon enough whether the primary is alive. It asks the primary's PostgreSQL, not its node:
//! that the node is silent is another signal, and the two have to be independent.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::postgres::KEEPALIVE;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::OsClock;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::session::{REMOTE_TIMEOUT, check_streaming};

/// If an answer takes longer, the node opens a new connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Leaves a third of [`KEEPALIVE`] for the answer.
const INTERVAL: Duration = KEEPALIVE.saturating_sub(Duration::from_millis(100));
/// A command of the replication protocol, which reads no catalog that a client could lock.
const IN_RECOVERY: &str = "SHOW in_hot_standby";

#[derive(Debug, Default)]
struct PingResults {
    /// When the upstream last answered as a primary.
    primary_at: Option<Instant>,
    /// Whether its last answer on the current connection was that of a standby.
    is_standby: bool,
}

/// Queries the upstream regularly until it is dropped.
#[derive(Debug)]
pub(crate) struct UpstreamPing {
    results: Arc<Mutex<PingResults>>,
    task: AbortHandle,
}

impl UpstreamPing {
    /// Connects to `address`, and again whenever the connection breaks.
    pub(crate) fn start(instance: &PostgresInstance, address: &str) -> Self {
        let results = Arc::new(Mutex::default());
        let task = ping(instance.clone(), address.to_owned(), results.clone());
        Self { results, task: tokio::spawn(task).abort_handle() }
    }

    /// How long ago the upstream last answered as a primary; `None` if it never did.
    pub(crate) fn silent_for(&self) -> Option<Duration> {
        self.results.lock().primary_at.map(|at| at.elapsed())
    }

    /// Whether the upstream is currently answering as a standby.
    pub(crate) fn is_standby(&self) -> bool {
        self.results.lock().is_standby
    }
}

impl Drop for UpstreamPing {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn ping(instance: PostgresInstance, address: String, results: Arc<Mutex<PingResults>>) {
    loop {
        if let Ok(Ok(session)) = timeout(REMOTE_TIMEOUT, check_streaming(&instance, &address)).await
        {
            while let Ok(row) = session.row(IN_RECOVERY, ANSWER_TIMEOUT).await {
                let is_primary = row.text(0) == Some("off");
                results.lock().is_standby = !is_primary;
                if is_primary {
                    results.lock().primary_at = Some(Instant::now());
                }
                OsClock.tick(INTERVAL).await;
            }
            results.lock().is_standby = false;
        }
        sleep(INTERVAL).await;
    }
}
