//! What clients of `pg_replica router` see when the primary of a real cluster changes. The cluster
//! is the demo's.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::{SinkExt, pin_mut};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_postgres::{Client, Config, Error, NoTls, SimpleQueryMessage};

use super::folder::Folder;
use super::machine::{free_ports, installation};
use super::processes::signal_member;
use super::{output_text, program, within};

struct Cluster {
    processes: [Child; 2],
    /// The demo's directory.
    home: PathBuf,
    /// The options of commands for the cluster.
    api: String,
    password: String,
    /// Those of the router: for the primary, for standbys, and for metrics.
    ports: [u16; 3],
    folder: Folder,
}

impl Cluster {
    fn start(mode: &str) -> Self {
        let folder = Folder::in_memory(&format!("router-{mode}"));
        let output = File::create(folder.path("output")).expect("a file");
        let mut demo = program(["demo", "--writers", "0", "--mode", mode]);
        let demo = demo.env("TMPDIR", folder.root()).stdout(output).spawn().expect("it runs");
        let home = folder.root().join(format!("pg_replica-demo-{}", demo.id()));
        let printed = || fs::read_to_string(folder.path("output")).unwrap_or_default();
        within(Duration::from_secs(90), "the demo's hints", || printed().contains("Ctrl-C"));
        let between = |start, end| {
            let text = printed();
            text.split(start).nth(1).and_then(|it| it.split(end).next()).expect("a hint").to_owned()
        };
        let (api, ports) = (between("switchover --yes ", '\n'), free_ports());
        // One member is enough: the router learns the others.
        let mut router = program(["router", "--members", &between("--api ", ',')]);
        // A copy, because the processes of a member are found by its directory.
        fs::copy(home.join("n1/state/home/tls/ca.crt"), folder.path("ca.crt")).expect("a CA");
        router.args(["--ca", &folder.path("ca.crt")]);
        for (option, port) in ["listen", "listen-standbys", "metrics"].into_iter().zip(ports) {
            router.arg(format!("--{option}=127.0.0.1:{port}"));
        }
        let log = File::create(folder.path("router.log")).expect("a file");
        let processes = [router.stderr(log).spawn().expect("it runs"), demo];
        let cluster =
            Self { processes, home, api, password: between("://demo:", '@'), ports, folder };
        within(Duration::from_secs(30), "a route", || cluster.log().contains("is the primary"));
        cluster
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path("router.log")).unwrap_or_default()
    }

    async fn connect(&self, port: u16, password: &str) -> Result<Client, Error> {
        let mut config = Config::new();
        config.host("127.0.0.1").port(port).user("demo").dbname("demo").password(password);
        let (client, connection) = config.connect(NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// A session that has run these statements, each as a request of its own.
    async fn session(&self, statements: &[&str]) -> Client {
        let client = self.connect(self.ports[0], &self.password).await.expect("a login");
        for statement in statements {
            client.batch_execute(statement).await.expect(statement);
        }
        client
    }

    /// Returns when the server runs this many `pg_sleep`.
    async fn wait_for_sleepers(&self, count: usize) {
        let query = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
        let client = self.session(&[]).await;
        while ask(&client, query).await != count.to_string() {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sends a signal to node, guard and PostgreSQL of the primary.
    async fn signal_primary(&self, signal: Signal) -> PathBuf {
        let name = ask(&self.session(&[]).await, "show port").await;
        let is_primary = |member: &PathBuf| {
            let file = fs::read_to_string(member.join("state/data/postmaster.pid"));
            file.is_ok_and(|text| text.lines().nth(3) == Some(&name))
        };
        let member = (1..=3).map(|it| self.home.join(format!("n{it}"))).find(is_primary);
        member.inspect(|member| signal_member(member, signal)).expect("a primary")
    }

    fn wait_until_ready(&self) {
        within(Duration::from_secs(60), "the cluster can fail over", || {
            let status =
                program(["status", "--json"].into_iter().chain(self.api.split(' '))).output();
            output_text(&status.expect("it runs")).contains("\"writes_go_on\": true")
        });
    }

    async fn switch_over(&self) {
        let arguments = ["switchover", "--yes"].into_iter().chain(self.api.split(' '));
        let output = tokio::process::Command::from(program(arguments)).output().await;
        let output = output.expect("it runs");
        assert!(output.status.success(), "{}", output_text(&output));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        for process in &mut self.processes {
            let _ = kill_process(Pid::from_child(process), Signal::TERM);
            let _ = process.wait();
        }
    }
}

fn describe(error: &Error) -> String {
    let of_server = error.as_db_error().map(|it| format!("{} {}", it.code().code(), it.message()));
    of_server.unwrap_or_else(|| "closed".into())
}

/// The first value of the last row, or the error.
async fn ask(client: &Client, query: &str) -> String {
    let value = |message: &SimpleQueryMessage| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        row.get(0).map(String::from)
    };
    match client.simple_query(query).await {
        Ok(messages) => messages.iter().rev().find_map(value).unwrap_or_default(),
        Err(error) => describe(&error),
    }
}

#[track_caller]
fn assert_begins(text: &str, beginning: &str) {
    assert!(text.starts_with(beginning), "expected {beginning:?}, found {text:?}");
}

/// Sleeps on the present server until that is killed, and on no other.
async fn sleep_here(client: &Client) -> String {
    let start = ask(client, "select pg_postmaster_start_time()").await;
    format!("select pg_sleep(600) where pg_postmaster_start_time() = '{start}'")
}

const ROWS: &str = "select string_agg(row::text, ' ' order by row) from t";

#[tokio::test]
async fn sessions_survive_a_crash_a_switchover_and_a_silent_host() {
    let Some(_) = installation() else { return };
    let cluster = Cluster::start("quorum-sync");
    let scenes = async {
        bad_input_harms_no_other_session(&cluster).await;
        Box::pin(a_crash_gives_each_session_the_truth(&cluster)).await;
        a_switchover_waits_for_open_transactions(&cluster).await;
        no_request_waits_for_a_frozen_host(&cluster).await;
        a_statement_keeps_the_types_of_its_parameters(&cluster).await;
        a_lock_holds_no_move_for_ever(&cluster).await;
    };
    tokio::time::timeout(Duration::from_secs(240), scenes).await.expect("no client hangs");
    assert!(!cluster.log().contains(&cluster.password));
}

async fn bad_input_harms_no_other_session(cluster: &Cluster) {
    let client = cluster.session(&["create table t (row int)", "create table big (b text)"]).await;
    let refused = cluster.connect(cluster.ports[0], "wrong").await.expect_err("a refusal");
    assert_begins(&describe(&refused), "28P01");
    let mut stranger = TcpStream::connect(("127.0.0.1", cluster.ports[0])).await.expect("a port");
    stranger.write_all(b"GET / HTTP/1.0\r\n\r\n").await.expect("it reads");
    let mut answer = Vec::new();
    stranger.read_to_end(&mut answer).await.expect("an answer");
    assert!(String::from_utf8_lossy(&answer).contains("invalid startup packet"));
    assert_begins(&ask(&client, "set pg_replica.drain = on").await, "42501");

    let large = "x".repeat(3 << 20);
    let row = client.query_one("select $1::text", &[&large]).await.expect("a large row");
    assert!(row.get::<_, &str>(0) == large);
    let copier = cluster.session(&[]).await;
    let copy = copier.copy_in("copy big from stdin").await.expect("a COPY");
    pin_mut!(copy);
    copy.send(&b"a\nb\n"[..]).await.expect("it takes rows");
    assert_eq!(copy.finish().await.expect("it ends"), 2);
    let pipeline = join_all((0..50).map(|_| ask(&client, "select count(*) from big"))).await;
    assert_eq!(pipeline, ["2"; 50]);

    let cancel = async {
        cluster.wait_for_sleepers(1).await;
        client.cancel_token().cancel_query(NoTls).await.expect("it is sent");
    };
    assert_begins(&join(ask(&client, "select pg_sleep(600)"), cancel).await.0, "57014");
    let victim = cluster.session(&[]).await;
    let pid = ask(&victim, "select pg_backend_pid()").await;
    ask(&client, &format!("select pg_terminate_backend({pid}, 10000)")).await;
    assert_begins(&ask(&victim, "select 1").await, "57P01 terminating connection");
}

async fn a_crash_gives_each_session_the_truth(cluster: &Cluster) {
    let settings =
        ["set app.tenant = 'ü'", "set role demo", "select set_config('work_mem', '7MB', false)"];
    let idle = cluster.session(&settings).await;
    let prepared = idle.prepare("select $1::int + 1").await.expect("it parses");
    let hang = sleep_here(&idle).await;
    let open = cluster.session(&["begin", "set app.x = 1", "insert into t values (1)"]).await;
    let to_roll_back = cluster.session(&["begin", "insert into t values (2)"]).await;
    let committed =
        cluster.session(&["begin", "set local app.x = 1", "insert into t values (3)"]).await;
    let uncommitted = cluster.session(&["begin", "insert into t values (4)"]).await;
    let changed = cluster.session(&["begin", "set app.x = 1", "insert into t values (5)"]).await;
    let (repeated, result_lost) = (cluster.session(&[]).await, cluster.session(&[]).await);
    let pins: [&[&str]; 7] = [
        &["begin; set role demo; set local role to default; commit and chain"],
        &["listen a"],
        &["create temp table a ()"],
        &["begin", "select pg_advisory_lock(1)"],
        &["prepare a as select"],
        &["declare a cursor with hold for select"],
        &["begin; set local synchronous_commit = off; insert into big values (''); commit"],
    ];
    let pinned = join_all(pins.map(|statements| cluster.session(statements))).await;
    let unpinned =
        cluster.session(&["listen a", "select pg_advisory_lock(2)", "discard all"]).await;
    let requests = [
        (&committed, format!("commit; {hang}")),
        (&uncommitted, format!("{hang}; commit")),
        (&changed, format!("commit; {hang}")),
        (&repeated, format!("insert into t values (6); {hang}")),
        (&result_lost, format!("begin; insert into t values (7); commit; {hang}")),
    ];
    let crash = async {
        cluster.wait_for_sleepers(requests.len()).await;
        cluster.signal_primary(Signal::KILL).await
    };
    let asked = join_all(requests.iter().map(|(client, query)| ask(client, query)));
    let (answers, _) = join(asked, crash).await;
    assert_eq!([&answers[0], &answers[3]], ["", ""]);
    assert_begins(&answers[1], "40001");
    assert_begins(&answers[2], "08007 pg_replica router: the last request has committed");
    assert_begins(&answers[4], "08007 pg_replica router: the request has committed");

    assert_begins(&ask(&open, "commit").await, "40001");
    assert_eq!(ask(&open, "select current_setting('app.x', true) is null").await, "t");
    assert_eq!(ask(&to_roll_back, "rollback").await, "");
    assert_eq!(ask(&uncommitted, "rollback").await, "");
    for client in [&open, &to_roll_back, &committed, &uncommitted, &result_lost, &unpinned] {
        assert_eq!(ask(client, ROWS).await, "3 5 6 7");
    }
    assert_eq!(idle.query_one(&prepared, &[&1]).await.expect("it is there").get::<_, i32>(0), 2);
    let all = "select concat_ws(' ', current_setting('app.tenant'), current_setting('role'), \
               current_setting('work_mem'))";
    assert_eq!(ask(&idle, all).await, "ü demo 7MB");
    assert_eq!(ask(&idle, "reset work_mem; show work_mem").await, "4MB");
    for (client, statements) in pinned.iter().zip(pins) {
        assert!(client.is_closed(), "{statements:?}");
    }
}

async fn a_switchover_waits_for_open_transactions(cluster: &Cluster) {
    let client = cluster.session(&["truncate t"]).await;
    cluster.wait_until_ready();
    let (before, is_over) = (ask(&client, "show port").await, std::cell::Cell::new(false));
    let write = async |_| {
        let (client, mut count) = (cluster.session(&[]).await, 0);
        while !is_over.get() {
            for statement in
                ["begin", "insert into t values (1)", "select pg_sleep(0.05)", "commit"]
            {
                client.execute(statement, &[]).await.map_err(|it| describe(&it)).expect(statement);
            }
            count += 1;
        }
        count
    };
    let switch_over = async {
        cluster.switch_over().await;
        is_over.set(true);
    };
    let (counts, ()) = join(join_all((0..4).map(write)), switch_over).await;
    let written = counts.iter().sum::<u32>().to_string();
    assert_eq!(ask(&client, "select count(*) from t").await, written);
    assert_ne!(ask(&client, "show port").await, before);
}

async fn no_request_waits_for_a_frozen_host(cluster: &Cluster) {
    let client = cluster.session(&["truncate t"]).await;
    cluster.wait_until_ready();
    let reader = async || cluster.connect(cluster.ports[1], &cluster.password).await;
    while ask(&reader().await.expect("a login"), "select pg_is_in_recovery()").await != "t" {
        sleep(Duration::from_millis(200)).await;
    }
    let frozen = cluster.signal_primary(Signal::STOP).await;
    let answer = ask(&client, &format!("insert into t values (1); {ROWS}")).await;
    signal_member(&frozen, Signal::CONT);
    assert_eq!(answer, "1");
    let mut metrics = TcpStream::connect(("127.0.0.1", cluster.ports[2])).await.expect("a port");
    metrics.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.expect("it reads");
    let mut page = String::new();
    metrics.read_to_string(&mut page).await.expect("a page");
    assert!(page.contains("\npg_replica_router_sessions_closed_total 8\n"), "{page}");
}

async fn a_statement_keeps_the_types_of_its_parameters(cluster: &Cluster) {
    let client = cluster.session(&["create table typed (value bigint)"]).await;
    let insert = client.prepare("insert into typed values ($1)").await.expect("it parses");
    ask(&client, "alter table typed alter value type float8").await;
    cluster.wait_until_ready();
    cluster.switch_over().await;
    client.execute(&insert, &[&5_i64]).await.expect("it is there");
    assert_eq!(ask(&client, "table typed").await, "5");
}

/// To prepare a statement, the server needs a lock on its tables.
async fn a_lock_holds_no_move_for_ever(cluster: &Cluster) {
    let (patient, hasty) = (cluster.session(&[]).await, cluster.session(&[]).await);
    let _prepared = join(patient.prepare(ROWS), hasty.prepare(ROWS)).await;
    cluster.wait_until_ready();
    cluster.switch_over().await;
    let _migration = cluster.session(&["begin", "lock t"]).await;
    let cancel = async {
        let (watcher, waits) =
            (cluster.session(&[]).await, "select 1 from pg_locks where not granted");
        while ask(&watcher, waits).await != "1" {
            sleep(Duration::from_millis(10)).await;
        }
        hasty.cancel_token().cancel_query(NoTls).await.expect("it is sent");
    };
    let (answer, ()) = join(ask(&hasty, "select 1"), cancel).await;
    assert_begins(&answer, "57P01 pg_replica router: the move to the new primary was interrupted");
    assert_begins(&ask(&patient, "select 1").await, "57P03 pg_replica router: the move");
}

#[tokio::test]
async fn in_async_mode_sessions_survive_a_switchover_but_no_failover() {
    let Some(_) = installation() else { return };
    let cluster = Cluster::start("async");
    let client = cluster.session(&["set work_mem = '7MB'"]).await;
    cluster.switch_over().await;
    assert_eq!(ask(&client, "show work_mem").await, "7MB");
    cluster.signal_primary(Signal::KILL).await;
    let answer = ask(&client, "show work_mem").await;
    assert!(answer.contains("a failover may have lost commits"), "{answer}");
    assert_eq!(ask(&cluster.session(&[]).await, "show work_mem").await, "4MB");
}
