//! Measures an idle cluster's memory usage and the overhead of the commit fence.

use std::thread::sleep;

use harness::{Cluster, Condition};
use pg_replica_cli::demo::processes_in;
use pg_replica_protocol::control::Mode;
use rustix::process::Pid;

use super::{mean_with_interval, memory_kb, observation_time, rounds};

#[test]
#[ignore = "measurement"]
fn memory() {
    let Some(cluster) = Cluster::builder().on_disk().with_app().start() else { return };
    cluster.wait_for(Condition::Healthy);
    let nodes_and_guards: Vec<Pid> = processes_in(cluster.directory.root())
        .into_iter()
        .filter(|(_, line)| line.contains(" run ") || line.contains(" guard "))
        .map(|(pid, _)| pid)
        .collect();
    // The work that follows the start has to end first.
    sleep(observation_time() / 2);

    let mebibytes = |name| {
        nodes_and_guards
            .iter()
            .map(|pid| memory_kb(*pid, "smaps_rollup", name) / 1024.0)
            .sum::<f64>()
    };
    println!(
        "three nodes and guards use {:.1} MiB (PSS), {:.1} MiB without mapped files",
        mebibytes("Pss:"),
        mebibytes("Pss_Anon:")
    );
}

/// One session inserts rows, alternately with and without the fence.
#[test]
#[ignore = "measurement"]
fn commit_fence() {
    let builder = Cluster::builder().mode(Mode::Async).on_disk().with_app();
    let Some(cluster) = builder.start() else { return };
    let primary = cluster.primary();
    cluster.psql(primary, "create table measured (number int)");
    let mut script = String::new();
    // Each variant comes first as often as the other.
    for fence in ["on", "off", "off", "on"] {
        script += &format!("set pg_replica.commit_fence = {fence};\n");
        script += &"insert into measured values (1);\n".repeat(20);
    }
    let script = cluster.directory.write("inserts.sql", &script);
    let socket = cluster.path(primary, "state/home/socket");
    let port = cluster.hosts[primary].postgres.port().to_string();

    for synchronous_commit in ["on", "off"] {
        let mut pgbench = cluster.tool("pgbench", &["-n", "-r", "-T3", "-f", &script, "postgres"]);
        pgbench.env("PGHOST", &socket).env("PGPORT", &port).env("PGUSER", "replica_keeper");
        pgbench.env("PGOPTIONS", format!("-c synchronous_commit={synchronous_commit}"));
        let costs: Vec<f64> = (0..2 * rounds())
            .map(|_| cost_of_fence(&harness::exits_with(0, &mut pgbench)))
            .collect();
        println!(
            "synchronous_commit = {synchronous_commit}: the fence adds {}",
            mean_with_interval(&costs)
        );
    }
}

/// Adds up the latencies that `pgbench -r` reports for each statement. Returns a percentage.
fn cost_of_fence(report: &str) -> f64 {
    let mut with_fence_ms = 0.0;
    let mut without_fence_ms = 0.0;
    let mut is_fenced = false;
    for line in report.lines() {
        if line.contains("set pg_replica.commit_fence") {
            is_fenced = line.ends_with("on;");
        } else if line.contains("insert into") {
            let total = if is_fenced { &mut with_fence_ms } else { &mut without_fence_ms };
            *total += super::number_after(line, "");
        }
    }
    (with_fence_ms / without_fence_ms - 1.0) * 100.0
}
