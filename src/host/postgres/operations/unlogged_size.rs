//! Measures the size of the primary's unlogged tables, so that we can warn the user when a command
//! would empty them.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{Observation, Process, ServerRole};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::postgres::data_directory::unlogged::unlogged_bytes;

/// A measurement is expensive because it lists every database directory. Its duration is multiplied
/// by this factor to get the delay before the next measurement, which limits the cost to 0.2% of a
/// core.
const PAUSE_FACTOR: u32 = 500;
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The maximum delay between measurements. It keeps the result reasonably current even when
/// measuring is slow.
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct UnloggedSize {
    bytes: Arc<AtomicU64>,
    /// Locked while a measurement runs, so a hung disk blocks only one thread.
    last: Arc<Mutex<Option<Measurement>>>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    ended: Instant,
    took: Duration,
    flush_lsn: Option<Lsn>,
}

impl Measurement {
    /// The size rarely changes unless the WAL position advances, because even a transaction that
    /// only modifies unlogged tables writes a commit record.
    fn is_outdated(self, seen: &Observation) -> bool {
        let is_idle = self.flush_lsn == seen.flush_lsn;
        let pause = if is_idle { PAUSE_MAX } else { self.took * PAUSE_FACTOR };
        self.ended.elapsed() >= pause.clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

impl UnloggedSize {
    /// The last measurement; `None` if all unlogged tables are empty.
    pub(super) fn bytes(&self) -> Option<u64> {
        let bytes = self.bytes.load(Ordering::Relaxed);
        (bytes > 0).then_some(bytes)
    }

    /// Starts a new measurement in the background if one is due.
    pub(super) fn update(&self, data: &Path, seen: &Observation) {
        let Ok(mut last) = self.last.clone().try_lock_owned() else { return };
        if seen.role == ServerRole::Standby {
            self.bytes.store(0, Ordering::Relaxed);
            return;
        }
        if seen.process != Process::Up || last.is_some_and(|last| !last.is_outdated(seen)) {
            return;
        }
        let bytes = self.bytes.clone();
        let flush_lsn = seen.flush_lsn;
        let data = data.to_owned();
        drop(spawn_blocking(move || {
            let began = Instant::now();
            // Errors can be ignored here, because the disk check reports failed volumes.
            if let Ok(measured) = unlogged_bytes(&data) {
                bytes.store(measured, Ordering::Relaxed);
            }
            *last = Some(Measurement { ended: Instant::now(), took: began.elapsed(), flush_lsn });
        }));
    }
}
