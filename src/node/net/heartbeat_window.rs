//! Flow control for heartbeats.
//!
//! A primary that gets no response sends more heartbeats, to more members. On a saturated link,
//! they would pile up in the socket, until every response came too late to renew the lease (I15).
//! Only a few heartbeats may therefore be in flight. Of those that are waiting, only the newest is
//! sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use pg_replica_protocol::ids::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Request;

/// Enough to renew a lease in time across a round trip of 250 ms.
const IN_FLIGHT_MAX: usize = 2;

/// The windows of one connection. A heartbeat supersedes only those that report on the same member
/// and also do or do not ask for a lease promise.
#[derive(Default)]
pub(super) struct HeartbeatWindows(Mutex<BTreeMap<(NodeId, bool), Arc<HeartbeatWindow>>>);

pub(super) struct HeartbeatWindow {
    in_flight: Arc<Semaphore>,
    heartbeats: AtomicU64,
}

impl HeartbeatWindows {
    /// Returns `None` if the request is not a heartbeat.
    pub(super) fn of(&self, request: &Request) -> Option<Arc<HeartbeatWindow>> {
        if let Request::Stamped(_, request) = request {
            return self.of(request);
        }
        let Request::Heartbeat { report, promise, .. } = request else { return None };
        let mut windows = self.0.lock();
        let window = windows.entry((report.node, *promise)).or_insert_with(|| {
            let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
            Arc::new(HeartbeatWindow { in_flight, heartbeats: AtomicU64::new(0) })
        });
        Some(window.clone())
    }
}

impl HeartbeatWindow {
    /// Waits for room. Returns `None` if a newer heartbeat is waiting by then.
    pub(super) async fn enter(&self) -> Option<OwnedSemaphorePermit> {
        let number = self.heartbeats.fetch_add(1, Ordering::Relaxed) + 1;
        let permit = self.in_flight.clone().acquire_owned().await.ok()?;
        (self.heartbeats.load(Ordering::Relaxed) == number).then_some(permit)
    }
}
