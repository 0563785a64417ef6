//! Backups and point-in-time restores with pgBackRest; see `docs/tasks/backup.md`.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod plain;
mod proxy;
mod random;
mod repository;
mod restore;
mod resume;
mod s3;
mod storage;

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use harness::tools::PgBackRest;
use harness::{Builder, CLIENTS, Cluster, Condition, LIMIT, Ledger, eventually, exits_with};
use pg_replica_node::api::MemberStatus;
use pg_replica_protocol::backup::{BackupState, RecoveryWindow};
use pg_replica_protocol::ids::{UnixTime, millis};
use rustix::process::{Pid, Signal, kill_process};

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
    cluster.wait_for(Condition::BackedUp);
    cluster.wait_for(Condition::Healthy);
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

fn now() -> UnixTime {
    UnixTime(millis(SystemTime::UNIX_EPOCH.elapsed().unwrap()))
}

/// What the primary reports about the backups.
fn backup_state(cluster: &Cluster) -> BackupState {
    let members = cluster.current_status().map(|status| status.members).unwrap_or_default();
    let primary = members.into_iter().find(|member| member.is_primary);
    primary.and_then(|primary| primary.details.backup).unwrap_or_default()
}

/// Makes the primary list the whole stanza now, as it does after any change to the settings.
fn start_survey(cluster: &Cluster) {
    const SCHEDULES: [&str; 2] = ["01:00", "1:00"];
    let settings = cluster.try_admin("config show").unwrap_or_default();
    let other = SCHEDULES[usize::from(settings.contains(SCHEDULES[0]))];
    let _ = cluster.try_admin(&format!("config set backup.schedule={other}"));
}

/// Archives all commits so far, and waits until `status` promises that they can be restored.
#[track_caller]
fn await_window(cluster: &Cluster) -> RecoveryWindow {
    await_window_within(cluster, 2 * LIMIT)
}

#[track_caller]
fn await_window_within(cluster: &Cluster, limit: Duration) -> RecoveryWindow {
    let since = now();
    eventually(limit, "the recovery window reaches the present", || {
        let _ = cluster.try_psql(cluster.primary(), "select txid_current()");
        let _ = cluster.try_psql(cluster.primary(), "select pg_switch_wal()");
        // More segments would only give a busy machine more to verify.
        sleep(Duration::from_secs(1));
        start_survey(cluster);
        sleep(Duration::from_secs(2));
        match backup_state(cluster) {
            BackupState {
                recovery_window: Some(window), is_running: false, problem: None, ..
            } if window.to >= since && window.verified_at >= since => Ok(window),
            state => {
                follow_advice(cluster, &state);
                Err(format!("{state:?}"))
            }
        }
    })
}

/// The cluster never deletes damaged WAL itself. If it names the command for that, run it (R2).
fn follow_advice(cluster: &Cluster, state: &BackupState) {
    let mut quotations = state.problem.iter().flat_map(|problem| problem.reveal().split('`'));
    if let Some(path) = quotations.find_map(|it| it.strip_prefix("pg_replica pgbackrest repo-rm "))
    {
        let primary = cluster.primary();
        let mut remove = cluster.node("pgbackrest", primary, &[]);
        remove.args(["repo-rm", path]);
        cluster.run_on(primary, remove).expect("the suggested command works");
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

/// Freezes the walsenders of the standbys, so that they get none of the following commits.
fn cut_off_standbys(cluster: &Cluster) {
    let senders = "select pid from pg_stat_replication where sent_lsn is not null";
    for pid in cluster.psql(cluster.primary(), senders).lines() {
        kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
    }
}

/// Kills the primary, and promotes a standby however much it lacks.
fn force_failover(cluster: &mut Cluster) {
    let former = cluster.primary();
    cluster.kill(former);
    eventually(LIMIT, "another primary", || {
        let status = cluster.current_status().ok_or("no status")?;
        if status.members.iter().any(|it| it.is_primary && it.number.0 != former as u64) {
            return Ok(String::new());
        }
        let to = cluster.running_members()[0];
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
    cluster.spawn(SPARE, cluster.node("run", SPARE, &ALONE));
    let url = cluster.superuser_url(SPARE, "app");
    let rows = eventually(LIMIT, "the copy answers", || cluster.try_psql_at(&url, query));
    cluster.destroy(SPARE);
    Ok(rows)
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
