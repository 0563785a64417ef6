//! A change of synchronous standbys is complete only once commits actually wait for the new set.

use std::collections::BTreeMap;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::postgres::{StopMode, SyncStandbys};

use super::cluster::{SHORT_TIME, TestCluster, WriteResult, sync};

pub(crate) async fn a_commit_waits_for_a_standby_that_streams_in_the_same_epoch(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[2]).await;
    let server = cluster.server(1);
    server.set_sync_standbys(&sync(2, 1, &[2])).await.unwrap();
    assert_eq!(server.observe().await.unwrap().sync, sync(2, 1, &[2]));
    // The standby streams under its name of epoch 1, which does not count in epoch 2.
    assert_eq!(cluster.write(1, 1, SHORT_TIME).await, WriteResult::Unknown);
    cluster.follow(2, 1, 2).await;
    cluster.commit(1, 2).await;
    server.set_sync_standbys(&SyncStandbys::default()).await.unwrap();
    cluster.server(2).stop(StopMode::Immediate).await.unwrap();
    cluster.commit(1, 3).await;
}

/// If the epoch were missing, the node would see a difference to the control state at every
/// observation, and set the synchronous standbys again each time.
pub(crate) async fn asynchronous_replication_is_reported_with_its_epoch(cluster: impl TestCluster) {
    cluster.bootstrap(1, sync(1, 0, &[])).await;
    let server = cluster.server(1);
    assert_eq!(server.observe().await.unwrap().sync, sync(1, 0, &[]));
    server.set_sync_standbys(&sync(4, 0, &[])).await.unwrap();
    assert_eq!(server.observe().await.unwrap().sync, sync(4, 0, &[]));
    server.set_parameters(&BTreeMap::from([("work_mem".into(), "8MB".into())])).await.unwrap();
    assert_eq!(server.observe().await.unwrap().sync, sync(4, 0, &[]));
}

/// Each process reads the setting for itself, and the checkpointer, which decides whether commits
/// wait, may be late.
pub(crate) async fn a_change_settles_only_when_commits_wait_for_the_new_standbys(
    cluster: impl TestCluster,
) {
    cluster.bootstrap(1, sync(1, 0, &[])).await;
    cluster.add_standby(2, 1, 1).await;
    cluster.server(2).stop(StopMode::Immediate).await.unwrap();
    let server = cluster.server(1);
    let wanted = sync(1, 1, &[2]);
    cluster.freeze_checkpointer(1, true).await;
    let outcome = cluster.within(SHORT_TIME, server.set_sync_standbys(&wanted)).await;
    assert_eq!(outcome, None, "the checkpointer is frozen");
    assert_ne!(server.observe().await.unwrap().sync, wanted);
    cluster.freeze_checkpointer(1, false).await;
    server.set_sync_standbys(&wanted).await.unwrap();
    assert_eq!(server.observe().await.unwrap().sync, wanted);
    assert_eq!(cluster.write(1, 1, SHORT_TIME).await, WriteResult::Unknown);
    server.set_sync_standbys(&sync(1, 0, &[])).await.unwrap();
    cluster.commit(1, 2).await;
}

/// Even if the checkpointer has been busy since before the change.
pub(crate) async fn a_promoted_primary_waits_for_its_standbys_from_the_first_commit(
    cluster: impl TestCluster,
) {
    cluster.bootstrap(1, sync(1, 1, &[2])).await;
    cluster.add_standby(2, 1, 1).await;
    promote_with_frozen_checkpointer(&cluster, &sync(2, 1, &[1])).await;
    assert_eq!(cluster.server(2).observe().await.unwrap().sync, sync(2, 1, &[1]));
    assert_eq!(cluster.write(2, 1, SHORT_TIME).await, WriteResult::Unknown);
    cluster.freeze_checkpointer(2, false).await;
}

/// If replication was asynchronous before, too, a busy checkpointer delays no commit.
pub(crate) async fn a_promoted_asynchronous_primary_acknowledges_at_once(
    cluster: impl TestCluster,
) {
    cluster.bootstrap(1, sync(1, 0, &[])).await;
    cluster.add_standby(2, 1, 1).await;
    promote_with_frozen_checkpointer(&cluster, &sync(2, 0, &[])).await;
    assert_eq!(cluster.server(2).observe().await.unwrap().sync, sync(2, 0, &[]));
    cluster.commit(2, 1).await;
    cluster.freeze_checkpointer(2, false).await;
}

/// Here, replication was asynchronous before the promotion.
pub(crate) async fn a_promoted_primary_reports_synchronous_standbys_only_after_they_have_settled(
    cluster: impl TestCluster,
) {
    cluster.bootstrap(1, sync(1, 0, &[])).await;
    cluster.add_standby(2, 1, 1).await;
    let (server, wanted) = (cluster.server(2), sync(2, 1, &[1]));
    promote_with_frozen_checkpointer(&cluster, &wanted).await;
    if server.observe().await.unwrap().sync == wanted {
        assert_eq!(cluster.write(2, 1, SHORT_TIME).await, WriteResult::Unknown);
    }
    cluster.freeze_checkpointer(2, false).await;
    server.set_sync_standbys(&wanted).await.unwrap();
    assert_eq!(server.observe().await.unwrap().sync, wanted);
    assert_eq!(cluster.write(2, 2, SHORT_TIME).await, WriteResult::Unknown);
}

async fn promote_with_frozen_checkpointer(cluster: &impl TestCluster, sync: &SyncStandbys) {
    let server = cluster.server(2);
    server.detach().await.unwrap();
    cluster.freeze_checkpointer(2, cluster.promotes_without_checkpointer()).await;
    server.set_sync_standbys(sync).await.unwrap();
    server.promote(sync.epoch).await.unwrap();
    server.accept_clients().await.unwrap();
}

pub(crate) async fn a_standby_that_was_removed_from_the_set_does_not_count(
    cluster: impl TestCluster,
) {
    cluster.bootstrap(1, sync(1, 0, &[])).await;
    cluster.add_standby(2, 1, 1).await;
    cluster.add_standby(3, 1, 1).await;
    let server = cluster.server(1);
    server.set_sync_standbys(&sync(1, 2, &[2, 3])).await.unwrap();
    cluster.commit(1, 0).await;
    for (row, standbys) in [(1, &[2, 3][..]), (2, &[2]), (3, &[2, 3]), (4, &[3])] {
        server.set_sync_standbys(&sync(1, 1, standbys)).await.unwrap();
        assert_eq!(server.observe().await.unwrap().sync, sync(1, 1, standbys));
        cluster.commit(1, row).await;
    }
    cluster.server(3).stop(StopMode::Immediate).await.unwrap();
    assert_eq!(cluster.write(1, 5, SHORT_TIME).await, WriteResult::Unknown);
    server.set_sync_standbys(&sync(1, 2, &[2, 3])).await.unwrap();
    assert_eq!(cluster.write(1, 6, SHORT_TIME).await, WriteResult::Unknown);
    server.set_sync_standbys(&sync(1, 1, &[2])).await.unwrap();
    cluster.commit(1, 7).await;
}

/// The node must not trust what it stored about the setting.
pub(crate) async fn synchronous_standbys_that_a_user_removed_are_restored(
    cluster: impl TestCluster,
) {
    let wanted = sync(1, 1, &[2]);
    cluster.bootstrap(1, wanted.clone()).await;
    let server = cluster.server(1);
    assert_eq!(cluster.write(1, 1, SHORT_TIME).await, WriteResult::Unknown);
    cluster.clear_sync_standbys(1).await;
    cluster.wait_until(1, "reports the change", |seen| seen.sync != wanted).await;
    server.set_sync_standbys(&wanted).await.unwrap();
    assert_eq!(server.observe().await.unwrap().sync, wanted);
    assert_eq!(cluster.write(1, 2, SHORT_TIME).await, WriteResult::Unknown);
}
