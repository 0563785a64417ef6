//! Increments the generation counter on each of the server's volumes: before startup, periodically
//! while the server is running, and after shutdown.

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

/// How often the counters are incremented. The node cannot detect a reverted volume if the snapshot
/// was taken less than one interval before a crash.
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

    /// Runs until the node exits.
    pub(super) async fn watch(self: Arc<Self>) {
        loop {
            OsClock.tick(INTERVAL).await;
            // Write errors are reported by the disk check.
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

/// The event that triggers an increment.
#[derive(Clone, Copy, Debug)]
pub(super) enum CountAt {
    Start,
    Interval,
    Shutdown,
}
