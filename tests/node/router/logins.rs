//! Logins through a router that relays SCRAM.

use harness::{CLIENTS, Cluster, Condition, assert_contains};
use tokio_postgres::{Config, NoTls};

use super::{PASSWORD, RouterCluster, ask, assert_begins, connect, describe, login_at};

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
    let client = cluster.session(&["set work_mem = '7MB'"]).await;
    let other = connect(cluster.login().user("other")).await.expect("a login");
    for _ in 0..2 {
        cluster.wait_for(Condition::Healthy);
        cluster.switch_over().await;
        assert_eq!(ask(&client, "show work_mem").await, "7MB");
    }
    assert_eq!(ask(&other, "alter role other password 'new'").await, "");
    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;
    assert_begins(
        &ask(&other, "select 1").await,
        "57P01 pg_replica router: the new primary refused",
    );
}

#[tokio::test]
async fn the_stored_key_is_reported_only_after_a_scram_login() {
    let Some(cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    let reported = async |login: &mut Config, router_key: &str| {
        login.options(format!("-cpg_replica.router_key={}", router_key.replace(' ', "\\ ")));
        let (_, connection) = login.connect(NoTls).await.expect("a login");
        connection.parameter("pg_replica.stored_key").map(String::from)
    };
    let primary = cluster.primary();
    let mut login = login_at(cluster.hosts[primary].postgres);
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
