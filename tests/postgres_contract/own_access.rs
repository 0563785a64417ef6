//! Neither SQL users nor unauthenticated clients can lock the node out of its server.

use std::time::Duration;

use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, NodeId};
use pg_replica_protocol::postgres::{Check, CheckFailure, ClientLimit, Process, StopMode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::cluster::{TestCluster, WRITE_TIMEOUT, as_primary, sync};
use super::event_log::history;
use super::real::{RealCluster, run};

/// Runs each statement as a transaction of its own.
async fn run_as_superuser(cluster: &RealCluster, node: u64, database: &str, statements: &[&str]) {
    let client = cluster.client_in(node, database, "postgres").await.unwrap();
    for statement in statements {
        client.batch_execute(statement).await.unwrap();
    }
}

/// n1 fails as soon as the standbys have replayed what it has done. n2 takes over, and n3 confirms.
async fn fail_over(cluster: &RealCluster) {
    cluster.commit(1, 2).await;
    for node in [2, 3] {
        cluster.wait_for_rows(node, &[1, 2]).await;
        assert_eq!(cluster.server(node).observe().await.unwrap().process, Process::Up);
    }
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    let server = cluster.server(2);
    cluster.server(3).detach().await.unwrap();
    server.detach().await.unwrap();
    server.set_sync_standbys(&sync(2, 1, &[3])).await.unwrap();
    server.promote(Epoch(2)).await.unwrap();
    server.set_sync_standbys(&sync(2, 1, &[3])).await.unwrap();
    cluster.follow(3, 2, 2).await;
    server.accept_clients().await.unwrap();
    cluster.commit(2, 3).await;
}

#[test]
fn locked_views_and_damaged_roles_stop_no_failover() {
    run(3, false, async |cluster| {
        cluster.bootstrap_three().await;
        let locker = cluster.client(1).await.unwrap();
        let lock = "begin; lock pg_settings, pg_file_settings, pg_hba_file_rules";
        locker.batch_execute(lock).await.unwrap();
        let damage = [
            "revoke connect on database postgres from public, replica_streamer",
            "alter role replica_streamer nologin noreplication password 'other'",
            "alter role replica_streamer valid until '2000-01-01'",
            "alter role replica_keeper nosuperuser nologin",
        ];
        run_as_superuser(&cluster, 1, "postgres", &damage).await;
        assert_eq!(cluster.server(1).observe().await.unwrap().process, Process::Up);
        fail_over(&cluster).await;
        // The new primary has restored everything, so new logins work again.
        cluster.server(3).stop(StopMode::Fast).await.unwrap();
        cluster.start_with_upstream(3, &cluster.upstream(2, 2)).await;
        cluster.server(3).maintain(&[].into(), &[].into()).await.unwrap();
    });
}

#[test]
fn a_role_that_a_user_has_created_under_the_nodes_name_gets_no_rights() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let planted = "drop role replica_keeper; create role app createrole; set role app; \
             create role replica_keeper; grant replica_keeper to app";
        run_as_superuser(&cluster, 1, "postgres", &[planted]).await;
        cluster.server(1).maintain(&[].into(), &[].into()).await.unwrap();
        let superusers = "select rolname::text, pg_has_role('app', oid, 'member') from pg_roles \
             where rolsuper and rolname like 'replica_keeper%'";
        let row = cluster.client(1).await.unwrap().query_one(superusers, &[]).await.unwrap();
        assert_eq!((row.get(0), row.get(1)), ("replica_keeper", false));
    });
}

/// Each of these is in force when the server starts, before the node could take anything back.
#[test]
fn a_server_restarts_although_roles_and_databases_were_damaged() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let server = cluster.server(1);
        let trigger = "create function refuse() returns event_trigger language plpgsql as \
             $$begin raise 'no'; end$$; \
             create event trigger refuse on login execute function refuse()";
        let has_triggers = cluster.instance(1).installation.major() >= 17;
        let damages: [(&str, &[&str]); 3] = [
            ("template1", &["alter role replica_keeper nologin"]),
            (
                "postgres",
                &[
                    "alter role replica_keeper password 'other'",
                    "alter database postgres set session_preload_libraries = missing",
                    "alter database postgres set default_transaction_read_only = on",
                    if has_triggers { trigger } else { "" },
                ],
            ),
            ("template1", &["alter database postgres allow_connections false"]),
        ];
        let mode = as_primary(1);
        for (database, statements) in damages {
            run_as_superuser(&cluster, 1, database, statements).await;
            server.stop(StopMode::Fast).await.unwrap();
            cluster.retry(|| server.start(&mode)).await;
            server.accept_clients().await.unwrap();
            assert_eq!(server.observe().await.unwrap().process, Process::Up, "{statements:?}");
        }
    });
}

#[test]
fn maintenance_that_keeps_failing_is_reported_until_it_succeeds() {
    run(1, false, async |mut cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.restart_node(1);
        run_as_superuser(&cluster, 1, "postgres", &["alter role replica_keeper nologin"]).await;
        let server = cluster.server(1);
        let error = async || server.observe().await.unwrap().details.maintenance_error;
        for _ in 0..3 {
            assert_eq!(error().await, None);
            server.maintain(&[].into(), &[].into()).await.unwrap_err();
        }
        assert!(error().await.unwrap().reveal().contains("not permitted to log in"));
        run_as_superuser(&cluster, 1, "postgres", &["alter role replica_keeper login"]).await;
        server.maintain(&[].into(), &[].into()).await.unwrap();
        assert_eq!(error().await, None);
    });
}

#[test]
fn a_missing_library_that_every_login_loads_fails_the_login_check() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let server = cluster.server(1);
        let client = cluster.client(1).await.unwrap();
        let present = "alter role all set session_preload_libraries = plpgsql";
        client.batch_execute(present).await.unwrap();
        for name in ["session_preload_libraries", "local_preload_libraries"] {
            server.check(&Check::OwnLogin).await.unwrap();
            client.batch_execute(&format!("alter role all set {name} = missing")).await.unwrap();
            assert!(cluster.client(1).await.is_none());
            let failure = server.check(&Check::OwnLogin).await.unwrap_err();
            assert!(matches!(failure, CheckFailure::Refused(_)), "a failover would not help");
            client.batch_execute(&format!("alter role all reset {name}")).await.unwrap();
        }
    });
}

#[test]
fn the_login_check_runs_although_no_connection_slot_is_free() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let server = cluster.server(1);
        server.maintain(&[].into(), &[].into()).await.unwrap();
        let mut clients = Vec::new();
        // The slots of sessions that have just ended become free a little later.
        for _ in 0..2 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            while let Some(client) = cluster.client(1).await {
                clients.push(client);
            }
        }
        server.check(&Check::OwnLogin).await.unwrap();
        let missing = "alter role all set session_preload_libraries = missing";
        clients[0].batch_execute(missing).await.unwrap();
        server.check(&Check::OwnLogin).await.unwrap_err();

        // One login that gets through does not clear the warning.
        clients[0].batch_execute("alter role all reset all").await.unwrap();
        drop(clients);
        tokio::time::sleep(Duration::from_millis(500)).await;
        server.check(&Check::OwnLogin).await.unwrap();
        let limits = server.observe().await.unwrap().details.client_limits;
        assert_eq!(limits, [ClientLimit::Connections]);
    });
}

#[test]
fn maintenance_leaves_a_database_whose_catalogs_are_locked() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let server = cluster.server(1);
        server.record_history(&history(1..=1)).await.unwrap();
        server.maintain(&[].into(), &[].into()).await.unwrap();
        let locker = cluster.client(1).await.unwrap();
        // The new table invalidates the caches of the node's session.
        locker.batch_execute("create table t ()").await.unwrap();
        locker.batch_execute("begin; lock pg_class, pg_proc, pg_operator").await.unwrap();

        server.maintain(&[].into(), &[].into()).await.unwrap_err();
        server.maintain(&[].into(), &[].into()).await.unwrap();
    });
}

/// PostgreSQL ignores all maps then, also those of the node and of the members.
#[test]
fn an_invalid_line_in_pg_ident_conf_locks_nobody_out() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let (primary, standby) = (cluster.server(1), cluster.server(2));
        std::fs::write(cluster.instance(1).data.join("pg_ident.conf"), "half a-line\n").unwrap();
        for server in [&standby, &primary] {
            server.stop(StopMode::Fast).await.unwrap();
        }
        let mode = as_primary(1);
        cluster.retry(|| primary.start(&mode)).await;
        cluster.start_with_upstream(2, &cluster.upstream(1, 1)).await;
    });
}

#[test]
fn a_certificate_of_the_ca_logs_in_only_while_it_is_that_of_a_member() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let (primary, login) = (cluster.server(1), Check::Login(NodeId(1), cluster.address(1)));
        cluster.server(2).check(&login).await.unwrap();
        let only_first = [NodeId(1)].into();
        primary.access().update_logins(&only_first).unwrap();
        let client = cluster.client(1).await.unwrap();
        for _ in 0..50 {
            // It also fails to drop the slot while that is in use.
            drop(primary.maintain(&[].into(), &[].into()).await);
            if client.query("select from pg_stat_ssl where ssl", &[]).await.unwrap().is_empty() {
                let refused = cluster.server(2).check(&login).await.unwrap_err();
                return assert!(format!("{refused:?}").contains("certificate"), "{refused:?}");
            }
            cluster.sleep(WRITE_TIMEOUT / 20).await;
        }
        panic!("the removed member still has a session");
    });
}

#[test]
fn sessions_of_members_end_when_a_ca_is_not_trusted_any_more() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        let (primary, members) = (cluster.server(1), [NodeId(1), NodeId(2)].into());
        let client = cluster.client(1).await.unwrap();
        let sessions = async || -> Vec<i32> {
            let rows = client.query("select pid from pg_stat_ssl where ssl", &[]).await.unwrap();
            rows.iter().map(|row| row.get(0)).collect()
        };
        let before = sessions().await;
        assert!(!before.is_empty());
        let trusted = cluster.instance(1).home.join("tls/ca.crt");
        let secret = SharedSecret::new("q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp").unwrap();
        let [other, ..] = secret.issue("other", "n1", &[]).unwrap().pem();
        std::fs::write(&trusted, [std::fs::read(&trusted).unwrap(), other.text].concat()).unwrap();
        primary.access().update_logins(&members).unwrap();
        for _ in 0..60 {
            primary.maintain(&[NodeId(2)].into(), &[].into()).await.unwrap();
            let now = sessions().await;
            if !now.is_empty() && now.iter().all(|session| !before.contains(session)) {
                return;
            }
            cluster.sleep(Duration::from_secs(1)).await;
        }
        panic!("a session from the time of the other CA is still open");
    });
}

#[test]
fn a_stranger_cannot_begin_a_line_of_the_server_log() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let stream = TcpStream::connect(cluster.address(1)).await.unwrap();
        let mut login = tokio_postgres::Config::new();
        login.user("\nforged user").dbname("\nforged database").password("wrong");
        assert!(login.connect_raw(stream, tokio_postgres::NoTls).await.is_err());
        let log = cluster.instance(1).home.join("postgres.log");
        let log = std::fs::read_to_string(log).unwrap();
        assert!(log.contains("forged") && !log.contains("\nforged"), "{log}");
    });
}

/// Promotes n2 while n1 has WAL of its own, and rewinds n1 after `disturb` has run on n2.
async fn rewind_despite<T>(cluster: &RealCluster, disturb: impl Future<Output = T>) {
    cluster.bootstrap_pair().await;
    let (old, new) = (cluster.server(1), cluster.server(2));
    new.detach().await.unwrap();
    cluster.commit(1, 2).await;
    old.stop(StopMode::Fast).await.unwrap();
    new.promote(Epoch(2)).await.unwrap();
    new.accept_clients().await.unwrap();
    new.record_history(&history(1..=1)).await.unwrap();
    let _disturbance = disturb.await;
    assert_eq!(new.observe().await.unwrap().process, Process::Up);
    let source = cluster.upstream(2, 2);
    cluster.retry(|| async { old.rewind(&source).await.map(drop) }).await;
    cluster.start_with_upstream(1, &source).await;
    cluster.wait_until(1, "streams", |seen| seen.receiver.is_some()).await;
}

#[test]
fn a_member_is_rewound_although_the_database_postgres_was_dropped() {
    run(2, false, async |cluster| {
        let statements = ["drop database postgres with (force)"];
        rewind_despite(&cluster, run_as_superuser(&cluster, 2, "template1", &statements)).await;
    });
}

#[test]
fn a_member_is_rewound_although_a_catalog_of_the_database_postgres_is_locked() {
    run(2, false, async |cluster| {
        let lock = async {
            let client = cluster.client_in(2, "postgres", "postgres").await.unwrap();
            client.batch_execute("begin; lock pg_proc").await.unwrap();
            client
        };
        rewind_despite(&cluster, lock).await;
    });
}

/// Begins a login as a walsender, never sends a password, and begins again when the server ends it.
async fn never_finish_logins(address: String) {
    let parameters = b"\0\x03\0\0user\0nobody\0database\0postgres\0replication\0database\0\0";
    let length = u32::try_from(parameters.len() + 4).unwrap().to_be_bytes();
    loop {
        if let Ok(mut stream) = TcpStream::connect(&address).await {
            drop(stream.write_all(&[&length[..], parameters].concat()).await);
            drop(stream.read_to_end(&mut Vec::new()).await);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[test]
fn logins_that_never_finish_stop_no_failover() {
    run(3, false, async |mut cluster| {
        cluster.bootstrap_three().await;
        for node in [2, 3] {
            (0..52).for_each(|_| drop(tokio::spawn(never_finish_logins(cluster.address(node)))));
        }
        cluster.sleep(Duration::from_secs(1)).await;
        cluster.restart_node(3);
        cluster.wait_until(3, "answers", |seen| seen.process == Process::Up).await;
        fail_over(&cluster).await;
    });
}

/// The error has to be the one after which libpq tries the next host.
#[test]
fn a_login_that_is_in_progress_during_a_promotion_is_refused_with_an_error() {
    run(2, false, async |mut cluster| {
        cluster.bootstrap_pair().await;
        run_as_superuser(&cluster, 1, "postgres", &["create role app login password 'app'"]).await;
        cluster.commit(1, 2).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
        cluster.server(2).stop(StopMode::Fast).await.unwrap();
        cluster.restart_node_with_hba(2, "host all app all password");
        cluster.start_detached(2).await;
        let server = cluster.server(2);
        server.accept_clients().await.unwrap();
        let mut stream = TcpStream::connect(cluster.address(2)).await.unwrap();
        let startup = b"\0\0\0\x24\0\x03\0\0user\0app\0database\0postgres\0\0";
        stream.write_all(startup).await.unwrap();
        let mut password_request = [0; 9];
        stream.read_exact(&mut password_request).await.unwrap();

        server.set_sync_standbys(&sync(2, 1, &[1])).await.unwrap();
        server.promote(Epoch(2)).await.unwrap();
        stream.write_all(b"p\0\0\0\x08app\0").await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        let response = String::from_utf8_lossy(&response);
        assert!(response.starts_with('E') && response.contains("57P03"), "{response:?}");
    });
}

#[test]
fn a_reader_of_the_event_log_cannot_stop_it() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let server = cluster.server(1);
        server.record_history(&history(1..=1)).await.unwrap();
        run_as_superuser(&cluster, 1, "postgres", &["create role app login in role pg_monitor"])
            .await;
        let reader = cluster.client_in(1, "pg_replica", "app").await.unwrap();
        reader.batch_execute("select pg_advisory_lock(1380274255, 0)").await.unwrap();
        let history = history(1..=2);
        cluster.retry(|| server.record_history(&history)).await;
        assert_eq!(cluster.events(1).await, [1, 2]);
    });
}
