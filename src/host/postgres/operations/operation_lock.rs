//! Ensures that operations on the server run one at a time. Stopping the server cancels the current
//! operation.

use std::future::Future;
use std::mem;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::{Either, select};
use parking_lot::Mutex;
use pg_replica_protocol::postgres::PostgresError;
use tokio_util::sync::CancellationToken;

#[derive(Default)]
pub(super) struct OperationLock {
    /// Held until the running operation has finished or been dropped.
    running: tokio::sync::Mutex<()>,
    /// Cancels the operation that holds the lock.
    cancellation: Mutex<CancellationToken>,
    refuses_new: AtomicBool,
}

impl OperationLock {
    pub(super) async fn run<T>(
        &self,
        operation: impl Future<Output = Result<T, PostgresError>>,
    ) -> Result<T, PostgresError> {
        let _running = self.running.lock().await;
        if self.refuses_new.load(Ordering::SeqCst) {
            return Err(PostgresError::Transient("pg_replica is shutting down".into()));
        }
        let cancellation = self.cancellation.lock().clone();
        let canceled = pin!(cancellation.cancelled());
        match select(canceled, pin!(operation)).await {
            Either::Left(_) => {
                Err(PostgresError::Unknown("canceled because PostgreSQL is being stopped".into()))
            }
            Either::Right((outcome, _)) => outcome,
        }
    }

    pub(super) fn refuse_new(&self) {
        self.refuses_new.store(true, Ordering::SeqCst);
    }

    pub(super) async fn cancel(&self) {
        let cancellation = mem::replace(&mut *self.cancellation.lock(), CancellationToken::new());
        cancellation.cancel();
        drop(self.running.lock().await);
    }
}
