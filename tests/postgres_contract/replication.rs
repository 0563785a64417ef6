//! Base backups, streaming and detaching, and the WAL that is retained for other members.

use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId};
use pg_replica_protocol::postgres::{
    KEEPALIVE, Observation, Process, ServerRole, StartMode, StopMode,
};

use super::cluster::{DETACHED, SHORT_TIME, TestCluster, WAIT_TIMEOUT, WRITE_TIMEOUT, WriteResult};

pub(crate) async fn a_base_backup_follows_and_receives_every_row(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.commit(1, 1).await;
    cluster.add_standby(2, 1, 1).await;
    cluster.commit(1, 2).await;
    cluster.wait_for_rows(2, &[1, 2]).await;
    let (primary, standby) =
        (cluster.server(1).observe().await.unwrap(), cluster.server(2).observe().await.unwrap());
    assert_eq!(primary.system_id, standby.system_id);
    assert_eq!(primary.history, standby.history);
    assert_eq!(standby.role, ServerRole::Standby);
    assert_eq!(cluster.write(2, 3, WRITE_TIMEOUT).await, WriteResult::Refused);
    let end = primary.flush_lsn.unwrap();
    cluster.wait_until(2, "has all WAL", |seen| seen.flush_lsn.is_some_and(|at| at >= end)).await;
}

pub(crate) async fn a_base_backup_replaces_an_existing_directory(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.commit(1, 1).await;
    let old_system_id = cluster.server(2).initdb(ClusterId(2), Epoch(1)).await.unwrap();
    cluster.add_standby(2, 1, 1).await;
    cluster.wait_for_rows(2, &[1]).await;
    let seen = cluster.server(2).observe().await.unwrap();
    assert_ne!(seen.system_id, Some(old_system_id));
    assert_eq!(seen.created_by, Some(ClusterId(1)), "a copy names the creator of its source");
}

pub(crate) async fn a_standby_that_is_started_with_an_upstream_streams(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.server(2).base_backup(&[cluster.upstream(1, 1)]).await.unwrap();
    let from = Some(cluster.upstream(1, 1));
    cluster.server(2).start(&StartMode::Standby { upstream: from }).await.unwrap();
    cluster.commit(1, 1).await;
    cluster.wait_for_rows(2, &[1]).await;
    let attached = |seen: &Observation| {
        seen.receiver.is_some_and(|r| r.upstream == NodeId(1) && r.epoch == Epoch(1))
    };
    cluster.wait_until(2, "streams", attached).await;
}

pub(crate) async fn a_start_without_an_upstream_clears_the_previous_one(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2]).await;
    let server = cluster.server(2);
    server.stop(StopMode::Fast).await.unwrap();
    server.start(&DETACHED).await.unwrap();
    cluster.sleep(SHORT_TIME).await;
    let seen = server.observe().await.unwrap();
    assert_eq!((seen.role, seen.receiver), (ServerRole::Standby, None));
    cluster.wait_for_flush_lsn(2).await;
}

pub(crate) async fn a_clean_shutdown_sends_all_wal_to_the_standby(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2]).await;
    cluster.commit(1, 1).await;
    cluster.server(1).stop(StopMode::Fast).await.unwrap();
    let down = cluster.server(1).observe().await.unwrap();
    assert_eq!(down.process, Process::Down { clean: true });
    let end = down.flush_lsn.expect("known after a clean shutdown");
    cluster.server(2).detach().await.unwrap();
    let standby = cluster.server(2).observe().await.unwrap();
    assert_eq!(standby.flush_lsn, Some(end));
    // So the former primary needs no rewind.
    cluster.promote(2, 2).await;
    cluster.start_detached(1).await;
    cluster.follow(1, 2, 2).await;
    cluster.commit(2, 2).await;
    cluster.wait_for_rows(1, &[1, 2]).await;
}

pub(crate) async fn a_restarted_standby_reports_its_flush_lsn_only_after_replaying_its_wal(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[2]).await;
    cluster.pause_replay(2).await;
    cluster.commit(1, 1).await;
    let end = cluster.server(1).observe().await.unwrap().flush_lsn;
    cluster.wait_until(2, "has received all WAL", |seen| seen.flush_lsn >= end).await;
    let server = cluster.server(2);
    server.stop(StopMode::Fast).await.unwrap();
    let down = server.observe().await.unwrap();
    assert_eq!((down.process, down.flush_lsn), (Process::Down { clean: true }, None));
    assert!(down.complete);
    server.start(&DETACHED).await.unwrap();
    let seen = cluster.wait_until(2, "knows its flush LSN", |seen| {
        assert!(seen.flush_lsn.is_none() || seen.flush_lsn >= end, "the flush LSN is too low");
        seen.flush_lsn.is_some()
    });
    assert_eq!(seen.await.process, Process::Up);
}

pub(crate) async fn a_detached_standby_receives_no_more_wal(cluster: impl TestCluster) {
    cluster.bootstrap_pair().await;
    cluster.server(2).detach().await.unwrap();
    let before = cluster.server(2).observe().await.unwrap();
    assert_eq!(before.receiver, None);
    cluster.commit(1, 2).await;
    cluster.sleep(SHORT_TIME).await;
    let after = cluster.server(2).observe().await.unwrap();
    assert_eq!((after.receiver, after.flush_lsn), (None, before.flush_lsn));
    assert!(before.flush_lsn.is_some());
    assert_eq!(cluster.rows(2).await, [1]);
    cluster.server(2).detach().await.unwrap();
}

/// Otherwise a standby that replays slowly would go on confirming commits.
pub(crate) async fn a_detach_does_not_wait_for_replay(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2]).await;
    cluster.pause_replay(2).await;
    for row in 1..20 {
        cluster.commit(1, row).await;
    }
    let end = cluster.server(1).observe().await.unwrap().flush_lsn;
    cluster.wait_until(2, "has received all WAL", |seen| seen.flush_lsn >= end).await;
    cluster.server(2).detach().await.unwrap();
    let before = cluster.server(2).observe().await.unwrap();
    assert_eq!(before.receiver, None);
    assert!(before.replay_lsn < before.flush_lsn && before.flush_lsn >= end);
    cluster.commit(1, 20).await;
    cluster.sleep(SHORT_TIME).await;
    let after = cluster.server(2).observe().await.unwrap();
    assert_eq!((after.receiver, after.flush_lsn), (None, before.flush_lsn));
    // A promotion replays everything that was received.
    cluster.server(2).promote(Epoch(2)).await.unwrap();
    cluster.server(2).accept_clients().await.unwrap();
    assert_eq!(cluster.rows(2).await, (1..20).collect::<Vec<u64>>());
}

pub(crate) async fn a_distant_upstream_is_followed_without_blocking_other_operations(
    mut cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[]).await;
    let (near, standby) = (cluster.upstream(1, 1), cluster.server(2));
    standby.base_backup(std::slice::from_ref(&near)).await.unwrap();
    standby.start(&DETACHED).await.unwrap();
    cluster.make_distant(1).await;
    let distant = cluster.upstream(1, 1);
    let failed = cluster.retry(|| async {
        let outcome = cluster.within(Duration::from_secs(1), standby.follow(&distant)).await;
        outcome.expect("the operation does not wait for the network")
    });
    assert!(failed.await > 0, "the upstream is not distant");
    cluster.wait_until(2, "streams", |seen| seen.receiver.is_some()).await;
    assert_eq!(cluster.write(1, 1, WAIT_TIMEOUT).await, WriteResult::Acknowledged);
    cluster.wait_for_rows(2, &[1]).await;
}

pub(crate) async fn a_standby_hears_an_idle_primary(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2]).await;
    let mut longest = Duration::ZERO;
    for _ in 0..100 {
        let seen = cluster.server(2).observe().await.unwrap();
        longest = longest.max(seen.receiver.unwrap().silent_for);
        cluster.sleep(Duration::from_millis(30)).await;
    }
    // On a shared host, any process may have to wait for a moment.
    assert!(longest < KEEPALIVE + Duration::from_millis(150), "{longest:?}");
}

pub(crate) async fn a_standby_notices_that_its_upstream_has_become_a_standby(
    cluster: impl TestCluster,
) {
    let is_read_only =
        |seen: &Observation| seen.receiver.map(|receiver| receiver.upstream_is_read_only);
    cluster.bootstrap_with_standbys(&[2]).await;
    cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
    cluster.sleep(2 * KEEPALIVE).await;
    assert_eq!(is_read_only(&cluster.server(2).observe().await.unwrap()), Some(false));

    cluster.server(1).stop(StopMode::Fast).await.unwrap();
    cluster.start_detached(1).await;

    cluster.wait_until(2, "streams from a standby", |seen| is_read_only(seen) == Some(true)).await;
}

/// n3 is stopped, and n1 is lost later. Each time, the other servers go through several WAL files.
pub(crate) async fn a_new_primary_still_has_the_wal_that_the_other_members_need(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[2, 3]).await;
    for node in 1..=3 {
        cluster.change_parameters(node, &[("wal_keep_size", "0")]).await;
    }
    cluster.commit(1, 1).await;
    cluster.wait_for_rows(3, &[1]).await;
    let update_slots = async |node: u64| {
        let others = (1..=3).filter(|other| *other != node).map(NodeId).collect();
        cluster.server(node).maintain(&others, &[].into()).await.unwrap();
    };
    update_slots(1).await;
    update_slots(2).await;
    cluster.server(3).stop(StopMode::Immediate).await.unwrap();
    for row in 2..=6 {
        cluster.commit(1, row).await;
        cluster.recycle_wal(1).await;
        cluster.wait_for_rows(2, &(1..=row).collect::<Vec<_>>()).await;
        cluster.recycle_wal(2).await;
        update_slots(1).await;
        update_slots(2).await;
    }
    cluster.server(2).detach().await.unwrap();
    cluster.commit(1, 7).await;
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    cluster.promote(2, 2).await;
    for row in 8..=12 {
        cluster.commit(2, row).await;
        cluster.recycle_wal(2).await;
        update_slots(2).await;
    }
    let rows: Vec<u64> = (1..=6).chain(8..=12).collect();
    cluster.start_detached(3).await;
    cluster.follow(3, 2, 2).await;
    cluster.wait_for_rows(3, &rows).await;
    cluster.server(1).rewind(&cluster.upstream(2, 2)).await.unwrap();
    cluster.start_with_upstream(1, &cluster.upstream(2, 2)).await;
    cluster.follow(1, 2, 2).await;
    cluster.wait_for_rows(1, &rows).await;
}
