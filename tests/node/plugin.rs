//! A cluster that is configured in `postgresql.conf` alone, as in `docs/extension.md`, and the SQL
//! functions of the extension.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use pg_replica_host::OsEntropy;
use pg_replica_host::account::Account;
use pg_replica_host::guard::{kill_postgres, server_processes};
use pg_replica_host::postgres::Installation;
use pg_replica_node::env::Entropy;

use super::folder::Folder;
use super::machine::{account, free_ports, installation};
use super::{output_text, within};

const LIMIT: Duration = Duration::from_secs(60);

/// Three servers, each with an address of its own on this host.
struct Cluster {
    folder: Folder,
    installation: Installation,
    account: Option<Account>,
    /// The address of the first member. The others have the next ones.
    network: String,
    port: u16,
    servers: [Option<Child>; 3],
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for number in 1..=3 {
            self.kill(number);
            if std::thread::panicking() {
                let log = fs::read_to_string(self.folder.path(&format!("log{number}")));
                eprintln!("--- n{number} ---\n{}", log.unwrap_or_default());
            }
        }
    }
}

impl Cluster {
    /// Creates the databases and their settings.
    fn new() -> Option<Self> {
        let installation = installation()?;
        let folder = Folder::new("plugin");
        let account = account();
        let random = OsEntropy.next_u64().to_ne_bytes();
        let network = format!("127.{}.{}", random[0], random[1]);
        let [port, raft_port] = free_ports();
        let cluster =
            Self { folder, installation, account, network, port, servers: [None, None, None] };
        // The account of PostgreSQL may not be allowed to use the build directory.
        let program = cluster.folder.path("pg_replica");
        fs::copy(env!("CARGO_BIN_EXE_pg_replica"), &program).expect("it was built");
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it is ours");
        let secret = cluster.folder.secret();
        let peers = [1, 2, 3].map(|number| cluster.host(number)).join(", ");
        for number in 1..=3 {
            let data = cluster.data(number).display().to_string();
            cluster.tool("initdb", &["-D", &data, "-U", "postgres", "--auth", "trust", "-N"]);
            let bootstrap = if number == 1 { "on" } else { "off" };
            let settings = format!(
                "port = {port}\nlisten_addresses = '{}'\nshared_preload_libraries = 'pg_replica'\n\
                 pg_replica.node = '{program}'\npg_replica.node_id = {number}\n\
                 pg_replica.peers = '{peers}'\npg_replica.secret_file = '{secret}'\n\
                 pg_replica.raft_port = {raft_port}\npg_replica.bootstrap = {bootstrap}\n",
                cluster.host(number)
            );
            let file = cluster.data(number).join("postgresql.conf");
            let text = fs::read_to_string(&file).expect("initdb has written it");
            fs::write(&file, text + &settings).expect("it can be written");
            let hba = cluster.data(number).join("pg_hba.conf");
            fs::write(&hba, "host all all 127.0.0.0/8 trust\n").expect("it can be written");
        }
        Some(cluster)
    }

    fn host(&self, number: usize) -> String {
        format!("{}.{number}", self.network)
    }

    fn data(&self, number: usize) -> PathBuf {
        self.folder.root().join(format!("n{number}"))
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.installation.program(program));
        command.args(arguments).current_dir("/").stdin(Stdio::null());
        if let Some(account) = &self.account {
            command.uid(account.user).gid(account.group);
        }
        command
    }

    #[track_caller]
    fn tool(&self, program: &str, arguments: &[&str]) {
        let output = self.command(program, arguments).output().expect("it is part of PostgreSQL");
        assert!(output.status.success(), "{program}: {}", output_text(&output));
    }

    /// Starts a server as a service manager does.
    fn start(&mut self, number: usize, options: &[&str]) {
        let log = File::create(self.folder.path(&format!("log{number}"))).expect("a log");
        let data = self.data(number).display().to_string();
        let child = self.command("postgres", &["-D", &data]).args(options).stderr(log).spawn();
        self.servers[number - 1] = Some(child.expect("it is part of PostgreSQL"));
    }

    /// Kills everything on a member's host.
    fn kill(&mut self, number: usize) {
        if let Some(mut server) = self.servers[number - 1].take() {
            let _ = server.kill();
            let _ = server.wait();
        }
        kill_postgres(&self.data(number));
    }

    fn try_psql(&self, number: usize, statement: &str) -> Output {
        let (host, port) = (self.host(number), self.port.to_string());
        let arguments = ["-h", &host, "-p", &port, "-U", "postgres", "-AtqX", "-c", statement];
        self.command("psql", &arguments).output().expect("it is part of PostgreSQL")
    }

    #[track_caller]
    fn psql(&self, number: usize, statement: &str) -> String {
        let output = self.try_psql(number, statement);
        assert!(output.status.success(), "{statement}: {}", output_text(&output));
        output_text(&output).trim().to_owned()
    }

    /// Waits until a statement prints this text.
    #[track_caller]
    fn wait_for(&self, number: usize, statement: &str, expected: &str) {
        within(LIMIT, &format!("{statement} prints {expected} on n{number}"), || {
            output_text(&self.try_psql(number, statement)).trim() == expected
        });
    }
}

#[test]
fn servers_that_a_service_manager_starts_form_a_cluster_with_sql_functions() {
    let Some(mut cluster) = Cluster::new() else { return };
    for number in 1..=3 {
        cluster.start(number, &[]);
    }
    cluster.wait_for(1, "create table if not exists kept (number int); select 1", "1");
    check_foreign_schema(&cluster);
    cluster.psql(1, "insert into kept values (1); create extension pg_replica");
    for number in [2, 3] {
        cluster.wait_for(number, "select count(*) from kept", "1");
    }

    // Every member gives the same answers.
    let members = "select string_agg(node || ' ' || is_primary, ', ' order by node) \
                   from replica.members()";
    for number in 1..=3 {
        cluster.wait_for(number, members, "n1 true, n2 false, n3 false");
        let status = "select node, cluster, primary_node, mode from replica.status()";
        assert_eq!(cluster.psql(number, status), format!("n{number}|main|n1|async"));
    }
    assert_eq!(cluster.psql(1, "select valid, epoch from replica.lease()"), "t|1");
    assert_eq!(cluster.psql(2, "select valid from replica.lease()"), "f");
    assert_eq!(cluster.psql(1, "show pg_replica.version"), env!("CARGO_PKG_VERSION"));
    let fence = "select value from replica.metrics() where name = 'pg_replica_commit_fence'";
    assert_eq!(cluster.psql(1, fence), "1");
    assert!(cluster.psql(3, "select event from replica.events()").contains("n1"));
    check_rights(&cluster);

    let order = cluster.psql(1, "select replica.switchover('n2')");
    let outcome = format!("select outcome from replica.orders() where id = {order}");
    cluster.wait_for(3, &outcome, "done");
    let author = format!("select ordered_by from replica.orders() where id = {order}");
    assert_eq!(cluster.psql(3, &author), "database role \"postgres\"");
    cluster.wait_for(2, "insert into kept values (2) returning number", "2");
    let refused = output_text(&cluster.try_psql(2, "select replica.switchover('n9')"));
    assert!(refused.contains("n9 is not a member"), "{refused}");

    // Otherwise the failover could lose the row.
    for standby in [1, 3] {
        cluster.wait_for(standby, "select count(*) from kept", "2");
    }
    let processes = server_processes(&cluster.data(2)).expect("/proc can be read");
    cluster.kill(2);
    within(LIMIT, "another member accepts writes", || {
        [1, 3].iter().any(|n| cluster.try_psql(*n, "insert into kept values (3)").status.success())
    });
    // PostgreSQL refuses to start while the process in postmaster.pid exists, even as a zombie.
    within(LIMIT, "the init process has reaped the killed server", || {
        processes.iter().all(|pid| !Path::new(&format!("/proc/{pid}")).exists())
    });
    let data = cluster.data(2).display().to_string();
    let by_hand =
        cluster.command("postgres", &["-D", &data]).env("PG_GRANDPARENT_PID", "1").output();
    let by_hand = output_text(&by_hand.expect("it is part of PostgreSQL"));
    assert!(by_hand.contains("belongs to a member of a pg_replica cluster"), "{by_hand}");
    // A power failure can leave such a file. The options of the service are enough then.
    fs::write(cluster.data(2).join("postgresql.conf"), "").expect("it can be written");
    let node = format!("pg_replica.node={}", cluster.folder.path("pg_replica"));
    cluster.start(2, &["-c", "shared_preload_libraries=pg_replica", "-c", &node]);
    cluster.wait_for(2, "select count(*), pg_is_in_recovery() from kept", "3|t");
}

/// The owner of the schema could replace what the functions call. An operator in the schema must
/// not hide who that is.
fn check_foreign_schema(cluster: &Cluster) {
    cluster.psql(
        1,
        "create role intruder; create schema replica authorization intruder; \
         create function replica.no(oid, regrole) returns boolean language sql as 'select false'; \
         create operator replica.<> (leftarg = oid, rightarg = regrole, function = replica.no)",
    );
    let refused = output_text(&cluster.try_psql(1, "create extension pg_replica"));
    assert!(refused.contains("belongs to somebody else"), "{refused}");
    cluster.psql(1, "drop schema replica cascade");
}

fn check_rights(cluster: &Cluster) {
    let as_user = |rights: &str, call: &str| {
        let statement = format!("begin; create role someone; {rights}; set role someone; {call}");
        output_text(&cluster.try_psql(1, &statement))
    };
    let orders = "replica.switchover('n2'), replica.failover('n2'), replica.add_node('n4', 'h:1'), \
                  replica.remove_node('n3'), replica.request('GET', '/')";
    for call in orders.split("), ") {
        let call = format!("select {})", call.trim_end_matches(')'));
        let monitor = as_user("grant pg_monitor to someone", &call);
        assert!(monitor.contains("permission denied for function"), "{call}: {monitor}");
    }
    let status = "select node from replica.status()";
    assert!(as_user("select", status).contains("permission denied for function status"));
    assert!(as_user("grant pg_monitor to someone", status).contains("n1"));
    let granted = "grant execute on function replica.remove_node to someone";
    let removed = as_user(granted, "select replica.remove_node('n9')");
    assert!(removed.contains("n9 is not a member"), "{removed}");
}
