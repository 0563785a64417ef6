//! A watch channel that wakes its waiters in FIFO order.
//!
//! The wakeup order of Tokio's watch channel depends on a process-wide counter. A second simulation
//! in the same process would therefore see a different order, and would not be reproducible.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use openraft_rt::watch::{RecvError, SendError, WatchReceiver, WatchSender};
use openraft_rt::{OptionalSend, OptionalSync, Watch};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;

/// Plugs this channel into openraft's async runtime abstraction.
#[derive(Clone, Copy, Debug)]
pub struct OrderedWatch;

/// The sending half. The channel closes when the last clone is dropped.
#[derive(Debug)]
pub struct OrderedSender<T>(Arc<Channel<T>>);

/// The receiving half. Each clone tracks changes independently.
#[derive(Debug)]
pub struct OrderedReceiver<T> {
    channel: Arc<Channel<T>>,
    /// The last version that this receiver has seen.
    seen: u64,
}

/// The current value, locked for reading.
#[derive(Debug)]
pub struct Ref<'a, T>(RwLockReadGuard<'a, Versioned<T>>);

#[derive(Debug)]
struct Channel<T> {
    state: RwLock<Versioned<T>>,
    changed: Notify,
    senders: AtomicUsize,
    receivers: AtomicUsize,
}

#[derive(Debug)]
struct Versioned<T> {
    version: u64,
    closed: bool,
    value: T,
}

/// Creates a channel whose initial value is already marked as seen.
pub(super) fn channel<T>(initial: T) -> (OrderedSender<T>, OrderedReceiver<T>) {
    let channel = Arc::new(Channel {
        state: RwLock::new(Versioned { version: 0, closed: false, value: initial }),
        changed: Notify::new(),
        senders: AtomicUsize::new(1),
        receivers: AtomicUsize::new(1),
    });
    (OrderedSender(channel.clone()), OrderedReceiver { channel, seen: 0 })
}

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = OrderedSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = OrderedReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (OrderedSender<T>, OrderedReceiver<T>) {
        channel(init)
    }
}

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<OrderedWatch, T> for OrderedSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }
        self.0.modify(|present| {
            *present = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        self.0.modify(modify)
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        Ref(self.0.state.read())
    }

    fn subscribe(&self) -> OrderedReceiver<T> {
        let seen = self.0.state.read().version;
        self.0.receivers.fetch_add(1, Ordering::AcqRel);
        OrderedReceiver { channel: self.0.clone(), seen }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<OrderedWatch, T> for OrderedReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // Create this future before the check below, so that a change between the check and the
            // wait is not missed.
            let notified = self.channel.changed.notified();
            {
                let state = self.channel.state.read();
                if state.version != self.seen {
                    self.seen = state.version;
                    return Ok(());
                }
                if state.closed {
                    return Err(RecvError(()));
                }
            }
            notified.await;
        }
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        Ref(self.channel.state.read())
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let state = self.channel.state.read();
        self.seen = state.version;
        Ref(state)
    }
}

impl<T> Clone for OrderedSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::AcqRel);
        Self(self.0.clone())
    }
}

impl<T> Drop for OrderedSender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.state.write().closed = true;
            self.0.changed.notify_waiters();
        }
    }
}

impl<T> Clone for OrderedReceiver<T> {
    fn clone(&self) -> Self {
        self.channel.receivers.fetch_add(1, Ordering::AcqRel);
        Self { channel: self.channel.clone(), seen: self.seen }
    }
}

impl<T> Drop for OrderedReceiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, Ordering::AcqRel);
    }
}

impl<T> Channel<T> {
    fn modify(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let modified = {
            let mut state = self.state.write();
            let modified = modify(&mut state.value);
            if modified {
                state.version += 1;
            }
            modified
        };
        if modified {
            self.changed.notify_waiters();
        }
        modified
    }
}
