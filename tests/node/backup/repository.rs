//! The primary archives, backs up, expires and verifies, and `status` reports what has happened.

use std::fs;
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::Duration;

use harness::{Cluster, Condition, LIMIT, assert_contains, eventually, give_to_nodes, within};
use pg_replica_protocol::control::Mode;
use rustix::process::{Pid, Signal, kill_process};

use super::{
    CONTENT, INSERT, RestorePoint, Storage, abandon_timeline, archive_current_segment,
    await_backup, await_status, backup_state, builder, cluster_with_a_backup, cut_off_standby,
    enable_backups, labels, query_restored, replace_member, stanza_in, with_a_backup,
};

const DAY: i64 = 24 * 3_600;

fn set_all_clocks(cluster: &Cluster, seconds_ahead: i64) {
    (1..=3).for_each(|host| cluster.set_clock(host, seconds_ahead));
}

#[track_caller]
fn assert_latest_is_restorable(cluster: &mut Cluster, storage: &Storage, content: &str) {
    assert_eq!(query_restored(cluster, storage, &[], CONTENT).as_deref(), Ok(content));
}

#[test]
#[ignore = "slow"]
fn a_successor_does_not_share_a_backup_with_a_frozen_primary() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.sql("create table big as select md5(n::text) from generate_series(1, 500000) n");
    let former = cluster.primary();
    let _backup = cluster.background("backup", &mut cluster.admin_command("backup now --full"));
    let first = labels(&storage).remove(0);
    let begun = eventually(LIMIT, "a second backup begins", || {
        storage.find("F/pg_data/").into_iter().find(|path| !path.contains(&first)).ok_or("no file")
    });
    cluster.signal(former, Signal::STOP);
    assert_eq!(labels(&storage).len(), 1, "the backup has ended before the host was frozen");

    cluster.wait_for(Condition::PrimaryOtherThan(former));
    cluster.ask(cluster.primary(), "backup now --full").unwrap();
    cluster.signal(former, Signal::CONT);

    let newest = labels(&storage).pop().unwrap();
    assert!(!begun.contains(&newest), "both primaries have written to {newest}");
    let restored = query_restored(&mut cluster, &storage, &["--backup", &newest], CONTENT);
    assert_eq!(restored, Ok(cluster.sql(CONTENT)));
}

#[test]
#[ignore = "slow"]
fn a_primary_that_loses_its_mount_keeps_its_wal_for_the_real_repository() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let primary = cluster.primary();
    cluster.unmount_shared_disk(primary);
    let refused = cluster.try_admin("backup now").unwrap_err();
    assert_contains(&refused, "remount the repository");
    assert_contains(&cluster.admin("status"), "BACKUP_FAILING");
    let point = RestorePoint::mark(&cluster);
    cluster.psql(primary, "select pg_switch_wal()");
    assert_eq!(fs::read_dir(cluster.path(primary, "mount-point")).unwrap().count(), 0);

    cluster.remount_shared_disk(primary);

    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    point.assert_restorable(&mut cluster, &storage);
}

#[test]
#[ignore = "slow"]
fn corrupt_pages_are_reported_and_the_last_clean_backup_does_not_expire() {
    let Some((cluster, storage)) = builder().and_then(|it| with_a_backup(it.with_clocks())) else {
        return;
    };
    let clean = labels(&storage).pop().unwrap();
    let primary = cluster.primary();
    cluster.sql(INSERT);
    cluster.psql(primary, "checkpoint");
    let table = cluster.dba_sql(primary, "select pg_relation_filepath('t')");
    let table =
        fs::File::options().write(true).open(cluster.path(primary, &format!("data/{table}")));
    table.unwrap().write_all_at(b"corrupt", 4_000).unwrap();

    assert_contains(&cluster.try_admin("backup now --full").unwrap_err(), "corrupt pages");
    assert_contains(&cluster.admin("status --json"), "invalid page checksum");
    assert_contains(&cluster.page(primary, "/metrics").unwrap(), "BACKUP_FAILING");

    cluster.admin("config set backup.keep_days=1");
    set_all_clocks(&cluster, 20 * DAY);
    assert_contains(&cluster.try_admin("backup now --full").unwrap_err(), "corrupt pages");
    assert!(labels(&storage).contains(&clean));
}

#[test]
#[ignore = "slow"]
fn a_new_backup_follows_when_a_failover_abandons_the_timeline_of_the_last_one() {
    let Some((mut cluster, storage)) = builder().and_then(|it| with_a_backup(it.mode(Mode::Async)))
    else {
        return;
    };
    let lagging = cut_off_standby(&mut cluster);
    cluster.sql(INSERT);
    cluster.admin("backup now");

    abandon_timeline(&mut cluster, lagging);
    cluster.psql(cluster.primary(), "select pg_switch_wal()");
    within(LIMIT, "a third backup", || labels(&storage).len() == 3);

    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    let content = cluster.sql(CONTENT);
    assert_latest_is_restorable(&mut cluster, &storage, &content);
}

#[test]
#[ignore = "slow"]
fn the_last_commits_are_archived_even_if_the_standbys_stop_first() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let primary = cluster.primary();
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);

    cluster.stop(&cluster.standbys());
    within(LIMIT, "the primary is fenced", || cluster.try_psql(primary, "select 1").is_err());
    cluster.stop(&[primary]);
    assert_latest_is_restorable(&mut cluster, &storage, &content);

    // The incomplete segment must not be in the way when the cluster continues.
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Healthy);
    let point = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);
    point.assert_restorable(&mut cluster, &storage);
}

/// Its subtransactions make the commit record 12 kB long, and the messages fill the segment until
/// only a part of that record fits.
const COMMIT_ACROSS_SEGMENTS: &str = "do $$ begin
    for i in 1..3000 loop
        begin insert into t default values; exception when others then raise; end;
    end loop;
    while (pg_walfile_name_offset(pg_current_wal_insert_lsn())).file_offset < 2^24 - 6000 loop
        perform pg_logical_emit_message(false, 'filler', repeat('x', 2000));
    end loop;
end $$";

#[test]
#[ignore = "slow"]
fn a_commit_that_ends_in_an_unarchived_segment_is_not_overlooked() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.admin("config set parameters.archive_timeout=1h parameters.autovacuum=off");
    archive_current_segment(&cluster);
    let primary = cluster.primary();
    cluster.dba_sql(primary, COMMIT_ACROSS_SEGMENTS);
    let content = cluster.sql(CONTENT);

    cluster.stop(&cluster.standbys());
    within(LIMIT, "the primary is fenced", || cluster.try_psql(primary, "select 1").is_err());
    cluster.stop(&[primary]);
    assert_latest_is_restorable(&mut cluster, &storage, &content);
}

#[test]
#[ignore = "slow"]
fn a_passphrase_in_the_environment_encrypts_the_backups() {
    let Some(mut cluster) = builder().and_then(|builder| builder.build()) else { return };
    for launcher in &mut cluster.launchers {
        launcher.variables.insert("PGBACKREST_REPO1_CIPHER_PASS", Some("passphrase".into()));
    }
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Streaming);
    cluster.create_app();
    let storage = Storage::on_shared_disk(&cluster);
    enable_backups(&cluster, &storage);

    let info = storage.find("/backup.info").remove(0);
    let info = fs::read(cluster.directory.path(&format!("shared{info}"))).unwrap();
    assert!(info.starts_with(b"Salted__"), "the stanza is not encrypted");
    let point = RestorePoint::mark(&cluster);
    assert_eq!(backup_state(&cluster).is_encrypted, Some(true));
    archive_current_segment(&cluster);
    point.assert_restorable(&mut cluster, &storage);
}

#[test]
#[ignore = "slow"]
fn disabling_backups_or_their_encryption_needs_a_confirmation_and_shows_in_status() {
    let Some(cluster) = builder().and_then(|builder| builder.start()) else { return };
    let is_configured = || cluster.metric(cluster.primary(), "pg_replica_backups_configured") > 0.0;
    assert_contains(&cluster.admin("status"), "backups are not configured");
    assert!(!is_configured());
    let mut storage = Storage::on_shared_disk(&cluster);
    storage.set(&cluster, "cipher_pass", "passphrase");
    enable_backups(&cluster, &storage);
    assert!(is_configured());

    let repository = cluster.directory.path("shared");
    let text = format!("mode = 'quorum-sync'\nbackup.repository = '{repository}'\n");
    let apply = format!("config apply {}", cluster.directory.write("settings.toml", &text));
    assert_contains(&cluster.try_admin(&apply).unwrap_err(), "disables backup encryption");
    let disable = "config set backup.repository=";
    assert_contains(&cluster.try_admin(disable).unwrap_err(), "disables backups");
    await_status(&cluster, "backups: encrypted");

    cluster.admin(&format!("{apply} --yes"));
    await_status(&cluster, "not encrypted");
}

#[test]
#[ignore = "slow"]
fn status_reports_the_last_verification_until_the_damaged_backup_is_gone() {
    let Some((cluster, storage)) = cluster_with_a_backup() else { return };
    await_status(&cluster, "pgbackrest verify found no errors");
    let damaged = labels(&storage).pop().unwrap();
    storage.damage(&storage.find(&format!("{damaged}/pg_data/global/pg_control"))[0]);

    assert_contains(&cluster.try_admin("backup now --full").unwrap_err(), "found errors");
    let verification = backup_state(&cluster).verification;
    cluster.admin("switchover --yes");
    within(LIMIT, "the new primary knows it", || {
        backup_state(&cluster).verification == verification
    });
    await_status(&cluster, "VERIFY_FAILED");
    let primary = cluster.primary();
    assert!(cluster.metric(primary, "pg_replica_last_verify_ok") < 1.0);

    let mut expire = cluster.node("pgbackrest", primary, &[]);
    expire.args(["expire", &format!("--set={damaged}")]);
    cluster.run_on(primary, expire).unwrap();
    assert_contains(&cluster.admin("backup now"), "pgbackrest verify found no errors");
}

#[test]
#[ignore = "slow"]
fn backups_start_although_stanza_create_was_interrupted() {
    let Some((cluster, storage)) = cluster_with_a_backup() else { return };
    let info = storage.read(&storage.find("/archive.info")[0]);
    // pgBackRest writes these files one after the other.
    for file in ["archive.info.pgbackrest.tmp", "archive.info"] {
        let repository = cluster.directory.path(&format!("shared/{file}"));
        let current = stanza_in(&cluster.admin("backup list"));
        let number = u32::from_str_radix(current.trim_start_matches("c-"), 16).unwrap();
        // The number advances with each change of the settings.
        let next = format!("c-{:08x}", number.wrapping_add(1));
        fs::create_dir_all(format!("{repository}/archive/{next}")).unwrap();
        fs::write(format!("{repository}/archive/{next}/{file}"), &info).unwrap();
        give_to_nodes(repository.as_ref());

        cluster.admin(&format!("config set backup.repository={repository}"));

        let listed = eventually(LIMIT, "a backup", || cluster.try_admin("backup now"));
        assert_eq!(stanza_in(&listed), next);
    }
}

#[test]
#[ignore = "slow"]
fn backups_continue_while_a_damaged_first_segment_makes_the_verification_fail() {
    let Some((cluster, storage)) = builder().and_then(|it| with_a_backup(it.with_clocks())) else {
        return;
    };
    let first = storage.find("/archive/").into_iter().find(|path| path.ends_with(".gz")).unwrap();
    storage.damage(&first);
    let refused = cluster.try_admin("backup now --full").unwrap_err();

    let before = labels(&storage).len();
    set_all_clocks(&cluster, DAY);
    within(2 * LIMIT, "the next day's backup", || labels(&storage).len() > before);

    assert_contains(&refused, "verif");
}

#[test]
#[ignore = "slow"]
fn a_backup_waits_for_the_archiver_and_any_pgbackrest_option_can_be_set() {
    let Some((cluster, storage)) = cluster_with_a_backup() else { return };
    let misspelt = cluster.try_admin("config set backup.archive_timeuot=9").unwrap_err();
    assert_contains(&misspelt, "archive-timeuot");
    let primary = cluster.primary();
    let archiver = "select pid from pg_stat_activity where backend_type = 'archiver'";
    let archiver = Pid::from_raw(cluster.psql(primary, archiver).parse().unwrap()).unwrap();
    kill_process(archiver, Signal::STOP).unwrap();
    let backup = cluster.background("backup", &mut cluster.admin_command("backup now"));
    // This is longer than pgBackRest's own timeout.
    sleep(Duration::from_secs(70));
    kill_process(archiver, Signal::CONT).unwrap();
    backup.wait().unwrap();
    assert_eq!(labels(&storage).len(), 2);

    cluster.admin("config set backup.archive_timeout=2");
    kill_process(archiver, Signal::STOP).unwrap();
    let refused = cluster.try_admin("backup now");
    kill_process(archiver, Signal::CONT).unwrap();
    assert_contains(&refused.unwrap_err(), "raise backup.archive_timeout");
}

#[test]
#[ignore = "slow"]
fn a_clock_that_jumps_past_the_retention_period_expires_only_surplus_backups() {
    let Some((cluster, storage)) = builder().and_then(|it| with_a_backup(it.with_clocks())) else {
        return;
    };
    cluster.admin("backup now --full");
    cluster.admin("backup now --full");
    let before = labels(&storage);
    assert_eq!(before.len(), 3);

    // The jump makes a fourth full backup due, and the default settings need three.
    set_all_clocks(&cluster, 60 * DAY);
    cluster.admin("backup now");

    within(LIMIT, "the oldest backup expires", || !labels(&storage).contains(&before[0]));
    let after = labels(&storage);
    assert!(after.starts_with(&before[1..]), "{before:?} became {after:?}");
}

#[test]
#[ignore = "slow"]
fn lowering_the_retention_frees_a_full_repository() {
    let Some((mut cluster, storage)) = builder().and_then(|it| with_a_backup(it.with_clocks()))
    else {
        return;
    };
    cluster.admin("backup now --full");
    set_all_clocks(&cluster, 5 * DAY);
    cluster.admin("backup now");
    let before = labels(&storage);
    cluster.shared_disk().set_full(true).unwrap();

    cluster.admin("config set backup.keep_days=1");

    within(LIMIT, "the oldest backup expires", || !labels(&storage).contains(&before[0]));
    assert!(labels(&storage).starts_with(&before[1..]));
    await_backup(&cluster);
    let mut info = cluster.node("pgbackrest", cluster.primary(), &[]);
    info.arg("info");
    assert_contains(&cluster.run_on(cluster.primary(), info).unwrap(), &before[1]);
}

#[test]
#[ignore = "slow"]
fn backups_continue_after_a_switchover_to_another_time_zone_and_after_a_wrong_clock() {
    let Some(mut cluster) = builder().and_then(|it| it.with_clocks().build()) else { return };
    for (host, zone) in [(1, "UTC-12"), (2, "UTC"), (3, "UTC+11")] {
        cluster.launchers[host].variables.insert("TZ", Some(zone.into()));
    }
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Streaming);
    cluster.create_app();
    enable_backups(&cluster, &Storage::on_shared_disk(&cluster));

    for host in [1, 3] {
        if cluster.primary() != host {
            cluster.admin(&format!("switchover --to n{host} --yes"));
            cluster.wait_for(Condition::Healthy);
        }
        cluster.admin("backup now --full");
    }
    cluster.set_clock(3, 3_600);
    cluster.admin("backup now --full");
    cluster.set_clock(3, 0);
    cluster.admin("backup now");
    assert_eq!(backup_state(&cluster).problem, None);
}

#[test]
#[ignore = "slow"]
fn removing_a_member_names_the_secrets_that_it_still_holds() {
    let Some(mut cluster) =
        builder().and_then(|it| it.witnesses(&[3, 4]).mode(Mode::Async).start())
    else {
        return;
    };
    let mut storage = Storage::on_shared_disk(&cluster);
    storage.set(&cluster, "cipher_pass", "passphrase");
    enable_backups(&cluster, &storage);

    assert_contains(&replace_member(&mut cluster, 3), "still holds backup.cipher_pass");
}
