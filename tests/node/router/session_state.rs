//! Session state that `DISCARD ALL` does not reset; see the inventory in `session_pins.c`.

use harness::{Cluster, Condition};

use super::{RouterCluster, ask};

/// The language `other` stands in for PL/Python, which may not be installed.
const SCHEMA: &str = "select pg_replication_origin_create(name) from unnest('{a,b}'::text[]) name;
    create language other handler plpgsql_call_handler inline plpgsql_inline_handler;
    create function one() returns int language other as 'begin return 1; end';
    create function noop() returns trigger language other as 'begin return null; end';
    create table watched ();
    create trigger noop after delete on watched execute function noop()";

#[tokio::test]
async fn state_that_discard_all_keeps_pins_a_session_until_it_is_released() {
    let Some(cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    cluster.psql(cluster.primary(), "alter role demo superuser");
    cluster.session(&[SCHEMA]).await;
    let (start_backup, stop_backup) = if cluster.postgres.major() >= 15 {
        ("select pg_backup_start('a', true)", "select pg_backup_stop(false)")
    } else {
        ("select pg_start_backup('a', true, false)", "select pg_stop_backup(false, false)")
    };
    let pinned = [
        "select pg_replication_origin_session_setup('a')",
        "select pg_create_physical_replication_slot('a', false, true)",
        start_backup,
        "set seed = 0.5",
        "select set_config('seed', '0.5', false)",
        "select one()",
        "do language other 'begin end'",
        "delete from watched",
    ];
    let released = [
        "select pg_replication_origin_session_setup('b'), pg_replication_origin_session_reset()",
        "select pg_create_physical_replication_slot('b', false, true); \
         select pg_drop_replication_slot('b')",
        &format!("{start_backup}; {stop_backup}"),
        "do language plpgsql 'begin end'",
    ];
    let mut sessions = Vec::new();
    for statement in pinned.into_iter().chain(released) {
        sessions.push((statement, cluster.session(&[statement, "discard all"]).await));
    }

    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;

    let mut moved = Vec::new();
    for (statement, client) in sessions {
        if ask(&client, "select 1").await == "1" {
            moved.push(statement);
        }
    }
    assert_eq!(moved, released);
}
