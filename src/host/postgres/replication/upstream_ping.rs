//! Monitors whether the upstream's PostgreSQL server is responding to queries.
//!
//! The walsender of an idle primary can be silent for seconds, so the replication stream does not
//! reveal a failure quickly enough. We ping the primary's PostgreSQL server rather than its node.
//! The node's liveness is monitored separately, and the two failure signals must be independent.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::postgres::KEEPALIVE;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::OsClock;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::session::{REMOTE_TIMEOUT, check_streaming};

/// If a response takes longer than this, the node reconnects.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The ping interval, which leaves a third of [`KEEPALIVE`] for the response.
const INTERVAL: Duration = KEEPALIVE.saturating_sub(Duration::from_millis(100));
/// This runs as a replication command, so it does not read any catalog that a client could lock.
const IN_RECOVERY: &str = "SHOW in_hot_standby";

#[derive(Debug, Default)]
struct PingResults {
    /// When the upstream last responded as a primary.
    primary_at: Option<Instant>,
    /// Whether the last response on the current connection came from a standby.
    is_standby: bool,
}

/// Pings the upstream periodically until this value is dropped.
#[derive(Debug)]
pub(crate) struct UpstreamPing {
    results: Arc<Mutex<PingResults>>,
    task: AbortHandle,
}

impl UpstreamPing {
    /// Connects to `address`, and reconnects whenever the connection is lost.
    pub(crate) fn start(instance: &PostgresInstance, address: &str) -> Self {
        let results = Arc::new(Mutex::default());
        let task = ping(instance.clone(), address.to_owned(), results.clone());
        Self { results, task: tokio::spawn(task).abort_handle() }
    }

    /// The time since the upstream last responded as a primary, or `None` if it never has.
    pub(crate) fn silent_for(&self) -> Option<Duration> {
        self.results.lock().primary_at.map(|at| at.elapsed())
    }

    /// Whether the upstream is currently responding as a standby.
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
            while let Ok(row) = session.row(IN_RECOVERY, RESPONSE_TIMEOUT).await {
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
