//! Problems that `upgrade --check` must detect without disturbing clients.

use std::fs;
use std::path::Path;

use harness::{Cluster, Condition, Ledger, assert_contains};

use super::UpgradeCluster;

const CHECK: &[&str] = &["--check"];

/// Runs the checks while clients write. They must cause neither an error nor a failover.
fn undisturbed(checks: impl FnOnce(&mut UpgradeCluster)) {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let epoch = cluster.wait_for(Condition::Healthy).epoch;
    let ledger = Ledger::start_with_transactions(&cluster);
    checks(&mut cluster);
    ledger.finish().assert_no_errors();
    assert_eq!(cluster.current_status().expect("a status").epoch, epoch);
    cluster.verify_not_upgraded();
}

/// Creates a blocker with SQL, expects it to be named, and removes it.
#[track_caller]
fn assert_refused_with(cluster: &UpgradeCluster, create: &str, reason: &str, remove: &str) {
    cluster.dba_sql(cluster.primary(), create);
    cluster.assert_refused(CHECK, reason);
    cluster.dba_sql(cluster.primary(), remove);
}

#[test]
#[ignore = "slow"]
fn the_check_names_what_is_missing_on_a_host() {
    undisturbed(|cluster| {
        let too_old = cluster.try_admin("upgrade --yes --check --to 17").unwrap_err();
        assert_contains(&too_old, "must be PostgreSQL 18 or newer");

        fs::rename(cluster.path(3, "new"), cluster.path(3, "hidden")).unwrap();
        let not_installed = format!("n3: PostgreSQL {} is not installed", cluster.new.major());
        cluster.assert_refused(CHECK, &not_installed);
        fs::rename(cluster.path(3, "hidden"), cluster.path(3, "new")).unwrap();

        cluster.hide_file(3, &Path::new(&cluster.new.config("--pkglibdir")).join("pg_trgm.so"));
        let reason = "n3: pg_upgrade failed: could not load library";
        assert_refused_with(cluster, "create extension pg_trgm", reason, "drop extension pg_trgm");

        let share = cluster.new.config("--sharedir");
        cluster.hide_file(3, &Path::new(&share).join("tsearch_data/unaccent.rules"));
        let reason = "unaccent.rules; install it first";
        assert_refused_with(
            cluster,
            "create extension unaccent",
            reason,
            "drop extension unaccent",
        );

        let sparse = cluster.path(3, "data/base/large");
        fs::File::create(&sparse).unwrap().set_len(4 << 40).unwrap();
        cluster.assert_refused(&["--check", "--keep", "n3"], "MB is free; enlarge the disk");
        fs::remove_file(sparse).unwrap();

        cluster.upgrade(CHECK);
    });
}

#[test]
#[ignore = "slow"]
fn the_check_names_objects_that_cannot_be_upgraded() {
    undisturbed(|cluster| {
        for (create, reason, remove) in [
            ("create table odd (it regproc)", "public.odd.it", "drop table odd"),
            ("create database \"a\nb\"", "contains a line break", "drop database \"a\nb\""),
            (
                "create collation far from \"C\"; create table odd (it text collate far); \
                 update pg_collation set collcollate = 'xx_XX' where collname = 'far'",
                "needs the locale \"xx_XX\"",
                "drop table odd; drop collation far",
            ),
            (
                "select pg_replication_origin_create('own')",
                "origin \"own\" would be lost",
                "select pg_replication_origin_drop('own')",
            ),
            (
                "select pg_create_physical_replication_slot('own')",
                "slot \"own\" would be lost",
                "select pg_drop_replication_slot('own')",
            ),
        ] {
            assert_refused_with(cluster, create, reason, remove);
        }
        cluster.upgrade(CHECK);
    });
}

/// PostgreSQL 17 removed both the library `old_snapshot` and `trace_recovery_messages`.
#[test]
#[ignore = "slow"]
fn the_check_names_settings_that_the_new_version_has_removed() {
    let Some(old) = harness::Postgres::version("14") else { return };
    let Some(mut cluster) = UpgradeCluster::start_from(old, Cluster::builder()) else { return };
    assert_refused_with(
        &cluster,
        "create role preloader; alter role preloader set session_preload_libraries = old_snapshot",
        "rejects the \"session_preload_libraries\" setting of a role",
        "drop role preloader",
    );

    cluster.admin("config set parameters.trace_recovery_messages=log");
    cluster
        .assert_refused(CHECK, "unrecognized configuration parameter \"trace_recovery_messages\"");
    cluster.admin("config set parameters.trace_recovery_messages=");

    let file = cluster.path(2, "data/postgresql.conf");
    let original = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("{original}trace_recovery_messages = log\n")).unwrap();
    cluster
        .assert_refused(CHECK, &format!("n2: PostgreSQL {} rejects {file}", cluster.new.major()));
    fs::write(&file, original).unwrap();

    cluster.upgrade(CHECK);

    // Only restoring the schema shows that a function has been removed.
    cluster.sql("create view outdated as select pg_is_in_backup()");
    cluster.assert_refused(&[], "VIEW outdated");
    cluster.verify_not_upgraded();
}

#[test]
#[ignore = "slow"]
fn the_check_names_a_member_that_is_down_and_excludes_a_second_upgrade() {
    undisturbed(|cluster| {
        let standby = *cluster.standbys().last().unwrap();
        cluster.kill(standby);
        let check = cluster.background("check", &mut cluster.upgrade_command(CHECK));
        cluster.wait_for(Condition::Switching);
        cluster.assert_refused(&[], "an upgrade is in progress");
        assert_contains(&check.wait().unwrap_err(), &format!("n{standby} is down"));
        Cluster::start(cluster, &[standby]);
    });
}
