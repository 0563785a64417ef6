//! Tests backups to a real S3 server (SeaweedFS).

use std::process::Command;
use std::time::{Duration, Instant};

use harness::{Cluster, Condition, LIMIT, Ledger, assert_contains, exits_with, tools, within};

use super::{
    CONTENT, INSERT, RestorePoint, Storage, archive_current_segment, await_status, await_window,
    backup_state, builder, enable_backups, lose_all_hosts_and_restore, replace_member,
    restore_on_spare_host, stanza_in, start_survey,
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

fn cluster_on_s3(settings: &[(&'static str, &str)]) -> Option<(Cluster, Storage)> {
    let seaweedfs = tools::conda("seaweedfs")?;
    let cluster = builder()?.set("postgres.initdb_options=['--wal-segsize=1']").start()?;
    let mut storage = Storage::on_s3(&cluster, &seaweedfs);
    settings.iter().for_each(|(name, value)| storage.set(&cluster, name, value));
    enable_backups(&cluster, &storage);
    Some((cluster, storage))
}

fn archive_segments(cluster: &Cluster, count: usize) {
    for _ in 0..count {
        cluster.sql(INSERT);
        archive_current_segment(cluster);
    }
}

#[test]
#[ignore = "release check"]
fn routine_checks_send_at_most_ten_requests_a_minute() {
    /// Two weeks of WAL, at one segment of 16 MB per minute.
    const WAL_DIRECTORIES: f64 = 79.0;
    const SURVEY_MINUTES: f64 = 240.0;
    const ACCESS_CHECK_MINUTES: f64 = 60.0;
    // Encryption adds a request to each download.
    let Some((cluster, storage)) = cluster_on_s3(&[("cipher_pass", "passphrase")]) else { return };
    let requests_during = |work: &dyn Fn()| {
        let before = storage.requests();
        work();
        (storage.requests() - before) as f64
    };
    let await_check = || {
        let verified_at = || backup_state(&cluster).recovery_window.map(|it| it.verified_at);
        let before = verified_at();
        within(2 * LIMIT, "the next check", || verified_at() != before);
    };
    cluster.admin("config set parameters.archive_timeout=1h");
    (1..15).for_each(|_| drop(cluster.admin("backup now")));

    // Each member reacts to this change, so the standbys' checks are included.
    let survey = requests_during(&|| {
        start_survey(&cluster);
        await_check();
    });
    archive_segments(&cluster, 1);
    let routine = requests_during(&await_check);

    // Each standby checks the repository more often than the primary lists it.
    let standbys = 2.0 * 12.0 / ACCESS_CHECK_MINUTES;
    let per_minute = routine + (survey + WAL_DIRECTORIES) / SURVEY_MINUTES + standbys;
    println!("requests: {routine} per check, {survey} per survey, {per_minute:.1} per minute");
    assert!(routine > 0.0 && per_minute <= 10.0);
}

#[test]
#[ignore = "release check"]
fn broken_connections_cause_no_false_alarm_and_stop_no_restore() {
    let settings = [("bundle", "y"), ("archive_async", "y"), ("process_max", "3")];
    let Some((mut cluster, storage)) = cluster_on_s3(&settings) else { return };
    storage.set_unreliable(true);
    archive_segments(&cluster, 20);
    let point = RestorePoint::mark(&cluster);
    await_window(&cluster);
    point.assert_restorable(&mut cluster, &storage);

    // The backup may fail, or its verification may.
    drop(cluster.try_admin("backup now --full"));
    storage.set_unreliable(false);
    assert_eq!(await_window(&cluster).gaps, []);
    let log = cluster.log(cluster.primary());
    assert!(!log.contains("damaged"), "{log}");
}

#[test]
#[ignore = "release check"]
fn a_restore_from_a_copied_repository_does_not_read_the_wal_again() {
    let Some((mut cluster, storage)) = cluster_on_s3(&[("bundle", "y")]) else { return };
    archive_segments(&cluster, 20);
    await_window(&cluster);
    cluster.stop(&[1, 2, 3]);
    let requests_for_plan = || {
        let before = storage.requests();
        // The plan is refused, but only after the archive has been examined.
        let options = ["--target-name", "never"];
        assert_contains(&restore_on_spare_host(&cluster, &storage, &options).unwrap_err(), "never");
        storage.requests() - before
    };
    let from_original = requests_for_plan();

    storage.rewrite_all_files(&cluster);

    assert_eq!(requests_for_plan(), from_original);
}

/// Starts a cluster whose only backup is damaged.
fn start_with_truncated_bundle() -> Option<(Cluster, Storage)> {
    let seaweedfs = tools::conda("seaweedfs")?;
    let cluster = builder()?.start()?;
    let mut storage = Storage::on_s3(&cluster, &seaweedfs);
    storage.set(&cluster, "bundle", "y");
    enable_backups(&cluster, &storage);
    storage.damage(&storage.find("/bundle/1")[0]);
    start_survey(&cluster);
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

/// A known issue (see `CHANGELOG.md`), reduced from seed 1798966238000 of the randomized tests.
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
