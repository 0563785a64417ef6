//! Tests aspects that the simulator does not model: versions, configuration files and processes.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;
use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, Lsn, NodeId};
use pg_replica_protocol::postgres::{
    Check, ClientLimit, PostgresError, Process, ServerRole, StartMode, StopMode,
};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use super::cluster::{DETACHED, SHORT_TIME, TestCluster, WriteResult, as_primary, sync};
use super::real::{RealCluster, run};

/// The error must not be permanent: the node would replace the directory by a base backup, which
/// has the same version, again and again.
#[test]
fn a_directory_of_another_postgresql_version_is_neither_started_nor_replaced() {
    run(2, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2]).await;
        let server = cluster.server(2);
        server.stop(StopMode::Fast).await.unwrap();
        let version = cluster.instance(2).data.join("PG_VERSION");
        let major = fs::read_to_string(&version).unwrap();
        fs::write(&version, "9\n").unwrap();
        let source = cluster.upstream(1, 1);
        let mode = StartMode::Standby { upstream: Some(source.clone()) };
        for failed in [server.start(&mode).await, server.rewind(&source).await.map(|_| ())] {
            let why = failed.unwrap_err();
            assert!(why.is_transient(), "{why}");
            assert!(why.to_string().contains("was created by PostgreSQL 9"), "{why}");
        }
        fs::write(&version, major).unwrap();
        cluster.start_with_upstream(2, &source).await;
    });
}

#[test]
fn a_preloaded_library_that_is_not_installed_is_refused() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let check = async |name: &str, value: &str| {
            cluster.server(1).check_parameters(&[(name.into(), Some(value.into()))].into()).await
        };
        for name in ["shared_preload_libraries", "session_preload_libraries"] {
            for installed in ["", "plpgsql", "plpgsql.so, \"$libdir/plpgsql\""] {
                assert_eq!(check(name, installed).await, Ok(()), "{installed}");
            }
            for missing in ["plpgsql, nosuch", "$libdir/nosuch", "/nowhere/nosuch.so"] {
                let why = check(name, missing).await.unwrap_err();
                assert!(
                    why.reveal().contains("nosuch") && why.reveal().contains("not installed"),
                    "{why}"
                );
            }
        }
    });
}

/// The lines of `postgres.hba` are read from the node's configuration at every start.
#[test]
fn changed_hba_lines_apply_from_the_next_start() {
    run(1, false, async |mut cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        assert!(cluster.client(1).await.is_some());
        cluster.server(1).stop(StopMode::Fast).await.unwrap();
        cluster.restart_node_with_hba(1, "local all postgres reject");
        cluster.start_primary(1, &as_primary(1)).await;
        assert!(cluster.client(1).await.is_none());
        cluster.restart_node_with_hba(1, "local all postgres believe");
        let why = cluster.server(1).broken_file().await.unwrap();
        assert!(
            why.reveal().starts_with("postgres.hba line 1: invalid authentication method"),
            "{why}"
        );
    });
}

#[test]
fn a_node_completes_the_change_during_which_the_last_one_died() {
    run(1, false, async |mut cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let hba = cluster.instance(1).home.join("hba.conf");
        let open = fs::read(&hba).unwrap();
        cluster.server(1).stop(StopMode::Fast).await.unwrap();
        cluster.server(1).start(&as_primary(1)).await.unwrap();
        fs::write(&hba, open).unwrap();
        assert!(cluster.client(1).await.is_none());
        cluster.restart_node(1);
        cluster.wait_until(1, "accepted clients", |seen| seen.accepts_clients).await;
        cluster.sleep(SHORT_TIME).await;
        assert!(cluster.client(1).await.is_some());
    });
}

/// After this error, drivers try the next host.
#[test]
fn a_primary_that_is_not_open_says_that_it_is_starting() {
    run(1, true, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.server(1).stop(StopMode::Fast).await.unwrap();
        cluster.server(1).start(&as_primary(1)).await.unwrap();
        cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
        let (instance, mut config) = (cluster.instance(1), tokio_postgres::Config::new());
        config.host_path(instance.socket_directory()).port(instance.port).user("postgres");
        let refusal = config.connect(NoTls).await.err().expect("a refusal");
        assert_eq!(refusal.code(), Some(&SqlState::CANNOT_CONNECT_NOW), "{refusal:?}");
        cluster.server(1).accept_clients().await.unwrap();
        assert!(cluster.client(1).await.is_some());
    });
}

/// A standby is restarted only if the history that it received is not that of its new upstream.
#[test]
fn a_standby_with_the_history_of_its_new_upstream_is_not_restarted() {
    run(3, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2, 3]).await;
        cluster.server(3).detach().await.unwrap();
        cluster.commit(1, 1).await;
        cluster.wait_for_rows(2, &[1]).await;
        cluster.promote(2, 2).await;
        cluster.receive_history(3, 2).await;
        let postmaster =
            || fs::read_to_string(cluster.instance(3).data.join("postmaster.pid")).unwrap();
        let before = postmaster();
        cluster.follow(3, 2, 2).await;
        cluster.wait_for_rows(3, &[1]).await;
        assert_eq!(postmaster(), before);
    });
}

/// The child processes of a killed node keep running in the directory that the next attempt uses.
#[test]
fn initdb_first_kills_programs_that_another_node_process_left_running() {
    run(1, false, async |cluster| {
        let home = cluster.instance(1).home.clone();
        let tool = home.join("initdb");
        fs::copy("/bin/sleep", &tool).unwrap();
        let mut leftover =
            std::process::Command::new(&tool).arg("60").current_dir(&home).spawn().unwrap();
        // A new process gets its name a moment after `spawn` returns.
        let name = format!("/proc/{}/comm", leftover.id());
        while fs::read_to_string(&name).unwrap().trim() != "initdb" {
            cluster.sleep(Duration::from_millis(1)).await;
        }
        cluster.bootstrap_with_standbys(&[]).await;
        assert!(leftover.try_wait().unwrap().is_some(), "the program is still running");
    });
}

/// n2 is stopped while a transaction on n1 has more open subtransactions than a checkpoint
/// contains. So n2 cannot know which transactions were running, and accepts no sessions until n1
/// tells it. The returned client holds the transaction open.
async fn stop_standby_during_many_subtransactions(cluster: &RealCluster) -> Client {
    cluster.bootstrap_pair().await;
    let busy = cluster.client(1).await.unwrap();
    let steps: String =
        (100..200).map(|row| format!("savepoint step; insert into rows values ({row});")).collect();
    busy.batch_execute(&format!("begin; {steps}")).await.unwrap();
    cluster.recycle_wal(1).await;
    cluster.commit(1, 2).await;
    cluster.wait_for_rows(2, &[1, 2]).await;
    cluster.server(2).stop(StopMode::Fast).await.unwrap();
    busy
}

#[test]
fn a_standby_that_is_stuck_in_startup_knows_its_flush_lsn_and_can_be_promoted() {
    run(2, false, async |cluster| {
        let _busy = stop_standby_during_many_subtransactions(&cluster).await;
        let end = cluster.server(1).observe().await.unwrap().flush_lsn;
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        let standby = cluster.server(2);
        standby.start(&DETACHED).await.unwrap();
        assert!(cluster.client(2).await.is_none(), "the standby accepts sessions");
        let seen = standby.observe().await.unwrap();
        assert_eq!((seen.process, seen.role), (Process::Up, ServerRole::Standby), "{seen:?}");
        assert!(seen.flush_lsn > Some(Lsn(0)) && seen.flush_lsn <= end, "{seen:?}, {end:?}");
        let before = standby.observe().await.unwrap();
        assert_eq!(before.flush_lsn, seen.flush_lsn);
        standby.set_sync_standbys(&sync(2, 1, &[1])).await.unwrap();
        let origin = standby.promote(Epoch(2)).await.unwrap();
        assert_eq!(Some(origin.start_lsn), seen.flush_lsn);
        assert!(cluster.client(2).await.is_none(), "no standby has confirmed its rows");
        standby.accept_clients().await.unwrap();
        assert_eq!(cluster.rows(2).await, [1, 2]);
        let limit = Duration::from_secs(1);
        assert_eq!(
            cluster.write(2, 3, limit).await,
            WriteResult::Unknown,
            "n1 has not confirmed the row"
        );
    });
}

#[test]
fn a_standby_that_is_stuck_in_startup_can_follow_and_then_accepts_sessions() {
    run(2, false, async |cluster| {
        let busy = stop_standby_during_many_subtransactions(&cluster).await;
        let standby = cluster.server(2);
        standby.start(&DETACHED).await.unwrap();
        assert!(cluster.client(2).await.is_none(), "the standby accepts sessions");
        cluster.retry(|| async { standby.follow(&cluster.upstream(1, 1)).await }).await;
        busy.batch_execute("rollback").await.unwrap();
        cluster.recycle_wal(1).await;
        cluster.wait_until(2, "streams", |seen| seen.receiver.is_some()).await;
        cluster.commit(1, 3).await;
        cluster.wait_for_rows(2, &[1, 2, 3]).await;
    });
}

/// Otherwise its standbys, which still have the lower value, could not replay any more WAL.
#[test]
fn a_raised_parameter_does_not_take_effect_by_a_crash_of_the_primary() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let primary = cluster.server(1);
        cluster.change_parameters(1, &[("max_connections", "150")]).await;
        primary.stop(StopMode::Immediate).await.unwrap();
        // A primary that has crashed starts as a standby, and is elected again.
        primary.start(&DETACHED).await.unwrap();
        cluster.promote(1, 2).await;
        assert_eq!(primary.observe().await.unwrap().details.pending_restart, ["max_connections"]);
        cluster.follow(2, 1, 2).await;
        cluster.commit(1, 2).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
        primary.stop(StopMode::Fast).await.unwrap();
        primary.start(&as_primary(2)).await.unwrap();
        assert!(primary.observe().await.unwrap().details.pending_restart.is_empty());
    });
}

#[test]
fn a_restarted_node_finds_the_parameters_that_wait_for_a_restart() {
    run(1, false, async |mut cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.change_parameters(1, &[("max_connections", "150")]).await;
        cluster.restart_node(1);
        cluster.server(1).maintain(&[].into(), &[].into()).await.unwrap();
        let seen = cluster.server(1).observe().await.unwrap();
        assert_eq!(seen.details.pending_restart, ["max_connections"]);
    });
}

/// A killed server leaves its process ID in `postmaster.pid`, and another process may have that ID
/// by now.
#[test]
fn a_stale_lock_file_does_not_prevent_a_start() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        let instance = cluster.instance(1);
        let mut other = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let lock = instance.data.join("postmaster.pid");
        let stale = fs::read_to_string(&lock).unwrap_or_else(|_| "0\n/\n0\n0\n\n\n".into());
        let (_, rest) = stale.split_once('\n').unwrap();
        fs::write(&lock, format!("{}\n{rest}", other.id()).as_bytes()).unwrap();
        let mode = as_primary(1);
        let started = cluster.server(1).start(&mode).await;
        other.kill().unwrap();
        other.wait().unwrap();
        started.unwrap();
    });
}

/// Clients have taken every slot that they can get, and superusers those that are reserved for
/// them.
#[test]
fn a_full_connection_table_does_not_stop_the_node() {
    run(2, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.change_parameters(1, &[("max_connections", "10")]).await;
        cluster.server(1).stop(StopMode::Fast).await.unwrap();
        cluster.start_primary(1, &as_primary(1)).await;
        let mut clients = Vec::new();
        while let Some(client) = cluster.client(1).await {
            clients.push(client);
        }
        assert_eq!(clients.len(), 9, "the node has one session");
        let mut cluster = cluster;
        cluster.restart_node(1);
        while clients.len() < 10 {
            clients.extend(cluster.client(1).await);
        }
        cluster.server(1).check(&Check::OwnLogin).await.unwrap();
        let seen = cluster.server(1).observe().await.unwrap();
        assert_eq!(seen.process, Process::Up);
        assert_eq!(seen.details.client_limits, [ClientLimit::Connections]);
        cluster.add_standby(2, 1, 1).await;
        cluster.server(1).set_sync_standbys(&sync(1, 1, &[2])).await.unwrap();
        drop(clients);
    });
}

/// Any user may change the settings of its own role. That must not make other commits wait until
/// the change is undone.
#[test]
fn a_role_whose_commits_do_not_wait_for_standbys_loses_that_setting() {
    run(2, false, async |mut cluster| {
        cluster.bootstrap_pair().await;
        let wanted = sync(1, 1, &[2]);
        let server = cluster.server(1);
        cluster.retry(|| async { server.set_sync_standbys(&wanted).await }).await;
        cluster.sql(1, "create role hasty").await;
        for of in ["role hasty", "role all", "database postgres"] {
            cluster.sql(1, &format!("alter {of} set synchronous_commit = off")).await;
        }
        cluster.restart_node(1);
        let server = cluster.server(1);
        assert_eq!(server.observe().await.unwrap().sync, wanted);
        server.maintain(&[NodeId(2)].into(), &[].into()).await.unwrap();
        assert_eq!(server.observe().await.unwrap().sync, wanted);
        let client = cluster.client(1).await.unwrap();
        let left = "select from pg_db_role_setting where setconfig::text ~ 'synchronous_commit'";
        let left = client.query(left, &[]).await.unwrap();
        assert!(left.is_empty());
    });
}

#[test]
fn a_parameter_that_only_the_node_may_set_is_restored() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let server = cluster.server(1);
        cluster.change_parameters(1, &[("work_mem", "8MB")]).await;
        cluster.sql(1, "alter system set fsync = off").await;
        cluster.sql(1, "alter system set work_mem = '1MB'").await;
        cluster.sql(1, "alter system set random_page_cost = 2").await;
        let main = cluster.instance(1).data.join("postgresql.conf");
        let text = fs::read_to_string(&main).unwrap() + "full_page_writes = off\n";
        fs::write(&main, text.as_bytes()).unwrap();
        cluster.sql(1, "select pg_reload_conf()").await;
        server.maintain(&[].into(), &[].into()).await.unwrap();
        let shown = async || {
            const SHOWN: &str = "select current_setting('fsync'), current_setting('work_mem'), \
                 current_setting('random_page_cost'), current_setting('full_page_writes')";
            let row = cluster.client(1).await.unwrap().query_one(SHOWN, &[]).await.unwrap();
            [0, 1, 2, 3].map(|column| row.get::<_, String>(column))
        };
        for _ in 0..100 {
            if shown().await == ["on", "8MB", "2", "on"] {
                return;
            }
            cluster.sleep(Duration::from_millis(50)).await;
        }
        panic!("the parameters are {:?}", shown().await);
    });
}

#[test]
fn commits_whose_clients_did_not_wait_for_standbys_are_counted() {
    run(1, true, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
        let server = cluster.server(1);
        cluster.commit(1, 1).await;
        server.maintain(&[].into(), &[].into()).await.unwrap();
        // The second statement commits twice. Its second commit does not wait for a standby.
        let twice = "do $$ begin insert into rows values (3); commit; \
                     set synchronous_commit = off; insert into rows values (4); end $$";
        for statement in ["insert into rows values (2)", twice] {
            // Otherwise the second statement would wait for the first, and never begin its commit.
            server.stop(StopMode::Fast).await.unwrap();
            cluster.start_primary(1, &as_primary(1)).await;
            cluster.extend_lease(1, Epoch(1), Duration::from_hours(1)).await;
            server.set_sync_standbys(&sync(1, 1, &[2])).await.unwrap();
            let client = cluster.client(1).await.unwrap();
            let token = client.cancel_token();
            let commit = client.batch_execute(statement);
            let cancel = async {
                cluster.sleep(Duration::from_millis(500)).await;
                token.cancel_query(NoTls).await.unwrap();
            };
            let (committed, ()) = tokio::join!(commit, cancel);
            let error = committed.expect_err("a failover could lose the row");
            assert_eq!(error.code(), Some(&SqlState::TRANSACTION_RESOLUTION_UNKNOWN));
        }
        server.maintain(&[].into(), &[].into()).await.unwrap();
        assert_eq!(server.observe().await.unwrap().details.canceled_waits, 2);
    });
}

/// The standby has to replay that a row was removed, which a report on it still reads.
#[test]
fn a_report_on_a_standby_does_not_delay_its_promotion() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let patient = [("max_standby_streaming_delay", "-1"), ("hot_standby_feedback", "off")];
        cluster.change_parameters(2, &patient).await;
        let report = cluster.client(2).await.unwrap();
        let read = "begin isolation level repeatable read; select * from rows";
        report.batch_execute(read).await.unwrap();
        cluster.sql(1, "delete from rows").await;
        cluster.sql(1, "vacuum (freeze) rows").await;
        cluster.commit(1, 2).await;
        cluster.sleep(Duration::from_secs(1)).await;
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        let begun = std::time::Instant::now();
        cluster.promote(2, 2).await;
        assert!(begun.elapsed() < Duration::from_secs(3), "it took {:?}", begun.elapsed());
        assert_eq!(cluster.rows(2).await, [2]);
    });
}

#[test]
fn a_checkpoint_goes_on_in_the_background() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.sql(1, "create table big as select generate_series(1, 200000)").await;
        let server = cluster.server(1);
        server.checkpoint().await.unwrap();
        cluster.wait_until(1, "has ended the checkpoint", |seen| !seen.checkpointing).await;
    });
}

/// `pg_basebackup` needs an empty directory for each tablespace, and the old data directory still
/// uses the usual one.
#[test]
fn a_database_with_a_tablespace_can_be_copied_again_and_purged() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let usual = cluster.instance(2).home.join("fast disk");
        let (primary, standby) = (cluster.instance(1).home.join("fast disk"), cluster.server(2));
        for directory in [&primary, &usual] {
            fs::create_dir(directory).unwrap();
        }
        standby.stop(StopMode::Fast).await.unwrap();
        cluster.sql(1, &format!("create tablespace fast location '{}'", primary.display())).await;
        cluster.sql(1, "create table quick tablespace fast as select 7 as number").await;
        let source = [cluster.upstream(1, 1)];
        for _ in 0..2 {
            standby.base_backup(&source).await.unwrap();
        }
        cluster.start_with_upstream(2, &source[0]).await;
        let client = cluster.client(2).await.unwrap();
        let row = client.query_one("select number from quick", &[]).await.unwrap();
        assert_eq!(row.get::<_, i32>(0), 7);
        standby.maintain(&[NodeId(1)].into(), &[].into()).await.unwrap();
        assert!(standby.observe().await.unwrap().details.retained_bytes > 20 << 20);
        standby.purge().await.unwrap();
        cluster.wait_until(2, "purged", |seen| seen.details.retained_bytes == 0).await;
        let row = client.query_one("select number from quick", &[]).await.unwrap();
        assert_eq!(row.get::<_, i32>(0), 7);
    });
}

#[test]
fn a_standby_is_copied_if_it_has_everything_that_the_primary_has() {
    run(3, false, async |cluster| {
        cluster.bootstrap_pair().await;
        // PostgreSQL 14 logs none by default.
        cluster.change_parameters(2, &[("log_checkpoints", "on")]).await;
        let sources = [cluster.upstream(2, 1), cluster.upstream(1, 1)];
        cluster.commit(1, 2).await;
        cluster.server(3).base_backup(&sources).await.unwrap();
        // The copy has its WAL up to there without any upstream.
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        let alone = DETACHED;
        cluster.server(3).start(&alone).await.unwrap();
        cluster.wait_for_rows(3, &[1, 2]).await;
        let log = fs::read_to_string(cluster.instance(2).server_log()).unwrap();
        let from_standby = log.contains("restartpoint starting: immediate force wait")
            || log.contains("restartpoint complete");
        // Before PostgreSQL 15, only a superuser may run `checkpoint` on the standby.
        let can_copy_standby = cluster.instance(2).installation.major() >= 15;
        assert_eq!(from_standby, can_copy_standby);
    });
}

#[test]
fn a_source_that_cannot_be_copied_is_not_tried_for_ever() {
    run(3, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let sources = [cluster.upstream(2, 1), cluster.upstream(1, 1)];
        let server = cluster.server(3);
        let leave_unreadable_file = |node| {
            let file = cluster.instance(node).data.join("postgresql.conf.old");
            fs::write(&file, "x").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o000)).unwrap();
        };
        leave_unreadable_file(2);
        assert!(cluster.retry(|| server.base_backup(&sources)).await <= 1);

        leave_unreadable_file(1);
        // This kind of error makes the agent back off, because each attempt costs a checkpoint.
        let why = server.base_backup(&sources[1..]).await.unwrap_err();
        assert!(matches!(why, PostgresError::CopyFailed(_)), "{why:?}");
        assert!(why.to_string().contains("postgresql.conf.old"), "{why}");
    });
}

#[test]
fn a_rewind_gets_connections_although_clients_have_taken_all() {
    run(2, false, async |mut cluster| {
        cluster.bootstrap_pair().await;
        let primary = cluster.server(1);
        let client = cluster.client(1).await.unwrap();
        client.batch_execute("create role app login").await.unwrap();
        drop(client);
        primary.stop(StopMode::Fast).await.unwrap();
        cluster.server(2).stop(StopMode::Fast).await.unwrap();
        cluster.restart_node_with_hba(2, "local all all trust");
        cluster.start_detached(2).await;
        cluster.promote(2, 2).await;
        cluster.start_primary(1, &as_primary(1)).await;
        cluster.commit(1, 100).await;
        primary.stop(StopMode::Fast).await.unwrap();
        let mut clients = Vec::new();
        while let Some(client) = cluster.client_as(2, "app").await {
            clients.push(client);
        }
        assert!(clients.len() >= 95, "three of 100 are reserved, and the node may have two");
        primary.rewind(&cluster.upstream(2, 2)).await.unwrap();
        assert!(clients.iter().any(Client::is_closed));
        cluster.start_with_upstream(1, &cluster.upstream(2, 2)).await;
        cluster.wait_for_rows(1, &[1]).await;
    });
}

/// A subscriber or a backup tool may be silent for longer than a standby.
#[test]
fn a_connection_that_is_not_a_members_may_be_silent_for_longer() {
    run(1, false, async |mut cluster| {
        cluster.restart_node_with_hba(1, "local all,replication all trust");
        cluster.bootstrap_with_standbys(&[]).await;
        let instance = cluster.instance(1);
        let directory = instance.home.join("received");
        fs::create_dir(&directory).unwrap();
        let mut receiver = Command::new(instance.installation.program("pg_receivewal"));
        receiver.args(["-U", "postgres", "-p", &instance.port.to_string(), "-D"]).arg(&directory);
        let mut receiver = receiver.arg("-h").arg(instance.socket_directory()).spawn().unwrap();
        let connected = "select 1 / count(*) from pg_stat_replication \
                         where application_name = 'pg_receivewal'";
        let client = cluster.client(1).await.unwrap();
        while client.batch_execute(connected).await.is_err() {
            cluster.sleep(Duration::from_millis(50)).await;
        }
        let pid = rustix::process::Pid::from_child(&receiver);
        rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
        cluster.sleep(Duration::from_secs(4)).await;
        let still_connected = client.batch_execute(connected).await;
        receiver.kill().unwrap();
        receiver.wait().unwrap();
        still_connected.unwrap();
    });
}

/// The former primary had an archive that was not reachable.
#[test]
fn a_promoted_standby_archives_what_the_former_primary_did_not() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let directory = cluster.instance(1).home.join("../../archive");
        let archive = directory.display();
        let command = format!("test -d {archive} && cp %p {archive}/%f");
        let changes = [("archive_mode", "on"), ("archive_command", &*command)];
        for node in [1, 2] {
            cluster.change_parameters(node, &changes).await;
            cluster.server(node).stop(StopMode::Fast).await.unwrap();
            let mode = as_primary(1);
            match node {
                1 => cluster.server(1).start(&mode).await.unwrap(),
                _ => cluster.start_with_upstream(2, &cluster.upstream(1, 1)).await,
            }
        }
        cluster.server(1).accept_clients().await.unwrap();
        cluster.server(1).maintain(&[NodeId(2)].into(), &[].into()).await.unwrap();
        cluster.server(2).maintain(&[NodeId(1)].into(), &[].into()).await.unwrap();
        for row in 2..5 {
            cluster.commit(1, row).await;
            cluster.sql(1, "select pg_switch_wal()").await;
        }
        cluster.wait_for_rows(2, &[1, 2, 3, 4]).await;
        for node in [1, 2] {
            cluster.server(node).maintain(&[NodeId(3 - node)].into(), &[].into()).await.unwrap();
        }
        let state = cluster.server(1).observe().await.unwrap().details.archive.unwrap();
        assert!(state.waiting_files >= 3, "{state:?}");
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();

        fs::create_dir(&directory).unwrap();
        cluster.server(2).detach().await.unwrap();
        cluster.promote(2, 2).await;
        cluster.server(2).accept_clients().await.unwrap();
        cluster.sql(2, "select pg_switch_wal()").await;
        let archived = || {
            let files = fs::read_dir(&directory).unwrap().map(|file| file.unwrap().file_name());
            let mut names: Vec<_> = files.map(|name| name.into_string().unwrap()).collect();
            names.retain(|name| name.len() == 24);
            names.sort();
            names
        };
        while !archived().iter().any(|name| name.starts_with("00000002")) {
            cluster.sleep(Duration::from_millis(100)).await;
        }
        let numbers: Vec<u32> =
            archived().iter().map(|name| u32::from_str_radix(&name[16..], 16).unwrap()).collect();
        assert!(numbers.len() >= 4, "{:?}", archived());
        let has_no_hole = numbers.windows(2).all(|two| two[1] <= two[0] + 1);
        assert!(has_no_hole, "{:?}", archived());
    });
}

/// Only the primary still has that WAL, so a start without an upstream would never end.
#[test]
fn a_standby_that_has_lost_wal_below_its_minimum_recovery_point_streams_it_again() {
    run(2, false, async |cluster| {
        if cluster.instance(2).installation.to_string() == "PostgreSQL 14" {
            return;
        }
        cluster.bootstrap_pair().await;
        let primary = cluster.client(1).await.unwrap();
        let place = "select file_name, file_offset \
             from pg_walfile_name_offset(pg_current_wal_insert_lsn() + 20000)";
        let place = primary.query_one(place, &[]).await.unwrap();
        primary.batch_execute("create table big as select generate_series(1, 5000)").await.unwrap();
        cluster.commit(1, 2).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
        let standby = cluster.server(2);
        standby.stop(StopMode::Fast).await.unwrap();
        let file = cluster.instance(2).data.join("pg_wal").join(place.get::<_, &str>(0));
        let file = fs::OpenOptions::new().write(true).open(file).unwrap();
        file.write_all_at(&[0; 4096], place.get::<_, i32>(1).try_into().unwrap()).unwrap();

        let why = standby.start(&DETACHED).await.unwrap_err();
        assert!(why.to_string().contains("is missing from the disk"), "{why}");
        assert!(!standby.observe().await.unwrap().complete);
        cluster.start_with_upstream(2, &cluster.upstream(1, 1)).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
    });
}
