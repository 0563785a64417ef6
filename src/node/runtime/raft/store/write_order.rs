//! The order of the store's writes. Each write takes its turn when it is requested.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Runs the writes in the order in which they were requested, also those that run in the
/// background.
#[derive(Debug, Default)]
pub(super) struct WriteOrder {
    /// Closed when the last requested write has ended.
    last: Mutex<Option<oneshot::Receiver<()>>>,
    requested: AtomicU64,
    ended: AtomicU64,
}

/// The turn of one write. Dropping it lets the next one begin.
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

    /// The number of the oldest write that has not ended; `None` if all have.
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
            // The sender is dropped, never used.
            let _ = previous.await;
        }
    }
}
