//! Tests that a database role cannot harm the cluster with malicious names, keys or locks.

use harness::{Cluster, assert_contains, printed};
use pg_replica_protocol::control::Mode;

/// Returns the number of the primary, too.
fn cluster() -> Option<(Cluster, usize)> {
    let cluster = Cluster::builder()
        .mode(Mode::Async)
        .set("tls.allow_cleartext=true")
        .set("postgres.parameters.wal_level=logical")
        .set("postgres.hba=['host all,replication all samenet trust']")
        .start()?;
    let primary = cluster.primary();
    cluster.await_psql(primary, "create user capture replication", "");
    Some((cluster, primary))
}

#[test]
fn no_client_can_pass_for_a_standby() {
    let Some((cluster, primary)) = cluster() else { return };
    let run = |options: &str, statement| {
        let url =
            format!("postgresql://capture@{}/postgres?{options}", cluster.hosts[primary].postgres);
        printed(&mut cluster.tool("psql", &["-AtXc", statement, &url]))
    };
    let (show, set) = ("SHOW application_name", "set application_name = pg_replica_n2_e1");
    assert_eq!(run("replication=true&application_name=backup", show), "backup\n");
    assert_contains(&run("replication=true&application_name=PG_replica_n2_e1", show), "reserved");
    assert_contains(&run("replication=database", set), "reserved");
}

#[test]
fn no_role_can_keep_a_slot_from_being_copied() {
    let Some((cluster, primary)) = cluster() else { return };
    let hold = "select pg_advisory_lock(hashtext('pg_replica restart')), \
                set_config('application_name', 'pg_replica restart', false), pg_sleep(600)";
    let url = format!("postgresql://capture@{}/postgres", cluster.hosts[primary].postgres);
    let mut holder = cluster.tool("psql", &["-Xc", hold, &url]).spawn().expect("it runs");
    cluster.psql(primary, "select pg_create_logical_replication_slot('s', 'pgoutput')");
    for host in 1..=3 {
        cluster.await_psql(host, "select 1 from pg_replication_slots where slot_name = 's'", "1");
    }
    holder.kill().and_then(|()| holder.wait()).expect("it ends");
}

#[test]
#[ignore = "slow"]
fn the_copies_of_a_slot_advance_in_any_database() {
    let Some((cluster, primary)) = cluster() else { return };
    cluster.psql(primary, "create database shop");
    let url = format!("postgresql://postgres@{}/shop", cluster.hosts[primary].postgres);
    for statement in [
        "select lsn from pg_create_logical_replication_slot('s', 'pgoutput')",
        "select end_lsn from pg_replication_slot_advance('s', pg_current_wal_lsn())",
    ] {
        cluster.psql(primary, "select lo_create(0)");
        let position = printed(&mut cluster.tool("psql", &["-AtXc", statement, &url]));
        let of_copy = "select confirmed_flush_lsn from pg_replication_slots where slot_name = 's'";
        for host in 1..=3 {
            cluster.await_psql(host, of_copy, position.trim());
        }
    }
}

#[tokio::test]
async fn a_router_key_shows_nothing_of_other_roles() {
    let Some((cluster, primary)) = cluster() else { return };
    let secret = "alter role capture set dynamic_library_path = '$libdir:/zzzz'";
    let before = cluster
        .psql(primary, &format!("{secret}; select to_hex((pg_current_wal_lsn() - '0/0')::int8)"));
    let report = async |user: &str, statement: &str, name: &str| {
        let at = cluster.hosts[primary].postgres;
        let url = format!("postgresql://{user}@{at}/postgres?options=-cpg_replica.router_key%3D7");
        let (client, mut connection) =
            tokio_postgres::connect(&url, tokio_postgres::NoTls).await.expect("a login");
        tokio::select! {
            done = client.batch_execute(statement) => done.expect(statement),
            end = &mut connection => panic!("{end:?}"),
        }
        connection.parameter(&format!("pg_replica.{name}")).expect(name).to_owned()
    };
    let find = format!("set pg_replica.find_commit = '7 1 {before}'");
    let settings = report("capture", "select lo_create(0)", "settings").await;
    assert_eq!(report("capture", &find, "committed").await, "result");
    assert_eq!(report("postgres", &find, "committed").await, "nothing");
    assert!(!settings.contains("7a7a7a7a"), "{settings}");
}
