//! Logins through a router, especially one that relays SCRAM.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use harness::{CLIENTS, Cluster, Condition, assert_contains, outcome, program_path};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_postgres::{Config, NoTls};

use super::{PASSWORD, RouterCluster, ask, assert_begins, connect, describe, get, login_at};

/// Allows the relay, and waits until every server knows.
fn allow_relay(cluster: &RouterCluster) {
    cluster.admin("config set parameters.pg_replica.allow_scram_relay=on");
    (1..=3).for_each(|host| cluster.await_psql(host, "show pg_replica.allow_scram_relay", "on"));
}

#[tokio::test]
async fn a_relayed_login_moves_until_its_password_changes() {
    let Some(mut cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    let secret =
        cluster.psql(cluster.primary(), "select passwd from pg_shadow where usename = 'demo'");
    let refused = connect(cluster.login().password(secret)).await.expect_err("it is no password");
    assert_contains(&describe(&refused), "--relay-scram");

    cluster.stop(&[CLIENTS]);
    cluster.start_router(&["--relay-scram"]);
    cluster.psql(cluster.primary(), &format!("create user other password '{PASSWORD}'"));
    for user in ["demo", "nobody"] {
        let refused = connect(cluster.login().user(user).password("wrong")).await;
        assert_begins(&describe(&refused.expect_err("a refusal")), "28P01");
    }
    let (_idle, without_key) = cluster.login().connect(NoTls).await.expect("a login");
    let without_key = tokio::spawn(without_key);
    cluster.await_log(CLIENTS, "allow_scram_relay=on");
    cluster.wait_for(Condition::Healthy);
    allow_relay(&cluster);
    let client = cluster.session(&["set work_mem = '7MB'"]).await;
    let other = connect(cluster.login().user("other")).await.expect("a login");
    for _ in 0..2 {
        cluster.wait_for(Condition::Healthy);
        cluster.switch_over().await;
        assert_eq!(ask(&client, "show work_mem").await, "7MB");
    }
    let closed = describe(&without_key.await.expect("no panic").expect_err("it cannot move"));
    assert_begins(&closed, "57P01");
    assert_contains(&closed, "was relayed to a server without pg_replica.allow_scram_relay");
    assert_eq!(ask(&other, "alter role other password 'new'").await, "");
    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;
    assert_begins(
        &ask(&other, "select 1").await,
        "57P01 pg_replica router: the new primary refused",
    );
}

#[tokio::test]
async fn the_stored_key_is_reported_only_if_allowed_and_after_a_scram_login() {
    let Some(cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    let reported = async |login: &mut Config, router_key: &str| {
        login.options(format!("-cpg_replica.router_key={}", router_key.replace(' ', "\\ ")));
        let (_, connection) = login.connect(NoTls).await.expect("a login");
        connection.parameter("pg_replica.stored_key").map(String::from)
    };
    let primary = cluster.primary();
    let mut login = login_at(cluster.hosts[primary].postgres);
    assert_eq!(reported(&mut login, "7 0 1").await, None);
    cluster.wait_for(Condition::Healthy);
    allow_relay(&cluster);
    let key = reported(&mut login, "7 0 1").await.expect("the login used SCRAM");
    let secret = cluster.psql(primary, "select passwd from pg_shadow where usename = 'demo'");
    assert_contains(&secret, &format!("${key}:"));
    assert_eq!(reported(&mut login, "7 0 0").await, None);

    // This database trusts every client.
    let address = cluster.hosts[primary].postgres;
    let mut trusted: Config =
        format!("postgresql://demo@{address}/postgres").parse().expect("a URL");
    assert_eq!(reported(&mut trusted, "7 0 1").await, None);
}

/// The server ends such a login after `authentication_timeout`, while the router is still waiting.
#[tokio::test]
async fn a_slow_client_cannot_make_the_router_look_cut_off() {
    let builder = Cluster::builder().set("postgres.parameters.authentication_timeout=1s");
    let Some(cluster) = RouterCluster::start(builder).await else { return };
    cluster.wait_for(Condition::Healthy);
    let router = &cluster.hosts[CLIENTS];
    for _ in 0..4 {
        let mut client = TcpStream::connect(router.postgres).await.expect("a port");
        client.write_all(b"\0\0\0\x13\0\x03\0\0user\0demo\0\0").await.expect("it reads");
        assert_eq!(client.read_u8().await.expect("a request for the password"), b'R');
        sleep(Duration::from_millis(1_500)).await;
        client.write_all(b"p\0\0\0\x0awrong\0").await.expect("it reads");
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).await.expect("an answer");
        assert_contains(&String::from_utf8_lossy(&answer), "28P01");
        assert_contains(&get(router.api, "/metrics").await, "router_cut_off 0\n");
    }
}

#[tokio::test]
async fn other_processes_of_its_account_cannot_read_the_routers_memory() {
    // Not in memory: /dev/shm may forbid programs.
    let Some(mut cluster) = RouterCluster::start(Cluster::builder().on_disk()).await else {
        return;
    };
    cluster.stop(&[CLIENTS]);
    // The account may not have access to the checkout.
    let program = cluster.directory.path("router");
    fs::copy(program_path(), &program).expect("the directory is writable");
    let usual = cluster.router_command();
    let ca = cluster.directory.path("router-ca.crt");
    fs::set_permissions(ca, Permissions::from_mode(0o644)).expect("it was just written");
    let mut router = cluster.as_nodes(program);
    router.args(usual.get_args().skip_while(|argument| *argument != "router"));
    router.arg(format!("--listen={}", cluster.hosts[CLIENTS].postgres));
    cluster.spawn(CLIENTS, router);
    cluster.await_log(CLIENTS, "is the primary");

    let read = |file: String| outcome(cluster.as_nodes("head").args(["-c0", &file]));
    let other = cluster.background("other", cluster.as_nodes("sleep").arg("60"));
    read(format!("/proc/{}/environ", other.pid().as_raw_nonzero())).expect("it is not protected");
    for file in ["environ", "mem"] {
        let path = format!("/proc/{}/{file}", cluster.pid(CLIENTS).as_raw_nonzero());
        assert_contains(&read(path).expect_err("it is protected"), "Permission denied");
    }
}
