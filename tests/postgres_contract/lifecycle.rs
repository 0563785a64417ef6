//! Creating, starting and stopping a server, and its parameters.

use std::collections::BTreeMap;
use std::pin::pin;

use futures_util::future::{Either, select};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Timeline};
use pg_replica_protocol::postgres::{
    OBSERVE_TIMEOUT, Observation, Process, ServerRole, StartMode, StopMode, SyncStandbys,
    TimelineOrigin,
};

use super::cluster::{SHORT_TIME, TestCluster, WRITE_TIMEOUT, WriteResult, as_primary, sync};

pub(crate) async fn an_empty_host_has_no_database(cluster: impl TestCluster) {
    let seen = cluster.server(1).observe().await.unwrap();
    assert_eq!(seen.system_id, None);
    assert!(matches!(seen.process, Process::Down { .. }));
    assert_eq!((seen.flush_lsn, seen.receiver), (None, None));
    assert!(seen.history.is_empty() && !seen.accepts_clients && !seen.may_write());
}

pub(crate) async fn a_new_primary_rejects_clients_until_it_is_told_to_accept_them(
    cluster: impl TestCluster,
) {
    let server = cluster.server(1);
    let epoch = Epoch(3);
    let system_id = server.initdb(ClusterId(1), epoch).await.unwrap();
    let seen = server.observe().await.unwrap();
    assert_eq!(seen.system_id, Some(system_id));
    assert_eq!(seen.created_by, Some(ClusterId(1)));
    assert!(!seen.ever_started);
    server.start(&StartMode::Primary { epoch, sync: SyncStandbys::default() }).await.unwrap();
    let seen = server.observe().await.unwrap();
    let origin = TimelineOrigin { timeline: Timeline(1), epoch, start_lsn: Lsn(0) };
    assert_eq!(seen.history, [origin]);
    assert_eq!(
        (seen.process, seen.role, seen.accepts_clients),
        (Process::Up, ServerRole::Primary, false)
    );
    assert!(seen.flush_lsn.is_some() && seen.ever_started);
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Refused);
    server.accept_clients().await.unwrap();
    assert!(server.observe().await.unwrap().accepts_clients);
    cluster.commit(1, 1).await;
    assert_eq!(cluster.rows(1).await, [1]);
}

pub(crate) async fn initdb_refuses_a_directory_that_is_not_empty(cluster: impl TestCluster) {
    let server = cluster.server(1);
    let system_id = server.initdb(ClusterId(1), Epoch(1)).await.unwrap();
    assert!(!server.initdb(ClusterId(1), Epoch(2)).await.unwrap_err().is_transient());
    assert_eq!(server.observe().await.unwrap().system_id, Some(system_id));
}

pub(crate) async fn stopping_a_stopped_server_does_nothing(cluster: impl TestCluster) {
    let server = cluster.server(1);
    server.stop(StopMode::Fast).await.unwrap();
    server.stop(StopMode::Immediate).await.unwrap();
    cluster.bootstrap_with_standbys(&[]).await;
    server.stop(StopMode::Fast).await.unwrap();
    server.stop(StopMode::Fast).await.unwrap();
    server.stop(StopMode::Immediate).await.unwrap();
    assert_eq!(server.observe().await.unwrap().process, Process::Down { clean: true });
}

pub(crate) async fn a_crashed_primary_restarts_on_its_timeline_and_rejects_clients(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.commit(1, 1).await;
    let server = cluster.server(1);
    let before = server.observe().await.unwrap();
    server.stop(StopMode::Immediate).await.unwrap();
    let down = server.observe().await.unwrap();
    assert_eq!((down.process, down.flush_lsn), (Process::Down { clean: false }, None));
    assert_eq!((down.system_id, down.role), (before.system_id, ServerRole::Primary));
    let epoch = Epoch(1);
    server.start(&StartMode::Primary { epoch, sync: SyncStandbys::default() }).await.unwrap();
    let seen = server.observe().await.unwrap();
    assert_eq!(seen.history, before.history);
    assert!(!seen.accepts_clients && seen.flush_lsn >= before.flush_lsn);
    assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Refused);
    server.accept_clients().await.unwrap();
    assert_eq!(cluster.rows(1).await, [1]);
}

/// If it recovered by itself, clients could read rows that no standby has.
pub(crate) async fn a_primary_does_not_restart_by_itself_after_a_session_was_killed(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.commit(1, 1).await;
    cluster.kill_session(1).await;
    let down = |seen: &Observation| matches!(seen.process, Process::Down { clean: false });
    cluster.wait_until(1, "is down", down).await;
    cluster.sleep(SHORT_TIME).await;
    assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Refused);
    cluster.start_primary(1, &as_primary(1)).await;
    assert_eq!(cluster.rows(1).await, [1]);
}

pub(crate) async fn the_end_of_a_server_is_noticed_at_once(mut cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[]).await;
    cluster.restart_node(1);
    let server = cluster.server(1);
    server.observe().await.unwrap();
    cluster.kill_session(1).await;
    cluster.within(SHORT_TIME, server.ended()).await.expect("the node notices the end");
    assert_eq!(server.observe().await.unwrap().process, Process::Down { clean: false });
}

/// It knows the settings that the previous node process wrote, and which of them have settled.
pub(crate) async fn a_restarted_node_does_not_change_the_server(mut cluster: impl TestCluster) {
    let wanted = sync(1, 1, &[2]);
    let epoch = Epoch(1);
    cluster.server(1).initdb(ClusterId(1), epoch).await.unwrap();
    let mode = StartMode::Primary { epoch, sync: wanted.clone() };
    cluster.server(1).start(&mode).await.unwrap();
    cluster.restart_node(1);
    assert_eq!(cluster.server(1).observe().await.unwrap().sync, wanted);
    cluster.server(1).accept_clients().await.unwrap();
    assert_eq!(cluster.server(1).observe().await.unwrap().sync, wanted);
    assert_eq!(cluster.write(1, 1, SHORT_TIME).await, WriteResult::Unknown);
    cluster.add_standby(2, 1, 1).await;
    cluster.restart_node(2);
    cluster.change_parameters(2, &[("work_mem", "8MB")]).await;
    cluster.commit(1, 2).await;
    cluster.wait_until(1, "still has its standby", |seen| !seen.attached_standbys.is_empty()).await;
}

/// The observation must not go on until its timeout, because the next observation waits for it.
pub(crate) async fn observing_a_frozen_server_ends_when_the_server_is_killed(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[]).await;
    let server = cluster.server(1);
    cluster.freeze_server(1).await;
    assert_eq!(server.observe().await.unwrap().process, Process::Hung);
    let ending = async {
        cluster.sleep(OBSERVE_TIMEOUT / 8).await;
        server.stop(StopMode::Immediate).await.unwrap();
        cluster.sleep(OBSERVE_TIMEOUT / 4).await;
    };
    match select(pin!(server.observe()), pin!(ending)).await {
        // The broken connection may also be reported as an error.
        Either::Left((Ok(seen), _)) => assert_ne!(seen.process, Process::Hung),
        Either::Left((Err(why), _)) => assert!(why.is_transient(), "{why}"),
        Either::Right(_) => panic!("the observation outlives the server"),
    }
    server.stop(StopMode::Immediate).await.unwrap();
    assert_eq!(server.observe().await.unwrap().process, Process::Down { clean: false });
}

pub(crate) async fn parameters_take_effect_or_wait_for_a_restart_and_invalid_ones_are_refused(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[]).await;
    let server = cluster.server(1);
    let before = server.observe().await.unwrap().parameters;
    let parameters = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        let pairs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        before.clone().into_iter().chain(pairs).collect()
    };
    let valid = parameters(&[("max_connections", "50"), ("work_mem", "8MB")]);
    server.set_parameters(&valid).await.unwrap();
    server.set_parameters(&valid).await.unwrap();
    let seen = server.observe().await.unwrap();
    assert_eq!(seen.parameters, valid);
    assert_eq!(seen.details.pending_restart, ["max_connections"]);
    assert!(seen.accepts_clients, "nothing else has changed");
    let invalid = parameters(&[("max_connections", "50"), ("work_mem", "banana")]);
    assert!(!server.set_parameters(&invalid).await.unwrap_err().is_transient());
    assert_eq!(server.observe().await.unwrap().parameters, valid);
    cluster.commit(1, 1).await;
    server.stop(StopMode::Fast).await.unwrap();
    let fewer = parameters(&[("work_mem", "8MB")]);
    server.set_parameters(&fewer).await.unwrap();
    server.start(&as_primary(1)).await.unwrap();
    let seen = server.observe().await.unwrap();
    assert_eq!(seen.parameters, fewer);
    assert!(seen.details.pending_restart.is_empty());
}

/// PostgreSQL does not start a standby if some parameters are lower than on the primary whose WAL
/// it replays. A lowered parameter must not keep the standbys down until the primary is restarted.
pub(crate) async fn a_standby_starts_although_a_parameter_was_lowered_below_the_primarys_value(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_with_standbys(&[2]).await;
    for node in [1, 2] {
        cluster.change_parameters(node, &[("max_connections", "40")]).await;
    }
    let (primary, standby) = (cluster.server(1), cluster.server(2));
    standby.stop(StopMode::Fast).await.unwrap();
    cluster.start_with_upstream(2, &cluster.upstream(1, 1)).await;
    cluster.commit(1, 1).await;
    cluster.wait_for_rows(2, &[1]).await;
    // Once the primary was restarted with the lower value, its standby starts with it, too.
    primary.stop(StopMode::Fast).await.unwrap();
    cluster.start_primary(1, &as_primary(1)).await;
    cluster.commit(1, 2).await;
    cluster.wait_for_rows(2, &[1, 2]).await;
    standby.stop(StopMode::Fast).await.unwrap();
    cluster.start_with_upstream(2, &cluster.upstream(1, 1)).await;
    cluster.commit(1, 3).await;
    cluster.wait_for_rows(2, &[1, 2, 3]).await;
}
