//! When the node counts on the server's volumes: before a start, while the server runs, and after
//! its shutdown.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::postgres::PostgresError;

use crate::OsClock;
use crate::postgres::data_directory::volumes;
use crate::postgres::files::{briefly_blocking, transient};
use crate::postgres::process::kill::{KillReason, kill_server};
use crate::postgres::process::postmaster::postmaster;

use super::ManagedServer;

/// A snapshot that was taken within this time before a crash is not noticed.
const INTERVAL: Duration = Duration::from_secs(1);

/// Detects a volume that has been reverted to an older state (see [`volumes`]).
pub(super) struct VolumeCounter {
    server: Arc<ManagedServer>,
    /// Only one thread may increment the counters at a time.
    advancing: Mutex<()>,
}

impl VolumeCounter {
    pub(super) fn new(server: Arc<ManagedServer>) -> Self {
        Self { server, advancing: Mutex::default() }
    }

    /// Runs for as long as the node does.
    pub(super) async fn watch(self: Arc<Self>) {
        loop {
            OsClock.tick(INTERVAL).await;
            // The check of the disks reports a volume that cannot be written.
            let counted = self.advance(CountAt::Interval).await;
            if let Err(why @ PostgresError::Permanent(_)) = counted {
                kill_server(&self.server.instance().data, KillReason::InconsistentVolumes(why))
                    .await;
            }
        }
    }

    pub(super) async fn advance(self: &Arc<Self>, at: CountAt) -> Result<(), PostgresError> {
        let counter = self.clone();
        let count = move || {
            let _turn = counter.advancing.lock();
            let data = &counter.server.instance().data;
            Ok(match at {
                CountAt::Interval if postmaster(data).is_none() => Ok(()),
                CountAt::Interval | CountAt::Shutdown => volumes::advance(data, true),
                CountAt::Start => volumes::advance(data, false),
            })
        };
        briefly_blocking(count).await.map_err(transient)?
    }
}

/// The occasion of a count.
#[derive(Clone, Copy, Debug)]
pub(super) enum CountAt {
    Start,
    Interval,
    Shutdown,
}
