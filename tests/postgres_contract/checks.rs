//! The checks of what clients need, and what holds up the replay of a standby.

use std::fs;
use std::time::Duration;

use pg_replica_host::guard::server_processes;
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, NodeId};
use pg_replica_protocol::postgres::{
    Check, CheckFailure, Process, ReplayHold, StartMode, StopMode, SyncStandbys,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use super::cluster::{
    SHORT_TIME, TestCluster, WRITE_TIMEOUT, WriteResult, bootstrap, bootstrap_pair, follow, retry,
    upstream, wait_for_rows, wait_until,
};
use super::real::{RealCluster, run};

fn login_to(cluster: &impl TestCluster, node: u64) -> Check {
    Check::Login(NodeId(node), cluster.address(node))
}

/// n2 has WAL that `hold` keeps it from replaying, and is told to follow n1 again.
async fn streams_only_after_release(cluster: &impl TestCluster, hold: ReplayHold) {
    let (server, source) = (cluster.server(2), upstream(cluster, 1, 1));
    wait_until(cluster, 2, "holds its replay", |seen| seen.replay_hold == Some(hold)).await;
    server.detach().await.unwrap();
    retry(cluster, || server.follow(&source)).await;
    cluster.sleep(SHORT_TIME).await;
    let seen = server.observe().await.unwrap();
    assert_eq!((seen.receiver, seen.replay_hold), (None, Some(hold)));
    server.release_replay().await.unwrap();
    wait_until(cluster, 2, "streams", |seen| seen.receiver.is_some()).await;
}

pub(crate) async fn a_standby_with_paused_replay_streams_only_after_its_release(
    cluster: impl TestCluster,
) {
    bootstrap_pair(&cluster).await;
    cluster.pause_replay(2).await;
    assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    streams_only_after_release(&cluster, ReplayHold::Paused).await;
    wait_for_rows(&cluster, 2, &[1, 2]).await;
}

pub(crate) async fn checks_tell_a_server_that_runs_from_one_that_does_not(
    cluster: impl TestCluster,
) {
    bootstrap_pair(&cluster).await;
    for check in [Check::Disk, Check::OwnLogin, login_to(&cluster, 1)] {
        assert_eq!(cluster.server(2).check(&check).await, Ok(()), "{check}");
    }
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    let failed = cluster.server(2).check(&login_to(&cluster, 1)).await;
    assert!(matches!(failed, Err(CheckFailure::Dead(_))), "{failed:?}");
}

async fn execute(cluster: &RealCluster, node: u64, statements: &[&str]) {
    let client = cluster.client(node).await.unwrap();
    for statement in statements {
        client.batch_execute(statement).await.unwrap();
    }
}

#[test]
fn a_report_and_a_delay_give_way_to_the_wal_receiver() {
    run(2, false, async |cluster| {
        bootstrap_pair(&cluster).await;
        execute(&cluster, 1, &["create table sales (id int)"]).await;
        assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
        wait_for_rows(&cluster, 2, &[1, 2]).await;
        let report = cluster.client(2).await.unwrap();
        report.batch_execute("begin; select from sales").await.unwrap();
        execute(&cluster, 1, &["drop table sales"]).await;
        streams_only_after_release(&cluster, ReplayHold::Query).await;

        let delay = "alter system set recovery_min_apply_delay = '1h'";
        execute(&cluster, 2, &[delay, "select pg_reload_conf()"]).await;
        cluster.sleep(SHORT_TIME).await;
        assert_eq!(cluster.write(1, 3, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
        streams_only_after_release(&cluster, ReplayHold::Delayed).await;
        wait_for_rows(&cluster, 2, &[1, 2, 3]).await;
    });
}

#[test]
fn a_standby_whose_parameters_are_too_low_is_restarted_with_those_of_the_primary() {
    run(2, false, async |cluster| {
        bootstrap_pair(&cluster).await;
        execute(&cluster, 1, &["alter system set max_connections = 123"]).await;
        let (primary, standby) = (cluster.server(1), cluster.server(2));
        primary.stop(StopMode::Fast).await.unwrap();
        let mode = StartMode::Primary { epoch: Epoch(1), sync: SyncStandbys::default() };
        primary.start(&mode).await.unwrap();
        primary.accept_clients().await.unwrap();
        wait_until(&cluster, 2, "pauses", |seen| seen.replay_hold.is_some()).await;
        // The other steps of the maintenance may find the server gone.
        let _ = standby.maintain(&[NodeId(1)].into(), &[].into()).await;
        wait_until(&cluster, 2, "ends", |seen| matches!(seen.process, Process::Down { .. })).await;
        standby.start(&StartMode::Standby { upstream: None }).await.unwrap();
        follow(&cluster, 2, 1, 1).await;
        assert_eq!(cluster.write(1, 2, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
        wait_for_rows(&cluster, 2, &[1, 2]).await;
    });
}

/// The old session of the observation answers in both cases.
#[test]
fn a_stopped_postmaster_and_missing_database_files_show_in_a_new_login() {
    run(1, false, async |cluster| {
        bootstrap(&cluster, 1, SyncStandbys::default()).await;
        let (server, data) = (cluster.server(1), &cluster.instance(1).data);
        assert_eq!(server.observe().await.unwrap().process, Process::Up);
        let pid = fs::read_to_string(data.join("postmaster.pid")).unwrap();
        let postmaster = Pid::from_raw(pid.lines().next().unwrap().parse().unwrap()).unwrap();
        assert!(server_processes(data).unwrap().contains(&postmaster));
        kill_process(postmaster, Signal::STOP).unwrap();
        let answer = timeout(Duration::from_millis(1_500), server.check(&Check::OwnLogin)).await;
        kill_process(postmaster, Signal::CONT).unwrap();
        assert!(answer.is_err(), "{answer:?}");
        assert_eq!(server.check(&Check::OwnLogin).await, Ok(()));

        for database in fs::read_dir(data.join("base")).unwrap() {
            let _ = fs::remove_file(database.unwrap().path().join("PG_VERSION"));
        }
        let failed = server.check(&Check::OwnLogin).await;
        assert!(matches!(failed, Err(CheckFailure::Dead(_))), "{failed:?}");
    });
}

#[test]
fn an_observation_names_the_slots_of_users() {
    run(1, false, async |cluster| {
        bootstrap(&cluster, 1, SyncStandbys::default()).await;
        cluster.server(1).maintain(&[NodeId(2)].into(), &[].into()).await.unwrap();
        execute(&cluster, 1, &["select pg_create_physical_replication_slot('backup')"]).await;
        let seen = cluster.server(1).observe().await.unwrap();
        assert_eq!(Vec::from_iter(seen.user_slots), ["backup"]);
    });
}
