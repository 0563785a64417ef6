//! When the node counts on the server's volumes: before a start, while the server runs, and after
//! its shutdown.

use std::time::Duration;

use pg_replica_protocol::postgres::PostgresError;

use crate::OsClock;
use crate::postgres::data_directory::volumes;
use crate::postgres::files::{briefly_blocking, transient};
use crate::postgres::process::kill::{KillReason, kill_server};
use crate::postgres::process::postmaster::postmaster;

use super::OsPostgres;

/// A snapshot that was taken within this time before a crash is not noticed.
const INTERVAL: Duration = Duration::from_secs(1);

impl OsPostgres {
    /// Runs for as long as the node does.
    pub async fn watch_volume_ages(self) {
        loop {
            OsClock.tick(INTERVAL).await;
            // The check of the disks reports a volume that cannot be written.
            let counted = self.count_on_volumes(CountAt::Interval).await;
            if let Err(why @ PostgresError::Permanent(_)) = counted {
                kill_server(&self.instance().data, KillReason::InconsistentVolumes(why)).await;
            }
        }
    }

    pub(in crate::postgres) async fn count_on_volumes(
        &self,
        at: CountAt,
    ) -> Result<(), PostgresError> {
        let state = self.0.clone();
        let count = move || {
            let (_turn, data) = (state.counting.lock(), &state.instance.data);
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
pub(in crate::postgres) enum CountAt {
    Start,
    Interval,
    Shutdown,
}
