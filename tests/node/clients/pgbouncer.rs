//! PgBouncer with `auth_query` and SCRAM, set up as in `docs/applications/pgbouncer.md`.
//!
//! `ROUTER_FAULTS=20` is the number of faults in each test.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use harness::{Background, CLIENTS, Cluster, Condition, LIMIT, eventually, option, tools};
use itertools::Itertools;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_postgres::{Error, NoTls};

use super::{app_url_at, free_address};
use crate::reads::code_blocks;

const PAGE: &str = include_str!("../../../docs/applications/pgbouncer.md");
const WRITERS: u64 = 6;
/// Every login makes PgBouncer run `auth_query`.
const TRANSACTIONS_PER_LOGIN: usize = 10;

/// Returns the cluster, PgBouncer, and the application's connection string.
fn start() -> Option<(Cluster, Background, String)> {
    tools::debian(&["pgbouncer"])?;
    let mut cluster = Cluster::builder()
        .with_app()
        .set("postgres.hba=['host all postgres all trust', 'host app all all scram-sha-256']")
        .set("postgres.parameters.dynamic_shared_memory_type=mmap")
        .set("postgres.parameters.wal_keep_size=32MB")
        .set("postgres.parameters.max_wal_size=64MB")
        .start()?;
    cluster.stop(&[CLIENTS]);
    cluster.start_router(&["--relay-scram"]);
    let [allow, sql, ini] = code_blocks(PAGE);
    cluster.admin(allow.trim().trim_start_matches("pg_replica "));
    (1..=3).for_each(|host| cluster.await_psql(host, "show pg_replica.allow_scram_relay", "on"));
    cluster.dba_sql(cluster.primary(), sql);
    cluster.sql("create table t (row bigint)");
    let (address, router) = (free_address(), cluster.hosts[CLIENTS].postgres);
    let users = cluster.directory.write("userlist.txt", "\"pgbouncer\" \"change-me\"\n");
    let ini = ini
        .replace("=15432", &format!("={}", router.port()))
        .replace("= 6432", &format!("= {}", address.port()))
        .replace("/etc/pgbouncer/userlist.txt", &users);
    // With a short lifetime, PgBouncer keeps logging in through the router.
    let ini = cluster
        .directory
        .write("pgbouncer.ini", &(ini + "unix_socket_dir =\nserver_lifetime = 3\n"));
    let process = cluster.background("pgbouncer", cluster.as_nodes("/usr/sbin/pgbouncer").arg(ini));
    let url = app_url_at(address);
    eventually(LIMIT, "PgBouncer accepts clients", || cluster.try_psql_at(&url, "select"));
    assert!(cluster.try_psql_at(&url.replace(":app@", ":wrong@"), "select").is_err());
    Some((cluster, process, url))
}

/// Returns each row with what the client was told about it.
async fn write(
    url: &str,
    writer: u64,
    stopped: &watch::Receiver<()>,
) -> Vec<(u64, Result<(), Error>)> {
    let mut rows = (writer..).step_by(WRITERS as usize);
    let mut told = Vec::new();
    while stopped.has_changed().is_ok() {
        let (client, connection) = match tokio_postgres::connect(url, NoTls).await {
            Ok(login) => login,
            Err(error) => {
                told.push((rows.next().expect("the rows never end"), Err(error)));
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        tokio::spawn(connection);
        for row in rows.by_ref().take(TRANSACTIONS_PER_LOGIN) {
            let transaction = async {
                client.batch_execute("begin").await?;
                client.batch_execute(&format!("insert into t values ({row})")).await?;
                sleep(Duration::from_millis(20)).await;
                client.batch_execute("commit").await
            };
            let result = transaction.await;
            if result.is_err() {
                client.batch_execute("rollback").await.expect("the session survives");
            }
            told.push((row, result));
        }
    }
    told
}

/// Checks the rows against what the clients were told. Returns the SQLSTATEs that they saw, and
/// PgBouncer's log.
fn errors_during(fault: fn(&mut Cluster, usize)) -> Option<(BTreeSet<String>, String)> {
    let (mut cluster, pgbouncer, url) = start()?;
    let (keep_writing, stopped) = watch::channel(());
    let writers = std::thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(join_all((0..WRITERS).map(|writer| write(&url, writer, &stopped))))
    });
    for _ in 0..option("ROUTER_FAULTS", 20) {
        cluster.wait_for(Condition::Healthy);
        let primary = cluster.primary();
        fault(&mut cluster, primary);
    }
    cluster.wait_for(Condition::Healthy);
    drop(keep_writing);
    let told = writers.join().expect("the clients can always roll back");
    let told = told.into_iter().flatten().sorted_by_key(|(row, _)| *row).collect_vec();
    let committed = told.iter().filter(|(_, result)| result.is_ok()).map(|(row, _)| row).join("\n");
    assert!(cluster.sql("select row from t order by row") == committed, "an outcome was wrong");
    let errors = told.iter().filter_map(|(_, result)| result.as_ref().err()).collect_vec();
    let code = |error: &&Error| error.code().map_or(error.to_string(), |it| it.code().into());
    println!("{} transactions, errors: {:?}", told.len(), errors.iter().counts_by(code));
    Some((errors.iter().map(code).collect(), pgbouncer.output()))
}

#[test]
#[ignore = "slow"]
fn clients_see_no_error_in_switchovers() {
    let switch_over = |cluster: &mut Cluster, _| drop(cluster.admin("switchover --yes"));
    let Some((errors, _)) = errors_during(switch_over) else { return };
    assert_eq!(errors, BTreeSet::new());
}

#[test]
#[ignore = "slow"]
fn clients_are_told_the_truth_in_crashes() {
    let crash = |cluster: &mut Cluster, primary| {
        cluster.kill(primary);
        cluster.wait_for(Condition::PrimaryOtherThan(primary));
        cluster.start(&[primary]);
    };
    let Some((mut errors, log)) = errors_during(crash) else { return };
    // A relayed login cannot move. If one was lost, PgBouncer may refuse clients until it retries.
    if log.contains("the server was lost during the login") {
        errors.remove("08P01");
    }
    assert_eq!(errors, BTreeSet::from(["40001".into()]));
}
