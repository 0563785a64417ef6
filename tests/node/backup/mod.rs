//! Backups and point-in-time restores with pgBackRest; see `docs/tasks/backup.md`.

mod s3;

use std::fs;
use std::path::PathBuf;

use harness::tools::PgBackRest;
use harness::{Builder, CLIENTS, Cluster, Condition, LIMIT, Ledger, assert_contains, within};

/// The description of a cluster with an application, on a PostgreSQL that pgBackRest supports.
fn builder() -> Option<Builder> {
    let postgres = PgBackRest::install()?.postgres()?;
    Some(Cluster::builder().postgres(&postgres).in_namespaces().with_app())
}

/// A cluster with the table `t` and a first backup, and the path of its repository.
fn cluster_with_a_backup() -> Option<(Cluster, String)> {
    let cluster = builder()?.start()?;
    cluster.sql(CREATE_TABLE);
    let repository = cluster.directory.create("repository");
    cluster.admin(&format!("config set backup.repository={repository} --restart"));
    cluster.wait_for(Condition::BackedUp);
    cluster.wait_for(Condition::Healthy);
    Some((cluster, repository))
}

const CREATE_TABLE: &str = "create table t (n serial)";
const INSERT: &str = "insert into t select from generate_series(1, 1000)";
const CONTENT: &str = "select count(*), md5(string_agg(n::text, ',' order by n)) from t";

/// A time, and what the table `t` contained then.
struct RestorePoint {
    time: String,
    content: String,
}

impl RestorePoint {
    /// Marks the present moment, with one commit just before it and one just after it.
    fn mark(cluster: &Cluster) -> Self {
        cluster.sql(INSERT);
        let point =
            Self { content: cluster.sql(CONTENT), time: cluster.sql("select clock_timestamp()") };
        cluster.sql(INSERT);
        point
    }
}

/// Ends the current WAL segment, waits until it is archived, and returns its name.
fn archive_current_segment(cluster: &Cluster) -> String {
    let primary = cluster.primary();
    let segment = cluster.psql(primary, "select pg_walfile_name(pg_switch_wal())");
    let is_archived = format!(
        "select not exists (select from pg_ls_archive_statusdir() where name = '{segment}.ready') \
         and last_archived_wal >= '{segment}' from pg_stat_archiver"
    );
    cluster.await_psql(primary, &is_archived, "t");
    segment
}

/// The stanza that `backup list` or `backup now` has printed.
#[track_caller]
fn stanza_in(printed: &str) -> String {
    let stanza = printed.lines().find_map(|line| line.split_once("The stanza is "));
    stanza.expect(printed).1.trim_end_matches('.').to_owned()
}

/// Restores on host 4, as the only member of a new cluster. The original cluster keeps running.
fn restore_on_spare_host(cluster: &Cluster, repository: &str) -> Result<String, String> {
    let alone = [
        "join=false",
        "settings.mode=async",
        "members.1.peers=",
        "members.1.postgres=",
        "members.2.peers=",
        "members.2.postgres=",
        "members.3.peers=",
        "members.3.postgres=",
    ];
    let mut restore = cluster.node("restore", 4, &alone);
    restore.args(["--yes", "--from", repository]);
    cluster.run_on(4, restore)
}

/// Destroys all hosts, restores on n1, and starts a new cluster from it.
#[track_caller]
fn lose_all_hosts_and_restore(cluster: &mut Cluster, options: &[&str]) {
    for host in CLIENTS..=4 {
        cluster.destroy(host);
    }
    let mut restore = cluster.node("restore", 1, &[]);
    restore.arg("--yes").args(options);
    cluster.run_on(1, restore).expect("the restore succeeds");
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Streaming);
    cluster.start_router(&[]);
}

/// The files below a directory whose names begin with `prefix`.
fn find_files(directory: &str, prefix: &str) -> Vec<PathBuf> {
    let mut find = std::process::Command::new("find");
    let found =
        harness::printed(find.args([directory, "-type", "f", "-name", &format!("{prefix}*")]));
    found.lines().map(PathBuf::from).collect()
}

#[test]
fn a_backup_from_before_a_failover_is_restored_to_a_time_after_it() {
    let Some((mut cluster, repository)) = cluster_with_a_backup() else { return };
    let ledger = Ledger::start(&cluster);
    let former = cluster.primary();
    cluster.kill(former);
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    let written = ledger.finish();
    let point = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);

    lose_all_hosts_and_restore(
        &mut cluster,
        &["--from", &repository, "--target-time", &point.time],
    );

    assert_eq!(cluster.sql(CONTENT), point.content);
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "release check"]
fn a_restore_refuses_to_overwrite_a_tablespace_that_is_newer_than_the_backup() {
    let Some((cluster, repository)) = cluster_with_a_backup() else { return };
    for host in 1..=4 {
        cluster.directory.create(&format!("n{host}/mnt/fast"));
    }
    cluster.psql(cluster.primary(), "create tablespace fast location '/mnt/fast'");
    archive_current_segment(&cluster);
    within(LIMIT, "the repository lists the tablespace", || {
        let descriptions = find_files(&repository, "pg_replica.json");
        descriptions.iter().flat_map(fs::read_to_string).any(|text| text.contains("/mnt/fast"))
    });
    let in_use = cluster.psql(
        cluster.primary(),
        "select name from pg_ls_dir('/mnt/fast') as name where name like 'PG%'",
    );
    cluster.directory.create(&format!("n4/mnt/fast/{in_use}"));

    assert_contains(&restore_on_spare_host(&cluster, &repository).unwrap_err(), "is in use");
}

#[test]
#[ignore = "release check"]
fn a_restore_refuses_an_archive_with_a_gap() {
    let Some((cluster, repository)) = cluster_with_a_backup() else { return };
    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    cluster.sql(INSERT);
    let missing = archive_current_segment(&cluster);
    cluster.sql(INSERT);
    archive_current_segment(&cluster);
    fs::remove_file(&find_files(&repository, &missing)[0]).unwrap();

    assert_contains(&restore_on_spare_host(&cluster, &repository).unwrap_err(), "has a gap");
}

#[test]
#[ignore = "release check"]
fn a_new_backup_follows_when_archiving_was_overridden() {
    let Some((cluster, _)) = cluster_with_a_backup() else { return };
    let count_backups = || cluster.admin("backup list").lines().count();
    let before = count_backups();

    cluster.psql(cluster.primary(), "alter system set archive_command = true");
    cluster.psql(cluster.primary(), "select pg_reload_conf()");
    cluster.sql(INSERT);

    within(2 * LIMIT, "another backup", || count_backups() > before);
}
