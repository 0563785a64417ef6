//! Releases WAL held by replication slots before this member runs out of disk space.
//!
//! A slot is released once its retained WAL is larger than the remaining free space. A slot can
//! therefore use at most half of the available space. For example, if 100 GB are free when `n3`
//! goes down, its slot is released once it holds 50 GB. This rule needs no configuration and suits
//! any disk size. In the example, `n3` needs a base backup when it returns, but that is better than
//! filling every disk in the cluster.
//!
//! WAL is never released while commits are waiting for standbys to confirm it. A fixed
//! `max_slot_wal_keep_size` could not guarantee this, because a single transaction can exceed the
//! limit. The node therefore sets that parameter only for the duration of one checkpoint.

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

/// How often free space is checked. A fast disk can absorb a few hundred MB of WAL in this time.
const INTERVAL: Duration = Duration::from_millis(500);
/// If free space is above this threshold, the check interval is quadrupled.
const AMPLE_BYTES: u64 = 32 << 30;
/// How long a standby waits for a checkpoint on its upstream. That checkpoint allows the standby to
/// remove more WAL.
const UPSTREAM_LIMIT: Duration = Duration::from_secs(5);
/// The minimum amount of WAL worth releasing. Releasing fewer than two segments might not free any
/// space, but the member would still need a base backup.
const RELEASE_BYTES_MIN: u64 = 32 << 20;

/// Monitors free space until the node exits. PostgreSQL is queried only when free space has shrunk
/// by an eighth, so this costs almost nothing on an idle member.
pub(super) async fn watch_disk_space(server: Arc<ManagedServer>) {
    let mut checked_at = u64::MAX;
    let mut free = 0;
    loop {
        OsClock.tick(if free > AMPLE_BYTES { INTERVAL * 4 } else { INTERVAL }).await;
        let own = server.clone();
        let read = briefly_blocking(move || Ok(own.instance().free_wal_bytes())).await;
        free = read.unwrap_or(u64::MAX);
        // After a failure, for example while PostgreSQL is down, the next tick retries.
        if free >= checked_at - checked_at / 8 {
            checked_at = checked_at.max(free);
        } else if limit_kept_wal(&server, free).await.is_ok() {
            checked_at = free;
        }
    }
}

/// Releases every slot that retains too much WAL. The limit is the amount needed for synchronous
/// commits, plus `free` bytes.
pub(super) async fn limit_kept_wal(server: &ManagedServer, free: u64) -> Result<(), PostgresError> {
    const END: &str = "select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() \
         else pg_current_wal_lsn() end::text, pg_size_bytes(current_setting('max_wal_size'))";
    let client = server.session().await?;
    let row = client.row(END, LOCAL_TIMEOUT).await?;
    let end = row.text(0).and_then(parse_lsn).unwrap_or_default();
    let present = slots::read(&client).await?;
    let sync = server.settings().sync.parse().unwrap_or_default();
    let for_commits = slots::kept_for_commits(&present, &sync, end);
    // Standbys that are needed for commits never reach this limit, because the disk would fill up
    // first.
    let limit = for_commits.saturating_add(free.max(RELEASE_BYTES_MIN));
    let mut absent = slots::kept_for_absent(&present, end);
    absent.retain(|(_, bytes)| *bytes > limit);
    replace_slots(server, &client, absent, free).await?;
    // A base backup cannot repair a subscriber or the archive, so be more lenient with their slots.
    // A slot that retains less than `max_wal_size` is not what is filling the disk.
    let limit = limit.max(for_commits.saturating_add(row.number(1).unwrap_or(u64::MAX)));
    let invalidated = invalidate_slots(server, &client, end, limit).await;
    set_slot_limit(server, None).and(invalidated)
}

/// Makes PostgreSQL invalidate every slot that retains more than `limit` bytes, even if the slot is
/// active. Dropping the slots instead would be unsafe, because a subscriber could recreate its slot
/// and silently miss changes.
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
        "invalidating replication slots {names} because the WAL they retain exceeds the free disk \
         space; affected members will take a base backup, and affected subscriptions must be \
         recreated"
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

/// Drops and recreates the slots for absent members. `too_much` lists each member and the number of
/// bytes that its slot retains.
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
            "discarding {} MB of WAL kept for {node} because only {} MB of disk space is left; \
             {node} will take a base backup if it still needs that WAL",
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

/// PostgreSQL removes WAL only during a checkpoint, and a standby can perform a restartpoint only
/// at a checkpoint record from its primary.
async fn remove_unneeded_wal(
    server: &ManagedServer,
    client: &Session,
) -> Result<(), PostgresError> {
    // `wal_keep_size` is derived from the free space, so update it. Continue even if the disk is
    // too full to write the file.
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
