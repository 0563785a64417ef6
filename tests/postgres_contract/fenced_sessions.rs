//! What the sessions of a real primary see while it has no lease.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::Epoch;
use tokio_postgres::NoTls;
use tokio_postgres::error::SqlState;

use super::cluster::{SHORT_TIME, TestCluster, sync};
use super::real::run;

/// Each session is in a different state when the lease ends.
#[test]
fn sessions_wait_without_a_lease_and_continue_after_its_renewal() {
    run(1, true, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let lease = Duration::from_secs(4);
        cluster.extend_lease(1, Epoch(1), lease).await;
        cluster.commit(1, 1).await;
        let before_and_after = [
            ("", "select count(*) from rows"),
            ("", "select pg_try_advisory_lock(1)"),
            ("", "insert into rows values (2)"),
            ("", "create table made ()"),
            ("begin; insert into rows values (3)", "commit"),
            ("begin; declare held cursor for select * from rows", "fetch 1 from held"),
        ];
        let mut sessions = Vec::new();
        for (before, after) in before_and_after {
            let client = cluster.client(1).await.unwrap();
            client.batch_execute(before).await.unwrap();
            sessions.push((client, lease, after));
        }
        let long_query = format!("select pg_sleep({})", lease.as_secs());
        sessions.push((cluster.client(1).await.unwrap(), Duration::ZERO, &long_query));

        let is_renewed = Cell::new(false);
        let statements = sessions.iter().map(async |(client, delay, statement)| {
            cluster.sleep(*delay).await;
            client.batch_execute(statement).await.expect(statement);
            assert!(is_renewed.get(), "`{statement}` was answered without a lease");
        });
        let failing_client = cluster.client(1).await.unwrap();
        let failing_statement = async {
            cluster.sleep(lease).await;
            failing_client.batch_execute("select unknown from rows").await.unwrap_err();
            assert!(is_renewed.get(), "an error can be out of date too");
        };
        let late_renewal = async {
            cluster.sleep(lease + SHORT_TIME).await;
            is_renewed.set(true);
            cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
        };
        tokio::join!(futures_util::future::join_all(statements), failing_statement, late_renewal);

        assert_eq!(cluster.rows(1).await, [1, 2, 3]);
    });
}

#[test]
fn a_wait_for_the_lease_can_be_canceled() {
    run(1, true, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let lease = Duration::from_secs(3);
        cluster.extend_lease(1, Epoch(1), lease).await;
        cluster.commit(1, 1).await;
        let client = cluster.client(1).await.unwrap();
        client.batch_execute("set statement_timeout = '500ms'").await.unwrap();
        cluster.sleep(lease).await;

        let error = client.batch_execute("insert into rows values (2)").await.unwrap_err();

        assert_eq!(error.code(), Some(&SqlState::QUERY_CANCELED));
        cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
        client.batch_execute("insert into rows values (3)").await.unwrap();
        assert_eq!(cluster.rows(1).await, [1, 3]);
    });
}

/// The success of the first commit waits in the buffer until the second one is complete.
#[test]
fn two_commits_in_one_query_are_not_acknowledged_after_the_lease() {
    run(1, true, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.extend_lease(1, Epoch(1), Duration::from_secs(3)).await;
        let server = cluster.server(1);
        cluster.commit(1, 1).await;
        server.set_sync_standbys(&sync(1, 1, &[2])).await.unwrap();
        let client = cluster.client(1).await.unwrap();
        let query = "begin; set local synchronous_commit = local; insert into rows values (2); \
                     commit; insert into rows values (3)";
        let token = client.cancel_token();
        let end_of_lease = async {
            cluster.sleep(Duration::from_secs(3)).await;
            // This ends the wait for the standby, and then the wait for a lease.
            for _ in 0..2 {
                token.cancel_query(NoTls).await.unwrap();
                cluster.sleep(SHORT_TIME).await;
            }
        };
        let (first_answer, ()) = tokio::join!(client.simple_query_raw(query), end_of_lease);
        // The answers of both transactions are in one buffer, so none of it may be sent.
        if let Ok(answers) = first_answer {
            let first = pin!(answers).next().await;
            assert!(matches!(first, Some(Err(_))), "{first:?}");
        }
    });
}
