//! Replication slots in an upgrade. A logical slot survives an upgrade from PostgreSQL 17 or later,
//! and any slot that would be lost blocks the upgrade.

use std::path::Path;

use harness::{Cluster, Condition, LIMIT, Ledger, assert_contains, eventually, within};

use super::{MEMBERS, UpgradeCluster};

#[test]
#[ignore = "slow"]
fn a_slot_that_is_created_after_the_check_stops_the_upgrade() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let primary = cluster.primary();
    let upgrade = cluster.upgrade_until(": upgrade to PostgreSQL");
    let next_directory = cluster.path(primary, "data.upgrade");
    within(LIMIT, "the slots have been checked", || Path::new(&next_directory).exists());
    cluster.psql(primary, "select pg_create_physical_replication_slot('late')");
    assert_contains(&upgrade.wait().unwrap_err(), "slot \"late\" would be lost");
    cluster.verify_not_upgraded();
}

#[test]
#[ignore = "slow"]
fn a_logical_slot_survives_if_it_was_drained_and_the_old_version_allows_it() {
    let builder = Cluster::builder().set("postgres.parameters.wal_level=logical");
    let Some(mut cluster) = UpgradeCluster::start(builder) else { return };
    let create = "select pg_create_logical_replication_slot('reader', 'test_decoding')";
    cluster.dba_sql(cluster.primary(), create);
    assert_copies_of_the_slot_advance(&cluster);
    if cluster.old.major() < 17 {
        return cluster.assert_refused(&[], "slot \"reader\" would be lost");
    }
    let consume_inserts = || {
        let changes = "select count(*) from pg_logical_slot_get_changes('reader', null, null) \
                       where data ~ 'ledger: INSERT'";
        cluster.dba_sql(cluster.primary(), changes)
    };

    let written = Ledger::start(&cluster).finish();
    cluster.assert_refused(&[], "has not consumed the WAL");
    cluster.wait_for(Condition::Healthy);
    written.assert_stored(&cluster);
    assert_eq!(consume_inserts(), written.count().to_string());

    cluster.upgrade(&[]);
    cluster.sql("insert into ledger values (0, 0)");
    assert_eq!(consume_inserts(), "1");
    if cluster.new.major() >= 19 {
        cluster.admin("config set --restart parameters.wal_level=replica");
    }
    assert_copies_of_the_slot_advance(&cluster);
    cluster.verify_upgraded();
    written.assert_stored(&cluster);
    assert_eq!(cluster.base_backups(), 0);
}

fn assert_copies_of_the_slot_advance(cluster: &UpgradeCluster) {
    let advance = "select end_lsn from pg_replication_slot_advance('reader', pg_current_wal_lsn())";
    let position =
        "select confirmed_flush_lsn from pg_replication_slots where slot_name = 'reader'";
    for _ in 0..2 {
        cluster.sql("select txid_current()");
        // The slot is in use for a moment whenever a standby copies it.
        let url = cluster.superuser_url(cluster.primary(), "app");
        let end = eventually(LIMIT, "the slot advances", || cluster.try_psql_at(&url, advance));
        for host in MEMBERS {
            cluster.await_psql(host, position, &end);
        }
    }
    cluster.wait_for(Condition::Healthy);
}
