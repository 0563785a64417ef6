//! Tests of `pg_replica run` and `pg_replica demo` with real PostgreSQL.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::folder::Folder;
use super::machine::{free_ports, installation};
use super::processes::processes_in;
use super::{output_text, within};

fn demo(folder: &Folder, arguments: &[&str]) -> Command {
    let mut command = super::program(["demo"]);
    command.args(arguments).env("TMPDIR", folder.root());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Waits until the cluster of a demo has a primary.
fn await_primary(folder: &Folder) {
    within(Duration::from_secs(60), "a primary", || {
        let demo = fs::read_dir(folder.root()).expect("it is there").flatten().next();
        let Some(demo) = demo.map(|entry| entry.path()) else { return false };
        let is_primary = |log: &Path| {
            fs::read_to_string(log).is_ok_and(|text| text.contains("preparing -> primary"))
        };
        (1..=3).any(|number| is_primary(&demo.join(format!("n{number}/log"))))
    });
}

#[test]
fn killing_the_demo_ends_its_nodes_guards_and_postgres() {
    let Some(_) = installation() else { return };
    let folder = Folder::new("killed");
    let mut demo: Child = demo(&folder, &[]).spawn().expect("it runs");
    await_primary(&folder);
    demo.kill().expect("it is running");
    demo.wait().expect("it was started here");
    within(Duration::from_secs(20), "all processes are gone", || {
        processes_in(folder.root()).is_empty()
    });
}

#[test]
fn a_node_that_cannot_start_says_why() {
    let Some(_) = installation() else { return };
    let folder = Folder::new("cannot");
    let secret = folder.secret();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = taken.local_addr().expect("it has one").to_string();
    let run = |settings: &[String]| {
        let mut command = super::program(["run", "--config", "/dev/null"]);
        for setting in settings {
            command.args(["--set", setting]);
        }
        let output = command.output().expect("the program can be started");
        let text = output_text(&output);
        assert!(!text.contains("panicked"), "{text}");
        (output.status.code(), text)
    };
    let member = |peers: &str| {
        vec![
            "cluster=c".to_owned(),
            "node=1".to_owned(),
            format!("state_dir={}", folder.path("state")),
            format!("members.1.peers={peers}"),
            "members.1.postgres=127.0.0.1:5499".to_owned(),
            format!("postgres.data_dir={}", folder.path("state/data")),
            format!("tls.secret_file={secret}"),
        ]
    };
    let (code, text) = run(&member(&taken));
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains(&format!("cannot listen on {taken} for the other members")), "{text}");
    let mut no_postgres = member("127.0.0.1:7498");
    no_postgres.push("postgres.bin_dir=/nowhere".to_owned());
    let (code, text) = run(&no_postgres);
    assert_ne!(code, Some(0), "{text}");
    assert!(text.contains("/nowhere"), "{text}");
    let (code, text) = run(&["cluster=c".to_owned()]);
    assert_eq!(code, Some(2), "{text}");
}

/// If all nodes shut down at once, a switchover would go to a member that is shutting down, too.
#[test]
fn nodes_that_shut_down_together_leave_no_postgres_and_no_guard() {
    let Some(_) = installation() else { return };
    let folder = Folder::new("end");
    let secret = folder.secret();
    let ports = free_ports::<9>().map(|port| format!("127.0.0.1:{port}"));
    let service_manager = ServiceManager::new(&folder);
    let mut nodes: Vec<Child> = (1..=3)
        .map(|number: usize| {
            let state = folder.root().join(format!("n{number}"));
            let log = fs::File::create(folder.root().join(format!("log{number}"))).expect("a log");
            let mut command =
                super::program(["run", "--config", "/dev/null", "--set", "cluster=c"]);
            let mut set = |setting: String| {
                command.args(["--set", &setting]);
            };
            set(format!("node={number}"));
            set(format!("state_dir={}", state.display()));
            set(format!("api.listen={}", ports[5 + number]));
            set(format!("postgres.data_dir={}", state.join("data").display()));
            set(format!("tls.secret_file={secret}"));
            for member in 1..=3 {
                set(format!("members.{member}.peers={}", ports[member - 1]));
                set(format!("members.{member}.postgres={}", ports[member + 2]));
            }
            if number == 1 {
                command.env("NOTIFY_SOCKET", folder.path("notify"));
            }
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
            command.spawn().expect("it runs")
        })
        .collect();
    within(Duration::from_secs(60), "two standbys", || {
        let knows_timeline = |number: usize| {
            let log = fs::read_to_string(folder.root().join(format!("log{number}")));
            log.is_ok_and(|text| text.contains("timeline 1 starts at"))
        };
        let copied = (1..=3)
            .filter(|number| folder.root().join(format!("n{number}/data/PG_VERSION")).exists());
        (1..=3).all(knows_timeline) && copied.count() == 3
    });
    assert_eq!(service_manager.messages(), ["READY=1"], "only the node sends any");
    for node in &nodes {
        kill_process(Pid::from_child(node), Signal::TERM).expect("the node is our child");
    }
    within(Duration::from_secs(40), "all nodes have shut down", || {
        nodes.iter_mut().all(|node| matches!(node.try_wait(), Ok(Some(_))))
    });
    within(Duration::from_secs(5), "nothing is left", || processes_in(folder.root()).is_empty());
    assert_eq!(service_manager.messages(), ["STOPPING=1"]);
}

/// What systemd would hear from a service with `Type=notify`.
struct ServiceManager(UnixDatagram);

impl ServiceManager {
    fn new(folder: &Folder) -> Self {
        let path = folder.path("notify");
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
