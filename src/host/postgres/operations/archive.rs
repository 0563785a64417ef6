//! Keeping the WAL archive complete when the primary changes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{ArchiveState, Observation, PostgresError};
use tokio::time::timeout;

use crate::postgres::files::{blocking, transient};
use crate::postgres::process::session::{LOCAL_TIMEOUT, REMOTE_TIMEOUT, Row, Session};
use crate::postgres::replication::slots;
use crate::postgres::wal::timeline_history::TimelineHistory;
use crate::postgres::wal::{archive, parse_lsn};

use super::ManagedServer;
use super::upstream_link::UpstreamLink;

/// Reads the position of the replication slot that retains unarchived WAL.
const SLOT: &str = "select restart_lsn::text from pg_get_replication_slots() \
     where slot_name = 'pg_replica_archive' and wal_status <> 'lost'";
const DROP_SLOT: &str = "select pg_drop_replication_slot(slot_name) \
     from pg_get_replication_slots() where slot_name = 'pg_replica_archive'";
const CREATE_SLOT: &str = "select pg_create_physical_replication_slot('pg_replica_archive', true)";
const STATE: &str = "select current_setting('archive_mode'), \
     pg_size_bytes(current_setting('wal_segment_size'))::text, \
     case when not pg_is_in_recovery() then pg_current_wal_flush_lsn()::text end, \
     (select last_failed_wal from pg_stat_get_archiver() \
      where last_failed_time > coalesce(last_archived_time, '-infinity'))";
/// The maximum time that a promotion waits for WAL files to be marked for archiving.
const MARK_LIMIT: Duration = Duration::from_millis(500);

fn lsn(row: &Row, column: usize) -> Option<Lsn> {
    row.text(column).and_then(parse_lsn)
}

/// Tracks the primary's archiving progress, and keeps unarchived WAL on this member.
pub(super) struct ArchiveKeeper {
    server: Arc<ManagedServer>,
    upstream: Arc<UpstreamLink>,
    /// The primary's archive backlog as of the last maintenance run.
    state: Mutex<Option<ArchiveState>>,
}

impl ArchiveKeeper {
    pub(super) fn new(server: Arc<ManagedServer>, upstream: Arc<UpstreamLink>) -> Self {
        Self { server, upstream, state: Mutex::default() }
    }

    pub(super) fn state(&self) -> Option<ArchiveState> {
        self.state.lock().clone()
    }

    /// Advances the archive slot, so that this member retains all WAL that the primary has yet to
    /// archive.
    pub(super) async fn maintain(&self, client: &Session) -> Result<(), PostgresError> {
        let row = client.row(STATE, LOCAL_TIMEOUT).await?;
        if row.text(0) == Some("off") {
            *self.state.lock() = None;
            return Ok(client.execute(DROP_SLOT, LOCAL_TIMEOUT).await?);
        }
        let segment_bytes = row.number(1).unwrap_or(16 << 20);
        let archived_to = if let Some(flush_lsn) = lsn(&row, 2) {
            Some(self.check_archive(row.text(3), flush_lsn, segment_bytes).await?)
        } else {
            *self.state.lock() = None;
            let settings = self.server.settings().clone();
            let Some(address) = settings.upstream() else { return Ok(()) };
            let upstream = self.upstream.session(address).await?;
            upstream.rows(SLOT, REMOTE_TIMEOUT).await?.first().and_then(|row| lsn(row, 0))
        };
        // The position is unknown if the upstream's slot was invalidated because of a large
        // backlog.
        let Some(archived_to) = archived_to else { return Ok(()) };
        let retained = client.rows(SLOT, LOCAL_TIMEOUT).await?.first().and_then(|row| lsn(row, 0));
        if let Some(retained) = retained {
            if retained < archived_to {
                let advance = format!(
                    "select pg_replication_slot_advance('pg_replica_archive', '{archived_to}')"
                );
                client.execute(&advance, LOCAL_TIMEOUT).await?;
            }
            return Ok(());
        }
        // A new slot starts at the last checkpoint. Do not create it until archiving has reached
        // that point. Otherwise, the slot would hide a gap in the archive.
        let begins = slots::restart_point(client).await?.0;
        if begins - begins % segment_bytes <= archived_to.0 {
            client.execute(DROP_SLOT, LOCAL_TIMEOUT).await?;
            client.execute(CREATE_SLOT, LOCAL_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Returns the LSN up to which this primary has archived everything.
    async fn check_archive(
        &self,
        failed: Option<&str>,
        flush_lsn: Lsn,
        segment_bytes: u64,
    ) -> Result<Lsn, PostgresError> {
        let data = self.server.instance().data.clone();
        let failed = failed.map(ToOwned::to_owned);
        let read = move || {
            archive::mark_histories(&data)?;
            archive::state(&data, failed.as_deref(), flush_lsn, segment_bytes)
        };
        let (state, archived_to) = blocking(read).await.map_err(transient)?;
        let before = self.state.lock().replace(state.clone());
        if let Some(file) = &state.failed_file
            && before.is_none_or(|before| before.failed_file.is_none())
        {
            tracing::warn!(
                "could not archive WAL file {file}; all new WAL will accumulate on this disk \
                 until archiving succeeds. See the PostgreSQL log for the cause"
            );
        }
        Ok(archived_to)
    }

    /// Queues WAL files for archiving in case the former primary did not archive them. An error
    /// here must not prevent the promotion.
    pub(super) async fn prepare_for_promotion(&self, seen: &Observation) {
        match self.mark_unarchived(seen).await {
            Ok(0) => {}
            Ok(files) => tracing::info!(
                "archiving {files} WAL files that the former primary may not have archived"
            ),
            Err(why) => tracing::warn!(
                "the archive may be missing WAL from the former primary ({why}); take a new \
                 backup so that you can restore past this point"
            ),
        }
    }

    async fn mark_unarchived(&self, seen: &Observation) -> Result<usize, PostgresError> {
        let state = self.server.observer().state().await?;
        // With `archive_mode = always`, the standby has been archiving its own WAL.
        if state.archive_mode != "on" {
            return Ok(0);
        }
        let slot = state.slots.iter().find(|slot| slot.name == "pg_replica_archive");
        let archived_to = slot.and_then(|slot| slot.restart_lsn);
        let Some((last, flush_lsn)) = seen.history.last().copied().zip(seen.flush_lsn) else {
            return Err(PostgresError::Transient(
                "the end of this standby's WAL is unknown".into(),
            ));
        };
        let data = self.server.instance().data.clone();
        let mark = move || {
            let history = TimelineHistory::read(&data, last.timeline)?;
            // If the archive position is unknown, archive everything on this disk.
            archive::mark_ready(&data, &history, archived_to.unwrap_or_default(), flush_lsn)
        };
        let marked = timeout(MARK_LIMIT, blocking(mark)).await;
        marked
            .unwrap_or_else(|_| {
                Err(std::io::Error::other("WAL files are still being marked for archiving"))
            })
            .map_err(transient)
    }
}
