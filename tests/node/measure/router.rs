//! Measures the router's overhead.

use std::thread::sleep;
use std::time::Duration;

use harness::{CLIENTS, Cluster, Condition, LIMIT, tools, within};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{benchmark, cpu_time, mean_with_interval, median, memory_kb, observation_time, rounds};
use crate::clients::{app_url_at, start_pgbouncer};

fn direct_url(cluster: &Cluster) -> String {
    app_url_at(cluster.hosts[cluster.primary()].postgres) + "?sslmode=require"
}

/// A direct connection, PgBouncer and the router take turns. All three use TLS to the server.
#[test]
#[ignore = "measurement"]
fn speed() {
    let Some(()) = tools::debian(&["pgbouncer"]) else { return };
    let Some(cluster) = Cluster::builder().with_app().start() else { return };
    let server = cluster.hosts[cluster.primary()].postgres;
    let settings = "pool_mode = session\nserver_tls_sslmode = require";
    let (pgbouncer, pgbouncer_url) = start_pgbouncer(&cluster, server, settings);
    let ways = [
        ("direct", direct_url(&cluster), None),
        ("PgBouncer", pgbouncer_url, Some(pgbouncer.pid())),
        ("router", cluster.app_url(), Some(cluster.pid(CLIENTS))),
    ];
    println!("| clients | way | µs for each query | µs of the proxy's CPU |\n|---|---|---|---|");
    for clients in [1, 16] {
        let mut latencies = [const { Vec::new() }; 3];
        let mut cpu_times = [const { Vec::new() }; 3];
        for _ in 0..rounds() {
            for (way, (_, url, proxy)) in ways.iter().enumerate() {
                let cpu_of_proxy = || proxy.map(cpu_time).unwrap_or_default();
                let before = cpu_of_proxy();
                let result = benchmark(&cluster, "select 1", url, clients);
                latencies[way].push(result.microseconds_each);
                cpu_times[way]
                    .push((cpu_of_proxy() - before).as_secs_f64() * 1e6 / result.transactions);
            }
        }
        for (way, (name, ..)) in ways.iter().enumerate() {
            println!(
                "| {clients} | {name} | {:.1} | {:.1} |",
                median(&latencies[way]),
                median(&cpu_times[way])
            );
        }
    }
}

/// A session with a router's key gets the reports and writes the markers, even without a router.
#[test]
#[ignore = "measurement"]
fn server() {
    let Some(cluster) = Cluster::builder().on_disk().with_app().start() else { return };
    cluster.sql("create table measured (number int)");
    let plain = direct_url(&cluster);
    let with_key = format!("{plain}&options=-cpg_replica.router_key%3D1");
    let latency =
        |url| benchmark(&cluster, "insert into measured values (1)", url, 1).microseconds_each;
    let costs: Vec<f64> =
        (0..rounds()).map(|_| (latency(&with_key) / latency(&plain) - 1.0) * 100.0).collect();
    println!("the reports and the marker add {} to a commit", mean_with_interval(&costs));
}

#[test]
#[ignore = "measurement"]
fn two_hundred_idle_routers() {
    let Some(cluster) = Cluster::builder().with_app().start() else { return };
    let epoch = cluster.wait_for(Condition::Healthy).epoch;
    let busiest_node = || {
        let cpu_times = || [1, 2, 3].map(|member| cpu_time(cluster.pid(member)));
        let before = cpu_times();
        sleep(observation_time());
        let used = cpu_times().into_iter().zip(before).map(|(after, before)| after - before);
        100.0 * used.max().unwrap().div_duration_f64(observation_time())
    };
    let alone = busiest_node();
    let start_router = |number| {
        let socket = cluster.directory.path(&format!("socket-{number}"));
        cluster.background(
            &format!("router-{number}"),
            cluster.router_command().args(["--listen", &socket]),
        )
    };
    let routers: Vec<_> = (0..200).map(start_router).collect();
    within(LIMIT, "all routers have a route", || {
        routers.iter().all(|router| router.output().contains("is the primary"))
    });
    println!(
        "the busiest node uses {:.1} % of a core with 200 routers, {alone:.1} % without",
        busiest_node()
    );
    assert_eq!(cluster.wait_for(Condition::Healthy).epoch, epoch);
}

/// PostgreSQL needs about 6 GB for these sessions.
#[test]
#[ignore = "measurement"]
fn two_thousand_sessions() {
    const MEGABYTES_MAX: f64 = 100.0;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let builder = Cluster::builder().with_app().set("postgres.parameters.max_connections=2100");
    let Some(cluster) = builder.start() else { return };
    let script = cluster.directory.write("script.sql", "select 2000\n\\sleep 2 s\n");
    let mut pgbench =
        cluster.tool("pgbench", &["-n", "-Mprepared", "-c2000", "-T1000", "-f", &script]);
    let mut pgbench = cluster.background("pgbench", pgbench.arg(cluster.app_url()));
    within(2 * LIMIT, "all sessions have begun", || {
        sleep(Duration::from_secs(2));
        assert!(pgbench.is_running());
        cluster.sql("select count(*) from pg_stat_activity where query like 'select 2000%'")
            == "2000"
    });
    let megabytes = memory_kb(cluster.pid(CLIENTS), "status", "VmHWM:") / 1000.0;
    println!("the router needs {megabytes:.0} MB for 2,000 sessions");
    assert!(megabytes <= MEGABYTES_MAX);
}
