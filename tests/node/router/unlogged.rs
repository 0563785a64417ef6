//! A new primary's unlogged tables are empty, so a session that has used such a table must get an
//! error.

use futures_util::future::join;
use harness::{Cluster, Condition};
use rustix::process::Signal;
use tokio_postgres::Client;

use super::{ROWS, RouterCluster, ask, assert_begins, sleep_here};

const SCHEMA: &str = "create table t (row int);
    create unlogged table staging (row serial);
    create view indirect as table staging;
    create function staged() returns bigint language plpgsql parallel safe
        as 'begin return (select count(*) from staging); end';
    create table parted (row int) partition by list (row);
    create table durable partition of parted for values in (1);
    create unlogged table volatile partition of parted for values in (2);
    create table converted ()";

/// The setting was renamed in PostgreSQL 16.
const USE_WORKER: &str = "select set_config(name, 'on', false) from pg_settings \
    where name in ('force_parallel_mode', 'debug_parallel_query')";

const DEPENDENT: [&[&str]; 10] = [
    &["insert into staging select generate_series(1, 1000)"],
    &["table staging", "discard all"],
    &["begin", "table indirect", "rollback"],
    &["begin", "savepoint s", "select staged()", "rollback to s", "commit"],
    &["begin", "table parted", "rollback"],
    &["insert into parted values (2)"],
    &[USE_WORKER, "select staged()"],
    &["create unlogged table created as select 1"],
    &["create table altered as select 1", "alter table altered set unlogged"],
    &["truncate volatile"],
];

const INDEPENDENT: [&[&str]; 4] = [
    &["table t"],
    &["insert into parted values (1)", "select from parted where row = 1"],
    &[USE_WORKER, "select count(*) from t"],
    &["select pg_relation_size('staging')"],
];

#[tokio::test]
async fn only_sessions_that_have_used_an_unlogged_table_are_closed() {
    let Some(cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    cluster.session(&[SCHEMA]).await;
    let mut dependent = special_dependent_sessions(&cluster).await;
    for statements in DEPENDENT {
        dependent.push((statements.join("; "), cluster.session(statements).await));
    }
    let mut independent = Vec::new();
    for statements in INDEPENDENT {
        independent.push((statements, cluster.session(statements).await));
    }

    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;

    let mut moved = Vec::new();
    for (what, client) in &dependent {
        if ask(client, "select 1").await == "1" {
            moved.push(what);
        }
    }
    assert!(moved.is_empty(), "these sessions got no error: {moved:#?}");
    for (statements, client) in &independent {
        assert_eq!(ask(client, "select count(*) from staging").await, "0", "{statements:?}");
    }
}

/// Sessions that need more than a list of queries.
async fn special_dependent_sessions(cluster: &RouterCluster) -> Vec<(String, Client)> {
    let copier = cluster.session(&["begin"]).await;
    drop(copier.copy_out("copy staging to stdout").await.expect("a COPY"));
    assert_eq!(ask(&copier, "rollback").await, "");

    let cached = cluster.session(&[]).await;
    let statement = cached.prepare("table converted").await.expect("it parses");
    cached.execute(&statement, &[]).await.expect("it runs");
    cluster.session(&["alter table converted set unlogged"]).await;
    cached.execute(&statement, &[]).await.expect("it runs");

    let mut sessions = vec![("COPY".into(), copier), ("a cached plan".into(), cached)];
    // PostgreSQL 14 has no unlogged sequences.
    if cluster.postgres.major() >= 15 {
        let nextval = "select nextval('staging_row_seq')";
        sessions.push((nextval.into(), cluster.session(&[nextval]).await));
    }
    sessions
}

#[tokio::test]
async fn an_interrupted_request_is_not_repeated_on_an_emptied_table() {
    let Some(cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    let observer = cluster.session(&[]).await;
    cluster.session(&[SCHEMA, "insert into t values (1)"]).await;
    for is_crash in [false, true] {
        cluster.wait_for(Condition::Healthy);
        let loader = cluster.session(&["insert into staging values (2)"]).await;
        // The router gets no reply from this session's server, so it never learns of the pin.
        let job = cluster.session(&[]).await;
        let hang = sleep_here(&job).await;
        let replace = format!("delete from t; insert into t table staging; {hang}");
        let interrupt = async {
            cluster.wait_for_sleepers(1).await;
            if is_crash {
                cluster.signal_primary(Signal::KILL).await;
            } else {
                cluster.switch_over().await;
            }
        };

        assert_begins(&join(ask(&job, &replace), interrupt).await.0, "55000");
        assert_ne!(ask(&loader, "select 1").await, "1");
        assert_eq!(ask(&observer, ROWS).await, "1");
    }
}
