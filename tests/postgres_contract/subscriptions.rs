//! Tests the cluster as a logical replication subscriber, which the simulated server does not
//! model.

use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::{StopMode, SyncStandbys};
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use super::cluster::{TestCluster, as_primary, sync};
use super::real::run;

async fn wait_for_result(client: &Client, query: &str) {
    let found = async {
        while client.query(query, &[]).await.unwrap().is_empty() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(30), found).await.expect(query);
}

/// The publisher never sends again what the subscriber has confirmed.
#[test]
fn a_subscription_confirms_no_row_that_the_standbys_lack() {
    run(3, false, async |cluster| {
        let publisher = async {
            let server = cluster.server(3);
            cluster.bootstrap(3, SyncStandbys::default()).await;
            cluster.change_parameters(3, &[("wal_level", "logical")]).await;
            server.stop(StopMode::Fast).await.unwrap();
            cluster.start_primary(3, &as_primary(1)).await;
            cluster.client(3).await.unwrap()
        };
        let (publisher, ()) = tokio::join!(publisher, cluster.bootstrap_pair());
        let (server, wanted) = (cluster.server(1), sync(1, 1, &[2]));
        cluster.retry(|| async { server.set_sync_standbys(&wanted).await }).await;
        publisher.batch_execute("create table rows (number bigint primary key)").await.unwrap();
        publisher.batch_execute("create publication p for all tables").await.unwrap();
        let (directory, port) = (cluster.instance(3).socket_directory(), cluster.instance(3).port);
        let subscribe = format!(
            "create subscription s connection 'host={} port={port} user=postgres dbname=postgres' \
             publication p with (copy_data = false)",
            directory.display()
        );
        let subscriber = cluster.client(1).await.unwrap();
        subscriber.batch_execute(&subscribe).await.unwrap();
        publisher.batch_execute("insert into rows values (2)").await.unwrap();
        cluster.wait_for_rows(2, &[1, 2]).await;

        server.maintain(&[NodeId(2)].into(), &[].into()).await.unwrap();
        cluster.server(2).stop(StopMode::Immediate).await.unwrap();
        publisher.batch_execute("insert into rows values (3)").await.unwrap();
        let waits = "select from pg_stat_activity \
             where backend_type like 'logical replication%worker' and wait_event = 'SyncRep'";
        wait_for_result(&subscriber, waits).await;
        assert_eq!(cluster.rows(1).await, [1, 2]);
    });
}
