//! Two hosts. The *source* is a primary with a backup. The *subject* runs the procedures, and has
//! one disk each for the node's state, for the data directory, and for WAL and a tablespace.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::lab::Disk;
use harness::tools::PgBackRest;
use harness::{Cluster, Condition, Launcher, Postgres, exits_with, give_to_nodes};
use itertools::Itertools;
use pg_replica_protocol::ids::SystemId;

use crate::node::{NEW_MAJOR, Operation, SUBCOMMAND, Seen};
use crate::procedure::{Case, Procedure, Start};

pub(crate) const SOURCE: usize = 1;
pub(crate) const SUBJECT: usize = 2;

/// The source is promoted in the first and the third of these epochs, and the subject in between.
const EARLY_EPOCH: u64 = 5;
const DIVERGED_EPOCH: u64 = 6;
pub(crate) const SOURCE_EPOCH: u64 = 7;

/// A file of the source. `pg_rewind` copies files in the order of their names.
pub(crate) const COPIED_FIRST: &str = "!first";

const DISKS: [&str; 3] = ["state", "disk", "mnt"];
const DISK_BYTES: u64 = 640 << 20;
/// Each base backup adds WAL to the source, which would make the rewinds ever slower.
const RUNS_PER_SOURCE: u32 = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    IoError,
    /// The node dies, but the programs that it has started keep running.
    Kill,
    PowerFailure,
}

impl Fault {
    pub(crate) const ALL: [Self; 3] = [Self::IoError, Self::Kill, Self::PowerFailure];
}

pub(crate) struct Interrupted {
    /// Describes the step.
    pub(crate) step: String,
    pub(crate) has_succeeded: bool,
}

pub(crate) struct World {
    pub(crate) cluster: Cluster,
    disks: Vec<Disk>,
    saved: BTreeSet<Start>,
    /// The source's database after its upgrade.
    upgraded: Option<SystemId>,
    runs: u32,
    promotions: u64,
}

impl World {
    pub(crate) fn create() -> Option<Self> {
        let mut old = PgBackRest::install()?.postgres()?;
        if old.major() >= NEW_MAJOR {
            old = Postgres::version(&(NEW_MAJOR - 1).to_string())?;
        }
        let new = Postgres::version(&NEW_MAJOR.to_string())?;
        let builder = Cluster::builder().members(1).postgres(&old).in_namespaces();
        let builder = builder
            .set("settings.mode=async")
            .set("postgres.hba=['host all postgres all trust']")
            .set("postgres.initdb_options=['--wal-segsize=1']")
            .set("postgres.wal_dir=/mnt/wal")
            .set("postgres.parameters.shared_buffers=16MB")
            .set("postgres.parameters.wal_keep_size=256MB")
            .set_each(|it, host| vec![format!("postgres.data_dir={}", it.path(host, "disk/data"))]);
        let cluster = builder.build()?;

        let make_disk =
            |name| Disk::make(cluster.path(SUBJECT, name).as_ref(), DISK_BYTES).unwrap();
        let disks = DISKS.map(make_disk).into();
        for host in [SOURCE, SUBJECT] {
            for name in ["disk", "mnt/wal", "mnt/space"] {
                fs::create_dir_all(cluster.path(host, name)).unwrap();
            }
            give_to_nodes(cluster.path(host, "").as_ref());
        }
        let saved = BTreeSet::new();
        let mut world = Self { cluster, disks, saved, upgraded: None, runs: 0, promotions: 0 };
        world.take_backup();
        for host in [SOURCE, SUBJECT] {
            let inherited = std::env::var("PATH").unwrap();
            let path =
                format!("{}:{}:{inherited}", new.bin_dir().display(), old.bin_dir().display());
            let variables = &mut world.cluster.launchers[host].variables;
            variables.extend([(Launcher::POSTGRES, None), ("PATH", Some(path.into()))]);
        }
        world.make_history();
        Some(world)
    }

    /// Only this step uses a complete node.
    fn take_backup(&mut self) {
        let cluster = &mut self.cluster;
        cluster.start(&[SOURCE]);
        cluster.wait_for(Condition::Streaming);
        create_tables(|sql| drop(cluster.psql(SOURCE, sql)), "/mnt/space");
        let repository = cluster.directory.create("repository");
        cluster.admin(&format!("config set backup.repository={repository}"));
        cluster.admin("restart --pending --force --yes");
        cluster.wait_for(Condition::BackedUp);
        cluster.psql(SOURCE, &insert("archived"));
        assert!(cluster.stop(&[SOURCE]));
        fs::remove_file(cluster.path(SOURCE, "state/home/pgbackrest.conf")).unwrap();
    }

    fn make_history(&mut self) {
        use Operation::*;
        self.save(Start::Empty);
        self.operate(SOURCE, &[ResetParameters, StartDetached, Promote(EARLY_EPOCH)]).unwrap();
        self.cluster.psql(SOURCE, &insert("streamed"));
        self.operate(SUBJECT, &[BaseBackup(EARLY_EPOCH), StartDetached, ShutDown]).unwrap();
        self.save(Start::Standby);

        self.operate(SUBJECT, &[StartDetached, Promote(DIVERGED_EPOCH)]).unwrap();
        self.cluster.psql(SUBJECT, &insert("diverged"));
        self.cluster.psql(SUBJECT, "checkpoint");
        self.save(Start::Diverged);

        self.operate(SOURCE, &[ShutDown, StartDetached, Promote(SOURCE_EPOCH)]).unwrap();
        self.cluster.psql(SOURCE, &insert("later"));
        self.cluster.directory.write(&format!("n1/disk/data/{COPIED_FIRST}"), "from the source");
        self.save_source();
    }

    /// Creates the host that this case starts from.
    pub(crate) fn prepare(&mut self, case: &Case) {
        self.create_start(case.start);
    }

    fn create_start(&mut self, start: Start) {
        use Operation::*;
        if self.saved.contains(&start) {
            return;
        }
        let data = self.data();
        match start {
            Start::Empty | Start::Standby | Start::Diverged => unreachable!("they are saved first"),
            Start::Broken => {
                self.load(Start::Diverged);
                fs::write(format!("{data}/global/1262"), "").unwrap();
                self.cluster.directory.write("n2/disk/data.state", r#"{"state":"being_rewound"}"#);
            }
            Start::Foreign => self.create_foreign_database(),
            Start::CopiedBackup => self.copy_backup(),
            Start::Checked => {
                self.load(Start::Diverged);
                self.operate(SUBJECT, &[StartPrimary(DIVERGED_EPOCH), CheckUpgrade, ShutDown])
                    .unwrap();
            }
            Start::Converted => {
                self.create_start(Start::Checked);
                self.load(Start::Checked);
                self.operate(SUBJECT, &[Convert(DIVERGED_EPOCH)]).unwrap();
            }
            Start::BeforeRelink => self.upgrade_source(),
        }
        self.save(start);
    }

    fn create_foreign_database(&mut self) {
        self.load(Start::Empty);
        let (cluster, data) = (&self.cluster, self.data());
        let wal = cluster.path(SUBJECT, "mnt/wal/own");
        let options = ["-U", "postgres", "--auth=trust", "--wal-segsize=1", "--no-sync"];
        cluster.run_tool("initdb", &[&["-D", &data, "-X", &wal], &options[..]].concat());
        let sockets = cluster.directory.create("sockets");
        let listen = format!("-h '' -k {sockets}");
        cluster.run_tool("pg_ctl", &["start", "-D", &data, "-l", "/dev/null", "-o", &listen]);
        let url = format!("host={sockets} user=postgres");
        let run = |sql: &str| drop(cluster.try_psql_at(&url, sql).unwrap());
        create_tables(run, &cluster.directory.create("n2/mnt/own"));
        run(&insert("foreign"));
        cluster.run_tool("pg_ctl", &["stop", "-D", &data]);
    }

    fn copy_backup(&mut self) {
        self.load(Start::Empty);
        let repository = self.cluster.directory.path("repository");
        let stanza = names_in(format!("{repository}/backup").as_ref()).remove(0);
        let mut restore = self.cluster.as_nodes("pgbackrest");
        restore.args(["restore", "--log-level-file=off", "--config=/dev/null"]);
        restore.args([format!("--stanza={stanza}"), format!("--repo1-path={repository}")]);
        restore.arg(format!("--pg1-path={}", self.data()));
        restore.arg(format!("--tablespace-map-all={}", self.cluster.path(SUBJECT, "mnt/own")));
        exits_with(0, &mut restore);
    }

    /// The subject receives the source's shutdown checkpoint, as in a real upgrade.
    fn upgrade_source(&mut self) {
        use Operation::*;
        self.load(Start::Standby);
        self.operate(SUBJECT, &[StartDetached, Follow(SOURCE_EPOCH)]).unwrap();
        self.cluster.await_psql(SUBJECT, "select count(*) from plain where name = 'later'", "1");
        self.operate(SOURCE, &[CheckUpgrade, ShutDown]).unwrap();
        self.cluster.await_psql(SUBJECT, "select count(*) from pg_stat_wal_receiver", "0");
        self.operate(SUBJECT, &[ShutDown]).unwrap();
        let upgrade = [Convert(SOURCE_EPOCH - 1), StartDetached, Promote(SOURCE_EPOCH)];
        self.operate(SOURCE, &upgrade).unwrap();
        self.upgraded = self.observe(SOURCE).unwrap().system_id;
        self.save_source();
    }

    fn save_source(&mut self) {
        self.operate(SOURCE, &[Operation::ShutDown]).unwrap();
        copy_directory(&self.cluster.directory.path("n1"), &self.cluster.directory.path("source"));
        self.load_source();
    }

    fn load_source(&mut self) {
        self.cluster.kill(SOURCE);
        copy_directory(&self.cluster.directory.path("source"), &self.cluster.directory.path("n1"));
        self.operate(SOURCE, &[Operation::StartPrimary(SOURCE_EPOCH)]).unwrap();
    }

    fn image(&self, start: Start, disk: &str) -> PathBuf {
        self.cluster.directory.root().join(format!("{start:?}.{disk}"))
    }

    fn save(&mut self, start: Start) {
        self.cluster.kill(SUBJECT);
        for (disk, name) in self.disks.iter().zip(DISKS) {
            disk.save(&self.image(start, name)).unwrap();
        }
        self.saved.insert(start);
    }

    fn load(&mut self, start: Start) {
        self.cluster.kill(SUBJECT);
        for (disk, name) in self.disks.iter().zip(DISKS) {
            disk.load(&self.image(start, name)).unwrap();
        }
    }

    fn begin_run(&mut self, case: &Case) {
        self.runs += 1;
        if self.runs.is_multiple_of(RUNS_PER_SOURCE) {
            self.load_source();
        }
        self.load(case.start);
        self.promotions = 0;
        if case.procedure == Procedure::Promote {
            self.operate(SUBJECT, &[Operation::StartDetached]).unwrap();
        }
    }

    pub(crate) fn count_steps(&mut self, case: &Case) -> u32 {
        self.begin_run(case);
        let printed = self.run_with_plan(case.procedure, Some("count")).unwrap();
        let steps = printed.lines().filter(|line| line.starts_with("step ")).count();
        assert!(steps > 0, "this build does not count steps");
        steps.try_into().unwrap()
    }

    pub(crate) fn interrupt(&mut self, case: &Case, step: u32, fault: Fault) -> Interrupted {
        self.begin_run(case);
        let kind = if fault == Fault::IoError { "error" } else { "kill" };
        let result = self.run_with_plan(case.procedure, Some(&format!("{kind}@{step}")));
        if fault == Fault::PowerFailure {
            self.cluster.kill(SUBJECT);
            self.disks.iter_mut().for_each(|disk| disk.lose_power().unwrap());
        }

        let (Ok(printed) | Err(printed)) = &result;
        let line = printed.lines().find(|line| line.starts_with(&format!("step {step}:")));
        let step = line.map_or(format!("the end (step {step})"), |line| {
            line.replace(&self.cluster.path(SUBJECT, ""), "")
        });
        Interrupted { step, has_succeeded: result.is_ok() }
    }

    /// Runs a procedure on the subject, and returns what it prints: as an error if it fails.
    pub(crate) fn run(&mut self, procedure: Procedure) -> Result<String, String> {
        self.run_with_plan(procedure, None)
    }

    fn run_with_plan(
        &mut self,
        procedure: Procedure,
        plan: Option<&str>,
    ) -> Result<String, String> {
        let repository = self.cluster.directory.path("repository");
        let restore = ["restore", "--yes", "--from", &repository];
        let mut command = match procedure {
            Procedure::Restore => self.pg_replica(&[&restore[..], &["--config-members"]].concat()),
            Procedure::RestoreStandby => self.pg_replica(&[&restore[..], &["--standby"]].concat()),
            Procedure::RestoreInPlace => self.pg_replica(&restore[..2]),
            Procedure::Adopt => self.pg_replica(&["adopt", "--yes"]),
            Procedure::Initdb => self.node(SUBJECT, &[Operation::Initdb]),
            Procedure::BaseBackup => self.node(SUBJECT, &[Operation::BaseBackup(SOURCE_EPOCH)]),
            Procedure::Rewind => self.node(SUBJECT, &[Operation::Rewind(SOURCE_EPOCH)]),
            Procedure::Promote => {
                self.promotions += 1;
                self.node(SUBJECT, &[Operation::Promote(SOURCE_EPOCH + self.promotions)])
            }
            Procedure::Convert => self.node(SUBJECT, &[Operation::Convert(DIVERGED_EPOCH)]),
            Procedure::Relink => {
                self.node(SUBJECT, &[Operation::Relink(SOURCE_EPOCH, self.upgraded.unwrap())])
            }
            Procedure::KeepOld => self.node(SUBJECT, &[Operation::KeepOld]),
            Procedure::KeepNew => self.node(SUBJECT, &[Operation::KeepNew]),
        };
        command.envs(plan.map(|plan| ("INTERRUPT_AT", plan)));
        self.cluster.run_on(SUBJECT, command)
    }

    /// `CI_PROGRAM` does not apply, because only a test build can be interrupted.
    fn pg_replica(&mut self, words: &[&str]) -> Command {
        self.cluster.launchers[SUBJECT].program = env!("CARGO_BIN_EXE_pg_replica").into();
        let alone = ["join=false", "members.1.peers=", "members.1.postgres="];
        let mut command = self.cluster.node(words[0], SUBJECT, &alone);
        command.args(&words[1..]);
        command
    }

    fn node(&mut self, host: usize, operations: &[Operation]) -> Command {
        self.cluster.launchers[host].program = std::env::current_exe().unwrap();
        let mut command = self.cluster.node(SUBCOMMAND, host, &[]);
        command.arg(serde_json::to_string(operations).unwrap());
        command
    }

    pub(crate) fn operate(
        &mut self,
        host: usize,
        operations: &[Operation],
    ) -> Result<String, String> {
        let command = self.node(host, operations);
        self.cluster.run_on(host, command).map_err(|why| format!("{operations:?}: {why}"))
    }

    pub(crate) fn observe(&mut self, host: usize) -> Result<Seen, String> {
        let printed = self.operate(host, &[Operation::Observe])?;
        serde_json::from_str(&printed).map_err(|_| printed)
    }

    /// Runs a shell script on the subject, where `/mnt` is the subject's. `$1` is its directory.
    pub(crate) fn shell(&mut self, script: &str) -> Result<String, String> {
        self.cluster.launchers[SUBJECT].program = "sh".into();
        let mut command = self.cluster.launchers[SUBJECT].command("-c");
        command.args([script, "sh", &self.cluster.path(SUBJECT, "")]);
        self.cluster.run_on(SUBJECT, command)
    }

    pub(crate) fn data(&self) -> String {
        self.cluster.path(SUBJECT, "disk/data")
    }

    /// Two interruptions count as the same if they leave the same record, the same directories, and
    /// the same signal files.
    pub(crate) fn describe_state(&self) -> String {
        let data = self.data();
        let record = fs::read_to_string(format!("{data}.state")).unwrap_or_default();
        let record = record.replace(&self.cluster.path(SUBJECT, ""), "");
        let record =
            record.split("wal-").map(|part| part.trim_start_matches(char::is_alphanumeric));
        let is_signal = |name: &String| {
            let marks = [".signal", "_label", ".timelines", "pg_replica.conf", "PG_VERSION"];
            marks.iter().any(|mark| name.ends_with(mark))
        };
        let directories = names_in(&Path::new(&data).with_file_name("")).into_iter().map(|name| {
            let inside = names_in(&Path::new(&data).with_file_name(&name));
            format!("{name}({})", inside.into_iter().filter(is_signal).join(" "))
        });
        let mut text = record.map(str::to_owned).chain(directories).join(" ");
        text.retain(|letter| !letter.is_ascii_digit() && letter != '"');
        text
    }
}

/// One table is in a tablespace. Both get the same rows.
fn create_tables(run: impl Fn(&str), location: &str) {
    run(&format!("create tablespace space location '{location}'"));
    run("create table plain (name text); create table spaced (name text) tablespace space");
}

fn insert(name: &str) -> String {
    format!("insert into plain values ('{name}'); insert into spaced values ('{name}')")
}

pub(crate) fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| name != "lost+found").sorted().collect()
}

fn copy_directory(from: &str, to: &str) {
    drop(fs::remove_dir_all(to));
    exits_with(0, Command::new("cp").args(["--archive", from, to]));
}
