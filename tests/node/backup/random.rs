//! Randomized backup tests for rule R9. A restore to any point in the recovery window shown by
//! `status` must contain every row that the primary had acknowledged by then, and no later rows.
//!
//! Each run also compares us with plain pgBackRest. If it can restore to a point, so must we, with
//! the same rows. We must not report damage that `pgbackrest verify` cannot find.
//!
//! * `BACKUP_SEEDS=1..31`: the seeds. Each one selects the members, the settings and the
//!   faults. The tests run in real time, so it may take several attempts to reproduce a failure.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use harness::lab::DiskSpeed;
use harness::{Cluster, Condition, LIMIT, holds_within, option, tools};
use itertools::Itertools;
use pg_replica_node::api::MemberStatus;
use pg_replica_protocol::backup::RecoveryWindow;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::UnixTime;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;
use tokio_postgres::{Client, NoTls};

use super::plain::PlainPgBackRest;
use super::{
    Storage, await_window, await_window_within, backup_state, builder, cut_off_standbys,
    enable_backups, force_failover, now, query_restored, replace_member, restore_on_same_hosts,
    stanza_in, start_survey,
};

/// Each row points to the newest row that its primary had. A missing row breaks that chain, so a
/// restored table can be checked without the client's records.
const CREATE: &str = "create table chain (n bigint primary key, parent bigint)";
const APPEND: &str = "insert into chain select $1, coalesce(max(n), 0) from chain returning parent";
const CHAIN: &str = "select parent, n from chain order by n";
const RESTORES_PER_RUN: usize = 3;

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
    RepositoryFull,
    RepositoryUnmounted,
    RepositorySlow,
    ConnectionsBreak,
    WalLost,
    BackupFileLost,
}

const FAULTS: [Fault; 15] = [
    Fault::Backup,
    Fault::Switchover,
    Fault::PrimaryKilled,
    Fault::PrimaryFrozenDuringBackup,
    Fault::ForcedFailover,
    Fault::ForcedFailoverAfterBackup,
    Fault::StandbysStoppedFirst,
    Fault::MemberReplaced,
    Fault::ClockStep,
    Fault::RepositoryFull,
    Fault::RepositoryUnmounted,
    Fault::RepositorySlow,
    Fault::ConnectionsBreak,
    Fault::WalLost,
    Fault::BackupFileLost,
];

/// One insert, by the test's own clock.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    n: i64,
    began: UnixTime,
    /// When it was acknowledged, and the row's parent; `None` if its outcome is unknown.
    acknowledged: Option<(UnixTime, i64)>,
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
        let began = now();
        let parent = client.query_one(APPEND, &[&n]).await.map(|row| row.get(0));
        attempts.push(Attempt { n, began, acknowledged: parent.ok().map(|it| (now(), it)) });
        if attempts[attempts.len() - 1].acknowledged.is_none() {
            session = None;
        }
    }
    attempts
}

/// R9 for one restored table, as `psql` prints it.
fn check_rows(attempts: &[Attempt], time: UnixTime, table: &str) -> Result<(), String> {
    let mut newest = 0;
    for line in table.lines() {
        let (parent, n) = line.split('|').map(|it| it.parse().unwrap()).collect_tuple().unwrap();
        if parent != newest {
            return Err(format!("row {n} was written after row {parent}, but follows {newest}"));
        }
        newest = n;
    }

    let acknowledged_at = |attempt: &Attempt| attempt.acknowledged.map(|(at, _)| at);
    let before = attempts.iter().rfind(|it| acknowledged_at(it).is_some_and(|at| at < time));
    let before = before.map_or(0, |attempt| attempt.n);
    let begun = attempts.iter().filter(|attempt| attempt.began <= time).count() as i64;
    // If a lossy failover came next, the primary of that time may already be the successor.
    let next = attempts.iter().find(|it| it.n > before && it.acknowledged.is_some());
    let of_successor = next.and_then(|it| it.acknowledged).map(|(_, parent)| parent);
    if newest > begun {
        Err(format!("row {newest} is too late: only {begun} rows had been sent"))
    } else if newest < before && Some(newest) != of_successor {
        Err(format!("the last row is {newest}, but row {before} had been acknowledged"))
    } else {
        Ok(())
    }
}

struct Run {
    /// Declared before `cluster`, so that the S3 server ends before its namespace does.
    storage: Storage,
    cluster: Cluster,
    random: ChaCha8Rng,
    mode: Mode,
    has_witness: bool,
    /// When each fault began and ended. Restores to times near these are the most revealing.
    moments: Vec<UnixTime>,
    /// The lines in which a member has logged a problem with the backups.
    complaints: BTreeSet<String>,
    has_truncated_bundle: bool,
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
        if random.random() {
            storage.set(&cluster, "cipher_pass", "passphrase");
        }
        if is_s3 || random.random() {
            storage.set(&cluster, "bundle", "y");
        }
        if random.random() {
            storage.set(&cluster, "archive_async", "y");
            storage.set(&cluster, "process_max", "3");
        }
        cluster.sql(CREATE);
        enable_backups(&cluster, &storage);
        let (moments, complaints) = Default::default();
        Some(Self {
            storage,
            cluster,
            random,
            mode,
            has_witness,
            moments,
            complaints,
            has_truncated_bundle: false,
        })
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
        let _ = self.cluster.try_psql(self.cluster.primary(), "select pg_switch_wal()");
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
                cut_off_standbys(&self.cluster);
                self.write();
                if fault == Fault::ForcedFailoverAfterBackup {
                    drop(harness::outcome(&mut backup));
                }
                self.lose_primary();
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
            Fault::RepositoryFull | Fault::RepositoryUnmounted | Fault::RepositorySlow => {
                self.set_repository_fault(fault, primary, true);
                let _backup = self.cluster.background("backup", &mut backup);
                (0..3).for_each(|_| self.write());
                self.set_repository_fault(fault, primary, false);
            }
            Fault::ConnectionsBreak => {
                self.storage.set_unreliable(true);
                drop(harness::outcome(&mut backup));
                for _ in 0..5 {
                    self.write();
                    start_survey(&self.cluster);
                }
                self.storage.set_unreliable(false);
            }
            Fault::WalLost => self.lose_file("/archive/"),
            Fault::BackupFileLost => self.lose_file("/backup/"),
        }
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
        holds_within(LIMIT, || self.cluster.try_psql(primary, "select 1").is_err());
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
        let file = files.choose(&mut self.random).unwrap();
        eprintln!("    {file}");
        if self.random.random() {
            self.storage.delete(file);
        } else {
            self.storage.damage(file);
            self.has_truncated_bundle |= file.contains("/bundle/");
        }
    }

    /// A time inside the window, usually near a fault.
    fn draw_time(&mut self, window: &RecoveryWindow) -> UnixTime {
        let is_inside = |time: &UnixTime| {
            (window.from..=window.to).contains(time)
                && !window.gaps.iter().any(|(from, to)| from < time && time < to)
        };
        let draws = std::iter::repeat_with(|| match self.random.random_range(0..3) {
            0 => UnixTime(self.random.random_range(window.from.0..=window.to.0)),
            _ => {
                let moment = self.moments.choose(&mut self.random).unwrap();
                UnixTime(moment.0 - 2_000 + self.random.random_range(0..4_000))
            }
        });
        draws.take(10_000).find(is_inside).unwrap_or(window.to)
    }

    fn check_restore(&mut self, attempts: &[Attempt], time: UnixTime, options: &[&str]) {
        let table = query_restored(&mut self.cluster, &self.storage, options, CHAIN);
        let checked = table.and_then(|table| check_rows(attempts, time, &table));
        checked.unwrap_or_else(|why| panic!("R9 is broken by a restore to {time}: {why}"));
    }

    fn collect_complaints(&mut self) {
        for member in self.cluster.running_members() {
            let log = self.cluster.log(member);
            let lines = log.lines().filter(|line| line.contains("WARN backups"));
            self.complaints.extend(lines.map(|line| format!("{line} (n{member})")));
        }
    }

    /// Every backup that was reported as damaged must really be so, or depend on one that is.
    fn check_damage_reports(&self, stanza: &str, faults: &[Fault]) {
        let reports = self.complaints.iter().filter(|line| line.contains("damaged"));
        if faults.iter().all(|fault| *fault < Fault::WalLost) {
            // A backup that spans an unmount writes some of its files to the wrong disk.
            let may_damage_backup = faults.contains(&Fault::RepositoryUnmounted);
            let impossible = reports.clone().find(|it| !may_damage_backup || it.contains("WAL"));
            assert_eq!(impossible, None, "no such file was damaged");
        }
        // The verification fails if the first WAL segment is damaged.
        let plain = PlainPgBackRest::new(&self.cluster, &self.storage, stanza);
        let mut valid = plain.valid_backups().unwrap_or_default();
        // `verify` falls back to the manifest's copy, but the next backup drops such a backup.
        valid.retain(|label| self.storage.find(&format!("/{label}/backup.manifest")).len() == 2);
        let all = self.storage.find("/backup.manifest.copy");
        let all = all.iter().filter_map(|path| path.rsplit('/').nth(1)).collect_vec();
        for label in &valid {
            let full = label.split('_').next().unwrap();
            let mut chain = all.iter().filter(|it| it.starts_with(full) && **it < label.as_str());
            let is_sound = valid.iter().any(|it| it == full)
                && chain.all(|it| valid.iter().any(|ok| ok == it));
            let report = reports.clone().find(|it| it.contains(&format!("{label} is damaged")));
            assert!(!is_sound || report.is_none(), "pgBackRest finds no damage, but {report:?}");
        }
    }

    /// Compares a restore with that of plain pgBackRest, which has a healthy network.
    fn compare_restores(&mut self, attempts: &[Attempt], stanza: &str, timeline: &str) {
        let moment = self.moments.choose(&mut self.random).unwrap();
        let time = UnixTime(moment.0 + self.random.random_range(0..2_000));
        let target = time.to_string();
        let plain = PlainPgBackRest::new(&self.cluster, &self.storage, stanza);
        let options = ["--type=time", "--target", &target, "--target-timeline", timeline];
        let expected = plain.query_restored(&options, CHAIN);
        let checked = expected.clone().and_then(|table| check_rows(attempts, time, &table));
        eprintln!("  plain pgBackRest to {time}: {checked:?}");
        if checked.is_ok() {
            let options = ["--target-time", &target, "--target-timeline", timeline];
            self.storage.set_unreliable(true);
            let table = query_restored(&mut self.cluster, &self.storage, &options, CHAIN);
            self.storage.set_unreliable(false);
            assert_eq!(table, expected, "we did worse than plain pgBackRest");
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
        let time = now();
        restore_on_same_hosts(&mut self.cluster, members, &["--from", &self.storage.file]);
        check_rows(attempts, time, &self.cluster.sql(CHAIN)).unwrap();
        let tags = |members: &[MemberStatus]| {
            members.iter().map(|it| (it.priority, it.no_failover, it.tags)).collect_vec()
        };
        assert_eq!(tags(&self.cluster.current_status().unwrap().members), tags(members));
    }

    fn run(&mut self, seed: u64) {
        let faults = self.draw_faults();
        eprintln!("seed {seed}: {}, {faults:?}", self.mode);
        let writer = Writer::start(&self.cluster);
        for &fault in &faults {
            self.write();
            eprintln!("  {}: {fault:?}", now());
            self.moments.push(now());
            self.inject(fault);
            self.moments.push(now());
            self.cluster.wait_for(Condition::Healthy);
            self.collect_complaints();
        }
        self.write();

        let members = self.tag_a_member();
        let window = if self.has_truncated_bundle && self.storage.is_s3() {
            eprintln!("  known issue: confirming that a bundle is truncated takes minutes");
            await_window_within(&self.cluster, 10 * LIMIT)
        } else {
            await_window(&self.cluster)
        };
        eprintln!("  {window} {:?}", backup_state(&self.cluster).warnings);
        self.collect_complaints();
        self.complaints.iter().for_each(|line| eprintln!("  {line}"));
        let stanza = stanza_in(&self.cluster.admin("backup list"));
        let timeline =
            "select ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int";
        let timeline = self.cluster.psql(self.cluster.primary(), timeline);
        // The manual stops the cluster before it restores on the same hosts.
        self.stop_standbys_first();
        self.cluster.kill(harness::CLIENTS);
        let attempts = writer.finish();
        self.check_damage_reports(&stanza, &faults);
        if self.random.random() {
            self.storage.rewrite_all_files(&self.cluster);
        }

        let mut times = vec![window.from];
        times.resize_with(RESTORES_PER_RUN, || self.draw_time(&window));
        for time in times {
            self.check_restore(&attempts, time, &["--target-time", &time.to_string()]);
        }
        // After a clock step, the result of plain pgBackRest depends on the backup that it picks.
        if !faults.contains(&Fault::ClockStep) {
            (0..2).for_each(|_| self.compare_restores(&attempts, &stanza, &timeline));
        }
        self.check_restore_on_same_hosts(&attempts, &members);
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
#[ignore = "release check"]
fn the_recovery_window_is_true_on_a_shared_disk() {
    run_seeds(false);
}

#[test]
#[ignore = "release check"]
fn the_recovery_window_is_true_on_s3() {
    run_seeds(true);
}

#[test]
fn the_rule_notices_missing_late_and_inconsistent_rows() {
    let attempt = |n: i64| {
        let at = n.cast_unsigned() * 10;
        Attempt { n, began: UnixTime(at), acknowledged: Some((UnixTime(at + 2), n - 1)) }
    };
    let attempts = [1, 2, 3].map(attempt);
    let check = |table| check_rows(&attempts, UnixTime(25), table);
    assert_eq!(check("0|1\n1|2"), Ok(()));
    assert!(check("0|1").unwrap_err().contains("had been acknowledged"));
    assert!(check("0|1\n1|2\n2|3").unwrap_err().contains("too late"));
    assert!(check("1|2").unwrap_err().contains("follows 0"));
}
