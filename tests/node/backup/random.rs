//! Randomized backup tests for rule R9. For the same options, we restore exactly what plain
//! pgBackRest restores. A restore without a target either has every acknowledged row, or fails.
//!
//! * `BACKUP_SEEDS=1..31`: the seeds. Each one selects the members, the settings and the
//!   faults. The tests run in real time, so it may take several attempts to reproduce a failure.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use harness::lab::DiskSpeed;
use harness::{Cluster, Condition, LIMIT, eventually, holds_within, option, tools};
use itertools::Itertools;
use pg_replica_node::api::MemberStatus;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::UnixTime;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;
use tokio_postgres::{Client, NoTls};

use super::plain::PlainPgBackRest;
use super::{
    Storage, abandon_timeline, archive_current_segment, backup_state, builder, cut_off_standby,
    enable_backups, force_failover, labels, now, query_restored, replace_member,
    restore_on_same_hosts, stanza_in,
};

/// Each row points to the newest row that its primary had. A missing row breaks that chain, so a
/// restored table can be checked without the client's records.
const CREATE: &str = "create table chain (n bigint primary key, parent bigint)";
const APPEND: &str = "insert into chain select $1, coalesce(max(n), 0) from chain";
const CHAIN: &str = "select parent, n from public.chain order by n";
const COMPARISONS_PER_RUN: usize = 4;
/// What an operator might set after an accident, or a vandal before one.
const HOSTILE_SETTINGS: [&str; 5] = [
    "default_transaction_read_only=on",
    "search_path=nowhere",
    "exit_on_error=on",
    "idle_in_transaction_session_timeout=1",
    "log_min_messages=panic",
];

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Fault {
    Backup,
    Switchover,
    PrimaryKilled,
    PrimaryFrozenDuringBackup,
    ForcedFailover,
    ForcedFailoverAfterBackup,
    StandbysStoppedFirst,
    MemberReplaced,
    ClockStep,
    PassphraseChanged,
    PostgresDropped,
    RepositoryFull,
    RepositoryUnmounted,
    RepositorySlow,
    ConnectionsBreak,
    WalLost,
    BackupFileLost,
}

const FAULTS: [Fault; 17] = [
    Fault::Backup,
    Fault::Switchover,
    Fault::PrimaryKilled,
    Fault::PrimaryFrozenDuringBackup,
    Fault::ForcedFailover,
    Fault::ForcedFailoverAfterBackup,
    Fault::StandbysStoppedFirst,
    Fault::MemberReplaced,
    Fault::ClockStep,
    Fault::PassphraseChanged,
    Fault::PostgresDropped,
    Fault::RepositoryFull,
    Fault::RepositoryUnmounted,
    Fault::RepositorySlow,
    Fault::ConnectionsBreak,
    Fault::WalLost,
    Fault::BackupFileLost,
];

/// One insert.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    n: i64,
    is_acknowledged: bool,
}

/// One client that inserts rows through the router until it is stopped.
struct Writer {
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Vec<Attempt>>>,
}

impl Writer {
    fn start(cluster: &Cluster) -> Self {
        let url = cluster.app_url();
        let should_stop = Arc::new(AtomicBool::new(false));
        let stop = should_stop.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(write_until(&url, &stop))
        });
        Self { should_stop, thread: Some(thread) }
    }

    fn finish(mut self) -> Vec<Attempt> {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}

async fn write_until(url: &str, should_stop: &AtomicBool) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    let mut session: Option<Client> = None;
    while !should_stop.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(30)).await;
        let Some(client) = &session else {
            let connected = tokio_postgres::connect(url, NoTls).await;
            session = connected.ok().map(|(client, connection)| {
                tokio::spawn(connection);
                client
            });
            continue;
        };
        let n = attempts.len() as i64 + 1;
        let is_acknowledged = client.execute(APPEND, &[&n]).await.is_ok();
        attempts.push(Attempt { n, is_acknowledged });
        if !is_acknowledged {
            session = None;
        }
    }
    attempts
}

/// Checks that a table, as `psql` prints it, has all rows up to the last acknowledged one.
fn check_rows(attempts: &[Attempt], table: &str) -> Result<(), String> {
    let mut newest = 0;
    for line in table.lines() {
        let (parent, n) = line.split('|').map(|it| it.parse().unwrap()).collect_tuple().unwrap();
        if parent != newest {
            return Err(format!("row {n} was written after row {parent}, but follows {newest}"));
        }
        newest = n;
    }
    match attempts.iter().rfind(|attempt| attempt.is_acknowledged) {
        Some(Attempt { n, .. }) if *n > newest => {
            Err(format!("the last row is {newest}, but row {n} had been acknowledged"))
        }
        _ => Ok(()),
    }
}

struct Stanza {
    name: String,
    /// Empty if the stanza is not encrypted.
    passphrase: String,
    /// When faults began and ended. Restores to times near these are the most revealing.
    moments: Vec<UnixTime>,
}

struct Run {
    /// Declared before `cluster`, so that the S3 server ends before its namespace does.
    storage: Storage,
    cluster: Cluster,
    random: ChaCha8Rng,
    mode: Mode,
    has_witness: bool,
    /// The current stanza is the last one.
    stanzas: Vec<Stanza>,
}

impl Run {
    fn start(seed: u64, is_s3: bool) -> Option<Self> {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mode = if random.random() { Mode::Async } else { Mode::QuorumSync };
        let has_witness = mode == Mode::Async && random.random_ratio(1, 3);
        let seaweedfs = if is_s3 { Some(tools::conda("seaweedfs")?) } else { None };
        // A run archives many segments, and small ones take less time.
        let megabytes = if random.random_ratio(1, 8) { 16 } else { 1 };
        let segments = format!("postgres.initdb_options=['--wal-segsize={megabytes}']");
        let builder = builder()?.witnesses(if has_witness { &[1] } else { &[] });
        let cluster = builder.mode(mode).set(&segments).with_clocks().start()?;
        let mut storage = match seaweedfs {
            Some(seaweedfs) => Storage::on_s3(&cluster, &seaweedfs),
            None => Storage::on_shared_disk(&cluster),
        };
        let passphrase = if random.random() { "passphrase" } else { "" };
        storage.set(&cluster, "cipher_pass", passphrase);
        if is_s3 || random.random() {
            storage.set(&cluster, "bundle", "y");
        }
        if random.random() {
            storage.set(&cluster, "archive_async", "y");
            storage.set(&cluster, "process_max", "3");
        }
        cluster.sql(CREATE);
        enable_backups(&cluster, &storage);
        let name = stanza_in(&cluster.admin("backup list"));
        let stanzas = vec![Stanza { name, passphrase: passphrase.into(), moments: vec![now()] }];
        Some(Self { storage, cluster, random, mode, has_witness, stanzas })
    }

    /// Runs SQL in a database that no fault drops.
    fn try_sql(&self, host: usize, sql: &str) -> Result<String, String> {
        self.cluster.try_psql_at(&self.cluster.superuser_url(host, "app"), sql)
    }

    fn draw_faults(&mut self) -> Vec<Fault> {
        let mut possible = FAULTS.to_vec();
        if self.has_witness {
            // The other faults need a third data member.
            possible.retain(|it| {
                matches!(it, Fault::Backup | Fault::Switchover) || *it >= Fault::ClockStep
            });
        }
        if self.mode != Mode::Async {
            possible.retain(|it| {
                !matches!(it, Fault::ForcedFailover | Fault::ForcedFailoverAfterBackup)
            });
        }
        if self.storage.is_s3() {
            possible.retain(|it| !matches!(it, Fault::RepositoryFull | Fault::RepositoryUnmounted));
        } else {
            possible.retain(|it| *it != Fault::ConnectionsBreak);
        }
        let count = self.random.random_range(3..=5);
        let mut faults = possible.choose_multiple(&mut self.random, count).copied().collect_vec();
        if self.storage.is_s3()
            && !faults.contains(&Fault::ConnectionsBreak)
            && self.random.random()
        {
            faults[0] = Fault::ConnectionsBreak;
        }
        faults
    }

    /// Lets the client write for a while, and has that WAL archived if the archive works.
    fn write(&mut self) {
        sleep(Duration::from_millis(self.random.random_range(500..1_500)));
        let _ = self.try_sql(self.cluster.primary(), "select pg_switch_wal()");
        sleep(Duration::from_millis(self.random.random_range(300..1_000)));
    }

    fn inject(&mut self, fault: Fault) {
        let primary = self.cluster.primary();
        let backup = if self.random.random() { "backup now" } else { "backup now --full" };
        let mut backup = self.cluster.client(&[primary], backup);
        match fault {
            Fault::Backup => drop(harness::outcome(&mut backup)),
            Fault::Switchover => drop(self.cluster.try_admin("switchover --yes")),
            Fault::PrimaryKilled => self.lose_primary(),
            Fault::PrimaryFrozenDuringBackup => {
                let _backup = self.cluster.background("backup", &mut backup);
                sleep(Duration::from_millis(self.random.random_range(1_000..3_500)));
                self.freeze(primary);
            }
            Fault::ForcedFailover | Fault::ForcedFailoverAfterBackup => {
                let lagging = cut_off_standby(&mut self.cluster);
                self.write();
                if fault == Fault::ForcedFailoverAfterBackup {
                    drop(harness::outcome(&mut backup));
                }
                abandon_timeline(&mut self.cluster, lagging);
                self.cluster.start(&[primary]);
            }
            Fault::StandbysStoppedFirst => {
                let members = self.cluster.running_members();
                self.stop_standbys_first();
                self.cluster.start(&members);
            }
            Fault::MemberReplaced => drop(replace_member(&mut self.cluster, 3)),
            Fault::ClockStep => {
                let seconds = *[3_600, -3_600, 120, -120].choose(&mut self.random).unwrap();
                self.cluster.set_clock(primary, seconds);
                self.write();
                self.cluster.set_clock(primary, 0);
            }
            Fault::PassphraseChanged => self.change_passphrase(),
            Fault::PostgresDropped => {
                let drop = "drop database postgres with (force)";
                eventually(LIMIT, "postgres is dropped", || self.try_sql(primary, drop));
            }
            Fault::RepositoryFull | Fault::RepositoryUnmounted | Fault::RepositorySlow => {
                self.set_repository_fault(fault, primary, true);
                let _backup = self.cluster.background("backup", &mut backup);
                (0..3).for_each(|_| self.write());
                self.set_repository_fault(fault, primary, false);
            }
            Fault::ConnectionsBreak => {
                self.storage.set_unreliable(true);
                drop(harness::outcome(&mut backup));
                (0..3).for_each(|_| self.write());
                self.storage.set_unreliable(false);
            }
            Fault::WalLost => self.lose_file("/archive/"),
            Fault::BackupFileLost => self.lose_file("/backup/"),
        }
    }

    fn change_passphrase(&mut self) {
        eventually(LIMIT, "a new passphrase", || {
            self.cluster.try_admin("config set backup.cipher_pass=changed")
        });
        self.storage.set(&self.cluster, "cipher_pass", "changed");
        let listed = eventually(2 * LIMIT, "a backup", || self.cluster.try_admin("backup now"));
        let name = stanza_in(&listed);
        self.stanzas.push(Stanza { name, passphrase: "changed".into(), moments: Vec::new() });
    }

    fn lose_primary(&mut self) {
        let primary = self.cluster.primary();
        if self.mode == Mode::Async {
            force_failover(&mut self.cluster);
        } else {
            self.cluster.kill(primary);
            self.cluster.wait_for(Condition::PrimaryOtherThan(primary));
        }
        self.cluster.start(&[primary]);
    }

    /// The host wakes up while its successor makes a backup.
    fn freeze(&mut self, primary: usize) {
        self.cluster.signal(primary, Signal::STOP);
        let others = self.cluster.running_members().into_iter().filter(|it| *it != primary);
        let others = others.collect_vec();
        let is_replaced = || {
            let status = self.cluster.status(others[0]).unwrap_or_default();
            status.members.iter().any(|it| it.is_primary && it.number.0 != primary as u64)
        };
        // In async mode, the failover is refused if the standbys lag behind the backup's WAL.
        holds_within(Duration::from_secs(10), is_replaced);
        let mut backup = self.cluster.client(&others, "backup now --full");
        let _backup = self.cluster.background("backup", &mut backup);
        sleep(Duration::from_millis(self.random.random_range(2_000..6_000)));
        self.cluster.signal(primary, Signal::CONT);
    }

    fn stop_standbys_first(&mut self) {
        let primary = self.cluster.primary();
        let mut others = self.cluster.running_members();
        others.retain(|member| *member != primary);
        self.cluster.stop(&others);
        holds_within(LIMIT, || self.try_sql(primary, "select 1").is_err());
        self.cluster.stop(&[primary]);
    }

    fn set_repository_fault(&mut self, fault: Fault, primary: usize, is_on: bool) {
        match (fault, is_on) {
            (Fault::RepositoryFull, _) => self.cluster.shared_disk().set_full(is_on).unwrap(),
            (Fault::RepositoryUnmounted, true) => self.cluster.unmount_shared_disk(primary),
            (Fault::RepositoryUnmounted, false) => self.cluster.remount_shared_disk(primary),
            (_, true) if !self.storage.is_s3() => {
                let slow = DiskSpeed::Slow(Duration::from_millis(500));
                self.cluster.shared_disk().set_speed(slow).unwrap();
            }
            _ => self.storage.set_stalled(&mut self.cluster, is_on),
        }
    }

    /// Deletes or damages one file. That may also be a history file, or one of pg_replica's own.
    fn lose_file(&mut self, directory: &str) {
        let mut files = self.storage.find(directory);
        files.retain(|path| path.starts_with(directory) && !path.ends_with(".tmp"));
        // pgBackRest keeps a copy of each of these, so that one of them can be lost.
        files.retain(|path| !path.ends_with(".copy"));
        let file = files.choose(&mut self.random).unwrap();
        eprintln!("    {file}");
        if self.random.random() {
            self.storage.delete(file);
        } else {
            self.storage.damage(file);
        }
    }

    /// Draws a stanza, and options for `pgbackrest restore`.
    fn draw_restore(&mut self) -> (String, Vec<String>) {
        let stanza = self.stanzas.choose(&mut self.random).unwrap();
        self.storage.set(&self.cluster, "cipher_pass", &stanza.passphrase);
        let mut options = Vec::new();
        if self.random.random_ratio(3, 4) {
            let moment = stanza.moments.choose(&mut self.random).unwrap();
            let time = UnixTime(moment.0 + self.random.random_range(0..2_000));
            options.extend(["--type=time".into(), format!("--target={time}")]);
        }
        if self.random.random_ratio(1, 4) {
            options.push("--target-timeline=current".into());
        }
        if self.random.random_ratio(1, 4) {
            let in_stanza = |label: &String| {
                !self.storage.find(&format!("/{}/{label}/backup.manifest", stanza.name)).is_empty()
            };
            let labels = labels(&self.storage).into_iter().filter(in_stanza).collect_vec();
            options.extend(labels.choose(&mut self.random).map(|it| format!("--set={it}")));
        }
        (stanza.name.clone(), options)
    }

    fn compare_with_plain_pgbackrest(&mut self) {
        let (stanza, options) = self.draw_restore();
        let options = options.iter().map(String::as_str).collect_vec();
        let plain = PlainPgBackRest::new(&self.cluster, &self.storage, &stanza);
        let expected = plain.query_restored(&options, CHAIN);
        let own = [&["--stanza", &stanza, "--accept-data-loss", "--"], &options[..]].concat();
        let table = query_restored(&mut self.cluster, &self.storage, &own, CHAIN);
        let rows =
            |table: &Result<String, String>| table.as_ref().ok().map(|it| it.lines().count());
        eprintln!("  {options:?}: {:?} rows", rows(&expected));
        assert!(
            table.as_ref().ok() == expected.as_ref().ok(),
            "plain pgBackRest has {:?} rows, but we have {:?}\n{}",
            rows(&expected),
            rows(&table),
            table.as_ref().err().or(expected.as_ref().err()).cloned().unwrap_or_default()
        );
    }

    fn check_restore_to_end(&mut self, attempts: &[Attempt], may_fail: bool) {
        let options = ["--stanza", &self.stanzas[self.stanzas.len() - 1].name];
        match query_restored(&mut self.cluster, &self.storage, &options, CHAIN) {
            Ok(table) => check_rows(attempts, &table).unwrap(),
            Err(printed) => assert!(may_fail, "{printed}"),
        }
    }

    /// Returns the members, after giving the last one some tags.
    fn tag_a_member(&mut self) -> Vec<MemberStatus> {
        let tags = ["--priority 7", "--no-load-balance true", "--no-sync true"];
        let tag = tags.choose(&mut self.random).unwrap();
        let last = self.cluster.current_status().unwrap().members.pop().unwrap();
        self.cluster.admin(&format!("members tag {} {tag}", last.member));
        self.cluster.wait_for(Condition::Healthy).members
    }

    fn check_restore_on_same_hosts(&mut self, attempts: &[Attempt], members: &[MemberStatus]) {
        let stanza = &self.stanzas[self.stanzas.len() - 1].name;
        let options = ["--from", &self.storage.file, "--stanza", stanza];
        restore_on_same_hosts(&mut self.cluster, members, &options);
        check_rows(attempts, &self.cluster.sql(CHAIN)).unwrap();
        let tags = |members: &[MemberStatus]| {
            members.iter().map(|it| (it.priority, it.no_failover, it.tags)).collect_vec()
        };
        assert_eq!(tags(&self.cluster.current_status().unwrap().members), tags(members));
        self.cluster.stop(&self.cluster.running_members());
    }

    fn note_moment(&mut self) {
        self.stanzas.last_mut().unwrap().moments.push(now());
    }

    fn set_hostile_settings(&mut self) {
        for setting in HOSTILE_SETTINGS.choose_multiple(&mut self.random, 3) {
            eprintln!("  {setting}");
            // The cluster may refuse a setting.
            drop(self.cluster.try_admin(&format!("config set parameters.{setting}")));
        }
        if self.random.random() {
            drop(self.cluster.try_admin("backup now"));
        }
    }

    fn run(&mut self, seed: u64) {
        let faults = self.draw_faults();
        eprintln!("seed {seed}: {}, {faults:?}", self.mode);
        let writer = Writer::start(&self.cluster);
        for &fault in &faults {
            self.write();
            eprintln!("  {}: {fault:?}", now());
            self.note_moment();
            self.inject(fault);
            self.note_moment();
            self.cluster.wait_for(Condition::Healthy);
        }
        self.write();

        let members = self.tag_a_member();
        archive_current_segment(&self.cluster);
        let is_damaged =
            faults.iter().any(|it| *it >= Fault::WalLost || *it == Fault::RepositoryUnmounted);
        // A failover may have abandoned the newest backup, and then another one follows.
        let has_settled = holds_within(4 * LIMIT, || {
            let state = backup_state(&self.cluster);
            state.last_at.is_some() && !state.is_running && (is_damaged || state.problem.is_none())
        });
        assert!(has_settled || is_damaged, "{:?}", backup_state(&self.cluster));
        let is_hostile = self.random.random_ratio(1, 3);
        if is_hostile {
            self.set_hostile_settings();
        }
        // The manual stops the cluster before it restores on the same hosts.
        self.stop_standbys_first();
        self.cluster.kill(harness::CLIENTS);
        let attempts = writer.finish();

        if is_damaged || is_hostile {
            self.check_restore_to_end(&attempts, is_damaged);
        } else {
            self.check_restore_on_same_hosts(&attempts, &members);
        }
        // Plain pgBackRest does not know about the last, incomplete segment of a stopped primary.
        self.storage.find(".tail").iter().for_each(|path| self.storage.delete(path));
        let files = self.storage.find("/archive/");
        for file in files.iter().filter(|path| path.contains("/pg_replica.")) {
            match self.random.random_range(0..4) {
                0 => self.storage.damage(file),
                1 => self.storage.delete(file),
                _ => {}
            }
        }
        (0..COMPARISONS_PER_RUN).for_each(|_| self.compare_with_plain_pgbackrest());
    }
}

fn run_seeds(is_s3: bool) {
    let seeds: String = option("BACKUP_SEEDS", "1..3".into());
    let (first, end) = seeds.split("..").map(|it| it.parse().unwrap()).collect_tuple().unwrap();
    let mut failed = Vec::new();
    for seed in first..end {
        let run = || Run::start(seed, is_s3).map(|mut run| run.run(seed));
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(None) => return,
            Ok(Some(())) => eprintln!("seed {seed}: ok"),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
}

#[test]
#[ignore = "slow"]
fn a_restore_equals_that_of_plain_pgbackrest_on_a_shared_disk() {
    run_seeds(false);
}

#[test]
#[ignore = "slow"]
fn a_restore_equals_that_of_plain_pgbackrest_on_s3() {
    run_seeds(true);
}

#[test]
fn the_rule_notices_missing_and_inconsistent_rows() {
    let attempts = [1, 2, 3].map(|n| Attempt { n, is_acknowledged: n < 3 });
    assert_eq!(check_rows(&attempts, "0|1\n1|2"), Ok(()));
    assert!(check_rows(&attempts, "0|1").unwrap_err().contains("had been acknowledged"));
    assert!(check_rows(&attempts, "1|2").unwrap_err().contains("follows 0"));
}
