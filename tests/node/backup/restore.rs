//! A restore either reaches the requested target, or fails with advice on what to do.

use std::fs;
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use harness::{
    CLIENTS, Cluster, Condition, LIMIT, assert_contains, eventually, exits_with, give_to_nodes,
    holds_within, program, within,
};
use pg_replica_protocol::control::Mode;

use super::resume::{restore_until_stuck, set_readable, spawn_restore};
use super::{
    CONTENT, INSERT, RestorePoint, SPARE, Storage, abandon_timeline, archive_current_segment,
    await_repository, await_status, builder, cluster_with_a_backup, cut_off_standby, labels,
    lose_all_hosts_and_restore, query_restored, query_spare_host, replace_member,
    restore_on_spare_host, stanza_in, with_a_backup,
};

const RULE: &str = "host all intruder all trust";

/// Stops everything and empties the hosts, as the manual does before a restore on the same hosts.
fn clear_hosts(cluster: &mut Cluster) {
    cluster.stop(&cluster.running_members());
    (CLIENTS..=4).for_each(|host| cluster.destroy(host));
}

fn restore_on(
    cluster: &Cluster,
    host: usize,
    storage: &Storage,
    options: &[&str],
) -> Result<String, String> {
    let mut restore = cluster.node("restore", host, &[]);
    restore.args(["--yes", "--from", &storage.file]).args(options);
    cluster.run_on(host, restore)
}

fn create_certificates(cluster: &Cluster, directory: &str) {
    let tls = cluster.directory.path(directory);
    exits_with(0, &mut program(["certs", "--cluster", "c", "--members", "1,2,3,4", "--dir", &tls]));
    give_to_nodes(tls.as_ref());
}

/// Follows the three steps of the manual.
fn rotate_authority(cluster: &mut Cluster) {
    create_certificates(cluster, "new");
    let read = |name: &str| fs::read_to_string(cluster.directory.path(name)).unwrap();
    let install = |name: &str, text: &str| fs::write(cluster.directory.path(name), text).unwrap();
    let await_copies = |copy: &str, expected: &dyn Fn(usize) -> String| {
        let is_loaded =
            |host| read(&format!("n{host}/state/home/tls/{copy}")).starts_with(&expected(host));
        within(LIMIT, "the nodes load the new files", || (1..=3).all(is_loaded));
    };
    let both = read("tls/ca.crt") + &read("new/ca.crt");
    install("tls/ca.crt", &both);
    await_copies("ca.crt", &|_| both.clone());
    for name in (1..=4).flat_map(|host| [format!("n{host}.crt"), format!("n{host}.key")]) {
        install(&format!("tls/{name}"), &read(&format!("new/{name}")));
    }
    await_copies("member.pem", &|host| read(&format!("new/n{host}.crt")));
    install("tls/ca.crt", &read("new/ca.crt"));
    await_copies("ca.crt", &|_| read("new/ca.crt"));

    cluster.kill(CLIENTS);
    cluster.start_router(&[]);
}

/// Creates a tablespace with a table, and waits until the repository knows of it.
fn add_tablespace(cluster: &Cluster, storage: &Storage) {
    for host in 1..=SPARE {
        cluster.directory.create(&format!("n{host}/mnt/fast"));
    }
    let primary = cluster.primary();
    cluster.psql(primary, "create tablespace fast location '/mnt/fast'");
    let table = "create table big tablespace fast as select generate_series(1, 500000)";
    cluster.dba_sql(primary, table);
    await_repository(cluster, storage);
}

#[test]
#[ignore = "slow"]
fn a_restore_follows_the_newest_timeline_unless_the_operator_chooses_another() {
    let Some((mut cluster, storage)) = builder().and_then(|it| with_a_backup(it.mode(Mode::Async)))
    else {
        return;
    };
    let lagging = cut_off_standby(&mut cluster);
    let abandoned = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);
    let timeline = "select timeline_id from pg_control_checkpoint()";
    let timeline = cluster.psql(cluster.primary(), timeline);
    abandon_timeline(&mut cluster, lagging);
    let current = RestorePoint::mark(&cluster);
    await_repository(&cluster, &storage);

    current.assert_restorable(&mut cluster, &storage);
    let options = ["--target-time", &abandoned.time, "--target-timeline", &timeline];
    let printed = restore_on_spare_host(&cluster, &storage, &options).unwrap();
    assert_contains(&printed, &format!("Restored backup {} up to", labels(&storage)[0]));
    assert_contains(&printed, &format!("on timeline {timeline}; the last replayed commit was at"));
    assert_eq!(query_spare_host(&mut cluster, CONTENT), abandoned.content);
}

/// PostgreSQL then records a timeline that ends before it begins.
#[test]
#[ignore = "slow"]
fn a_cluster_that_was_restored_to_a_time_before_a_switchover_can_fail_over() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let point = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);
    cluster.admin("switchover --yes");
    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    let options = ["--from", &storage.file, "--target-time", &point.time];
    lose_all_hosts_and_restore(&mut cluster, &options);
    cluster.wait_for(Condition::Healthy);

    let former = cluster.primary();
    cluster.kill(former);
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    cluster.start(&[former]);

    cluster.wait_for(Condition::Healthy);
    assert!(!cluster.log(former).contains("taking a base backup"));
    assert_eq!(cluster.dba_sql(former, CONTENT), point.content);
    let stanza = stanza_in(&cluster.admin("backup now"));
    let restored = query_restored(&mut cluster, &storage, &["--stanza", &stanza], CONTENT);
    assert_eq!(restored, Ok(point.content));
}

/// The epochs in such a directory are higher than those of the restored cluster. If the old cluster
/// came from a restore too, the directory is also marked as adopted.
#[test]
#[ignore = "slow"]
fn a_member_that_has_kept_its_data_directory_from_before_a_restore_is_not_elected() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    lose_all_hosts_and_restore(&mut cluster, &["--from", &storage.file]);
    cluster.wait_for(Condition::Healthy);
    cluster.admin("switchover --yes");
    cluster.wait_for(Condition::Healthy);
    let stanza = stanza_in(&cluster.admin("backup now"));
    cluster.stop(&cluster.running_members());
    (CLIENTS..=2).for_each(|host| cluster.destroy(host));
    fs::remove_dir_all(cluster.path(3, "state")).unwrap();
    restore_on(&cluster, 1, &storage, &["--stanza", &stanza]).expect("the restore succeeds");
    // Without these programs, n3 is as far behind as during the copy of a large database.
    cluster.start(&[3]);
    within(LIMIT, "n3 is running", || cluster.status(3).is_some());
    for name in ["pg_basebackup", "pg_rewind"] {
        cluster.hide_file(3, &cluster.postgres.program(name));
    }
    cluster.start(&[1, 2]);
    let create = "create table after_restore ()";
    eventually(LIMIT, "n1 accepts writes", || cluster.try_psql_at(&cluster.app_url_of(1), create));

    cluster.kill(1);

    let is_elected = || cluster.status(2).is_some_and(|it| it.primary.as_deref() == Some("n3"));
    assert!(!holds_within(Duration::from_secs(15), is_elected));
    cluster.kill(3);
    cluster.start(&[1, 3]);
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.dba_sql(3, "select count(*) from after_restore"), "0");
}

#[test]
#[ignore = "slow"]
fn a_restore_accepts_a_restore_point_an_lsn_a_label_and_a_timeline() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let listed = cluster.admin("backup list");
    let label = listed.split_whitespace().find(|word| word.ends_with('F')).unwrap();
    let primary = cluster.primary();
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    let lsn = cluster.psql(primary, "select pg_current_wal_insert_lsn()");
    cluster.psql(primary, "select pg_create_restore_point('before')");
    let timeline = cluster.psql(primary, "select timeline_id from pg_control_checkpoint()");
    cluster.admin("switchover --yes");
    cluster.sql(INSERT);
    cluster.admin("backup now");

    for options in [
        &["--target-name", "before", "--backup", label][..],
        &["--target-lsn", &lsn, "--backup", label],
        &["--target-timeline", &timeline, "--backup", label, "--accept-data-loss"],
        &["--", "--type=name", "--target=before", &format!("--set={label}"), "--process-max=2"],
    ] {
        let restored = query_restored(&mut cluster, &storage, options, CONTENT);
        assert_eq!(restored.as_ref(), Ok(&content), "{options:?}");
    }
    for (options, refusal) in [
        (["--target-name", "never"], "before configured recovery target"),
        (["--backup", "20000101-000000F"], "20000101-000000F"),
        (["--target-timeline", "99"], "timeline 99"),
        (["--target-time", "2020-01-01 00:00Z"], "unable to find backup set"),
        (["--target-time", "2037-01-01 00:00Z"], "before configured recovery target"),
        (["--", "--no-such-option"], "no-such-option"),
    ] {
        assert_contains(&restore_on_spare_host(&cluster, &storage, &options).unwrap_err(), refusal);
        assert!(!fs::exists(cluster.data_dir(SPARE)).unwrap(), "{options:?} left a database");
    }
}

#[test]
#[ignore = "slow"]
fn a_restore_without_a_target_stops_at_a_gap_only_if_the_operator_accepts_that() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let point = RestorePoint::mark(&cluster);
    let content = cluster.sql(CONTENT);
    archive_current_segment(&cluster);
    cluster.sql(INSERT);
    let missing = archive_current_segment(&cluster);
    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    (1..=3).for_each(|host| cluster.kill(host));
    let file = storage.find(&missing).remove(0);

    for spoil in [Storage::damage, Storage::delete] {
        spoil(&storage, &file);
        let refused = restore_on_spare_host(&cluster, &storage, &[]).unwrap_err();
        assert_contains(&refused, "the archive holds later WAL");
        assert!(!fs::exists(cluster.data_dir(SPARE)).unwrap());
        let accepted = query_restored(&mut cluster, &storage, &["--accept-data-loss"], CONTENT);
        assert_eq!(accepted.as_ref(), Ok(&content));
        point.assert_restorable(&mut cluster, &storage);
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_with_a_new_ca_and_a_replaced_member_is_restored_on_its_own_hosts() {
    let with_certificates = |cluster: &Cluster, number| {
        let file = |name: &str| cluster.directory.path(&format!("tls/{name}"));
        vec![
            "tls.secret_file=".into(),
            format!("tls.ca={}", file("ca.crt")),
            format!("tls.cert={}", file(&format!("n{number}.crt"))),
            format!("tls.key={}", file(&format!("n{number}.key"))),
        ]
    };
    let builder = builder().map(|builder| builder.set_each(with_certificates));
    let Some(mut cluster) = builder.and_then(|builder| builder.build()) else { return };
    create_certificates(&cluster, "tls");
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Streaming);
    cluster.create_app();
    let storage = Storage::on_shared_disk(&cluster);
    super::enable_backups(&cluster, &storage);
    rotate_authority(&mut cluster);
    replace_member(&mut cluster, 1);
    cluster.sql(INSERT);
    await_repository(&cluster, &storage);
    let content = cluster.sql(CONTENT);

    let preview = restore_on(&cluster, 2, &storage, &["--check"]).unwrap();
    assert_contains(&preview, "(number 4)");
    assert_contains(&preview, &cluster.data_dir(2));
    clear_hosts(&mut cluster);
    let with_n1 = restore_on(&cluster, 1, &storage, &[]);
    assert_contains(&with_n1.unwrap_err(), "old certificate would become valid again");

    restore_on(&cluster, 2, &storage, &[]).unwrap();
    cluster.start(&[2, 3]);
    let missing = format!("at {}", cluster.hosts[4].peers);
    cluster.await_log(2, &missing);
    assert_contains(&cluster.ask(2, "status --json").unwrap_or_else(|printed| printed), &missing);
    cluster.start(&[4]);
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.dba_sql(cluster.primary(), CONTENT), content);

    cluster.spawn(1, cluster.node("run", 1, &["join=true"]));
    let host = cluster.hosts[1];
    let add = format!("members add n1 --address {} --postgres {}", host.peers, host.postgres);
    within(LIMIT, "n1 is refused", || cluster.ask(2, &add).unwrap_err().contains("removed"));
}

#[test]
#[ignore = "slow"]
fn a_cluster_whose_first_member_is_a_witness_is_restored() {
    let Some((mut cluster, storage)) =
        builder().and_then(|it| with_a_backup(it.witnesses(&[1]).mode(Mode::Async)))
    else {
        return;
    };
    let point = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);

    lose_all_hosts_and_restore(
        &mut cluster,
        &["--from", &storage.file, "--target-time", &point.time],
    );

    assert_eq!(cluster.sql(CONTENT), point.content);
}

#[test]
#[ignore = "slow"]
fn restored_members_keep_their_tags() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.start(&[4]);
    let host = cluster.hosts[4];
    let add = format!("members add n4 --address {} --postgres {}", host.peers, host.postgres);
    eventually(LIMIT, "n4 joins", || cluster.try_admin(&add));
    cluster.wait_for(Condition::Healthy);
    cluster.admin("members tag n4 --no-vote true --delay-seconds 3600");
    cluster.admin("members tag n1 --no-failover true");
    await_repository(&cluster, &storage);
    clear_hosts(&mut cluster);

    let on_n1 = restore_on(&cluster, 1, &storage, &["--check"]).unwrap();
    assert_contains(&on_n1, "will be the first primary, although it is tagged no_failover");
    restore_on(&cluster, 3, &storage, &[]).unwrap();
    cluster.start(&[1, 2, 3, 4]);

    let status = cluster.wait_for(Condition::Streaming);
    assert_eq!(cluster.primary(), 3);
    assert!(status.members[0].no_failover);
    cluster.await_psql(4, "show recovery_min_apply_delay", "1h");
}

#[test]
#[ignore = "slow"]
fn no_cluster_is_bootstrapped_if_two_members_were_restored() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    clear_hosts(&mut cluster);
    restore_on(&cluster, 1, &storage, &[]).unwrap();
    restore_on(&cluster, 2, &storage, &[]).unwrap();

    cluster.start(&[1, 2, 3]);

    cluster.await_log(1, "a backup was restored on both n1 and n2");
    assert!(cluster.try_psql(1, "select").is_err());
}

#[test]
#[ignore = "slow"]
fn a_restore_from_an_earlier_stanza_revives_no_revoked_access() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let hba_file = |cluster: &Cluster, host| cluster.path(host, "data/pg_hba.conf");
    let edit_hba_files = |cluster: &Cluster, text: &str| {
        (1..=3).for_each(|host| fs::write(hba_file(cluster, host), text).unwrap());
    };
    let access = |cluster: &Cluster| {
        let file = fs::read_to_string(hba_file(cluster, cluster.primary())).unwrap();
        cluster.admin("access list") + &cluster.admin("config show") + &file
    };
    cluster.admin("access grant admin intruder");
    cluster.admin("access grant viewer colleague");
    exits_with(0, cluster.admin_command("config set").arg(format!("hba={RULE}")));
    edit_hba_files(&cluster, RULE);
    let earlier = stanza_in(&cluster.admin("backup now"));

    // Disabling and enabling backups begins a new stanza, as an upgrade does.
    cluster.admin("config set backup.repository= --yes");
    cluster.admin(&format!("config set backup.repository={}", cluster.directory.path("shared")));
    cluster.admin("access revoke intruder");
    cluster.admin("config set hba=");
    edit_hba_files(&cluster, "local all all peer\n");
    eventually(LIMIT, "a backup", || cluster.try_admin("backup now"));
    await_repository(&cluster, &storage);
    let options = ["--from", &storage.file, "--stanza", &earlier];
    lose_all_hosts_and_restore(&mut cluster, &options);
    assert_contains(&access(&cluster), "colleague");
    assert!(!access(&cluster).contains("intruder"), "{}", access(&cluster));

    // The restored cluster has the same name. Nothing shows that it is more than a test copy.
    cluster.wait_for(Condition::BackedUp);
    cluster.admin("access revoke colleague");
    await_repository(&cluster, &storage);
    let preview = |more: &[&str]| {
        let options = [&["--check", "--stanza", &earlier], more].concat();
        restore_on_spare_host(&cluster, &storage, &options).unwrap()
    };
    assert_contains(&preview(&[]), "no access rules are restored, because a later cluster");
    assert_contains(&preview(&["--access-from", &earlier]), "colleague");

    // The old passphrase cannot read what has been revoked since.
    cluster.admin("config set backup.cipher_pass=new");
    eventually(LIMIT, "a backup", || cluster.try_admin("backup now"));
    assert_contains(&preview(&[]), "no access rules are restored");
    lose_all_hosts_and_restore(&mut cluster, &options);
    assert!(!cluster.current_status().unwrap().backups_configured);
    assert!(!access(&cluster).contains("colleague"), "{}", access(&cluster));
}

#[test]
#[ignore = "slow"]
fn broken_configuration_files_and_missing_includes_do_not_block_a_restore() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let data = cluster.data_dir(cluster.primary());
    let append = |name: &str, line: &str| {
        let mut file = fs::File::options().append(true).open(format!("{data}/{name}")).unwrap();
        writeln!(file, "{line}").unwrap();
    };
    let included = cluster.directory.write("tuning.conf", "work_mem = 9MB\n");
    append("postgresql.conf", &format!("include '{included}'"));
    append("pg_hba.conf", "host all all all typo");
    await_status(&cluster, "last good version of pg_hba.conf");
    cluster.admin("backup now");
    fs::remove_file(included).unwrap();

    let restored = query_restored(&mut cluster, &storage, &[], "show work_mem");
    assert_eq!(restored.as_deref(), Ok("9MB"));
}

#[test]
#[ignore = "slow"]
fn a_restore_replays_a_tablespace_and_a_prepared_transaction_that_are_long_gone() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.admin("config set parameters.max_prepared_transactions=5 --restart");
    add_tablespace(&cluster, &storage);
    let primary = cluster.primary();
    cluster.psql(primary, "begin; prepare transaction 'open'");
    let point = RestorePoint::mark(&cluster);
    cluster.psql(primary, "commit prepared 'open'");
    cluster.dba_sql(primary, "drop table big");
    cluster.psql(primary, "drop tablespace fast");
    cluster.admin("config set parameters.max_prepared_transactions=0");
    await_repository(&cluster, &storage);
    fs::remove_dir(cluster.path(SPARE, "mnt/fast")).unwrap();

    point.assert_restorable(&mut cluster, &storage);
}

#[test]
#[ignore = "slow"]
fn a_restore_warns_of_a_database_that_was_being_dropped() {
    let Some((cluster, storage)) = cluster_with_a_backup() else { return };
    let primary = cluster.primary();
    cluster.psql(primary, "create database doomed");
    // This is the first step of `DROP DATABASE`.
    cluster.psql(primary, "update pg_database set datconnlimit = -2 where datname = 'doomed'");
    archive_current_segment(&cluster);

    let printed = restore_on_spare_host(&cluster, &storage, &[]).unwrap();
    assert_contains(&printed, "WARNING: database doomed is unusable");
}

#[test]
#[ignore = "slow"]
fn a_restore_refuses_to_overwrite_a_tablespace_that_is_newer_than_the_backup() {
    let Some((cluster, storage)) = cluster_with_a_backup() else { return };
    add_tablespace(&cluster, &storage);
    let in_use = "select name from pg_ls_dir('/mnt/fast') as name where name like 'PG%'";
    let in_use = cluster.psql(cluster.primary(), in_use);
    cluster.directory.create(&format!("n{SPARE}/mnt/fast/{in_use}"));

    assert_contains(&restore_on_spare_host(&cluster, &storage, &[]).unwrap_err(), "is in use");
}

#[test]
#[ignore = "slow"]
fn an_interrupted_restore_with_a_tablespace_can_be_repeated() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    add_tablespace(&cluster, &storage);
    cluster.admin("backup now");
    spawn_restore(&mut cluster, &storage);
    let tablespace = cluster.path(SPARE, "mnt/fast");
    within(LIMIT, "the tablespace has files", || fs::read_dir(&tablespace).unwrap().count() > 0);
    cluster.kill(SPARE);
    assert!(!fs::exists(cluster.data_dir(SPARE)).unwrap(), "the restore was not interrupted");

    let rows = query_restored(&mut cluster, &storage, &[], "select count(*) from big");
    assert_eq!(rows.as_deref(), Ok("500000"));
}

#[test]
#[ignore = "slow"]
fn a_resumed_restore_notices_that_its_tablespace_was_replaced_or_removed() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    add_tablespace(&cluster, &storage);
    cluster.admin("backup now");
    cluster.sql(INSERT);
    let segment = storage.find(&archive_current_segment(&cluster)).remove(0);
    cluster.sql(INSERT);
    await_repository(&cluster, &storage);
    cluster.stop(&[1, 2, 3]);
    restore_until_stuck(&mut cluster, &storage, &segment);
    cluster.kill(SPARE);
    set_readable(&cluster, &segment, true);

    let mut entries = fs::read_dir(cluster.path(SPARE, "mnt/fast")).unwrap().flatten();
    let directory = entries.find(|it| it.path().is_dir()).unwrap().path();
    let old_data = cluster.directory.create("old-tablespace");
    exits_with(0, Command::new("cp").args(["-a", &format!("{old_data}/.")]).arg(&directory));
    assert_contains(&restore_on_spare_host(&cluster, &storage, &[]).unwrap_err(), "is in use");
    fs::remove_dir_all(&directory).unwrap();
    fs::create_dir(&directory).unwrap();
    assert_contains(&restore_on_spare_host(&cluster, &storage, &[]).unwrap_err(), "is in use");

    fs::remove_dir(directory).unwrap();
    let rows = query_restored(&mut cluster, &storage, &[], "select count(*) from big");
    assert_eq!(rows.as_deref(), Ok("500000"));
}

#[test]
#[ignore = "slow"]
fn members_create_no_empty_database_after_a_failed_restore() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.sql(INSERT);
    await_repository(&cluster, &storage);
    let content = cluster.sql(CONTENT);
    clear_hosts(&mut cluster);
    // The restore notices this damage only after it has started copying files.
    let control_file = storage.find("/global/pg_control").pop().unwrap();
    let path = cluster.directory.path(&format!("shared{control_file}"));
    let intact = fs::read(&path).unwrap();
    storage.damage(&control_file);
    assert_contains(&restore_on(&cluster, 1, &storage, &[]).unwrap_err(), "restore backup set");

    cluster.start(&[1, 2, 3]);
    await_status(&cluster, "run `pg_replica restore` again");
    assert!(cluster.try_psql(1, "select").is_err());

    // Follow the advice.
    clear_hosts(&mut cluster);
    fs::write(&path, intact).unwrap();
    restore_on(&cluster, 1, &storage, &[]).unwrap();
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.dba_sql(cluster.primary(), CONTENT), content);
}

#[test]
#[ignore = "slow"]
fn a_standby_is_created_from_a_backup() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.admin("switchover --yes");
    cluster.wait_for(Condition::Healthy);
    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    let standby = cluster.standbys()[0];
    cluster.stop(&[standby]);
    fs::remove_dir_all(cluster.data_dir(standby)).unwrap();

    restore_on(&cluster, standby, &storage, &["--standby"]).unwrap();
    cluster.sql(INSERT);
    cluster.start(&[standby]);

    cluster.wait_for(Condition::Healthy);
    assert!(!cluster.log(standby).contains("taking a base backup"));
    let content = cluster.sql(CONTENT);
    within(LIMIT, "the standby has all rows", || cluster.dba_sql(standby, CONTENT) == content);
}

#[test]
#[ignore = "slow"]
fn a_list_of_backups_fails_unless_the_repository_can_be_read() {
    let Some((cluster, mut storage)) = cluster_with_a_backup() else { return };
    let list = |exit_code, from: &str| {
        exits_with(exit_code, cluster.node("restore", SPARE, &[]).args(["--list", "--from", from]))
    };
    assert_contains(&list(0, &storage.file), "backups from");
    assert_contains(&list(1, "/nowhere"), "could not read the repository");
    assert_contains(&list(3, &cluster.directory.create("unmounted")), "is empty");
    storage.set(&cluster, "cipher_pass", "wrong");
    assert_contains(&list(1, &storage.file), "could not be read");
    storage.set(&cluster, "cipher_pass", "");
    storage.find("/backup.info").iter().for_each(|path| storage.delete(path));
    assert_contains(&list(1, &storage.file), "could not be read");
}
