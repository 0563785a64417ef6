//! Giving up the WAL that replication slots keep, before this member's disk is full.
//!
//! A slot may keep as much WAL as the disk has left, so it takes at most half of the space that it
//! could. That needs no setting and fits every disk. Its member then needs a base backup, which is
//! better than a cluster in which every disk is full.
//!
//! WAL that commits wait for is never given up. A fixed `max_slot_wal_keep_size` would do that as
//! soon as one transaction is larger, so the node sets this parameter only for one checkpoint.

use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, NodeId};
use pg_replica_protocol::postgres::PostgresError;
use tokio::time::sleep;

use crate::OsClock;
use crate::postgres::files::briefly_blocking;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, connect_to_host};
use crate::postgres::replication::slots::{self, SlotChange};
use crate::postgres::wal::parse_lsn;

use super::ManagedServer;

/// How often the free space is read. A fast disk takes a few hundred MB of WAL in this time.
const INTERVAL: Duration = Duration::from_millis(500);
/// With more free space than this, a quarter as many checks are enough.
const AMPLE_BYTES: u64 = 32 << 30;
/// How long a standby waits for a checkpoint of its primary. Without one it frees less.
const UPSTREAM_LIMIT: Duration = Duration::from_secs(5);
/// Giving up less than two WAL files may free none, and would cost a base backup.
const RELEASE_BYTES_MIN: u64 = 32 << 20;

/// Runs for as long as the node does. It asks PostgreSQL only when the free space has shrunk by
/// an eighth, so it costs an idle member nothing.
pub(super) async fn watch_disk_space(server: Arc<ManagedServer>) {
    let mut checked_at = u64::MAX;
    let mut free = 0;
    loop {
        OsClock.tick(if free > AMPLE_BYTES { INTERVAL * 4 } else { INTERVAL }).await;
        let own = server.clone();
        let read = briefly_blocking(move || Ok(own.instance().free_wal_bytes())).await;
        free = read.unwrap_or(u64::MAX);
        // PostgreSQL may be down, and then it is asked again.
        if free >= checked_at - checked_at / 8 {
            checked_at = checked_at.max(free);
        } else if limit_kept_wal(&server, free).await.is_ok() {
            checked_at = free;
        }
    }
}

/// Gives up the WAL of every slot that keeps more than `free` bytes beyond what commits need.
pub(super) async fn limit_kept_wal(server: &ManagedServer, free: u64) -> Result<(), PostgresError> {
    const END: &str = "select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() \
         else pg_current_wal_lsn() end::text, pg_size_bytes(current_setting('max_wal_size'))";
    let client = server.session().await?;
    let row = client.row(END, LOCAL_TIMEOUT).await?;
    let end = row.text(0).and_then(parse_lsn).unwrap_or_default();
    let present = slots::read(&client).await?;
    let sync = server.settings().sync.parse().unwrap_or_default();
    let for_commits = slots::kept_for_commits(&present, &sync, end);
    // The disk is full before the standbys that commits wait for fall behind by so much.
    let limit = for_commits.saturating_add(free.max(RELEASE_BYTES_MIN));
    let mut absent = slots::kept_for_absent(&present, end);
    absent.retain(|(_, bytes)| *bytes > limit);
    replace_slots(server, &client, absent, free).await?;
    // No base backup repairs a subscriber or the archive. With less than `max_wal_size`, their
    // slots are not what fills the disk.
    let limit = limit.max(for_commits.saturating_add(row.number(1).unwrap_or(u64::MAX)));
    let invalidated = invalidate_slots(server, &client, end, limit).await;
    set_slot_limit(server, None).and(invalidated)
}

/// Has PostgreSQL invalidate all slots that keep more than `limit` bytes, also those in use. A
/// subscriber would create a dropped slot again, and miss changes without an error.
async fn invalidate_slots(
    server: &ManagedServer,
    client: &Session,
    end: Lsn,
    limit: u64,
) -> Result<(), PostgresError> {
    let names = format!(
        "select string_agg(slot_name, ', ') from pg_get_replication_slots() \
         where wal_status <> 'lost' \
         and '{end}'::pg_lsn - restart_lsn > {limit} + {RELEASE_BYTES_MIN}::numeric"
    );
    let row = client.row(&names, LOCAL_TIMEOUT).await?;
    let Some(names) = row.text(0) else { return Ok(()) };
    set_slot_limit(server, Some(limit >> 20))?;
    tracing::warn!(
        "giving up the replication slots {names}: they keep more WAL than the disk has room \
         left. A member then takes a base backup, and a subscriber has to be created again"
    );
    sleep(INTERVAL).await;
    remove_unneeded_wal(server, client).await
}

fn set_slot_limit(server: &ManagedServer, mb: Option<u64>) -> Result<(), PostgresError> {
    let before = std::mem::replace(&mut server.settings().slot_limit_mb, mb);
    if before == mb {
        return Ok(());
    }
    server.write_settings_again().inspect_err(|_| server.settings().slot_limit_mb = before)
}

/// Lets the slots of these absent members, which keep so many bytes, begin again.
async fn replace_slots(
    server: &ManagedServer,
    client: &Session,
    too_much: Vec<(NodeId, u64)>,
    free: u64,
) -> Result<(), PostgresError> {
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
        slots::apply(client, SlotChange::Drop(*node)).await?;
    }
    remove_unneeded_wal(server, client).await?;
    for (node, _) in too_much {
        slots::apply(client, SlotChange::Create(node)).await?;
    }
    Ok(())
}

/// PostgreSQL removes WAL only in a checkpoint. A standby can make one only where its primary
/// has made one.
async fn remove_unneeded_wal(
    server: &ManagedServer,
    client: &Session,
) -> Result<(), PostgresError> {
    // `wal_keep_size` follows the free space. A disk that is too full for that goes on.
    drop(server.write_settings_again());
    let settings = server.settings().clone();
    if let Some(address) = settings.upstream()
        && let Ok(upstream) = connect_to_host(server.instance(), address).await
        && upstream.execute("checkpoint", UPSTREAM_LIMIT).await.is_ok()
    {
        sleep(INTERVAL).await;
    }
    Ok(client.execute("checkpoint", Duration::MAX).await?)
}
