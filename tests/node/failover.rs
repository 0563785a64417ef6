//! Basic host, network and disk faults. These tests also serve as examples for the harness; `chaos`
//! explores such faults in depth.

use harness::{Cluster, Condition, Ledger};
use pg_replica_protocol::health::HealthCode;

#[test]
fn a_disconnected_primary_is_replaced_and_rejoins_without_losing_a_row() {
    let Some(mut cluster) = Cluster::builder().in_namespaces().with_app().start() else { return };
    let ledger = Ledger::start(&cluster);
    cluster.wait_for(Condition::Healthy);

    let former = cluster.primary();
    cluster.disconnect(former);
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    ledger.await_progress();
    cluster.reconnect(former);
    cluster.wait_for(Condition::Healthy);

    ledger.finish().assert_stored(&cluster);
}

#[test]
fn a_standby_with_a_full_disk_stops_no_client_and_catches_up_afterward() {
    let Some(mut cluster) = Cluster::builder().with_small_disks().with_app().start() else {
        return;
    };
    let ledger = Ledger::start(&cluster);
    cluster.wait_for(Condition::Healthy);

    let standby = cluster.standbys()[0];
    cluster.disks(standby).data.set_full(true).unwrap();
    cluster.sql("create table large as select generate_series(1, 200000) as number");
    harness::within(harness::LIMIT, "the standby runs out of disk space", || {
        let log = std::fs::read_to_string(cluster.path(standby, "state/home/postgres.log"));
        log.is_ok_and(|log| log.contains("No space left on device"))
    });
    cluster.wait_for(Condition::Failing(HealthCode::DiskFull));
    ledger.await_progress();
    cluster.disks(standby).data.set_full(false).unwrap();
    cluster.wait_for(Condition::Healthy);
    // The member that receives the request caches the others' reports for a moment.
    harness::within(harness::LIMIT, "no member reports the full disk", || {
        let mut views = (1..=3).filter_map(|host| cluster.status(host));
        views.all(|status| status.health.failing(HealthCode::DiskFull).is_none())
    });
    cluster.admin(&format!("switchover --to n{standby} --yes"));

    let written = ledger.finish();
    written.assert_no_errors();
    written.assert_stored(&cluster);
    assert_eq!(cluster.sql("select count(*) from large"), "200000");
}
