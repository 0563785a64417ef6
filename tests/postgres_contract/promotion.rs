//! Tests promotions, including interrupted ones.

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, Timeline};
use pg_replica_protocol::postgres::{PostgresError, Process, ServerRole, StopMode, SyncStandbys};
use sim_core::postgres::InterruptedPromotion;

use super::cluster::{DETACHED, SHORT_TIME, TestCluster, WRITE_TIMEOUT, WriteResult, sync};

pub(crate) async fn a_promotion_creates_a_timeline_with_its_epoch(cluster: impl TestCluster) {
    cluster.bootstrap_pair().await;
    let server = cluster.server(2);
    server.detach().await.unwrap();
    let before = server.observe().await.unwrap();
    server
        .set_sync_standbys(&SyncStandbys { epoch: Epoch(4), ..SyncStandbys::default() })
        .await
        .unwrap();
    let origin = server.promote(Epoch(4)).await.unwrap();
    assert_eq!((origin.timeline, origin.epoch), (Timeline(4), Epoch(4)));
    assert!(Some(origin.start_lsn) >= before.flush_lsn);
    let seen = server.observe().await.unwrap();
    assert_eq!((seen.role, seen.process), (ServerRole::Primary, Process::Up));
    assert_eq!(seen.history.last(), Some(&origin));
    assert_eq!(seen.history.first(), before.history.first());
    assert_eq!(server.promote(Epoch(4)).await.unwrap(), origin, "a second call changes nothing");
    assert!(server.promote(Epoch(5)).await.is_err(), "it is the primary of epoch 4");
    server.accept_clients().await.unwrap();
    cluster.commit(2, 2).await;
    assert_eq!(cluster.rows(2).await, [1, 2]);
    server.stop(StopMode::Immediate).await.unwrap();
    let down = server.observe().await.unwrap();
    assert_eq!(down.history.last(), Some(&origin), "the epoch survives a crash");
}

pub(crate) async fn a_standby_with_an_upstream_is_not_promoted(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2]).await;
    assert!(cluster.server(2).promote(Epoch(2)).await.is_err());
    assert_eq!(cluster.server(2).observe().await.unwrap().role, ServerRole::Standby);
}

pub(crate) async fn a_standby_that_is_connected_follows_the_promotion(cluster: impl TestCluster) {
    cluster.bootstrap_three().await;
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    for node in [2, 3] {
        cluster.server(node).detach().await.unwrap();
    }
    cluster.follow(3, 2, 2).await;
    cluster.server(2).set_sync_standbys(&sync(2, 1, &[3])).await.unwrap();
    let origin = cluster.server(2).promote(Epoch(2)).await.unwrap();
    cluster.server(2).accept_clients().await.unwrap();
    cluster.commit(2, 2).await;
    cluster.wait_for_rows(3, &[1, 2]).await;
    let seen = cluster.server(3).observe().await.unwrap();
    assert_eq!(seen.history.last(), Some(&origin), "it knows the epoch of the new timeline");
}

/// I3: PostgreSQL would stream nevertheless, and confirm WAL of the new timeline that it does not
/// have.
pub(crate) async fn a_standby_with_more_wal_does_not_connect_before_the_promotion(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_three().await;
    cluster.server(2).detach().await.unwrap();
    cluster.commit(1, 2).await;
    cluster.wait_for_rows(3, &[1, 2]).await;
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    cluster.server(3).detach().await.unwrap();
    // Either this fails, or no stream begins.
    drop(cluster.server(3).follow(&cluster.upstream(2, 2)).await);
    cluster.sleep(SHORT_TIME).await;
    assert_eq!(cluster.server(3).observe().await.unwrap().receiver, None);
    cluster.server(2).set_sync_standbys(&sync(2, 1, &[3])).await.unwrap();
    cluster.server(2).promote(Epoch(2)).await.unwrap();
    cluster.server(2).accept_clients().await.unwrap();
    assert_eq!(cluster.write(2, 3, SHORT_TIME).await, WriteResult::Unknown);
}

/// Wherever a crash interrupts a promotion, the server must not be started as a primary, because it
/// would continue the old timeline. It is a standby with all its WAL, and can be promoted again: in
/// the same epoch only if the epoch's timeline does not exist yet.
pub(crate) async fn an_interrupted_promotion_leaves_a_standby(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.commit(1, 1).await;
    let server = cluster.server(2);
    for (epoch, step) in (2..).step_by(2).map(Epoch).zip(InterruptedPromotion::ALL) {
        cluster.add_standby(2, 1, 1).await;
        cluster.wait_for_rows(2, &[1]).await;
        server.detach().await.unwrap();
        let before = server.observe().await.unwrap();
        cluster.interrupt_promotion(2, epoch, step).await;
        let down = server.observe().await.unwrap();
        assert_eq!(
            (down.role, down.system_id),
            (ServerRole::Standby, before.system_id),
            "{step:?}"
        );
        assert_eq!(down.process, Process::Down { clean: false }, "{step:?}");
        server.start(&DETACHED).await.unwrap();
        let seen = cluster.wait_for_flush_lsn(2).await;
        assert_eq!(seen.role, ServerRole::Standby, "{step:?}");
        assert!(seen.flush_lsn >= before.flush_lsn, "{step:?}: {seen:?}");
        let newest_epoch = seen.history.last().map(|origin| origin.epoch);
        let expected = if step == InterruptedPromotion::Record { epoch } else { Epoch(1) };
        assert_eq!(newest_epoch, Some(expected), "{step:?}");
        let has_timeline =
            matches!(step, InterruptedPromotion::History | InterruptedPromotion::Record);
        let epoch = if has_timeline {
            let refused = server.promote(epoch).await;
            assert!(matches!(refused, Err(PostgresError::Permanent(_))), "{step:?}: {refused:?}");
            epoch.next()
        } else {
            epoch
        };
        let origin = server.promote(epoch).await.unwrap();
        assert_eq!(u64::from(origin.timeline.0), epoch.0, "{step:?}");
        let seen = server.observe().await.unwrap();
        assert_eq!(
            (seen.role, seen.history.last()),
            (ServerRole::Primary, Some(&origin)),
            "{step:?}"
        );
        assert_eq!(origin.epoch, epoch, "{step:?}");
        server.accept_clients().await.unwrap();
        assert_eq!(cluster.write(2, 2, WRITE_TIMEOUT).await, WriteResult::Acknowledged, "{step:?}");
        assert_eq!(cluster.rows(2).await, [1, 2], "{step:?}");
        let end = server.observe().await.unwrap();
        assert_eq!(end.history.last(), Some(&origin), "{step:?}");
        server.stop(StopMode::Immediate).await.unwrap();
        let down = server.observe().await.unwrap();
        assert_eq!((down.role, down.history), (ServerRole::Primary, end.history), "{step:?}");
    }
}

/// A promotion that was requested takes place even if the node has ended. It is not pending any
/// more after a restart of the server.
pub(crate) async fn a_restarted_node_sees_a_pending_promotion(mut cluster: impl TestCluster) {
    cluster.bootstrap_pair().await;
    let server = cluster.server(2);
    server.detach().await.unwrap();
    assert_eq!(server.observe().await.unwrap().promoting, None);
    cluster.freeze_startup_process(2, true).await;
    let outcome = cluster.within(SHORT_TIME, server.promote(Epoch(2))).await;
    assert_eq!(outcome, None, "its startup process is frozen");
    cluster.restart_node(2);
    let server = cluster.server(2);
    let seen = server.observe().await.unwrap();
    let shown = (seen.process, seen.role, seen.promoting);
    assert_eq!(shown, (Process::Up, ServerRole::Standby, Some(Epoch(2))));
    assert!(seen.may_write() && seen.position().is_none(), "{seen:?}");
    assert!(server.follow(&cluster.upstream(1, 1)).await.is_err(), "it will become a primary");
    assert!(server.promote(Epoch(3)).await.is_err(), "it will be the primary of epoch 2");
    server.stop(StopMode::Immediate).await.unwrap();
    cluster.freeze_startup_process(2, false).await;
    server.start(&DETACHED).await.unwrap();
    let seen = cluster.wait_for_flush_lsn(2).await;
    assert_eq!((seen.role, seen.promoting), (ServerRole::Standby, None));
}
