//! Faults that do not go away, where the simulator has only a model of the code involved: the
//! router's sockets, DNS, and the WAL receiver's process. `chaos` runs the other lasting faults
//! from `scenarios/lasting/`.

use std::fs;
use std::time::Duration;

use harness::{CLIENTS, Cluster, Condition, LIMIT, Ledger, within};
use pg_replica_node::api::PostgresState;
use pg_replica_protocol::health::Verdict;
use pg_replica_router::route::SILENCE_LIMIT_MIN;
use rustix::process::{Pid, Signal, kill_process};

#[test]
fn routed_sessions_end_when_a_firewall_forgets_their_connections() {
    let builder = Cluster::builder().set("settings.failover_timeout_ms=200");
    let Some(mut cluster) = builder.in_namespaces().with_app().start() else { return };
    let (primary, url) = (cluster.primary(), cluster.app_url());
    // The first session is waiting for a reply when its connection is forgotten. The second one
    // sends its next request afterward.
    let waiting = cluster.tool("psql", &[&url, "-c", "select pg_sleep(3)"]);
    let idle =
        cluster.tool("psql", &[&url, "-c", "select 1", "-c", "\\! sleep 3", "-c", "select 2"]);
    let mut sessions = [waiting, idle].map(|mut psql| psql.spawn().unwrap());
    let connected = "select count(*) from pg_stat_activity \
                     where usename = 'app' and query in ('select pg_sleep(3)', 'select 1')";
    cluster.await_psql(primary, connected, "2");

    cluster.forget_client_connections(primary);

    within(Duration::from_secs(15), "both clients get an error", || {
        sessions.iter_mut().all(|psql| psql.try_wait().unwrap().is_some())
    });
    assert!(sessions.iter_mut().all(|psql| !psql.wait().unwrap().success()));
    assert_eq!(cluster.sql("select 3"), "3", "a new session works");
    assert_eq!(cluster.primary(), primary);
}

/// The backend reads nothing while it waits, so its receive window stays full. `TCP_USER_TIMEOUT`
/// would close this connection.
#[test]
fn a_routed_copy_may_wait_for_a_lock_for_longer_than_the_silence_limit() {
    let Some(cluster) = Cluster::builder().with_app().start() else { return };
    cluster.sql("create table copied (number int unique, padding text)");
    let rows: String = (1..=20_000).map(|number| format!("{number}\t{:1000}\n", "")).collect();
    let file = cluster.directory.write("rows", &rows);
    let seconds = SILENCE_LIMIT_MIN.as_secs() * 4;
    let blocker =
        format!("begin; insert into copied values (1); select pg_sleep({seconds}); rollback");

    std::thread::scope(|scope| {
        let mut holder = cluster.tool("psql", &[&cluster.direct_app_url(), "-c", &blocker]);
        scope.spawn(move || harness::exits_with(0, &mut holder));
        let is_sleeping = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
        cluster.await_psql(cluster.primary(), is_sleeping, "1");
        cluster
            .run_tool("psql", &[&cluster.app_url(), "-c", &format!("\\copy copied from {file}")]);
    });

    assert_eq!(cluster.sql("select count(*) from copied"), "20000");
}

#[test]
fn the_router_follows_a_new_primary_during_a_dns_outage() {
    let by_name = |_: &Cluster, _| {
        (1..=3).map(|it| format!("members.{it}.postgres=db{it}.test:5432")).collect()
    };
    let builder = Cluster::builder().in_namespaces().with_app().set_each(by_name);
    let Some(mut cluster) = builder.build() else { return };
    let names: String =
        (1..=3).map(|it| format!("{} db{it}.test\n", cluster.hosts[it].postgres.ip())).collect();
    let hosts = cluster.directory.write("hosts", &names);
    for launcher in &mut cluster.launchers {
        launcher.mounts.push((hosts.clone().into(), "/etc/hosts".into()));
    }
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Verdict(Verdict::Ok));
    cluster.create_app();
    let ledger = Ledger::start(&cluster);

    fs::write(&hosts, "").unwrap();
    cluster.await_log(CLIENTS, "using the last known address");
    let former = cluster.primary();
    cluster.kill(former);

    cluster.wait_for(Condition::PrimaryOtherThan(former));
    ledger.await_progress();
    ledger.finish().assert_stored(&cluster);
}

#[test]
fn a_stopped_wal_receiver_is_not_shown_as_streaming_and_delays_no_failover() {
    let builder = Cluster::builder().set("settings.failover_timeout_ms=200");
    let Some(mut cluster) = builder.in_namespaces().with_app().start() else { return };
    cluster.wait_for(Condition::Healthy);
    let standby = cluster.standbys()[0];
    let receiver =
        |cluster: &Cluster| cluster.psql(standby, "select pid from pg_stat_wal_receiver");
    let stop = |pid: &str| kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::STOP);

    // No client is writing, so the state of the receiver's process is the only evidence.
    let first = receiver(&cluster);
    stop(&first).unwrap();
    within(LIMIT, "status stops showing the standby as streaming", || {
        let status = cluster.current_status();
        let member = status.as_ref().and_then(|status| status.member(&format!("n{standby}")));
        member.is_some_and(|member| member.state != PostgresState::Streaming)
            || receiver(&cluster) != first
    });
    cluster.wait_for(Condition::Healthy);
    assert_ne!(receiver(&cluster), first, "the receiver has been replaced");

    // The primary fails before the node can notice.
    let ledger = Ledger::start(&cluster);
    let former = cluster.primary();
    stop(&receiver(&cluster)).unwrap();
    cluster.disconnect(former);
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    ledger.await_progress();
    let written = ledger.finish();
    assert!(written.longest_pause() < Duration::from_secs(5), "{:?}", written.longest_pause());
    written.assert_stored(&cluster);
}
