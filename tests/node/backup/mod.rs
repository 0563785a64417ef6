//! Backups and point-in-time restores with pgBackRest; see `docs/tasks/backup.md`.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod blockers;
mod plain;
mod proxy;
mod random;
mod repository;
mod restore;
mod resume;
mod s3;
mod storage;

use std::time::SystemTime;

use harness::tools::PgBackRest;
use harness::{
    Builder, CLIENTS, Cluster, Condition, LIMIT, Ledger, eventually, exits_with, within,
};
use pg_replica_node::api::MemberStatus;
use pg_replica_protocol::backup::BackupState;
use pg_replica_protocol::ids::{UnixTime, millis};

use storage::Storage;

/// The host on which tests restore while the original cluster keeps running.
const SPARE: usize = 5;
/// What makes the spare host the only member of another cluster.
const ALONE: [&str; 12] = [
    "cluster=copy",
    "join=false",
    "settings.mode=async",
    "members.1.kind=",
    "members.1.peers=",
    "members.1.postgres=",
    "members.2.peers=",
    "members.2.postgres=",
    "members.3.peers=",
    "members.3.postgres=",
    "members.4.peers=",
    "members.4.postgres=",
];

/// The description of a cluster with an application, on a PostgreSQL that pgBackRest supports.
fn builder() -> Option<Builder> {
    let postgres = PgBackRest::install()?.postgres()?;
    Some(Cluster::builder().postgres(&postgres).with_shared_disk().with_app())
}

/// A cluster with the table `t` and a first backup on its shared disk.
fn cluster_with_a_backup() -> Option<(Cluster, Storage)> {
    with_a_backup(builder()?)
}

fn with_a_backup(builder: Builder) -> Option<(Cluster, Storage)> {
    let cluster = builder.start()?;
    let storage = Storage::on_shared_disk(&cluster);
    enable_backups(&cluster, &storage);
    Some((cluster, storage))
}

fn enable_backups(cluster: &Cluster, storage: &Storage) {
    cluster.sql(CREATE_TABLE);
    let settings = storage.settings.iter().map(|(key, value)| format!("backup.{key}={value}"));
    exits_with(0, cluster.admin_command("config set --restart").args(settings));
    await_backup(cluster);
    cluster.wait_for(Condition::Healthy);
}

/// Waits until the primary is idle and has a backup that pgBackRest would choose for a target in
/// the present. pgBackRest compares whole seconds.
#[track_caller]
fn await_backup(cluster: &Cluster) {
    eventually(2 * LIMIT, "a backup", || match backup_state(cluster) {
        BackupState { last_at: Some(at), is_running: false, problem: None, .. }
            if at.0.abs_diff(now().0) > 1_000 =>
        {
            Ok(())
        }
        state => Err(format!("{state:?}")),
    });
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
    let segment = cluster.dba_sql(primary, "select pg_walfile_name(pg_switch_wal())");
    let is_archived = format!(
        "select not exists (select from pg_ls_archive_statusdir() where name = '{segment}.ready') \
         and last_archived_wal >= '{segment}' from pg_stat_archiver"
    );
    within(LIMIT, "the segment is archived", || cluster.dba_sql(primary, &is_archived) == "t");
    segment
}

/// The stanza that `backup list` or `backup now` has printed.
#[track_caller]
fn stanza_in(printed: &str) -> String {
    let stanza = printed.lines().find_map(|line| line.split_once("The stanza is "));
    stanza.expect(printed).1.trim_end_matches('.').to_owned()
}

fn now() -> UnixTime {
    UnixTime(millis(SystemTime::UNIX_EPOCH.elapsed().unwrap()))
}

/// What the primary reports about the backups.
fn backup_state(cluster: &Cluster) -> BackupState {
    let members = cluster.current_status().map(|status| status.members).unwrap_or_default();
    let primary = members.into_iter().find(|member| member.is_primary);
    primary.and_then(|primary| primary.details.backup).unwrap_or_default()
}

/// Waits until the repository has all commits so far, and the current settings and members.
#[track_caller]
fn await_repository(cluster: &Cluster, storage: &Storage) {
    await_backup(cluster);
    archive_current_segment(cluster);
    let saved =
        || Vec::from_iter(storage.find("/pg_replica.json").iter().map(|it| storage.read(it)));
    // The first change that we see may have been on its way already.
    for schedule in ["1:00", "01:00"] {
        let before = saved();
        eventually(LIMIT, "a setting is changed", || {
            cluster.try_admin(&format!("config set backup.schedule={schedule}"))
        });
        within(2 * LIMIT, "the settings are saved", || saved() != before);
    }
}

/// Waits until `status` shows this text.
#[track_caller]
fn await_status(cluster: &Cluster, text: &str) {
    eventually(2 * LIMIT, &format!("status shows `{text}`"), || {
        let status = cluster.try_admin("status").unwrap_or_else(|printed| printed);
        let unwrapped = Vec::from_iter(status.split_whitespace()).join(" ");
        if unwrapped.contains(text) { Ok(()) } else { Err(status) }
    });
}

/// Stops a standby, so that it gets none of the following commits.
fn cut_off_standby(cluster: &mut Cluster) -> usize {
    let standby = cluster.standbys()[0];
    cluster.stop(&[standby]);
    standby
}

/// Kills the primary, and promotes the standby that was cut off. The other one loses its data.
fn abandon_timeline(cluster: &mut Cluster, lagging: usize) {
    let former = cluster.primary();
    cluster.kill(former);
    let other = cluster.running_members()[0];
    cluster.kill(other);
    std::fs::remove_dir_all(cluster.data_dir(other)).unwrap();
    cluster.start(&[lagging, other]);
    promote(cluster, former, lagging);
}

/// Kills the primary, and promotes a standby however much it lacks.
fn force_failover(cluster: &mut Cluster) {
    let former = cluster.primary();
    cluster.kill(former);
    promote(cluster, former, cluster.running_members()[0]);
}

fn promote(cluster: &Cluster, former: usize, to: usize) {
    eventually(LIMIT, "another primary", || {
        let status = cluster.current_status().ok_or("no status")?;
        if status.members.iter().any(|it| it.is_primary && it.number.0 != former as u64) {
            return Ok(String::new());
        }
        cluster.try_admin(&format!("failover --to n{to} --accept-data-loss --yes"))
    });
    cluster.wait_for(Condition::PrimaryOtherThan(former));
}

/// Replaces a member with the empty host 4. Returns what the command has printed.
fn replace_member(cluster: &mut Cluster, old: usize) -> String {
    if cluster.primary() == old {
        eventually(LIMIT, "a switchover", || cluster.try_admin("switchover --yes"));
    }
    cluster.destroy(old);
    let asked = cluster.running_members()[0];
    cluster.start(&[4]);
    let host = cluster.hosts[4].peers.ip();
    let replace = format!("members replace n{old} --yes --number 4 --host {host}");
    let printed = eventually(LIMIT, "the member is replaced", || cluster.ask(asked, &replace));
    cluster.wait_for(Condition::Healthy);
    printed
}

/// The labels of the complete backups, oldest first.
fn labels(storage: &Storage) -> Vec<String> {
    let manifests = storage.find("/backup.manifest");
    let complete = manifests.iter().filter_map(|path| path.strip_suffix("/backup.manifest"));
    complete.filter_map(|directory| directory.rsplit('/').next()).map(Into::into).collect()
}

/// Runs `pg_replica restore` on the spare host, as the only member of a new cluster.
fn restore_on_spare_host(
    cluster: &Cluster,
    storage: &Storage,
    options: &[&str],
) -> Result<String, String> {
    let mut restore = cluster.node("restore", SPARE, &ALONE);
    restore.args(["--yes", "--no-backups", "--from", &storage.file]).args(options);
    cluster.run_on(SPARE, restore)
}

/// Restores on the spare host, runs a query there, and empties that host again.
fn query_restored(
    cluster: &mut Cluster,
    storage: &Storage,
    options: &[&str],
    query: &str,
) -> Result<String, String> {
    restore_on_spare_host(cluster, storage, options)?;
    Ok(query_spare_host(cluster, query))
}

/// Starts the restored spare host, runs a query there, and empties that host again.
fn query_spare_host(cluster: &mut Cluster, query: &str) -> String {
    cluster.spawn(SPARE, cluster.node("run", SPARE, &ALONE));
    let url = cluster.superuser_url(SPARE, "app");
    let rows = eventually(LIMIT, "the copy answers", || cluster.try_psql_at(&url, query));
    cluster.destroy(SPARE);
    rows
}

impl RestorePoint {
    #[track_caller]
    fn assert_restorable(&self, cluster: &mut Cluster, storage: &Storage) {
        let restored = query_restored(cluster, storage, &["--target-time", &self.time], CONTENT);
        assert_eq!(restored.as_ref(), Ok(&self.content), "at {}", self.time);
    }
}

/// Destroys all hosts, restores on the first data member, and starts a new cluster with the same
/// members.
#[track_caller]
fn lose_all_hosts_and_restore(cluster: &mut Cluster, options: &[&str]) {
    let members = cluster.current_status().expect("a status").members;
    restore_on_same_hosts(cluster, &members, options);
}

#[track_caller]
fn restore_on_same_hosts(cluster: &mut Cluster, members: &[MemberStatus], options: &[&str]) {
    for host in CLIENTS..=4 {
        cluster.destroy(host);
    }
    let number = |member: &MemberStatus| member.number.0 as usize;
    let first = members.iter().find(|it| !it.postgres.is_empty()).map(number).unwrap();
    let mut restore = cluster.node("restore", first, &[]);
    restore.arg("--yes").args(options);
    cluster.run_on(first, restore).expect("the restore succeeds");
    cluster.start(&Vec::from_iter(members.iter().map(number)));
    cluster.wait_for(Condition::Streaming);
    cluster.start_router(&[]);
}

#[test]
fn a_backup_from_before_a_failover_is_restored_to_a_time_after_it() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let ledger = Ledger::start(&cluster);
    let former = cluster.primary();
    cluster.kill(former);
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    let written = ledger.finish();
    let point = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);

    lose_all_hosts_and_restore(
        &mut cluster,
        &["--from", &storage.file, "--target-time", &point.time],
    );

    assert_eq!(cluster.sql(CONTENT), point.content);
    written.assert_stored(&cluster);
}
