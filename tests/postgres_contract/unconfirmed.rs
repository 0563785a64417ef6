//! With the commit fence, no client can rely on a commit that the standbys have not confirmed.

use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::Epoch;
use tokio_postgres::error::SqlState;

use super::cluster::{TestCluster, WRITE_TIMEOUT, WriteResult, sync};
use super::real::{RealCluster, run};

/// A statement that takes longer is waiting.
const WAITS: Duration = Duration::from_secs(1);

/// n1 has the row 1, and its commits wait for n2, which is detached.
async fn lose_standby(cluster: &RealCluster) {
    cluster.bootstrap_with_standbys(&[2]).await;
    cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
    let (server, wanted) = (cluster.server(1), sync(1, 1, &[2]));
    cluster.retry(|| server.set_sync_standbys(&wanted)).await;
    cluster.commit(1, 1).await;
    cluster.server(2).detach().await.unwrap();
}

/// Runs `select columns` for the session that waits for standbys, as soon as there is one.
async fn select_from_waiting(cluster: &RealCluster, columns: &str) {
    let client = cluster.client(1).await.unwrap();
    client.batch_execute("set synchronous_commit = local").await.unwrap();
    let query = format!("select {columns} from pg_stat_activity where wait_event = 'SyncRep'");
    while client.query(&query, &[]).await.unwrap().is_empty() {
        cluster.sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn the_retry_of_a_canceled_commit_waits_until_a_standby_has_the_row() {
    run(2, true, async |cluster| {
        lose_standby(&cluster).await;
        for (row, end) in [(2, "pg_cancel_backend(pid)"), (3, "pg_terminate_backend(pid)")] {
            let insert = format!("insert into rows values ({row}) on conflict do nothing");
            let first = cluster.client(1).await.unwrap();
            first.batch_execute("set log_min_messages = panic").await.unwrap();
            let ended = select_from_waiting(&cluster, end);
            tokio::join!(first.batch_execute(&insert), ended).0.unwrap_err();

            let reader = cluster.client(1).await.unwrap();
            reader.batch_execute("begin; set statement_timeout = 300").await.unwrap();
            let why = reader.batch_execute("table rows").await.expect_err("the row is unconfirmed");
            assert_eq!(why.code(), Some(&SqlState::QUERY_CANCELED));

            let second = cluster.client(1).await.unwrap();
            let mut retry = std::pin::pin!(second.batch_execute(&insert));
            assert!(cluster.within(WAITS, &mut retry).await.is_none());
            cluster.follow(2, 1, 1).await;
            retry.await.unwrap();
            cluster.server(2).detach().await.unwrap();
        }
        assert_eq!(cluster.rows(1).await, [1, 2, 3], "confirmed rows are read without a standby");
    });
}

#[test]
fn a_retry_that_waits_for_the_lock_of_a_canceled_commit_does_not_rely_on_its_row() {
    run(2, true, async |cluster| {
        lose_standby(&cluster).await;
        let insert = async |conflict: &str| {
            let client = cluster.client(1).await.unwrap();
            client.batch_execute(&format!("insert into rows values (2) {conflict}")).await
        };
        let retries = async {
            select_from_waiting(&cluster, "pid").await;
            let cancel = async {
                let both = "select 1 / (count(*) / 2) from pg_locks where not granted";
                let client = cluster.client(1).await.unwrap();
                while client.batch_execute(both).await.is_err() {}
                select_from_waiting(&cluster, "pg_cancel_backend(pid)").await;
            };
            tokio::join!(
                insert(""),
                cluster.within(3 * WAITS, insert("on conflict do nothing")),
                cancel
            )
        };
        let (_, (plain, tolerant, ())) = tokio::join!(insert(""), retries);
        assert_eq!(plain.unwrap_err().code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));
        assert!(tolerant.is_none());
    });
}

#[test]
fn no_constraint_violation_reveals_a_canceled_commit() {
    run(2, true, async |cluster| {
        lose_standby(&cluster).await;
        let run_quietly = async |statements: &str| {
            let client = cluster.client(1).await.unwrap();
            client.batch_execute("set log_min_messages = panic").await.unwrap();
            client.batch_execute(statements).await
        };
        let table = "set synchronous_commit = local; \
                     create table booked (during int4range, exclude using gist (during with &&))";
        run_quietly(table).await.unwrap();
        let inserts = ["insert into rows values (2)", "insert into booked values ('[1,2]')"];
        let reworded = "do 'begin insert into rows values (2); \
                        exception when unique_violation then raise ''already exists''; end'";
        let retries = async {
            select_from_waiting(&cluster, "pid").await;
            let cancel = async {
                let all = "select 1 / (count(*) / 3) from pg_locks where not granted";
                while run_quietly(all).await.is_err() {}
                select_from_waiting(&cluster, "pg_cancel_backend(pid)").await;
            };
            tokio::join!(
                run_quietly(inserts[0]),
                run_quietly(inserts[1]),
                run_quietly(reworded),
                cancel
            )
        };
        let both = inserts.join(";");
        let (_, (duplicate, overlap, raised, ())) = tokio::join!(run_quietly(&both), retries);
        let codes = [duplicate, overlap, raised].map(|it| it.unwrap_err().code().cloned());
        assert_eq!(codes, [const { Some(SqlState::T_R_SERIALIZATION_FAILURE) }; 3]);
    });
}

#[test]
fn only_the_node_can_make_commits_asynchronous() {
    run(2, true, async |mut cluster| {
        lose_standby(&cluster).await;
        cluster.restart_node(1);
        cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
        let clear = async {
            select_from_waiting(&cluster, "pid").await;
            cluster.within(WAITS, cluster.clear_sync_standbys(1)).await;
        };
        let (waiting, ()) = tokio::join!(cluster.write(1, 2, WRITE_TIMEOUT), clear);
        assert_eq!(waiting, WriteResult::Unknown);
        assert_eq!(cluster.write(1, 3, WAITS).await, WriteResult::Unknown);
        cluster.server(1).set_sync_standbys(&sync(1, 0, &[])).await.unwrap();
        cluster.commit(1, 4).await;
    });
}

#[test]
fn alter_system_cannot_turn_synchronous_commit_off() {
    run(1, false, async |cluster| {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        cluster.alter_system(1, "synchronous_commit = local").await;
        cluster.sleep(WAITS).await;
        assert!(cluster.within(WAITS, cluster.sql(1, "create table hasty ()")).await.is_none());
    });
}
