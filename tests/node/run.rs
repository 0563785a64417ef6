//! Tests of `pg_replica run` and `pg_replica demo` with real PostgreSQL.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

use harness::{
    Cluster, Directory, LIMIT, Postgres, assert_contains, code_and_text, exits_with, program,
    tools, within,
};
use pg_replica_cli::demo::{kill_member, processes_in};
use pg_replica_protocol::control::Mode;

#[test]
#[ignore = "slow"]
fn killing_the_demo_ends_its_nodes_guards_and_postgres() {
    let Some(_) = Postgres::under_test() else { return };
    let directory = Directory::on_disk();
    let mut demo = program(["demo"]);
    let mut demo =
        demo.env("TMPDIR", directory.root()).stdout(Stdio::null()).spawn().expect("it runs");
    let home = directory.root().join(format!("pg_replica-demo-{}", demo.id()));
    let members = [1, 2, 3].map(|number| home.join(format!("n{number}")));
    within(LIMIT, "a primary", || {
        let mut logs = members.iter().flat_map(|member| fs::read_to_string(member.join("log")));
        logs.any(|log| log.contains("preparing -> primary"))
    });
    // A node that the demo has started again must end with it, too.
    let has_node = || processes_in(&members[2]).iter().any(|(_, line)| line.contains(" run "));
    kill_member(&members[2], &members[2].join("state/data"));
    within(LIMIT, "the node of n3 is gone", || !has_node());
    within(LIMIT, "the demo starts it again", has_node);
    demo.kill().expect("it is running");
    demo.wait().expect("it was started here");
    within(Duration::from_secs(20), "all processes are gone", || {
        processes_in(directory.root()).is_empty()
    });
}

#[test]
fn a_node_that_cannot_start_says_why() {
    let Some(cluster) = Cluster::builder().members(1).build() else { return };
    let run = |mut command: Command| {
        let (code, text) = code_and_text(&mut command);
        assert!(!text.contains("panicked"), "{text}");
        (code, text)
    };
    let taken = cluster.hosts[1].peers;
    let other_program = std::net::TcpListener::bind(taken).expect("a free port");
    let (code, text) = run(cluster.node("run", 1, &[]));
    assert_eq!(code, Some(1), "{text}");
    assert_contains(&text, &format!("could not listen on {taken} for peer connections"));
    drop(other_program);
    let (code, text) = run(cluster.node("run", 1, &["postgres.bin_dir=/nowhere"]));
    assert_ne!(code, Some(0), "{text}");
    assert_contains(&text, "/nowhere");
    let (code, text) = run(program(["run", "--config", "/dev/null", "--set", "cluster=c"]));
    assert_eq!(code, Some(2), "{text}");
}

/// If all nodes shut down at once, a switchover would go to a member that is shutting down, too.
#[test]
fn nodes_that_shut_down_together_leave_no_postgres_and_no_guard() {
    let Some(mut cluster) = Cluster::builder().mode(Mode::Async).build() else { return };
    let service_manager = ServiceManager::new(&cluster.directory);
    let mut first = cluster.node("run", 1, &[]);
    first.env("NOTIFY_SOCKET", cluster.directory.path("notify"));
    cluster.spawn(1, first);
    cluster.start(&[2, 3]);
    within(LIMIT, "two standbys", || {
        (1..=3).all(|number| {
            cluster.log(number).contains("timeline 1 starts at")
                && fs::exists(cluster.path(number, "data/PG_VERSION")).unwrap()
        })
    });
    assert_eq!(service_manager.messages(), ["READY=1"], "only the node sends any");
    cluster.stop(&[1, 2, 3]);
    let directory = cluster.directory.root();
    within(Duration::from_secs(5), "nothing is left", || processes_in(directory).is_empty());
    assert_eq!(service_manager.messages(), ["STOPPING=1"]);
}

/// The manual runs `members add` as soon as `systemctl start` has returned.
#[test]
fn a_new_member_with_a_slow_disk_can_be_added_as_soon_as_it_reports_ready() {
    let Some(()) = tools::debian(&["strace"]) else { return };
    let builder = Cluster::builder().members(1).witnesses(&[2]).mode(Mode::Async);
    let Some(mut cluster) = builder.set("tls.allow_cleartext=true").start() else { return };
    let service_manager = ServiceManager::new(&cluster.directory);
    let node = cluster.node("run", 2, &[]);
    // It takes the node two seconds to open its Raft store.
    let mut slow_node = Command::new("strace");
    slow_node.args(["--daemonize", "--follow-forks", "--output=/dev/null"]);
    slow_node.args(["--trace-path", &cluster.path(2, "state/raft/raft.redb")]);
    slow_node.arg("--inject=openat:delay_enter=2s:when=1");
    slow_node.arg(node.get_program()).args(node.get_args());
    slow_node.env("NOTIFY_SOCKET", cluster.directory.path("notify"));

    cluster.spawn(2, slow_node);
    within(LIMIT, "n2 reports ready", || service_manager.messages() == ["READY=1"]);

    let add = format!("members add n2 --witness --address {}", cluster.hosts[2].peers);
    cluster.ask(1, &add).expect("n2 accepts connections");
}

#[test]
fn a_node_with_a_damaged_raft_store_does_not_report_ready() {
    let Some(mut cluster) = Cluster::builder().members(1).mode(Mode::Async).start() else { return };
    cluster.stop(&[1]);
    fs::write(cluster.path(1, "state/raft/raft.redb"), [0xff; 8192]).unwrap();
    let service_manager = ServiceManager::new(&cluster.directory);
    let mut node = cluster.node("run", 1, &[]);
    node.env("NOTIFY_SOCKET", cluster.directory.path("notify"));

    assert_contains(&exits_with(1, &mut node), "could not start");
    assert_eq!(service_manager.messages(), Vec::<String>::new());
}

#[test]
fn a_member_that_has_lost_its_raft_store_does_not_report_ready() {
    let Some(mut cluster) = Cluster::builder().witnesses(&[3]).start() else { return };
    cluster.kill(3);
    fs::remove_file(cluster.path(3, "state/raft/raft.redb")).unwrap();
    let service_manager = ServiceManager::new(&cluster.directory);
    let mut node = cluster.node("run", 3, &[]);
    node.env("NOTIFY_SOCKET", cluster.directory.path("notify"));

    assert_contains(&exits_with(1, &mut node), "empty Raft store");
    assert_eq!(service_manager.messages(), Vec::<String>::new());
}

/// What systemd would hear from a service with `Type=notify`.
struct ServiceManager(UnixDatagram);

impl ServiceManager {
    fn new(directory: &Directory) -> Self {
        let path = directory.path("notify");
        let socket = UnixDatagram::bind(&path).expect("the path is free");
        socket.set_nonblocking(true).expect("it is open");
        // PostgreSQL may run under another account, and could send messages, too.
        fs::set_permissions(path, fs::Permissions::from_mode(0o777)).expect("it is ours");
        Self(socket)
    }

    /// The messages since the last call.
    fn messages(&self) -> Vec<String> {
        let mut message = [0; 256];
        std::iter::from_fn(|| {
            self.0.recv(&mut message).ok().map(|length| message[..length].to_vec())
        })
        .map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned())
        .collect()
    }
}
