//! What clients of `pg_replica router` see when the primary of a real cluster changes.

mod differential;
mod formats;
mod fuzz;
mod logins;
mod operation;
mod session_state;
mod support;
mod unlogged;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use derive_more::{Deref, DerefMut};
use futures_util::future::{join, join_all, try_join_all};
use futures_util::{SinkExt, pin_mut};
use harness::{Builder, Cluster, Condition, LIMIT, assert_contains, outcome};
use pg_replica_cli::demo::create_demo_database;
use pg_replica_host::postgres::NODE_ROLE;
use pg_replica_protocol::control::Mode;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_postgres::{Client, Config, Error, NoTls, SimpleQueryMessage};

const PASSWORD: &str = "Tq4Xw8Ln2Rb6Hs0V";

/// The cluster of a client: three members with the demo's database, and a router on host 0. That
/// has the address `postgres` for the primary, `peers` for standbys, and `api` for metrics.
#[derive(Deref, DerefMut)]
pub(crate) struct RouterCluster(Cluster);

impl RouterCluster {
    pub(crate) async fn start(builder: Builder) -> Option<Self> {
        let mut cluster = builder
            .set("tls.allow_cleartext=true")
            .set("postgres.hba=['host demo all samenet md5', 'host postgres all samenet trust']")
            // Otherwise each killed server would leave files in /dev/shm.
            .set("postgres.parameters.dynamic_shared_memory_type=mmap")
            .start()?;
        let primary = cluster.primary();
        let socket = cluster.path(primary, "state/home/socket");
        let port = cluster.hosts[primary].postgres.port();
        let superuser = (NODE_ROLE, cluster.account.as_ref());
        // On a busy machine, a commit can miss the time limit of one attempt.
        let (began, user) = (Instant::now(), ("demo", PASSWORD));
        while let Err(why) = create_demo_database(socket.as_ref(), port, superuser, user).await {
            assert!(began.elapsed() < LIMIT, "{why}");
            sleep(Duration::from_millis(100)).await;
        }
        cluster.start_router(&[]);
        Some(Self(cluster))
    }

    /// How a client reaches the primary.
    pub(crate) fn login(&self) -> Config {
        login_at(self.hosts[0].postgres)
    }

    /// A session that has run these statements, each as a request of its own.
    async fn session(&self, statements: &[&str]) -> Client {
        let client = connect(&self.login()).await.expect("a login");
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

    /// Sends a signal to node, guard and PostgreSQL of the primary, and returns its number.
    pub(crate) async fn signal_primary(&self, signal: Signal) -> usize {
        let port = ask(&self.session(&[]).await, "show port").await;
        let primary = self.hosts.iter().position(|it| it.postgres.port().to_string() == port);
        primary.inspect(|primary| self.signal(*primary, signal)).expect("a primary")
    }

    async fn switch_over(&self) {
        let mut command = self.client(&[1, 2, 3], "switchover --yes");
        let ended = tokio::task::spawn_blocking(move || outcome(&mut command)).await;
        ended.expect("it runs").expect("a switchover");
    }
}

fn login_at(address: SocketAddr) -> Config {
    format!("postgresql://demo:{PASSWORD}@{address}/demo").parse().expect("it is valid")
}

async fn connect(config: &Config) -> Result<Client, Error> {
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Sends a request without headers, and returns the answer.
async fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("a port");
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.expect("it reads");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.expect("an answer");
    String::from_utf8_lossy(&answer).into_owned()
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
    let Some(mut cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    let scenes = async {
        bad_input_harms_no_other_session(&cluster).await;
        Box::pin(a_crash_gives_each_session_the_truth(&mut cluster)).await;
        a_switchover_waits_for_open_transactions(&cluster).await;
        no_request_waits_for_a_frozen_host(&cluster).await;
        a_prepared_statement_stays_the_same_statement(&cluster).await;
    };
    tokio::time::timeout(Duration::from_secs(240), scenes).await.expect("no client hangs");
    assert!(!cluster.log(0).contains(PASSWORD));
}

async fn bad_input_harms_no_other_session(cluster: &RouterCluster) {
    let client = cluster.session(&["create table t (row int)", "create table big (b text)"]).await;
    let refused = connect(cluster.login().password("wrong")).await.expect_err("a refusal");
    assert_begins(&describe(&refused), "28P01");
    assert_contains(&get(cluster.hosts[0].postgres, "/").await, "invalid startup packet");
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
}

async fn a_crash_gives_each_session_the_truth(cluster: &mut RouterCluster) {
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
    let (answers, killed) = join(asked, crash).await;
    assert_eq!([&answers[0], &answers[3]], ["", ""]);
    assert_begins(&answers[1], "40001");
    assert_begins(&answers[2], "08R01 pg_replica router: the last request committed");
    assert_begins(&answers[4], "08R01 pg_replica router: the request committed");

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
    cluster.kill(killed);
    cluster.start(&[killed]);
}

async fn a_switchover_waits_for_open_transactions(cluster: &RouterCluster) {
    let client = cluster.session(&["truncate t"]).await;
    cluster.wait_for(Condition::Healthy);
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

async fn no_request_waits_for_a_frozen_host(cluster: &RouterCluster) {
    let client = cluster.session(&["truncate t"]).await;
    cluster.wait_for(Condition::Healthy);
    let reader = async || connect(&login_at(cluster.hosts[0].peers)).await;
    while ask(&reader().await.expect("a login"), "select pg_is_in_recovery()").await != "t" {
        sleep(Duration::from_millis(200)).await;
    }
    let frozen = cluster.signal_primary(Signal::STOP).await;
    let answer = ask(&client, &format!("insert into t values (1); {ROWS}")).await;
    cluster.signal(frozen, Signal::CONT);
    assert_eq!(answer, "1");
    let page = get(cluster.hosts[0].api, "/metrics").await;
    assert_contains(&page, "\npg_replica_router_sessions_closed_total 8\n");
}

async fn a_prepared_statement_stays_the_same_statement(cluster: &RouterCluster) {
    let tables = "create table typed (value bigint); create schema s; create table s.own ()";
    let client = cluster.session(&[tables, "begin; set local search_path = s, public"]).await;
    let texts = ["insert into typed values ($1)", "table typed", "table own", ROWS];
    let prepared = try_join_all(texts.map(|it| client.prepare(it))).await.expect("they parse");
    ask(&client, "commit; alter table typed alter value type float8").await;
    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;
    // A lock on the table of a statement does not hold up the move.
    let _migration = cluster.session(&["begin", "lock t"]).await;
    client.execute(&prepared[0], &[&5_i64]).await.expect("it is there");
    assert_eq!(ask(&client, "table typed").await, "5");
    let refused = client.query(&prepared[1], &[]).await.expect_err("its column has changed");
    assert_begins(&describe(&refused), "0A000");
    ask(&client, "set search_path = s").await;
    client.execute(&prepared[2], &[]).await.expect("it is there");
}

#[tokio::test]
async fn in_async_mode_sessions_survive_a_switchover_but_no_failover() {
    let Some(cluster) = RouterCluster::start(Cluster::builder().mode(Mode::Async)).await else {
        return;
    };
    let client = cluster.session(&["set work_mem = '7MB'"]).await;
    cluster.switch_over().await;
    assert_eq!(ask(&client, "show work_mem").await, "7MB");
    cluster.signal_primary(Signal::KILL).await;
    assert_contains(&ask(&client, "show work_mem").await, "a failover may have lost commits");
    assert_eq!(ask(&cluster.session(&[]).await, "show work_mem").await, "4MB");
}
