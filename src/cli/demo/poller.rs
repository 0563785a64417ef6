//! Polls the nodes for status and recent events in the background, so that drawing the screen never
//! blocks on a frozen or partitioned node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use pg_replica_node::api::Status;
use pg_replica_node::http::HttpRequest;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::screen::event_line;

const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_millis(900);
const EVENTS: &str = "/events?limit=20";

/// The result of the most recent poll.
#[derive(Clone, Debug, Default)]
pub(super) struct Polled {
    /// When the poll started.
    pub(super) at: Option<Instant>,
    pub(super) status: Option<Status>,
    pub(super) events: Vec<String>,
}

impl Polled {
    /// The name of the elected primary.
    pub(super) fn primary(&self) -> Option<&str> {
        self.status.as_ref()?.primary.as_deref()
    }

    pub(super) fn epoch(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.epoch)
    }
}

pub(super) struct Poller {
    latest: Arc<Mutex<Polled>>,
    #[expect(dead_code, reason = "dropping the handle aborts the task")]
    task: AbortOnDropHandle<()>,
}

impl Poller {
    pub(super) fn start(addresses: Vec<String>) -> Self {
        let latest: Arc<Mutex<Polled>> = Arc::default();
        let shared = latest.clone();
        let task = tokio::spawn(async move {
            loop {
                let new = poll(&addresses).await;
                *shared.lock() = new;
                sleep(INTERVAL).await;
            }
        });
        Self { latest, task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn latest(&self) -> Polled {
        self.latest.lock().clone()
    }
}

/// Returns the status from the node with the highest epoch. In a tie, a node that can reach the
/// Raft leader wins.
async fn poll(addresses: &[String]) -> Polled {
    let at = Some(Instant::now());
    let responses =
        join_all(addresses.iter().map(|address| async move {
            Some((address, get::<Status>(address, "/status").await?))
        }));
    let rank = |status: &Status| (status.epoch, status.raft_leader_unreachable.is_none());
    let best = responses.await.into_iter().flatten().max_by_key(|(_, status)| rank(status));
    let Some((address, status)) = best else { return Polled::default() };
    let events: Vec<Value> = get(address, EVENTS).await.unwrap_or_default();
    Polled { at, status: Some(status), events: events.iter().map(event_line).collect() }
}

/// Queries one node. The timeout includes the connection attempt, which can hang if the node is
/// partitioned.
async fn get<T: DeserializeOwned>(address: &str, path: &str) -> Option<T> {
    let response = timeout(TIMEOUT, HttpRequest::get(path).send(address, None, TIMEOUT)).await;
    serde_json::from_slice(&response.ok()?.ok()?.body).ok()
}
