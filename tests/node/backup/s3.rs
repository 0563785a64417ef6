//! Tests backups to a real S3 server (SeaweedFS).

use std::process::Command;
use std::time::{Duration, Instant};

use harness::{Cluster, Condition, LIMIT, Ledger, assert_contains, exits_with, tools, within};

use super::{
    CONTENT, INSERT, RestorePoint, Storage, archive_current_segment, await_status, await_window,
    builder, enable_backups, lose_all_hosts_and_restore, replace_member, stanza_in,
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
#[ignore = "release check"]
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
    await_window(&cluster);

    for point in &points {
        let options = ["--from", &storage.file, "--stanza", &stanza, "--target-time", &point.time];
        lose_all_hosts_and_restore(&mut cluster, &options);
        assert_eq!(cluster.sql(CONTENT), point.content, "at {}", point.time);
        assert!(!cluster.admin("access list").lines().any(|line| line.starts_with("anonymous")));
    }
    written.assert_stored(&cluster);
    assert_ne!(stanza_in(&cluster.admin("backup now")), stanza);
}

/// Starts a cluster whose only backup is damaged.
fn start_with_truncated_bundle() -> Option<(Cluster, Storage)> {
    let seaweedfs = tools::conda("seaweedfs")?;
    let cluster = builder()?.start()?;
    let mut storage = Storage::on_s3(&cluster, &seaweedfs);
    storage.set(&cluster, "bundle", "y");
    enable_backups(&cluster, &storage);
    storage.damage(&storage.find("/bundle/1")[0]);
    Some((cluster, storage))
}

#[test]
#[ignore = "release check"]
fn a_backup_with_a_truncated_bundle_is_replaced_promptly() {
    let Some((mut cluster, storage)) = start_with_truncated_bundle() else { return };

    await_window(&cluster);
    assert_contains(&cluster.admin("backup list"), "damaged");
    let point = RestorePoint::mark(&cluster);
    await_window(&cluster);
    point.assert_restorable(&mut cluster, &storage);
}

/// A known issue (see `CHANGELOG.md`), reduced from seed 1798966238000 of the randomised tests.
/// pgBackRest requests each file in the bundle separately, which takes minutes on a busy machine.
#[test]
#[ignore = "release check"]
#[should_panic(expected = "failed requests")]
fn confirming_that_a_bundle_is_truncated_takes_few_requests() {
    // A test that expects a panic cannot skip itself by returning.
    let (cluster, storage) = start_with_truncated_bundle().expect("SeaweedFS is available");
    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    await_status(&cluster, "is damaged");

    let failures = storage.s3_log().matches("invalid range start").count();
    assert!(failures < 100, "confirming the damage took {failures} failed requests");
}
