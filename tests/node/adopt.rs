//! Tests of `pg_replica adopt`, with a real database that existed before the cluster.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use pg_replica_host::account::Account;
use pg_replica_host::guard::kill_postgres;
use pg_replica_host::postgres::Installation;

use super::folder::{Folder, give_to_nodes};
use super::machine::{account, free_ports, installation};
use super::{output_text, within};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A PostgreSQL that was created and started by hand.
struct ExistingDatabase {
    folder: Folder,
    installation: Installation,
    account: Option<Account>,
    port: u16,
    /// The ports of the node: for the members, and for HTTP.
    node_ports: [u16; 2],
    node: Option<Child>,
}

impl Drop for ExistingDatabase {
    fn drop(&mut self) {
        if let Some(node) = &mut self.node {
            let _ = node.kill();
            let _ = node.wait();
        }
        kill_postgres(&self.data());
    }
}

impl ExistingDatabase {
    fn new(name: &str) -> Option<Self> {
        let installation = installation()?;
        let folder = Folder::new(&format!("adopt-{name}"));
        folder.secret();
        let [port, node_ports @ ..] = free_ports::<3>();
        let database =
            Self { folder, installation, account: account(), port, node_ports, node: None };
        let data = database.data().display().to_string();
        database.tool("initdb", &["-D", &data, "-U", "postgres", "--auth", "trust", "-N"]);
        Some(database)
    }

    fn data(&self) -> PathBuf {
        self.folder.root().join("data")
    }

    #[track_caller]
    fn tool(&self, program: &str, arguments: &[&str]) -> String {
        let mut command = Command::new(self.installation.program(program));
        command.args(arguments).current_dir("/").stdin(Stdio::null());
        if let Some(account) = &self.account {
            command.uid(account.user).gid(account.group);
        }
        let output = command.output().expect("the program is part of the package");
        assert!(output.status.success(), "{program}: {}", output_text(&output));
        output_text(&output).trim().to_owned()
    }

    fn start(&self) {
        let data = self.data().display().to_string();
        let log = self.folder.path("log");
        // An empty Debian has no /etc/hosts, and so no `localhost`.
        let options = format!("-h 127.0.0.1 -p {} -k {}", self.port, self.folder.root().display());
        self.tool("pg_ctl", &["-D", &data, "-l", &log, "-o", &options, "-w", "start"]);
    }

    fn stop(&self, how: &str) {
        self.tool("pg_ctl", &["-D", &self.data().display().to_string(), "-m", how, "-w", "stop"]);
    }

    fn try_psql(&self, statement: &str) -> Output {
        let mut command = Command::new(self.installation.program("psql"));
        command.args(["-h", "127.0.0.1", "-p", &self.port.to_string(), "-U", "postgres"]);
        command.args(["-Atc", statement]).output().expect("the program is part of the package")
    }

    #[track_caller]
    fn psql(&self, statement: &str) -> String {
        let output = self.try_psql(statement);
        assert!(output.status.success(), "{statement}: {}", output_text(&output));
        output_text(&output).trim().to_owned()
    }

    fn program(&self, subcommand: &str) -> Command {
        let mut command = super::program([subcommand, "--config", "/dev/null"]);
        let path = |name: &str| self.folder.path(name);
        let [peers, api] = self.node_ports;
        for setting in [
            "cluster=old".to_owned(),
            "node=1".to_owned(),
            format!("state_dir={}", path("state")),
            format!("members.1.peers=127.0.0.1:{peers}"),
            format!("members.1.postgres=127.0.0.1:{}", self.port),
            format!("postgres.data_dir={}", path("data")),
            format!("tls.secret_file={}", path("secret")),
            format!("api.listen=127.0.0.1:{api}"),
        ] {
            command.args(["--set", &setting]);
        }
        command.stdin(Stdio::null());
        command
    }

    /// Prepares the database for a cluster, and returns its system identifier.
    #[track_caller]
    fn adopt(&self) -> String {
        let output = self.program("adopt").arg("--yes").output().expect("it runs");
        let text = output_text(&output);
        assert!(output.status.success(), "{text}");
        let mut lines = text.lines();
        let line = lines.find_map(|line| line.strip_prefix("adopt = \"")?.strip_suffix('"'));
        line.unwrap_or_else(|| panic!("{text}")).to_owned()
    }

    /// Starts the only node of the cluster, and returns its log.
    fn run(&mut self, system_id: &str) -> PathBuf {
        let log = self.folder.root().join("node.log");
        let to = fs::File::create(&log).expect("it can be written");
        let adopt = format!("adopt={system_id}");
        let node = self.program("run").args(["--set", &adopt]).stderr(to).spawn();
        self.node = Some(node.expect("it runs"));
        log
    }

    #[track_caller]
    fn wait_for_write(&self, statement: &str) {
        within(START_TIMEOUT, "the node accepts writes", || {
            self.try_psql(statement).status.success()
        });
    }

    /// Shuts the node down. Returns whether it ended without an error.
    fn end_node(&mut self) -> bool {
        let node = self.node.as_mut().expect("it was started");
        let id = rustix::process::Pid::from_child(node);
        rustix::process::kill_process(id, rustix::process::Signal::TERM).expect("it runs");
        node.wait().expect("it ends").success()
    }

    #[track_caller]
    fn assert_refused(&self, reason: &str) {
        let output = self.program("adopt").arg("--yes").output().expect("it runs");
        assert!(
            !output.status.success() && output_text(&output).contains(reason),
            "{}",
            output_text(&output)
        );
    }
}

fn log_of(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

#[test]
fn an_adopted_database_keeps_its_rows() {
    let Some(mut database) = ExistingDatabase::new("whole") else { return };
    // Settings of a former point-in-time recovery, and a timeout that could interrupt the adoption.
    let file = database.data().join("postgresql.conf");
    let own = fs::read_to_string(&file).expect("it was made");
    let more = "recovery_target_time = '2001-01-01 00:00:00+00'\nstatement_timeout = '1s'\n\
                restore_command = 'cp /archive/%f %p'\n";
    fs::write(&file, own + more).expect("it can be written");
    database.start();
    database.psql("create table kept as select generate_series(1, 1000) as number");
    database.psql("create role replica_keeper replication; create role app in role replica_keeper");
    database.assert_refused("PostgreSQL is running on");
    let without_node =
        output_text(&database.try_psql("create extension pg_replica; select replica.status()"));
    assert!(without_node.contains("not a member of a pg_replica cluster"), "{without_node}");
    database.stop("immediate");
    database.assert_refused("not shut down cleanly");
    database.start();
    database.stop("fast");

    let unconfirmed = database.program("adopt").output().expect("it runs");
    assert!(
        !unconfirmed.status.success(),
        "adopt needs a confirmation: {}",
        output_text(&unconfirmed)
    );
    let system_id = database.adopt();
    let again = database.program("adopt").arg("--yes").output().expect("it runs");
    assert!(
        again.status.success() && output_text(&again).contains(&system_id),
        "{}",
        output_text(&again)
    );

    let log = database.run(&system_id);
    database.wait_for_write("insert into kept values (1001)");
    assert_eq!(database.psql("select count(*) from kept"), "1001", "{}", log_of(&log));
    assert_eq!(database.psql("show restore_command"), "");
    assert_eq!(database.psql("select pg_has_role('app', 'replica_keeper', 'member')"), "f");
    assert!(database.end_node(), "{}", log_of(&log));
    database.assert_refused("already belongs to a pg_replica cluster");
}

#[test]
fn a_standby_without_the_roles_cannot_be_adopted() {
    let Some(database) = ExistingDatabase::new("standby") else { return };
    let signal = database.data().join("standby.signal");
    fs::write(&signal, "").expect("it can be written");
    database.assert_refused("belongs to a standby");
    assert!(!database.data().join("pg_replica.conf").exists(), "a refused database is not changed");
}

#[test]
fn a_standby_that_lacks_commits_becomes_primary_only_if_the_loss_is_accepted() {
    let Some(primary) = ExistingDatabase::new("ahead") else { return };
    let Some(mut standby) = ExistingDatabase::new("behind") else { return };
    primary.start();
    let roles = standby.program("adopt").arg("--print-sql").output().expect("it runs");
    primary.psql(&output_text(&roles));
    primary.psql("create table kept as select 1");
    fs::remove_dir_all(standby.data()).expect("it exists");
    let (data, port) = (standby.folder.path("data"), primary.port.to_string());
    let source = ["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "-c", "fast"];
    standby.tool("pg_basebackup", &[&["-RND", &data], &source[..]].concat());
    standby.start();
    standby.stop("fast");
    primary.psql("insert into kept values (2)");
    primary.stop("fast");

    let system_id = standby.adopt();
    standby.run(&system_id);
    let api = format!("127.0.0.1:{}", standby.node_ports[1]);
    within(START_TIMEOUT, "it says why it waits", || {
        let status = super::program(["status", "--api", &api]).output().expect("it runs");
        output_text(&status).contains("a copy with all commits")
    });
    assert!(standby.end_node());
    let accepted = standby.program("adopt").args(["--yes", "--accept-data-loss"]).output();
    assert!(accepted.expect("it runs").status.success());
    standby.run(&system_id);
    standby.wait_for_write("insert into kept values (3)");
    assert_eq!(standby.psql("select count(*) from kept"), "2");
}

/// The part of docs/backup.md between `begin` and `end`.
fn documented(begin: &str, end: &str) -> String {
    let text = include_str!("../../docs/backup.md");
    let after = text.split(begin).nth(1).expect("the documentation contains it");
    after.split(end).next().expect("it ends").to_owned()
}

#[test]
fn a_backup_is_restored_to_a_point_in_time_and_becomes_a_new_cluster() {
    let Some(mut database) = ExistingDatabase::new("restore") else { return };
    let archive = database.folder.path("archive");
    fs::create_dir_all(&archive).expect("it can be created");
    give_to_nodes(archive.as_ref());
    let file = database.data().join("postgresql.conf");
    let own = fs::read_to_string(&file).expect("it was made");
    let command = documented("parameters.archive_command='f=", "'\n").replace("/archive", &archive);
    let archiving = format!("archive_mode = on\narchive_command = 'f={command}'\n");
    fs::write(&file, own + &archiving).expect("it can be written");
    let system_id = database.adopt();
    database.run(&system_id);
    database.wait_for_write("create table kept (number int)");
    let restored = database.folder.path("restored");
    let port = database.port.to_string();
    let source = ["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "-c", "fast"];
    database.tool("pg_basebackup", &[&["-D", &restored], &source[..]].concat());
    database.psql("insert into kept values (1)");
    let wanted = database.psql("select clock_timestamp()");
    database.psql("insert into kept values (2)");
    database.psql("select pg_switch_wal()");
    let archived = "select count(*) from pg_stat_archiver where last_archived_wal >= \
                    pg_walfile_name(pg_current_wal_lsn() - 17000000)";
    within(START_TIMEOUT, "the WAL is archived", || database.psql(archived) == "1");
    assert!(database.end_node());

    // The restored directory takes the place of the old one, with a new state directory.
    fs::remove_dir_all(database.data()).expect("it can be removed");
    fs::remove_dir_all(database.folder.path("state")).expect("it can be removed");
    fs::rename(restored, database.data()).expect("it can be renamed");
    let restore_command = documented("--restore-command '", "'").replace("/archive", &archive);
    let restore = |time: &str| {
        let mut command = database.program("restore");
        command.args(["--yes", "--restore-command", &restore_command, "--target-time", time]);
        let output = command.output().expect("it runs");
        (output.status.success(), output_text(&output))
    };
    let (succeeded, text) = restore(&wanted);
    assert!(succeeded && text.contains(&system_id), "{text}");
    let (succeeded, text) = restore(&wanted);
    assert!(!succeeded && text.contains("contains no backup that was just restored"), "{text}");
    database.run(&system_id);
    database.wait_for_write("insert into kept values (3)");
    assert_eq!(database.psql("select string_agg(number::text, ',') from kept"), "1,3");
}
