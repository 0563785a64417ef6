//! Tests backups to a real S3 server (SeaweedFS).

use std::process::Command;
use std::time::{Duration, Instant};

use harness::{
    Cluster, Condition, LIMIT, Ledger, assert_contains, eventually, exits_with, tools, within,
};

use super::{
    CONTENT, INSERT, RestorePoint, Storage, archive_current_segment, await_repository, builder,
    enable_backups, lose_all_hosts_and_restore, query_spare_host, replace_member,
    restore_on_spare_host, stanza_in,
};

const FAILOVER_LIMIT: Duration = Duration::from_secs(5);

/// Kills the primary while clients write, and starts it again after the failover.
fn fail_over(cluster: &mut Cluster, ledger: &Ledger) {
    let former = cluster.primary();
    let began = Instant::now();
    cluster.kill(former);
    ledger.await_progress();
    assert!(began.elapsed() < FAILOVER_LIMIT, "the failover took {:?}", began.elapsed());
    cluster.start(&[former]);
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    cluster.wait_for(Condition::Healthy);
}

/// Replaces the host of n3 with an empty one, and makes that the primary.
fn replace_a_member(cluster: &mut Cluster) {
    replace_member(cluster, 3);
    let status = cluster.current_status().expect("a status");
    let name = &status.members.last().expect("there are members").member;
    cluster.admin(&format!("switchover --to {name} --yes"));
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.primary(), 4);
}

fn assert_secrets_are_hidden_from_viewers(cluster: &Cluster) {
    for page in ["config", "status", "audit", "requests", "metrics"] {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--noproxy",
            "*",
            &format!("http://{}/{page}", cluster.hosts[1].api),
        ]);
        assert!(!exits_with(0, &mut curl).contains("SECRET"), "/{page} shows the key");
    }
}

#[test]
#[ignore = "slow"]
fn backups_survive_five_failovers_and_a_replaced_member_and_restore_to_three_times() {
    let Some(seaweedfs) = tools::conda("seaweedfs") else { return };
    let Some(mut cluster) = builder().and_then(|builder| builder.start()) else { return };
    let mut storage = Storage::on_s3(&cluster, &seaweedfs);
    enable_backups(&cluster, &storage);
    let wrong_key = cluster.try_admin("config set backup.s3_key_secret=wrong").unwrap_err();
    assert_contains(&wrong_key, "could not write");
    assert_contains(&wrong_key, "403");
    assert_secrets_are_hidden_from_viewers(&cluster);

    let ledger = Ledger::start(&cluster);
    let mut points = vec![RestorePoint::mark(&cluster)];
    fail_over(&mut cluster, &ledger);
    fail_over(&mut cluster, &ledger);
    points.push(RestorePoint::mark(&cluster));

    let _backup = cluster.background("backup", &mut cluster.admin_command("backup now --full"));
    within(LIMIT, "a backup is running", || {
        cluster.admin("status").contains("taking or verifying a backup")
    });
    storage.set_stalled(&mut cluster, true);
    fail_over(&mut cluster, &ledger);
    storage.set_stalled(&mut cluster, false);

    replace_a_member(&mut cluster);
    let stanza = stanza_in(&cluster.admin("backup now"));
    fail_over(&mut cluster, &ledger);
    fail_over(&mut cluster, &ledger);
    let written = ledger.finish();
    points.push(RestorePoint::mark(&cluster));
    cluster.admin("access revoke anonymous");
    await_repository(&cluster, &storage);

    for point in &points {
        let options = ["--from", &storage.file, "--stanza", &stanza, "--target-time", &point.time];
        lose_all_hosts_and_restore(&mut cluster, &options);
        assert_eq!(cluster.sql(CONTENT), point.content, "at {}", point.time);
        assert!(!cluster.admin("access list").lines().any(|line| line.starts_with("anonymous")));
    }
    written.assert_stored(&cluster);
    assert_ne!(stanza_in(&cluster.admin("backup now")), stanza);
}

#[test]
#[ignore = "slow"]
fn a_restore_over_broken_connections_is_exact() {
    let Some(seaweedfs) = tools::conda("seaweedfs") else { return };
    let builder = builder().map(|it| it.set("postgres.initdb_options=['--wal-segsize=1']"));
    let Some(mut cluster) = builder.and_then(|builder| builder.start()) else { return };
    let mut storage = Storage::on_s3(&cluster, &seaweedfs);
    for (name, value) in [("bundle", "y"), ("archive_async", "y"), ("process_max", "3")] {
        storage.set(&cluster, name, value);
    }
    enable_backups(&cluster, &storage);
    storage.set_unreliable(true);
    for _ in 0..20 {
        cluster.sql(INSERT);
        archive_current_segment(&cluster);
    }
    let content = cluster.sql(CONTENT);

    eventually(4 * LIMIT, "an attempt succeeds", || restore_on_spare_host(&cluster, &storage, &[]));

    assert_eq!(query_spare_host(&mut cluster, CONTENT), content);
}
