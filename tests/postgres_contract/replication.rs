//! Base backups, streaming and detaching, and the WAL that is retained for other members.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId};
use pg_replica_protocol::postgres::{
    KEEPALIVE, Observation, Process, Side, StartMode, StopMode, SyncStandbys,
};

use super::cluster::{
    SHORT_TIME, TestCluster, WAIT_TIMEOUT, WRITE_TIMEOUT, WriteResult, add_standby, bootstrap,
    bootstrap_pair, change_parameters, follow, promote, retry, start_with_upstream, upstream,
    wait_for_rows, wait_until,
};

pub(crate) async fn a_base_backup_follows_and_receives_every_row<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    add_standby(&cluster, 2, 1, 1).await;
    assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    wait_for_rows(&cluster, 2, &[1, 2]).await;
    let (primary, standby) =
        (cluster.server(1).observe().await.unwrap(), cluster.server(2).observe().await.unwrap());
    assert_eq!(primary.system_id, standby.system_id);
    assert_eq!(primary.history, standby.history);
    assert_eq!(standby.side, Side::Standby);
    assert_eq!(cluster.write(2, 3, WRITE_TIMEOUT).await, WriteResult::Refused);
    let end = primary.flush_lsn.unwrap();
    wait_until(&cluster, 2, "has all WAL", |seen| seen.flush_lsn.is_some_and(|at| at >= end)).await;
}

pub(crate) async fn a_base_backup_replaces_an_existing_directory<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    let old_system_id = cluster.server(2).initdb(ClusterId(2), Epoch(1)).await.unwrap();
    add_standby(&cluster, 2, 1, 1).await;
    wait_for_rows(&cluster, 2, &[1]).await;
    let seen = cluster.server(2).observe().await.unwrap();
    assert_ne!(seen.system_id, Some(old_system_id));
    assert_eq!(seen.created_by, Some(ClusterId(1)), "a copy names the creator of its source");
}

pub(crate) async fn a_standby_that_is_started_with_an_upstream_streams<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    cluster.server(2).base_backup(&[upstream(&cluster, 1, 1)]).await.unwrap();
    let from = Some(upstream(&cluster, 1, 1));
    cluster.server(2).start(&StartMode::Standby { upstream: from }).await.unwrap();
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    wait_for_rows(&cluster, 2, &[1]).await;
    let attached = |seen: &Observation| {
        seen.receiver.is_some_and(|r| r.upstream == NodeId(1) && r.epoch == Epoch(1))
    };
    wait_until(&cluster, 2, "streams", attached).await;
}

pub(crate) async fn a_start_without_an_upstream_clears_the_previous_one<C: TestCluster>(
    cluster: C,
) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    add_standby(&cluster, 2, 1, 1).await;
    let server = cluster.server(2);
    server.stop(StopMode::Fast).await.unwrap();
    server.start(&StartMode::Standby { upstream: None }).await.unwrap();
    cluster.sleep(SHORT_TIME).await;
    let seen = server.observe().await.unwrap();
    assert_eq!((seen.side, seen.receiver), (Side::Standby, None));
    wait_until(&cluster, 2, "knows its flush LSN", |seen| seen.flush_lsn.is_some()).await;
}

pub(crate) async fn a_clean_shutdown_sends_all_wal_to_the_standby<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    add_standby(&cluster, 2, 1, 1).await;
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    cluster.server(1).stop(StopMode::Fast).await.unwrap();
    let down = cluster.server(1).observe().await.unwrap();
    assert_eq!(down.process, Process::Down { clean: true });
    let end = down.flush_lsn.expect("known after a clean shutdown");
    cluster.server(2).detach().await.unwrap();
    let standby = cluster.server(2).observe().await.unwrap();
    assert_eq!(standby.flush_lsn, Some(end));
}

pub(crate) async fn a_restarted_standby_reports_its_flush_lsn_only_after_replaying_its_wal<
    C: TestCluster,
>(
    cluster: C,
) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    add_standby(&cluster, 2, 1, 1).await;
    cluster.pause_replay(2).await;
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    let end = cluster.server(1).observe().await.unwrap().flush_lsn;
    wait_until(&cluster, 2, "has received all WAL", |seen| seen.flush_lsn >= end).await;
    let server = cluster.server(2);
    server.stop(StopMode::Fast).await.unwrap();
    let down = server.observe().await.unwrap();
    assert_eq!((down.process, down.flush_lsn), (Process::Down { clean: true }, None));
    assert!(down.complete);
    server.start(&StartMode::Standby { upstream: None }).await.unwrap();
    let seen = wait_until(&cluster, 2, "knows its flush LSN", |seen| {
        assert!(seen.flush_lsn.is_none() || seen.flush_lsn >= end, "the flush LSN is too low");
        seen.flush_lsn.is_some()
    });
    assert_eq!(seen.await.process, Process::Up);
}

pub(crate) async fn a_detached_standby_receives_no_more_wal<C: TestCluster>(cluster: C) {
    bootstrap_pair(&cluster).await;
    cluster.server(2).detach().await.unwrap();
    let before = cluster.server(2).observe().await.unwrap();
    assert_eq!(before.receiver, None);
    assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    cluster.sleep(SHORT_TIME).await;
    let after = cluster.server(2).observe().await.unwrap();
    assert_eq!((after.receiver, after.flush_lsn), (None, before.flush_lsn));
    assert!(before.flush_lsn.is_some());
    assert_eq!(cluster.rows(2).await, [1]);
    cluster.server(2).detach().await.unwrap();
}

/// Otherwise a standby that replays slowly would go on confirming commits.
pub(crate) async fn a_detach_does_not_wait_for_replay<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    add_standby(&cluster, 2, 1, 1).await;
    cluster.pause_replay(2).await;
    for row in 1..20 {
        assert_eq!(cluster.write(1, row, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    }
    let end = cluster.server(1).observe().await.unwrap().flush_lsn;
    wait_until(&cluster, 2, "has received all WAL", |seen| seen.flush_lsn >= end).await;
    cluster.server(2).detach().await.unwrap();
    let before = cluster.server(2).observe().await.unwrap();
    assert_eq!(before.receiver, None);
    assert!(before.replay_lsn < before.flush_lsn && before.flush_lsn >= end);
    assert_eq!(cluster.write(1, 20, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    cluster.sleep(SHORT_TIME).await;
    let after = cluster.server(2).observe().await.unwrap();
    assert_eq!((after.receiver, after.flush_lsn), (None, before.flush_lsn));
    // A promotion replays everything that was received.
    cluster.server(2).promote(Epoch(2)).await.unwrap();
    cluster.server(2).accept_clients().await.unwrap();
    assert_eq!(cluster.rows(2).await, (1..20).collect::<Vec<u64>>());
}

pub(crate) async fn a_distant_upstream_is_followed_without_blocking_other_operations<
    C: TestCluster,
>(
    mut cluster: C,
) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    let (near, standby) = (upstream(&cluster, 1, 1), cluster.server(2));
    standby.base_backup(std::slice::from_ref(&near)).await.unwrap();
    standby.start(&StartMode::Standby { upstream: None }).await.unwrap();
    cluster.make_distant(1).await;
    let distant = upstream(&cluster, 1, 1);
    let failed = retry(&cluster, || async {
        let operation = pin!(standby.follow(&distant));
        let limit = pin!(cluster.sleep(Duration::from_secs(1)));
        match select(operation, limit).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => panic!("the operation waits for the network"),
        }
    });
    assert!(failed.await > 0, "the upstream is not distant");
    wait_until(&cluster, 2, "streams", |seen| seen.receiver.is_some()).await;
    assert_eq!(cluster.write(1, 1, WAIT_TIMEOUT).await, WriteResult::Acknowledged);
    wait_for_rows(&cluster, 2, &[1]).await;
}

pub(crate) async fn a_standby_hears_an_idle_primary<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    add_standby(&cluster, 2, 1, 1).await;
    let mut longest = Duration::ZERO;
    for _ in 0..100 {
        let seen = cluster.server(2).observe().await.unwrap();
        longest = longest.max(seen.receiver.unwrap().silent_for);
        cluster.sleep(Duration::from_millis(30)).await;
    }
    // On a shared host, any process may have to wait for a moment.
    assert!(longest < KEEPALIVE + Duration::from_millis(150), "{longest:?}");
}

/// n3 is stopped, and n1 is lost later. Each time, the other servers go through several WAL files.
pub(crate) async fn a_new_primary_still_has_the_wal_that_the_other_members_need<C: TestCluster>(
    cluster: C,
) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    add_standby(&cluster, 2, 1, 1).await;
    add_standby(&cluster, 3, 1, 1).await;
    for node in 1..=3 {
        change_parameters(&cluster, node, &[("wal_keep_size", "0")]).await;
    }
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    wait_for_rows(&cluster, 3, &[1]).await;
    let update_slots = async |node: u64| {
        let others = (1..=3).filter(|other| *other != node).map(NodeId).collect();
        cluster.server(node).maintain(&others, &[].into()).await.unwrap();
    };
    update_slots(1).await;
    update_slots(2).await;
    cluster.server(3).stop(StopMode::Immediate).await.unwrap();
    for row in 2..=6 {
        assert_eq!(cluster.write(1, row, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
        cluster.recycle_wal(1).await;
        wait_for_rows(&cluster, 2, &(1..=row).collect::<Vec<_>>()).await;
        cluster.recycle_wal(2).await;
        update_slots(1).await;
        update_slots(2).await;
    }
    cluster.server(2).detach().await.unwrap();
    assert_eq!(cluster.write(1, 7, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    promote(&cluster, 2, 2).await;
    for row in 8..=12 {
        assert_eq!(cluster.write(2, row, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
        cluster.recycle_wal(2).await;
        update_slots(2).await;
    }
    let rows: Vec<u64> = (1..=6).chain(8..=12).collect();
    cluster.server(3).start(&StartMode::Standby { upstream: None }).await.unwrap();
    follow(&cluster, 3, 2, 2).await;
    wait_for_rows(&cluster, 3, &rows).await;
    cluster.server(1).rewind(&upstream(&cluster, 2, 2)).await.unwrap();
    start_with_upstream(&cluster, 1, &upstream(&cluster, 2, 2)).await;
    follow(&cluster, 1, 2, 2).await;
    wait_for_rows(&cluster, 1, &rows).await;
}
