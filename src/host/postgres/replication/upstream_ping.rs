//! Monitors whether the upstream's PostgreSQL server is responding to queries.
//!
//! The walsender of an idle primary can be silent for seconds, so the replication stream does not
//! reveal a failure quickly enough. We ping the primary's PostgreSQL server rather than its node.
//! The node's liveness is monitored separately, and the two failure signals must be independent.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::postgres::{KEEPALIVE, Upstream};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::OsClock;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::session::{REMOTE_TIMEOUT, check_streaming, connect_for_streaming};

/// If a response takes longer than this, the node reconnects.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The ping interval, which leaves a third of [`KEEPALIVE`] for the response.
const INTERVAL: Duration = KEEPALIVE.saturating_sub(Duration::from_millis(100));
/// This runs as a replication command, so it does not read any catalog that a client could lock.
const STATE: &str = "SHOW pg_replica.state";

#[derive(Debug, Default)]
struct PingResults {
    /// When the upstream last responded as a primary.
    primary_at: Option<Instant>,
    /// Whether the last response on the current connection came from a server that cannot commit.
    is_read_only: bool,
}

/// Pings the upstream periodically until this value is dropped.
#[derive(Debug)]
pub(crate) struct UpstreamPing {
    results: Arc<Mutex<PingResults>>,
    task: AbortHandle,
}

impl UpstreamPing {
    /// Connects to `upstream`, and reconnects whenever the connection is lost.
    pub(crate) fn start(instance: &PostgresInstance, upstream: &Upstream) -> Self {
        let results = Arc::new(Mutex::default());
        let task = ping(instance.clone(), upstream.clone(), results.clone());
        Self { results, task: tokio::spawn(task).abort_handle() }
    }

    /// The time since the upstream last responded as a primary, or `None` if it never has.
    pub(crate) fn silent_for(&self) -> Option<Duration> {
        self.results.lock().primary_at.map(|at| at.elapsed())
    }

    /// Whether the upstream is currently responding as a standby, or as a primary without a lease.
    pub(crate) fn is_read_only(&self) -> bool {
        self.results.lock().is_read_only
    }
}

impl Drop for UpstreamPing {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn ping(instance: PostgresInstance, upstream: Upstream, results: Arc<Mutex<PingResults>>) {
    let connect = async || {
        if upstream.is_forwarded {
            connect_for_streaming(&instance, &upstream).await
        } else {
            check_streaming(&instance, &upstream.address).await
        }
    };
    loop {
        if let Ok(Ok(session)) = timeout(REMOTE_TIMEOUT, connect()).await {
            while let Ok(row) = session.row(STATE, RESPONSE_TIMEOUT).await {
                let state = row.text(0);
                results.lock().is_read_only = state != Some("primary");
                if state != Some("standby") {
                    results.lock().primary_at = Some(Instant::now());
                }
                OsClock.tick(INTERVAL).await;
            }
            results.lock().is_read_only = false;
        }
        sleep(INTERVAL).await;
    }
}
