//! Serializes the store's writes. Each write reserves its place in the queue when it is requested.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Ensures that all writes, including background writes, run in the order they were requested.
#[derive(Debug, Default)]
pub(super) struct WriteOrder {
    /// A channel that closes when the most recently requested write finishes.
    last: Mutex<Option<oneshot::Receiver<()>>>,
    requested: AtomicU64,
    ended: AtomicU64,
}

/// One write's place in the queue. Dropping it allows the next write to start.
pub(super) struct WriteTurn {
    order: Arc<WriteOrder>,
    previous: Option<oneshot::Receiver<()>>,
    _ends: oneshot::Sender<()>,
}

impl WriteOrder {
    pub(super) fn next_turn(self: &Arc<Self>) -> WriteTurn {
        let (ends, ended) = oneshot::channel();
        let mut last = self.last.lock();
        self.requested.fetch_add(1, Ordering::Relaxed);
        WriteTurn { order: self.clone(), previous: last.replace(ended), _ends: ends }
    }

    /// Returns the sequence number of the oldest unfinished write, if there is one.
    pub(super) fn unfinished(&self) -> Option<u64> {
        let ended = self.ended.load(Ordering::Relaxed);
        (ended < self.requested.load(Ordering::Relaxed)).then_some(ended)
    }
}

impl Drop for WriteTurn {
    fn drop(&mut self) {
        self.order.ended.fetch_add(1, Ordering::Relaxed);
    }
}

impl WriteTurn {
    pub(super) async fn begin(&mut self) {
        if let Some(previous) = self.previous.take() {
            // The previous write signals completion by dropping its sender, so an error is
            // expected.
            let _ = previous.await;
        }
    }
}
