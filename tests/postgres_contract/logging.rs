//! Tests that the node can still read the server messages it needs when the DBA redirects the log.

use pg_replica_node::env::Postgres;
use pg_replica_protocol::postgres::{StartMode, StopMode};

use super::cluster::TestCluster;
use super::real::run;

#[test]
fn a_refusal_to_stream_is_noticed_although_the_log_goes_to_syslog() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        cluster.alter_system(2, "log_destination = syslog").await;
        cluster.server(2).stop(StopMode::Fast).await.unwrap();
        cluster.alter_system(1, "wal_keep_size = 0").await;
        let release_wal = "select pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) \
                           from pg_replication_slots where not active";
        for _ in 0..4 {
            for statement in ["select pg_switch_wal()", release_wal, "checkpoint"] {
                cluster.sql(1, statement).await;
            }
        }

        let mode = StartMode::Standby { upstream: Some(cluster.upstream(1, 1)) };
        let standby = cluster.server(2);
        cluster.retry(|| standby.start(&mode)).await;

        cluster.wait_until(2, "a refusal", |seen| seen.stream_refusal.is_some()).await;
        let log = std::fs::read_to_string(cluster.instance(2).server_log()).unwrap();
        assert!(!log.contains("has already been removed"), "{log}");
    });
}
