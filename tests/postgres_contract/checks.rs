//! Tests how the node detects that a server cannot serve clients, or that replay is blocked on a
//! standby.

use std::fs;
use std::time::Duration;

use pg_replica_host::guard::server_processes;
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::{Check, CheckFailure, Process, ReplayHold, StopMode};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;
use tokio_postgres::{Client, CopyOutStream};

use super::cluster::{DETACHED, SHORT_TIME, TestCluster, as_primary};
use super::real::{RealCluster, run};

fn login_to(cluster: &impl TestCluster, node: u64) -> Check {
    Check::Login(NodeId(node), cluster.address(node))
}

/// n2 has WAL that `hold` keeps it from replaying, and is told to follow n1 again.
async fn streams_only_after_release(cluster: &impl TestCluster, hold: ReplayHold) {
    let (server, source) = (cluster.server(2), cluster.upstream(1, 1));
    cluster.wait_until(2, "holds its replay", |seen| seen.replay_hold == Some(hold)).await;
    server.detach().await.unwrap();
    cluster.retry(|| server.follow(&source)).await;
    cluster.sleep(SHORT_TIME).await;
    let seen = server.observe().await.unwrap();
    assert_eq!((seen.receiver, seen.replay_hold), (None, Some(hold)));
    server.release_replay().await.unwrap();
    cluster.wait_until(2, "streams", |seen| seen.receiver.is_some()).await;
}

pub(crate) async fn a_standby_with_paused_replay_streams_only_after_its_release(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_pair().await;
    cluster.pause_replay(2).await;
    cluster.commit(1, 2).await;
    streams_only_after_release(&cluster, ReplayHold::Paused).await;
    cluster.wait_for_rows(2, &[1, 2]).await;
}

pub(crate) async fn checks_tell_a_server_that_runs_from_one_that_does_not(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_pair().await;
    for check in [Check::Disk, Check::OwnLogin, login_to(&cluster, 1)] {
        assert_eq!(cluster.server(2).check(&check).await, Ok(()), "{check}");
    }
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    let failed = cluster.server(2).check(&login_to(&cluster, 1)).await;
    assert!(matches!(failed, Err(CheckFailure::Dead(_))), "{failed:?}");
}

#[test]
fn a_report_and_a_delay_give_way_to_the_wal_receiver() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        cluster.sql(1, "create table sales (id int)").await;
        cluster.commit(1, 2).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
        let report = cluster.client(2).await.unwrap();
        report.batch_execute("begin; select from sales").await.unwrap();
        cluster.sql(1, "drop table sales").await;
        streams_only_after_release(&cluster, ReplayHold::Query).await;

        cluster.alter_system(2, "recovery_min_apply_delay = '1h'").await;
        cluster.sleep(SHORT_TIME).await;
        cluster.commit(1, 3).await;
        streams_only_after_release(&cluster, ReplayHold::Delayed).await;
        cluster.wait_for_rows(2, &[1, 2, 3]).await;
    });
}

/// A client of n2 that does not read its result, as in `pg_dump | less`.
async fn stalled_reader(cluster: &RealCluster) -> (Client, CopyOutStream) {
    let client = cluster.client(2).await.unwrap();
    // A row has to be much larger than the socket's buffer. A signal makes the session retry its
    // write, and if the rest of the row fits into the buffer then, the session reacts after all.
    let rows = "copy (select repeat('x', 5000000) from generate_series(1, 200)) to stdout";
    let rows = client.copy_out(rows).await.unwrap();
    // The driver reads a few rows ahead before the session stalls.
    let observer = cluster.client(2).await.unwrap();
    let sent = "select sum(bytes_processed)::text from pg_stat_progress_copy";
    let mut before = None;
    loop {
        let now: Option<String> = observer.query_one(sent, &[]).await.unwrap().get(0);
        assert!(now.is_some(), "the COPY has ended");
        if now == before {
            return (client, rows);
        }
        before = now;
        cluster.sleep(SHORT_TIME).await;
    }
}

/// From PostgreSQL 15 on, the replay of `DROP DATABASE` waits for every session, without a limit.
#[test]
fn a_client_that_does_not_read_gives_way_to_the_wal_receiver_and_to_a_promotion() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        cluster.sql(1, "create database first").await;
        cluster.sql(1, "create database second").await;
        let _reader = stalled_reader(&cluster).await;
        cluster.sql(1, "drop database first").await;
        if cluster.instance(2).installation.major() >= 15 {
            streams_only_after_release(&cluster, ReplayHold::Query).await;
        }
        let _reader = stalled_reader(&cluster).await;
        cluster.sql(1, "drop database second").await;
        cluster.sleep(SHORT_TIME).await;
        cluster.promote(2, 2).await;
    });
}

/// `VACUUM` has cleaned a page that a cursor on the standby has pinned.
#[test]
fn a_cursor_gives_way_to_the_wal_receiver() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        cluster.sql(1, "create table sales as select 1 as id").await;
        cluster.sql(1, "begin; insert into sales values (2); rollback").await;
        cluster.commit(1, 2).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
        let report = cluster.client(2).await.unwrap();
        report.batch_execute("begin; declare it cursor for table sales; fetch it").await.unwrap();
        cluster.sql(1, "vacuum sales").await;
        cluster.commit(1, 3).await;
        streams_only_after_release(&cluster, ReplayHold::Query).await;
    });
}

#[test]
fn a_standby_whose_parameters_are_too_low_is_restarted_with_those_of_the_primary() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        cluster.sql(1, "alter system set max_connections = 123").await;
        let (primary, standby) = (cluster.server(1), cluster.server(2));
        primary.stop(StopMode::Fast).await.unwrap();
        cluster.start_primary(1, &as_primary(1)).await;
        cluster.wait_until(2, "pauses", |seen| seen.replay_hold.is_some()).await;
        // The other steps of the maintenance may find the server gone.
        let _ = standby.maintain(&[NodeId(1)].into(), &[].into()).await;
        cluster.wait_until(2, "ends", |seen| matches!(seen.process, Process::Down { .. })).await;
        standby.start(&DETACHED).await.unwrap();
        cluster.follow(2, 1, 1).await;
        cluster.commit(1, 2).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
    });
}

/// The old session of the observation answers in both cases.
#[test]
fn a_stopped_postmaster_and_missing_database_files_show_in_a_new_login() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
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
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.server(1).maintain(&[NodeId(2)].into(), &[].into()).await.unwrap();
        cluster.sql(1, "select pg_create_physical_replication_slot('backup')").await;
        let seen = cluster.server(1).observe().await.unwrap();
        assert_eq!(Vec::from_iter(seen.user_slots), ["backup"]);
    });
}

/// PostgreSQL refuses every login to such a database.
#[test]
fn a_host_that_lacks_the_locale_of_a_database_fails_its_check() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.sql(1, "create database shop").await;
        assert_eq!(cluster.server(1).check(&Check::OwnLogin).await, Ok(()));
        cluster.sql(1, "update pg_database set datctype = 'xx_XX' where datname = 'shop'").await;
        let failed = cluster.server(1).check(&Check::OwnLogin).await;
        assert!(matches!(&failed, Err(CheckFailure::Unfit(why)) if why.reveal().contains("xx_XX")));
    });
}
