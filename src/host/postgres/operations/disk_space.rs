//! Giving up the WAL that is kept for an absent member, before this member's disk is full.
//!
//! A member's replication slot may keep as much WAL as the disk has left, so it takes at most half
//! of the space that it could. That needs no setting and fits every disk. The absent member then
//! needs a base backup, which is better than a cluster in which every disk is full.

use std::time::Duration;

use pg_replica_protocol::postgres::PostgresError;
use tokio::time::sleep;

use crate::postgres::files::blocking;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, connect_to_host};
use crate::postgres::replication::slots::{self, SlotChange};
use crate::postgres::wal::parse_lsn;

use super::OsPostgres;

/// How often the free space is read. A fast disk takes a few hundred MB of WAL in this time.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a standby waits for a checkpoint of its primary. Without one it frees less.
const UPSTREAM_LIMIT: Duration = Duration::from_secs(5);
/// Giving up less than two WAL files may free none, and would cost a base backup.
const WORTH_BYTES_MIN: u64 = 32 << 20;

impl OsPostgres {
    /// Runs for as long as the node does. It asks PostgreSQL only when the free space has shrunk by
    /// an eighth, so it costs an idle member nothing.
    pub async fn watch_disk_space(self) {
        let mut checked_at = u64::MAX;
        loop {
            sleep(INTERVAL).await;
            let state = self.0.clone();
            let free = blocking(move || Ok(state.instance.free_wal_bytes())).await;
            let free = free.unwrap_or(u64::MAX);
            // PostgreSQL may be down, and then it is asked again.
            if free >= checked_at - checked_at / 8 {
                checked_at = checked_at.max(free);
            } else if self.limit_kept_wal(free).await.is_ok() {
                checked_at = free;
            }
        }
    }

    /// Gives up the WAL of every absent member that needs more than `free` bytes of it.
    pub async fn limit_kept_wal(&self, free: u64) -> Result<(), PostgresError> {
        const END: &str = "select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() \
             else pg_current_wal_lsn() end::text";
        let client = self.session().await?;
        let end = client.row(END, LOCAL_TIMEOUT).await?;
        let end = end.text(0).and_then(parse_lsn).unwrap_or_default();
        let kept = slots::kept_for_absent(&slots::read(&client).await?, end);
        let too_much: Vec<_> =
            kept.into_iter().filter(|(_, bytes)| *bytes > free.max(WORTH_BYTES_MIN)).collect();
        if too_much.is_empty() {
            return Ok(());
        }
        for (node, bytes) in &too_much {
            tracing::warn!(
                "giving up {} MB of WAL that were kept for {node}, because only {} MB are free \
                 here; if {node} still needs them, it takes a base backup",
                bytes >> 20,
                free >> 20
            );
            slots::apply(&client, SlotChange::Drop(*node)).await?;
        }
        self.remove_unneeded_wal(&client).await?;
        for (node, _) in too_much {
            slots::apply(&client, SlotChange::Create(node)).await?;
        }
        Ok(())
    }

    /// PostgreSQL removes WAL only in a checkpoint. A standby can make one only where its primary
    /// has made one.
    async fn remove_unneeded_wal(&self, client: &Session) -> Result<(), PostgresError> {
        // `wal_keep_size` follows the free space. A disk that is too full for that goes on.
        drop(self.write_settings_again());
        let settings = self.0.settings.lock().clone();
        if let Some(address) = settings.upstream()
            && let Ok(upstream) = connect_to_host(self.instance(), address).await
            && upstream.execute("checkpoint", UPSTREAM_LIMIT).await.is_ok()
        {
            sleep(INTERVAL).await;
        }
        Ok(client.execute("checkpoint", Duration::MAX).await?)
    }
}
