//! The commit fence: a primary serves clients only while it holds a lease for its epoch.

use std::cell::Cell;
use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{StartMode, StopMode};

use super::cluster::{
    LOGIN_WAIT, SHORT_TIME, TestCluster, WAIT_TIMEOUT, WRITE_TIMEOUT, WriteResult, as_primary, sync,
};

const LONG: Duration = Duration::from_hours(1);
/// Long enough for some writes, and short enough to wait for its end.
const SHORT: Duration = Duration::from_secs(2);

pub(crate) async fn a_primary_commits_only_during_its_lease(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Refused);
    cluster.extend_lease(1, Epoch(1), SHORT).await;
    cluster.commit(1, 2).await;
    cluster.sleep(SHORT).await;
    assert_eq!(cluster.write(1, 3, WRITE_TIMEOUT).await, WriteResult::Refused);
    cluster.extend_lease(1, Epoch(1), LONG).await;
    assert_eq!(cluster.rows(1).await, [2]);
}

pub(crate) async fn a_login_waits_for_a_late_renewal(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.extend_lease(1, Epoch(1), SHORT).await;
    cluster.commit(1, 1).await;
    cluster.sleep(SHORT).await;
    let late_renewal = async {
        cluster.sleep(LOGIN_WAIT / 4).await;
        cluster.extend_lease(1, Epoch(1), LONG).await;
    };
    futures_util::join!(cluster.commit(1, 2), late_renewal);
}

pub(crate) async fn a_lease_of_another_epoch_does_not_count(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.extend_lease(1, Epoch(1), LONG).await;
    cluster.commit(1, 1).await;
    cluster.add_standby(2, 1, 1).await;
    cluster.extend_lease(2, Epoch(1), LONG).await;
    cluster.promote(2, 2).await;
    assert_ne!(cluster.write(2, 2, SHORT_TIME).await, WriteResult::Acknowledged);
    cluster.extend_lease(2, Epoch(2), LONG).await;
    cluster.commit(2, 3).await;
}

pub(crate) async fn a_restarted_primary_has_no_lease(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.extend_lease(1, Epoch(1), LONG).await;
    cluster.commit(1, 1).await;
    let server = cluster.server(1);
    server.stop(StopMode::Immediate).await.unwrap();
    cluster.start_primary(1, &as_primary(1)).await;
    assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Refused);
}

/// The next node process goes on with the lease file of the running server.
pub(crate) async fn a_restarted_node_extends_the_lease(mut cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.extend_lease(1, Epoch(1), SHORT).await;
    cluster.restart_node(1);
    cluster.commit(1, 1).await;
    cluster.extend_lease(1, Epoch(1), LONG).await;
    cluster.sleep(SHORT).await;
    cluster.commit(1, 2).await;
}

/// Both servers have the commit, but the client must not get a success until there is a lease.
pub(crate) async fn a_commit_that_outlasts_the_lease_waits_for_its_renewal(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.extend_lease(1, Epoch(1), LONG).await;
    cluster.commit(1, 1).await;
    cluster.add_standby(2, 1, 1).await;
    let server = cluster.server(1);
    server.stop(StopMode::Fast).await.unwrap();
    cluster.start_primary(1, &StartMode::Primary { epoch: Epoch(1), sync: sync(1, 1, &[2]) }).await;
    cluster.server(2).detach().await.unwrap();
    cluster.extend_lease(1, Epoch(1), SHORT).await;
    let is_renewed = Cell::new(false);
    let late_standby = async {
        cluster.sleep(SHORT).await;
        cluster.follow(2, 1, 1).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
        cluster.sleep(SHORT_TIME).await;
        is_renewed.set(true);
        cluster.extend_lease(1, Epoch(1), LONG).await;
    };
    let writer = async {
        assert_eq!(cluster.write(1, 2, WAIT_TIMEOUT).await, WriteResult::Acknowledged);
        assert!(is_renewed.get(), "the commit was acknowledged without a lease");
    };
    futures_util::join!(writer, late_standby);
}
