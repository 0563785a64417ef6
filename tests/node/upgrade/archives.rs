//! The old and the new version must never share a WAL archive or a stanza.

use std::fs;

use harness::tools::PgBackRest;
use harness::{Cluster, Condition, LIMIT, assert_contains, within};

use super::{MEMBERS, UpgradeCluster, old_version};

#[test]
#[ignore = "slow"]
fn the_new_version_needs_an_archive_command_of_its_own() {
    let slow_archive = |cluster: &Cluster, _| {
        let archive = cluster.path(0, "");
        let command = format!("test -e {archive}slow && sleep 6; cp %p {archive}old-%f");
        vec![format!("postgres.parameters.archive_command={command}")]
    };
    let builder = Cluster::builder().set("postgres.parameters.archive_mode=on");
    let Some(mut cluster) = UpgradeCluster::start(builder.set_each(slow_archive)) else { return };
    cluster.assert_refused(&["--check"], "must not share an archive");

    fs::write(cluster.path(0, "slow"), "").unwrap();
    cluster.upgrade(&["--archive-command", &format!("cp %p {}", cluster.path(0, "new-%f"))]);

    let switch = "select left(pg_walfile_name(pg_switch_wal()), 8)";
    let timeline = cluster.psql(cluster.primary(), switch);
    within(LIMIT, "the new archive has WAL", || {
        !cluster.files(0, "", &format!("new-{timeline}0")).is_empty()
    });
    assert_eq!(cluster.files(0, "", &format!("old-{timeline}")), [""; 0]);

    let removal = cluster.try_admin("config set parameters.archive_command=").unwrap_err();
    assert_contains(&removal, "old version's archive");
    cluster.verify_upgraded();
}

/// A cluster whose `archive_command` fails while the file `broken` exists, and the command that has
/// applied its settings file.
fn start_archiving() -> Option<(UpgradeCluster, String)> {
    let cluster =
        UpgradeCluster::start(Cluster::builder().set("postgres.parameters.archive_mode=on"))?;
    let archive = cluster.path(0, "");
    let settings = format!(
        "mode = 'quorum-sync'\n\
         parameters.dynamic_shared_memory_type = 'mmap'\n\
         parameters.archive_mode = 'on'\n\
         parameters.archive_command = 'test ! -e {archive}broken && cp %p {archive}old-%f'"
    );
    let apply = format!("config apply --yes {}", cluster.directory.write("old.toml", &settings));
    cluster.admin(&apply);
    for host in MEMBERS {
        cluster.await_psql(host, "select current_setting('archive_command') <> ''", "t");
    }
    let backlog = "select count(*) from pg_ls_archive_statusdir() where name ~ 'ready'";
    cluster.psql(cluster.primary(), "select pg_switch_wal()");
    cluster.await_psql(cluster.primary(), backlog, "0");
    Some((cluster, apply))
}

#[test]
#[ignore = "slow"]
fn wal_that_cannot_be_archived_at_the_shutdown_stops_the_upgrade() {
    let Some((mut cluster, _)) = start_archiving() else { return };
    // The check cannot notice this, because no WAL file is completed before the shutdown.
    fs::write(cluster.path(0, "broken"), "").unwrap();
    cluster.sql("create table last_rows as select generate_series(1, 87)");
    let last_file = cluster.psql(cluster.primary(), "select pg_walfile_name(pg_current_wal_lsn())");

    cluster.assert_refused(&["--archive-command=true"], "has not been archived");

    fs::remove_file(cluster.path(0, "broken")).unwrap();
    cluster.wait_for(Condition::Streaming);
    cluster.psql(cluster.primary(), "select pg_switch_wal()");
    let archived = cluster.path(0, &format!("old-{last_file}"));
    within(LIMIT, "the last rows are archived", || fs::exists(&archived).unwrap());

    cluster.admin("config set parameters.archive_mode=off");
    cluster.assert_refused(&["--archive-command=true"], "archive_mode has changed");
    cluster.verify_not_upgraded();
}

#[test]
#[ignore = "slow"]
fn a_settings_file_from_before_the_upgrade_cannot_restore_the_old_archive() {
    let Some((mut cluster, apply_old_file)) = start_archiving() else { return };
    cluster.upgrade(&["--archive-command=true"]);

    assert_contains(&cluster.try_admin(&apply_old_file).unwrap_err(), "must not share an archive");

    cluster.verify_upgraded();
    assert_eq!(cluster.psql(cluster.primary(), "show archive_command"), "true");
}

/// With an old pgBackRest, this checks the refusals instead. `ci/tests/postgresql-19` has the
/// newest one.
#[test]
#[ignore = "slow"]
fn backups_continue_in_a_new_stanza_and_both_versions_can_be_restored() {
    let Some(pgbackrest) = PgBackRest::install() else { return };
    let Some(old) = old_version() else { return };
    let Some(mut cluster) = UpgradeCluster::start_from(old, Cluster::builder()) else { return };
    let repository = cluster.path(0, "backups");
    let enable = format!("config set --restart backup.repository={repository}");
    if !pgbackrest.supports(cluster.old.major()) {
        return assert_contains(&cluster.try_admin(&enable).unwrap_err(), "control version");
    }
    cluster.admin(&enable);
    within(LIMIT, "a backup", || stanzas_with_a_backup(&cluster).len() == 1);
    if !pgbackrest.supports(cluster.new.major()) {
        return cluster.assert_refused(&["--check"], "needs pgBackRest");
    }

    cluster.upgrade(&[]);
    within(LIMIT, "a full backup in a new stanza", || stanzas_with_a_backup(&cluster).len() == 2);
    cluster.verify_upgraded();

    let mut restored = Vec::new();
    for stanza in stanzas_with_a_backup(&cluster) {
        for host in MEMBERS {
            cluster.destroy(host);
        }
        let mut restore = cluster.node("restore", 1, &[]);
        restore.args(["--yes", "--from", &repository, "--stanza", &stanza]);
        cluster.run_on(1, restore).unwrap();
        let version = fs::read_to_string(cluster.path(1, "data/PG_VERSION")).unwrap();
        restored.push(version.trim().parse::<u32>().unwrap());
    }
    restored.sort_unstable();
    assert_eq!(restored, [cluster.old.major(), cluster.new.major()]);
}

/// A backup is complete only when `backup.info` lists it. Its manifest is written earlier.
fn stanzas_with_a_backup(cluster: &UpgradeCluster) -> Vec<String> {
    let mut stanzas = cluster.files(0, "backups/backup", "");
    stanzas.retain(|stanza| {
        let info = cluster.path(0, &format!("backups/backup/{stanza}/backup.info"));
        fs::read_to_string(info).is_ok_and(|info| info.contains("[backup:current]"))
    });
    stanzas
}
