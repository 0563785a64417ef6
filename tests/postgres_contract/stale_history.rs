//! Tests standbys that have received a newer timeline's history file, but are missing all or part
//! of that timeline's first WAL segment.

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{Observation, StopMode};

use super::cluster::{DETACHED, TestCluster, sync};

/// n2 is promoted in epoch 2 with two rows, while n3 and n4 have only the first one. n3 receives
/// the history of the new timeline, but no WAL of it. Then n1 and n2 are lost.
async fn lose_primary_after_sending_its_history(cluster: &impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2, 3, 4]).await;
    cluster.commit(1, 1).await;
    for standby in [3, 4] {
        cluster.wait_for_rows(standby, &[1]).await;
        cluster.server(standby).detach().await.unwrap();
    }
    cluster.commit(1, 2).await;
    cluster.wait_for_rows(2, &[1, 2]).await;
    cluster.promote(2, 2).await;
    cluster.receive_history(3, 2).await;
    for gone in [1, 2] {
        cluster.server(gone).stop(StopMode::Immediate).await.unwrap();
    }
}

/// The standby is restarted before its promotion, which also resets its synchronous standbys.
async fn promote_n3(cluster: &impl TestCluster) {
    let standby = cluster.server(3);
    let promote = || async {
        standby.set_sync_standbys(&sync(3, 0, &[])).await?;
        standby.promote(Epoch(3)).await.map(drop)
    };
    cluster.retry(promote).await;
    standby.accept_clients().await.unwrap();
}

async fn write_third_row(cluster: &impl TestCluster, primary: u64, standby: u64) {
    cluster.follow(standby, primary, 3).await;
    cluster.commit(primary, 3).await;
    cluster.wait_for_rows(standby, &[1, 3]).await;
    let history = cluster.server(primary).observe().await.unwrap().history;
    assert!(history.is_sorted_by_key(|origin| origin.start_lsn), "{history:?}");
    let same = |seen: &Observation| seen.history == history;
    cluster.wait_until(standby, "has the timeline history of its primary", same).await;
}

/// PostgreSQL uses the newest history that it has, and does not fetch one again that has the same
/// number. Without help, the standby would stop where the new primary's timeline begins, and wait
/// there forever.
pub(crate) async fn a_standby_with_the_history_of_a_lost_timeline_follows_the_next_primary(
    cluster: impl TestCluster,
) {
    lose_primary_after_sending_its_history(&cluster).await;
    cluster.promote(4, 3).await;
    write_third_row(&cluster, 4, 3).await;
}

/// PostgreSQL names the newest timeline that it knows as the parent of a new one. In the history,
/// the parent would then end after the new timeline begins. A standby that streams from there would
/// receive WAL that nobody wrote, and confirm it.
pub(crate) async fn a_promotion_does_not_continue_a_timeline_that_the_standby_never_reached(
    cluster: impl TestCluster,
) {
    lose_primary_after_sending_its_history(&cluster).await;
    cluster.server(3).detach().await.unwrap();
    promote_n3(&cluster).await;
    write_third_row(&cluster, 3, 4).await;
}

/// PostgreSQL does not start if its newest history leaves the standby's timeline before the end of
/// its WAL. And this standby may have the most WAL.
pub(crate) async fn a_start_removes_history_without_wal(cluster: impl TestCluster) {
    cluster.bootstrap_three().await;
    cluster.promote(2, 2).await;
    cluster.commit(1, 2).await;
    cluster.wait_for_rows(3, &[1, 2]).await;
    let standby = cluster.server(3);
    standby.detach().await.unwrap();
    cluster.receive_history(3, 2).await;
    standby.stop(StopMode::Fast).await.unwrap();
    standby.start(&DETACHED).await.unwrap();
    let seen = cluster.wait_for_flush_lsn(3).await;
    assert_eq!(seen.history.len(), 1, "{seen:?}");
    let origin = standby.promote(Epoch(3)).await.unwrap();
    assert_eq!(origin.start_lsn, seen.flush_lsn.unwrap());
    assert_eq!(cluster.rows(3).await, [1, 2]);
}

/// n1 was shut down, so n2 and n3 have all of its WAL, with one row. n2 is promoted in epoch 2 and
/// lost while it sends the first file of its timeline, which begins with a copy of that WAL.
async fn lose_primary_during_its_first_file(cluster: &impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2, 3]).await;
    cluster.commit(1, 1).await;
    cluster.server(1).stop(StopMode::Fast).await.unwrap();
    for standby in [2, 3] {
        cluster.wait_for_rows(standby, &[1]).await;
    }
    cluster.promote(2, 2).await;
    cluster.server(3).detach().await.unwrap();
    cluster.receive_incomplete_first_file(3, 2).await;
    cluster.server(2).stop(StopMode::Immediate).await.unwrap();
}

/// PostgreSQL reads the newest timeline's file and takes the end of the incomplete copy for the end
/// of its WAL. The standby would report less than it has confirmed, or never become consistent.
pub(crate) async fn an_incomplete_first_wal_file_hides_no_wal_from_a_start(
    cluster: impl TestCluster,
) {
    lose_primary_during_its_first_file(&cluster).await;
    let standby = cluster.server(3);
    let end = cluster.wait_for_flush_lsn(3).await.flush_lsn;
    standby.stop(StopMode::Immediate).await.unwrap();
    standby.start(&DETACHED).await.unwrap();
    let seen = cluster.wait_for_flush_lsn(3).await;
    assert_eq!((seen.flush_lsn, seen.history.len()), (end, 1), "{seen:?}");
    assert_eq!(cluster.rows(3).await, [1]);
}

/// A promotion begins by reading the last record again, and PostgreSQL ends if that fails.
pub(crate) async fn an_incomplete_first_wal_file_hides_no_wal_from_a_promotion(
    cluster: impl TestCluster,
) {
    lose_primary_during_its_first_file(&cluster).await;
    promote_n3(&cluster).await;
    cluster.commit(3, 2).await;
    assert_eq!(cluster.rows(3).await, [1, 2]);
}
