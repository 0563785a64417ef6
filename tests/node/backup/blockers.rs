//! Nothing of ours blocks a restore that plain pgBackRest completes.

use harness::{Condition, LIMIT, assert_contains, eventually, exits_with};

use super::{
    CONTENT, INSERT, RestorePoint, archive_current_segment, await_repository,
    cluster_with_a_backup, labels, lose_all_hosts_and_restore, query_restored, query_spare_host,
    restore_on_spare_host, stanza_in,
};

#[test]
#[ignore = "slow"]
fn each_stanza_is_restored_with_its_own_passphrase() {
    let Some((mut cluster, mut storage)) = cluster_with_a_backup() else { return };
    cluster.admin("access grant viewer colleague");
    let mut stanzas = vec![("", stanza_in(&cluster.admin("backup list")), cluster.sql(CONTENT))];
    for passphrase in ["first", "second"] {
        archive_current_segment(&cluster);
        cluster.admin(&format!("config set backup.cipher_pass={passphrase}"));
        cluster.sql(INSERT);
        let listed = eventually(LIMIT, "a backup", || cluster.try_admin("backup now"));
        stanzas.push((passphrase, stanza_in(&listed), cluster.sql(CONTENT)));
    }

    for (passphrase, stanza, content) in &stanzas {
        storage.set(&cluster, "cipher_pass", passphrase);
        let printed = restore_on_spare_host(&cluster, &storage, &["--stanza", stanza]).unwrap();
        assert_eq!(printed.contains("colleague"), *passphrase == "second", "{printed}");
        assert_eq!(query_spare_host(&mut cluster, CONTENT), *content);
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_without_the_usual_databases_is_restored() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let primary = cluster.primary();
    cluster.dba_sql(primary, "drop database postgres with (force)");
    cluster.dba_sql(primary, "alter database template0 rename to pristine");
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    archive_current_segment(&cluster);

    lose_all_hosts_and_restore(&mut cluster, &["--from", &storage.file]);

    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.sql(CONTENT), content);
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_was_made_read_only_after_an_accident_is_restored() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let point = RestorePoint::mark(&cluster);
    await_repository(&cluster, &storage);
    cluster.admin("config set parameters.default_transaction_read_only=on");
    eventually(LIMIT, "a backup", || cluster.try_admin("backup now"));
    let content = cluster.dba_sql(cluster.primary(), CONTENT);

    point.assert_restorable(&mut cluster, &storage);
    assert_eq!(query_restored(&mut cluster, &storage, &[], CONTENT), Ok(content));
}

#[test]
#[ignore = "slow"]
fn a_saved_parameter_with_which_postgres_cannot_start_blocks_nothing() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.sql(INSERT);
    cluster.admin("config set parameters.shared_buffers=4000GB");
    await_repository(&cluster, &storage);

    let content = cluster.sql(CONTENT);
    assert_eq!(query_restored(&mut cluster, &storage, &[], CONTENT), Ok(content));
}

#[test]
#[ignore = "slow"]
fn only_local_logins_remain_if_the_saved_settings_are_damaged() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    exits_with(0, cluster.admin_command("config set").arg("hba=host all intruder all trust"));
    cluster.admin("backup now");
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    cluster.stop(&[1, 2, 3]);
    storage.damage(&storage.find("/pg_replica.json")[0]);

    let printed = restore_on_spare_host(&cluster, &storage, &[]).unwrap();

    assert_contains(&printed, "WARNING: could not read the saved settings");
    assert_contains(&printed, "WARNING: no access rules are restored");
    let query = format!(
        "{CONTENT} union all select count(*), '' from pg_hba_file_rules \
         where 'intruder' = any(user_name)"
    );
    assert_eq!(query_spare_host(&mut cluster, &query), format!("{content}\n0|"));
}

#[test]
#[ignore = "slow"]
fn a_later_stanza_that_was_never_used_casts_no_doubt_on_the_saved_settings() {
    let Some((cluster, storage)) = cluster_with_a_backup() else { return };
    let stanza = stanza_in(&cluster.admin("backup now"));
    let info = storage.find("/backup.info").remove(0);
    let unused = info.replace(&format!("{stanza}/backup.info"), "c-00000001");
    cluster.directory.create(&format!("shared{unused}"));

    let printed = restore_on_spare_host(&cluster, &storage, &["--stanza", &stanza]).unwrap();

    assert!(!printed.contains("no access rules"), "{printed}");
}

#[test]
#[ignore = "slow"]
fn a_missing_history_file_matters_only_to_a_backup_that_needs_it() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let earlier = labels(&storage).remove(0);
    cluster.admin("switchover --yes");
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    eventually(LIMIT, "a backup", || cluster.try_admin("backup now"));
    cluster.stop(&[1, 2, 3]);
    let mut histories = storage.find(".history");
    histories.retain(|path| path.starts_with("/archive/"));
    histories.iter().for_each(|path| storage.delete(path));

    let refused = restore_on_spare_host(&cluster, &storage, &["--backup", &earlier]);
    assert_contains(&refused.unwrap_err(), "the archive holds later WAL");
    assert_eq!(query_restored(&mut cluster, &storage, &[], CONTENT), Ok(content));
}

/// The messages fill the segment until only a part of the restore point's record fits.
const RESTORE_POINT_ACROSS_SEGMENTS: &str = "do $$
declare room bigint;
begin
    loop
        room := 2^24 - (pg_walfile_name_offset(pg_current_wal_insert_lsn())).file_offset;
        exit when room < 90;
        perform pg_logical_emit_message(false, '', repeat('x', (room > 5000)::int * 2000));
    end loop;
    perform pg_create_restore_point('edge');
end $$";

#[test]
#[ignore = "slow"]
fn a_restore_point_that_spans_two_segments_is_found() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    cluster.dba_sql(cluster.primary(), RESTORE_POINT_ACROSS_SEGMENTS);
    cluster.sql(INSERT);
    archive_current_segment(&cluster);

    let restored = query_restored(&mut cluster, &storage, &["--target-name", "edge"], CONTENT);
    assert_eq!(restored, Ok(content));
}
