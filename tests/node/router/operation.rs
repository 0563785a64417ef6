//! Tests that the router never leaves an application worse off. Covers query cancellation,
//! timeouts, pinned sessions, a query that crashes the server, and the router's own limits and
//! shutdown.

use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use harness::{Cluster, Condition, LIMIT, assert_contains, exits_with, outcome, program};
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};
use tokio_postgres::NoTls;

use super::{PASSWORD, ROWS, RouterCluster, ask, assert_begins, connect, describe, get, login_at};

const SOON: Duration = Duration::from_secs(15);
const SLEEP: &str = "select pg_sleep(600)";

async fn cluster() -> Option<RouterCluster> {
    let cluster = RouterCluster::start(Cluster::builder()).await?;
    cluster.wait_for(Condition::Healthy);
    Some(cluster)
}

/// Kills the process whose ID is in the first line.
fn kill(text: &str) {
    let pid = text.lines().next().and_then(|line| Pid::from_raw(line.parse().ok()?));
    kill_process(pid.expect("a process ID"), Signal::KILL).expect("it runs");
}

/// This is what a router sees when the cluster's secret is rotated without it.
#[tokio::test]
#[ignore = "slow"]
async fn a_router_with_an_outdated_ca_says_so_at_once() {
    let Some(cluster) = cluster().await else { return };
    let (ca, other) = (cluster.directory.path("router-ca.crt"), cluster.directory.path("other"));
    exits_with(0, &mut program(["certs", "--cluster", "c", "--members", "1", "--dir", &other]));
    let current = std::fs::read(&ca).expect("the router has read it");

    let replaced = Instant::now();
    std::fs::copy(format!("{other}/ca.crt"), &ca).expect("it is writable");
    cluster.await_log(0, "if the cluster's CA or secret has been rotated, update");
    assert_contains(&get(cluster.hosts[0].api, "/metrics").await, "router_cut_off 1\n");
    assert_begins(&describe(&connect(&cluster.login()).await.unwrap_err()), "08001");
    assert!(replaced.elapsed() < SOON);

    std::fs::write(&ca, current).expect("it is writable");
    cluster.await_log(0, "can connect to the cluster again");
    assert_contains(&get(cluster.hosts[0].api, "/metrics").await, "router_cut_off 0\n");
    assert_eq!(ask(&cluster.session(&[]).await, "select 1").await, "1");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_request_that_crashes_its_server_is_not_sent_again() {
    let Some(cluster) = cluster().await else { return };
    let (culprit, other) = (cluster.session(&[]).await, cluster.session(&[]).await);
    let (pid, innocent) =
        (ask(&culprit, "select pg_backend_pid()").await, super::sleep_here(&other).await);
    let crash = async {
        cluster.wait_for_sleepers(2).await;
        kill(&pid);
    };
    let answers = join(ask(&culprit, SLEEP), ask(&other, &innocent));
    let (answers, ()) = timeout(LIMIT, join(answers, crash)).await.expect("it is not sent again");
    assert_begins(&answers.0, "57P02");
    assert_eq!(answers.1, "");
    let page = get(cluster.hosts[0].api, "/metrics").await;
    assert_contains(&page, "errors_total{sqlstate=\"57P02\"} 1\n");

    // The death of the postmaster is nobody's fault.
    cluster.wait_for(Condition::Healthy);
    let innocent = super::sleep_here(&other).await;
    let crash = async {
        cluster.wait_for_sleepers(1).await;
        let file = cluster.path(cluster.primary(), "data/postmaster.pid");
        kill(&std::fs::read_to_string(file).expect("it runs"));
    };
    assert_eq!(join(ask(&other, &innocent), crash).await.0, "");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_request_can_be_canceled_after_a_move_and_without_a_primary() {
    let Some(mut cluster) = cluster().await else { return };
    let (client, other) = (cluster.session(&[]).await, cluster.session(&[]).await);
    let pid = ask(&client, "select pg_backend_pid()").await;
    cluster.switch_over().await;
    let cancel = async {
        cluster.wait_for_sleepers(1).await;
        assert_eq!(ask(&other, &format!("select pg_cancel_backend({pid})")).await, "t");
    };
    assert_begins(&join(ask(&client, SLEEP), cancel).await.0, "57014");

    (1..=3).for_each(|host| cluster.kill(host));
    let cancel = async {
        sleep(Duration::from_secs(1)).await;
        client.cancel_token().cancel_query(NoTls).await.expect("it is sent");
    };
    let answer = timeout(SOON, join(ask(&client, "select 1"), cancel)).await;
    assert_begins(&answer.expect("the cancel takes effect").0, "57014");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_client_learns_that_its_session_was_terminated() {
    let Some(cluster) = cluster().await else { return };
    let (victim, connection) = cluster.login().connect(NoTls).await.expect("a login");
    let connection = tokio::spawn(connection);
    let pid = ask(&victim, "begin; select pg_backend_pid(), pg_advisory_xact_lock(1)").await;
    cluster.session(&[&format!("select pg_terminate_backend({pid})")]).await;
    let end = timeout(SOON, connection).await.expect("it is closed").expect("no panic");
    assert_begins(&describe(&end.expect_err("an error")), "57P01 terminating connection");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_termination_of_a_procedure_that_has_committed_is_not_an_error_of_the_router() {
    let Some(cluster) = cluster().await else { return };
    let client = cluster.session(&["create table t (row int)"]).await;
    let procedure = "do 'begin insert into t values (1); commit; \
                     perform pg_terminate_backend(pg_backend_pid()), pg_sleep(600); end'";
    assert_begins(&ask(&client, procedure).await, "57P01 terminating connection");
    assert_eq!(ask(&cluster.session(&[]).await, ROWS).await, "1");
    let manual = include_str!("../../../docs/on-call/errors.md");
    assert_contains(manual, "If the message begins with `pg_replica router`, nothing");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_drain_does_not_count_against_statement_timeout() {
    let Some(cluster) = cluster().await else { return };
    let client = cluster.session(&["set statement_timeout = '1s'"]).await;
    cluster.psql(cluster.primary(), "set pg_replica.drain = on");
    let (waited, limited) = join(ask(&client, "select 1"), ask(&client, SLEEP)).await;
    assert_eq!(waited, "1");
    assert_begins(&limited, "57014");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_pin_ends_with_its_reason() {
    let Some(cluster) = cluster().await else { return };
    let pins = [
        ["declare a cursor with hold for select", "close a"],
        ["listen a", "unlisten a"],
        ["create temp table a ()", "discard temp"],
        ["begin; create temp table a () on commit drop", "commit"],
        ["prepare a as select", "deallocate a"],
    ];
    let released = join_all(pins.iter().map(|both| cluster.session(both))).await;
    let pinned = cluster.session(&["listen a", "begin; unlisten *; rollback"]).await;
    let page = get(cluster.hosts[0].api, "/metrics").await;
    cluster.switch_over().await;
    assert_eq!(join_all(released.iter().map(|it| ask(it, "select 1"))).await, ["1"; 5]);
    assert_ne!(ask(&pinned, "select 1").await, "1");
    assert_contains(&page, "sessions_pinned{reason=\"is listening for notifications\"} 1\n");
    assert_contains(&page, "sessions_pinned{reason=\"has temporary tables\"} 0\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_shutdown_of_the_router_leaves_no_outcome_unknown() {
    let Some(mut cluster) = cluster().await else { return };
    let _forgotten = cluster.session(&["create table t (row int)", "begin"]).await;
    let mut answers = Vec::new();
    for (row, seconds) in [(1, 2), (2, 600)] {
        let client = cluster.session(&["begin", &format!("insert into t values ({row})")]).await;
        answers.push(tokio::spawn(async move {
            ask(&client, &format!("select pg_sleep({seconds})")).await
                + &ask(&client, "commit").await
        }));
    }
    cluster.wait_for_sleepers(2).await;
    assert!(block_in_place(|| cluster.stop(&[0])));
    let answers: Vec<String> = join_all(answers).await.into_iter().flatten().collect();
    assert_eq!(answers[0], "");
    assert_begins(&answers[1], "57014");

    cluster.start_router(&["--listen-tls", "--max-sessions=2"]);
    let url = format!("postgresql://demo:{PASSWORD}@{}?sslmode=require", cluster.hosts[0].postgres);
    assert_eq!(
        outcome(cluster.tool("psql", &["-AtXc", ROWS, &url]).env("HOME", "/")),
        Ok("1\n".into())
    );
    let _all = [cluster.session(&[]).await, cluster.session(&[]).await];
    assert_begins(&describe(&connect(&cluster.login()).await.expect_err("a limit")), "53300");
}

#[tokio::test]
#[ignore = "slow"]
async fn readers_go_to_the_primary_while_the_standbys_are_behind() {
    let Some(cluster) = cluster().await else { return };
    let await_answers = async |query, expected| {
        let (begun, login) = (Instant::now(), login_at(cluster.hosts[0].peers));
        let read = async || ask(&connect(&login).await.expect("a login"), query).await;
        while read().await != expected || read().await != expected {
            assert!(begun.elapsed() < SOON, "{query}");
            sleep(Duration::from_millis(300)).await;
        }
    };
    await_answers("select pg_is_in_recovery()", "t").await;
    (1..=3).for_each(|host| drop(cluster.try_psql(host, "select pg_wal_replay_pause()")));
    cluster.session(&["create table t as select 1 as row"]).await;
    await_answers(ROWS, "1").await;
}

#[tokio::test]
async fn a_login_that_is_weak_or_cannot_succeed_is_refused_at_once() {
    let Some(mut cluster) = cluster().await else { return };
    let key = "A".repeat(43);
    let roles = format!(
        "create user slow password 'SCRAM-SHA-256$600000:c2FsdA==${key}=:{key}='; \
         set password_encryption = md5; create user old password '{PASSWORD}'"
    );
    cluster.psql(cluster.primary(), &roles);
    let refusal = async |user: &str, padding| {
        let mut login = cluster.login();
        let tried = timeout(SOON, connect(login.user(user).options(" ".repeat(padding)))).await;
        describe(&tried.expect("no further attempt").expect_err("a refusal"))
    };
    assert_contains(&refusal("slow", 0).await, "iteration count");
    assert_begins(&refusal("demo", 9_930).await, "08P01");
    assert_contains(&refusal("old", 0).await, "--allow-weak-logins");
    cluster.stop(&[0]);
    cluster.start_router(&["--allow-weak-logins"]);
    connect(cluster.login().user("old")).await.expect("it is allowed");
}
