//! Periodic maintenance. Each run updates the member and archive slots, copies user slots, and
//! restores settings and roles. It also counts canceled waits for synchronous replication.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::ids::{Lsn, NodeId};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::files::{blocking, transient};
use crate::postgres::wal::timeline_history::{newest_with_wal, write_missing_before};

use super::OsPostgres;
use super::release_replay::restart_if_parameters_too_low;
use super::restore_access::{
    RESTORE_TIMEOUT, end_revoked_sessions, evict_clients_from_member_slots, restore_access,
};
use super::restore_settings::restore_settings;

/// A lock or a failover can make a run or two fail, which does no harm.
const HARMLESS_FAILURES_MAX: u32 = 2;

/// The number of consecutive runs that have failed, and the latest error.
#[derive(Default)]
pub(super) struct MaintenanceFailures(Mutex<Option<(u32, Diagnostic)>>);

impl MaintenanceFailures {
    pub(super) fn note(&self, result: &Result<(), PostgresError>) {
        let mut failures = self.0.lock();
        let earlier = failures.take().map_or(0, |(count, _)| count);
        *failures = result.as_ref().err().map(|why| (earlier + 1, why.to_diagnostic()));
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// The latest error, once there have been enough failures to report it.
    pub(super) fn persistent(&self) -> Option<Diagnostic> {
        let (count, why) = self.0.lock().clone()?;
        (count > HARMLESS_FAILURES_MAX).then_some(why)
    }
}

impl OsPostgres {
    pub(super) async fn do_maintenance(
        &self,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        // A failure in one step must not prevent the others from running.
        let parts = self.0.clone();
        let read_files = move || {
            let instance = parts.server.instance();
            parts.observer.count_canceled_waits(instance);
            let current = newest_with_wal(&instance.data);
            write_missing_before(&instance.data, current, current)?;
            parts.directory.expire_retained()?;
            parts.upgrader.sweep()
        };
        let read = blocking(read_files).await.map_err(transient);
        let read = read.and(self.server().resume_wal_zeroing());
        let client = self.server().session().await?;
        if self.server().settings().upstream().is_some() {
            self.0.promotion_time.update(&self.instance().data);
        }
        let access = restore_access(self.server(), &client, RESTORE_TIMEOUT).await;
        let access = access.and(end_revoked_sessions(self.instance(), &client, members).await);
        let access = access.and(evict_clients_from_member_slots(&client).await);
        let restored = restore_settings(self.server(), &client).await;
        let replay = restart_if_parameters_too_low(self.server(), &client).await;
        let archive = self.0.archive.maintain(&client).await;
        let slots = self.0.member_slots.maintain(&client, members, cascaded).await;
        let user_slots = self.0.user_slots.maintain(self).await;
        let restored = restored.and(self.0.parameters.rebuild_pending_restart(&client).await);
        access.and(slots).and(restored).and(replay).and(archive).and(user_slots).and(read)
    }
}
