//! Attacks real nodes, and rotates credentials while a client is writing. Like a corporate
//! CA, the test CA also signs unrelated certificates.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use derive_more::{Deref, DerefMut};
use harness::{
    Cluster, Directory, LIMIT, assert_contains, eventually, exits_with, give_to_nodes, outcome,
    printed, program, within,
};
use pg_replica_cli::demo::processes_in;
use pg_replica_host::postgres::NODE_ROLE;
use pg_replica_node::api::{PostgresState, Status};
use pg_replica_node::env::{Network, NetworkError, Peer};
use pg_replica_node::net::{Certificates, Identity, OsNetwork};
use pg_replica_node::runtime::raft::{Ballot, RaftCall, RaftRequest};
use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_protocol::control::{ClusterRequest, Command, Mode};
use pg_replica_protocol::ids::{CommandId, NodeId, StoreId, Term};
use rustix::process::geteuid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

const PASSWORD: &str = "hunter2";

/// The cluster of an operator with certificates: two members with data, a witness, and the witness
/// n4, which was added and removed.
#[derive(Deref, DerefMut)]
struct SecureCluster(Cluster);

impl SecureCluster {
    fn start() -> Option<Self> {
        let cluster = Self::start_with_n4()?;
        cluster.must("admin", "members remove n4 --yes");
        Some(cluster)
    }

    fn start_with_n4() -> Option<Self> {
        let certificates = |cluster: &Cluster, number| {
            let tls = cluster.directory.path("tls");
            vec![
                format!("tls.ca={tls}/ca.crt"),
                format!("tls.cert={tls}/n{number}.crt"),
                format!("tls.key={tls}/n{number}.key"),
            ]
        };
        let builder = Cluster::builder()
            .witnesses(&[3, 4, 5])
            .set("settings.lease_ms=4000")
            .set("postgres.hba=['host all all samehost trust']")
            .set("api.token_file=")
            .set("tls.secret_file=")
            .set_each(certificates);
        let mut cluster = Self(builder.build()?);
        cluster.create_authority("tls");
        cluster.start(&[1, 2, 3, 4]);
        cluster.await_health();
        let address = cluster.hosts[4].peers;
        cluster.must("admin", &format!("members add n4 --witness --address {address}"));
        Some(cluster)
    }

    fn create_authority(&self, name: &str) {
        let out = self.directory.path(name);
        let certs =
            ["certs", "--cluster", "c", "--members", "1,2,3,4,5", "--users", "alice,printer"];
        let hosts = "2=db.example.org,2=192.0.2.7,2=2001:db8::7";
        exits_with(0, program(certs).args(["--dir", &out, "--hosts", hosts]));
        give_to_nodes(out.as_ref());
    }

    /// Runs a command with the certificate of `who`. An error has its output.
    fn run(&self, who: &str, line: &str) -> Result<String, String> {
        let apis = [3, 1, 2].map(|number| format!("https://{}", self.hosts[number].api));
        let file = |name: String| self.directory.path(&format!("tls/{name}"));
        let mut command = program(line.split(' '));
        command.args(["--api", &apis.join(","), "--ca", &file("ca.crt".into())]);
        command.args(["--cert", &file(format!("{who}.crt")), "--key", &file(format!("{who}.key"))]);
        outcome(&mut command)
    }

    #[track_caller]
    fn must(&self, who: &str, line: &str) -> String {
        let mut last = Err(String::new());
        // A member learns of a grant a moment after the Raft leader.
        for _ in 0..20 {
            last = self.run(who, line);
            if last.is_ok() {
                break;
            }
            sleep(Duration::from_millis(200));
        }
        last.unwrap_or_else(|why| panic!("{line}: {why}"))
    }

    #[track_caller]
    fn await_health(&self) -> Status {
        let status = || serde_json::from_str(&self.run("n1", "status --json").ok()?).ok();
        let mut healthy: Option<Status> = None;
        within(LIMIT, "the cluster could fail over", || {
            healthy = status();
            healthy.as_ref().is_some_and(|status| {
                status.members.iter().any(|member| member.state == PostgresState::Streaming)
                    && status.members.iter().any(|it| it.is_primary && it.accepts_clients)
                    && status
                        .members
                        .iter()
                        .all(|member| status.health.blocker_of(&member.member).is_none())
            })
        });
        healthy.expect("it is healthy")
    }
}

/// Sends these bytes without TLS, and returns the answer.
fn send_plain(address: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).expect("the port is open");
    stream.write_all(bytes).expect("it is open");
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

#[test]
fn certificates_of_the_ca_get_only_their_rights_and_all_can_be_replaced_under_load() {
    let Some(cluster) = SecureCluster::start() else { return };
    let before = cluster.await_health();
    nothing_runs_as_root(&cluster);
    strangers_get_nowhere(&cluster);
    a_removed_witness_gets_nowhere_on_the_members_port(&cluster);
    only_data_members_get_replication_through_the_members_port(&cluster);
    values_of_parameters_are_for_administrators(&cluster);
    cluster.must("admin", "access grant operator alice.c.pg-replica");
    cluster.must("alice", "reload n2");
    assert!(
        cluster.run("alice", "purge n2 --yes").unwrap_err().contains("requires the admin role")
    );
    let recorded = r#"certificate \"alice.c.pg-replica\" at 127.0.0.1 (claims to be"#;
    within(LIMIT, "the history has the request", || {
        let history = cluster.must("n1", "history --json");
        history.lines().any(|line| line.contains(recorded) && line.contains("reload n2"))
    });

    let longest = while_a_client_writes(&cluster, &before, || {
        cluster.must("admin", "access revoke alice.c.pg-replica");
        within(LIMIT, "alice is refused", || cluster.run("alice", "reload n2").is_err());
        replace_the_ca(&cluster);
    });
    println!("the longest pause between two commits: {longest:?}");
    let after = cluster.await_health();
    assert_eq!(after.epoch, before.epoch, "there was a failover");
    // Only new connections prove that everybody has the new certificates.
    cluster.must("admin", "switchover --yes");
    assert_ne!(cluster.await_health().primary, before.primary);
}

/// A program with that terminal could type commands into the shell of root.
#[test]
fn a_program_that_a_file_of_another_user_names_does_not_get_the_terminal_of_root() {
    if !geteuid().is_root() {
        return;
    }
    let directory = Directory::in_memory();
    let root = directory.root().display();
    let script = format!(
        r#"cd {root}; mkdir bin
        od -An -tx8 -N16 /dev/urandom | tr -d " " >secret; chmod 600 secret
        printf '#!/bin/sh\n(: </dev/tty) && touch {root}/got; touch {root}/ran' >bin/postgres
        for it in initdb pg_basebackup pg_controldata pg_rewind pg_waldump pg_ctl
        do cp bin/postgres bin/$it; done
        echo "cluster = 'c'
        member = 1
        state_dir = '{root}/state'
        members.1 = {{ peers = '127.0.0.1:1', postgres = '127.0.0.1:2' }}
        tls.secret_file = '{root}/secret'
        postgres = {{ data_dir = '{root}/data', bin_dir = '{root}/bin' }}" >pg_replica.toml
        chmod +x bin/*; chown -R nobody .; script -qc "$0 check; true" /dev/null"#
    );
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_node")]);
    let said = printed(shell.env_clear().env("PATH", "/usr/bin:/bin"));
    let exists = |name: &str| directory.root().join(name).exists();
    assert!(exists("ran") && !exists("got"), "{said}");
}

fn nothing_runs_as_root(cluster: &SecureCluster) {
    let processes = processes_in(cluster.directory.root());
    assert!(processes.len() >= 8, "four nodes, two guards and two servers, not {processes:?}");
    for (pid, line) in processes {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        assert!(!status.contains("Uid:\t0\t"), "root runs {line}");
    }
}

fn strangers_get_nowhere(cluster: &SecureCluster) {
    for who in ["printer", "n3", "n4"] {
        let set = || cluster.run(who, "config set parameters.archive_command=/bin/evil");
        assert!(set().expect_err(who).contains("this operation requires the"), "{who}");
    }
    let refusal = "refused PATCH /config from certificate \"printer.c.pg-replica\" at 127.0.0.1";
    assert!(cluster.log(3).contains(refusal));
    let request = b"POST /switchover HTTP/1.0\r\n\r\n";
    assert!(send_plain(cluster.hosts[1].api, request).starts_with("HTTP/1.0 401"));
    let rebound = b"GET /events HTTP/1.0\r\nHost: evil.example.org\r\n\r\n";
    assert!(send_plain(cluster.hosts[1].api, rebound).starts_with("HTTP/1.0 403"));
    let handshake =
        r#"{"release":{"version":"0.1.0","level":1},"cluster":"c","from":2,"store_id":0}"#;
    let frame = [&[0, 0, 0, handshake.len() as u8], handshake.as_bytes()].concat();
    assert!(!send_plain(cluster.hosts[1].peers, &frame).contains("Accepted"));
}

impl SecureCluster {
    /// Sends a request to the members' port, with the certificate of a node.
    fn call(&self, from: u64, to: usize, request: Request) -> Result<Response, NetworkError> {
        self.as_member(from, to, async |network, peer| network.call(&peer, request, LIMIT).await)
    }

    fn as_member<T>(&self, from: u64, to: usize, act: impl AsyncFnOnce(OsNetwork, Peer) -> T) -> T {
        let [ca, cert, key] = ["ca.crt".into(), format!("n{from}.crt"), format!("n{from}.key")]
            .map(|name| self.directory.root().join("tls").join(name));
        let certificates = Certificates::read(&ca, &cert, &key).expect("they exist");
        let identity = Identity { node: NodeId(from), cluster: "c".into() };
        let (node, address) = (NodeId(to as u64), self.hosts[to].peers.to_string());
        runtime().block_on(async {
            let network = OsNetwork::bind(identity, ([127, 0, 0, 1], 0).into(), certificates).await;
            let peer = Peer { node, address, store_id: StoreId::default() };
            act(network.expect("a free port"), peer).await
        })
    }
}

fn vote(term: u64, node: u64) -> Request {
    let from = Ballot { term: Term(term), node: NodeId(node), leads: false };
    let call = RaftCall::Vote { last: None, asked_by: None };
    Request::Raft(RaftRequest { from, call, needs: None })
}

fn a_removed_witness_gets_nowhere_on_the_members_port(cluster: &SecureCluster) {
    let request = Command::Operate { id: CommandId(1), request: ClusterRequest::Pause, by: None };
    let requests = [Request::Propose(Box::new(request)), vote(u64::MAX, 2)];
    for (number, request) in (1..=3).flat_map(|it| requests.clone().map(|one| (it, one))) {
        let answer = cluster.call(4, number, request);
        assert!(matches!(answer, Ok(Response::Refused(_))), "{answer:?}");
    }
    assert!(!cluster.await_health().paused);
}

fn only_data_members_get_replication_through_the_members_port(cluster: &SecureCluster) {
    // A startup message for the node's superuser, a query, and a Terminate message.
    let parameters = format!("user\0{NODE_ROLE}\0database\0postgres\0\0");
    let length = u32::try_from(parameters.len() + 8).expect("it is short").to_be_bytes();
    let messages =
        [&length, &b"\0\x03\0\0"[..], parameters.as_bytes(), b"Q\0\0\0\x0dselect 1\0X\0\0\0\x04"];
    let response_to = |from| {
        cluster.as_member(from, 1, async |network, peer| {
            let mut tunnel = network.open_tunnel(&peer).await.expect("n1 is running");
            let mut response = Vec::new();
            // Either call fails if the node closes the connection first.
            let _ = tunnel.write_all(&messages.concat()).await;
            let _ = tunnel.read_to_end(&mut response).await;
            String::from_utf8_lossy(&response).into_owned()
        })
    };
    assert_eq!(response_to(4), "");
    assert_contains(&response_to(2), "cannot execute SQL commands in WAL sender");
}

/// The file of n5 even names the removed member.
#[test]
#[ignore = "slow"]
fn a_new_node_does_not_follow_a_removed_member() {
    let Some(mut cluster) = SecureCluster::start() else { return };
    cluster.start(&[5]);
    within(LIMIT, "n5 trusts n1", || {
        matches!(cluster.call(1, 5, Request::RaftProgress), Ok(Response::RaftProgress { .. }))
    });
    let answer = cluster.call(4, 5, vote(1, 4));
    assert!(matches!(answer, Ok(Response::Refused(_))), "{answer:?}");
    let address = cluster.hosts[5].peers;
    cluster.must("admin", &format!("members add n5 --witness --address {address}"));
    cluster.await_log(5, "bootstrapped");
}

fn values_of_parameters_are_for_administrators(cluster: &SecureCluster) {
    cluster.must(
        "admin",
        &format!("config set parameters.archive_command=true#{PASSWORD} backup.s3_key={PASSWORD}"),
    );
    within(LIMIT, "it is set", || cluster.must("admin", "config show").contains(PASSWORD));
    for page in ["config show", "history", "status"] {
        assert!(!cluster.must("printer", page).contains(PASSWORD), "{page}");
    }
    cluster.must("admin", "access revoke anonymous");
    within(LIMIT, "pages need a role", || cluster.run("printer", "status").is_err());
}

#[test]
fn renewal_covers_the_current_members_and_keeps_their_names_and_addresses() {
    let Some(mut cluster) = SecureCluster::start() else { return };
    // This address is known to the cluster, but missing from the member's certificate.
    cluster.hosts[5].peers.set_ip([127, 0, 0, 5].into());
    cluster.start(&[5]);
    let address = cluster.hosts[5].peers;
    cluster.must("admin", &format!("members add n5 --witness --address {address}"));
    cluster.kill(3);
    let new = cluster.directory.path("new");

    let refusal = cluster.run("admin", &format!("renew --dir {new}")).unwrap_err();
    assert_contains(&refusal, "could not read the current certificate");
    assert!(!Path::new(&new).exists());
    let renew = format!("renew --dir {new} --skip n3");
    eventually(LIMIT, "the renewal", || cluster.run("admin", &renew));

    let members = fs::read_to_string(format!("{new}/members")).unwrap();
    assert_eq!(members, "n1 n1 127.0.0.1\nn2 n2 127.0.0.1\nn5 n5 127.0.0.5\n");
    let names_of = |member: &str| {
        let mut openssl = std::process::Command::new("openssl");
        openssl.args(["x509", "-noout", "-ext", "subjectAltName", "-in"]);
        printed(openssl.arg(format!("{new}/{member}.crt")))
    };
    for name in ["db.example.org", "192.0.2.7", "2001:DB8:0:0:0:0:0:7"] {
        assert_contains(&names_of("n2"), name);
        assert!(!names_of("n1").contains(name));
    }
    assert_contains(&names_of("n5"), "127.0.0.5");
    assert_contains(&cluster.run("admin", &renew).unwrap_err(), "already exists");
}

/// The three steps of docs/tasks/certificates.md. Each waits until the nodes have noticed it.
fn replace_the_ca(cluster: &SecureCluster) {
    let renew = format!("renew --dir {}", cluster.directory.path("new"));
    cluster.must("admin", &renew);
    let read = |name: &str| fs::read(cluster.directory.path(name)).expect("it exists");
    let own = ["n1", "n2", "n3", "admin"].into_iter();
    let own = own.flat_map(|who| [format!("{who}.crt"), format!("{who}.key")]);
    let steps = [
        vec![("ca.crt".to_owned(), [read("tls/ca.crt"), read("new/ca.crt")].concat())],
        own.map(|name| (name.clone(), read(&format!("new/{name}")))).collect(),
        vec![("ca.crt".to_owned(), read("new/ca.crt"))],
    ];
    for (count, files) in (1..).zip(steps) {
        for (name, bytes) in files {
            fs::write(cluster.directory.path(&format!("tls/{name}")), bytes).expect("it is ours");
        }
        within(LIMIT, "the nodes and their servers have the files", || {
            let changes = |number| cluster.log(number).matches("certificates have changed").count();
            let has_copy = |number: usize| {
                read(&format!("n{number}/state/home/tls/ca.crt")) == read("tls/ca.crt")
                    && read(&format!("n{number}/state/home/tls/member.pem"))
                        .starts_with(&read(&format!("tls/n{number}.crt")))
            };
            (1..=3).all(|number| changes(number) >= count) && (1..=2).all(has_copy)
        });
    }
    assert!(cluster.run("printer", "access whoami").is_err(), "the old CA is still trusted");
}

/// Returns the longest time between two commits. Every commit has to succeed.
fn while_a_client_writes(
    cluster: &SecureCluster,
    status: &Status,
    work: impl FnOnce(),
) -> Duration {
    let primary = if status.primary.as_deref() == Some("n1") { 1 } else { 2 };
    let url = format!("postgresql://postgres@{}", cluster.hosts[primary].postgres);
    // The client ends when `working` is dropped, and so also if `work` fails.
    let (working, ended) = mpsc::channel::<()>();
    let write = async move || {
        let connected = tokio_postgres::connect(&url, tokio_postgres::NoTls).await;
        let (client, connection) = connected.expect("the primary accepts clients");
        drop(tokio::spawn(connection));
        client.batch_execute("create table written ()").await.expect("a commit");
        let mut longest = Duration::ZERO;
        while ended.recv_timeout(Duration::from_millis(2)) == Err(RecvTimeoutError::Timeout) {
            let began = Instant::now();
            client.batch_execute("insert into written default values").await.expect("a commit");
            longest = longest.max(began.elapsed());
        }
        longest
    };
    scope(|scope| {
        let client = scope.spawn(move || runtime().block_on(write()));
        work();
        drop(working);
        client.join().expect("every commit succeeds")
    })
}

#[test]
fn root_runs_the_programs_that_another_users_file_names_as_that_user() {
    const NOBODY: u32 = 65_534;
    if !geteuid().is_root() {
        return;
    }
    let directory = Directory::on_disk();
    let (file, trace) = (directory.path("pg_replica.toml"), directory.path("trace"));
    exits_with(0, &mut program(["init", "--output", &file]));
    for name in ["initdb", "postgres"] {
        fs::write(directory.path(name), format!("#!/bin/sh\ntouch {trace}\n")).expect("it is ours");
        fs::set_permissions(directory.path(name), fs::Permissions::from_mode(0o755)).expect("ours");
    }
    for path in [Path::new(&file), directory.root()] {
        chown(path, Some(NOBODY), None).expect("this is root");
    }
    let mut check = program(["check"]);
    check.current_dir(directory.root()).env("PG_REPLICA_POSTGRES_BIN_DIR", directory.root());
    check.output().expect("it runs");
    assert_eq!(fs::metadata(trace).expect("it has asked for the version").uid(), NOBODY);
}

#[test]
fn a_node_without_state_shows_only_itself() {
    let Some(mut cluster) = Cluster::builder().build() else { return };
    cluster.start(&[2]);
    within(LIMIT, "it shows its status", || cluster.ask(2, "status --json").is_ok());
    for page in ["audit", "events"] {
        let answer =
            send_plain(cluster.hosts[2].api, format!("GET /{page} HTTP/1.0\r\n\r\n").as_bytes());
        assert!(answer.contains("has not received the cluster state yet"), "{answer}");
    }
}

#[test]
#[ignore = "slow"]
fn a_removed_member_gets_no_memory_for_a_long_message() {
    let Some(cluster) = SecureCluster::start_with_n4() else { return };
    let long = Request::Survey { lost: (0..20_000).map(NodeId).collect() };
    cluster.as_member(4, 1, async |network, peer| {
        let before = network.call(&peer, long.clone(), LIMIT).await;
        assert!(matches!(before, Ok(Response::Refused(_))), "{before:?}");
        cluster.must("admin", "members remove n4 --yes");
        assert!(network.call(&peer, long.clone(), LIMIT).await.is_err(), "on the old connection");
    });
    assert!(cluster.call(4, 1, long).is_err(), "on a new connection");
}

#[test]
#[ignore = "slow"]
fn a_removed_member_cannot_report_a_split() {
    let Some(cluster) = SecureCluster::start() else { return };
    for _ in 0..5 {
        cluster.call(4, 1, Request::LastForcedQuorum { known: Some(7) }).expect("an answer");
        sleep(Duration::from_secs(1));
    }
    assert!(!cluster.must("n1", "status").contains("has split"));
}

#[test]
fn an_admin_runs_no_program_on_a_host_with_restrict_commands() {
    let builder = Cluster::builder()
        .mode(Mode::Async)
        .set("postgres.hba=['host all all samehost trust']")
        .set_each(|_, number| vec![format!("postgres.restrict_commands={}", number == 2)]);
    let Some(cluster) = builder.start() else { return };
    let request = "config set parameters.archive_cleanup_command=evil parameters.work_mem=7MB";
    for setting in ["log_directory=/var/lib/postgresql", "log_filename=.profile"] {
        let refusal = cluster.ask(2, &format!("config set parameters.{setting}")).unwrap_err();
        assert_contains(&refusal, "restrict_commands");
    }
    assert!(cluster.ask(2, request).expect_err("a refusal").contains("restrict_commands"));
    cluster.ask(1, request).expect("n1 allows it");
    let both = "select current_setting('work_mem') || current_setting('archive_cleanup_command')";
    cluster.await_psql(1, both, "7MBevil");
    cluster.await_psql(2, both, "7MB");
}
