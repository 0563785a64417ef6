//! The commit fence: a primary acknowledges commits only while it has a lease of its epoch.

use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{StartMode, StopMode, SyncStandbys};

use super::cluster::{
    TestCluster, WRITE_TIMEOUT, WriteResult, add_standby, bootstrap, promote, sync, wait_for_rows,
};

const LONG: Duration = Duration::from_hours(1);
/// Long enough for some writes, and short enough to wait for its end.
const SHORT: Duration = Duration::from_secs(2);

async fn write(cluster: &impl TestCluster, node: u64, row: u64) -> WriteResult {
    cluster.write(node, row, WRITE_TIMEOUT).await
}

pub(crate) async fn a_primary_commits_only_during_its_lease<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    assert_eq!(write(&cluster, 1, 1).await, WriteResult::Refused);
    cluster.extend_lease(1, Epoch(1), SHORT).await;
    assert_eq!(write(&cluster, 1, 2).await, WriteResult::Acknowledged);
    cluster.sleep(SHORT).await;
    assert_eq!(write(&cluster, 1, 3).await, WriteResult::Refused);
    assert_eq!(cluster.rows(1).await, [2]);
}

pub(crate) async fn a_lease_of_another_epoch_does_not_count<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    cluster.extend_lease(1, Epoch(1), LONG).await;
    assert_eq!(write(&cluster, 1, 1).await, WriteResult::Acknowledged);
    add_standby(&cluster, 2, 1, 1).await;
    cluster.extend_lease(2, Epoch(1), LONG).await;
    promote(&cluster, 2, 2).await;
    assert_eq!(write(&cluster, 2, 2).await, WriteResult::Refused);
    cluster.extend_lease(2, Epoch(2), LONG).await;
    assert_eq!(write(&cluster, 2, 3).await, WriteResult::Acknowledged);
}

pub(crate) async fn a_restarted_primary_has_no_lease<C: TestCluster>(cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    cluster.extend_lease(1, Epoch(1), LONG).await;
    assert_eq!(write(&cluster, 1, 1).await, WriteResult::Acknowledged);
    let server = cluster.server(1);
    server.stop(StopMode::Immediate).await.unwrap();
    let mode = StartMode::Primary { epoch: Epoch(1), sync: SyncStandbys::default() };
    server.start(&mode).await.unwrap();
    server.accept_clients().await.unwrap();
    assert_eq!(write(&cluster, 1, 2).await, WriteResult::Refused);
}

/// The next node process goes on with the lease file of the running server.
pub(crate) async fn a_restarted_node_extends_the_lease<C: TestCluster>(mut cluster: C) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    cluster.extend_lease(1, Epoch(1), SHORT).await;
    cluster.restart_node(1);
    assert_eq!(write(&cluster, 1, 1).await, WriteResult::Acknowledged);
    cluster.extend_lease(1, Epoch(1), LONG).await;
    cluster.sleep(SHORT).await;
    assert_eq!(write(&cluster, 1, 2).await, WriteResult::Acknowledged);
}

/// Both servers have the commit, but the client must not get a success.
pub(crate) async fn a_commit_that_waits_past_the_lease_is_not_acknowledged<C: TestCluster>(
    cluster: C,
) {
    bootstrap(&cluster, 1, SyncStandbys::default()).await;
    cluster.extend_lease(1, Epoch(1), LONG).await;
    assert_eq!(write(&cluster, 1, 1).await, WriteResult::Acknowledged);
    add_standby(&cluster, 2, 1, 1).await;
    let server = cluster.server(1);
    server.stop(StopMode::Fast).await.unwrap();
    server.start(&StartMode::Primary { epoch: Epoch(1), sync: sync(1, 1, &[2]) }).await.unwrap();
    server.accept_clients().await.unwrap();
    cluster.server(2).detach().await.unwrap();
    cluster.extend_lease(1, Epoch(1), SHORT).await;
    let late_standby = async {
        cluster.sleep(SHORT).await;
        super::cluster::follow(&cluster, 2, 1, 1).await;
    };
    let (written, ()) = futures_util::join!(write(&cluster, 1, 2), late_standby);
    assert_eq!(written, WriteResult::Unknown);
    wait_for_rows(&cluster, 2, &[1, 2]).await;
}
