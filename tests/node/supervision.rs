//! Supervision costs almost nothing, and no client can disturb it.
//!
//! The cost is measured by counting wake-ups and system calls, because those counts do not increase
//! on a busy machine. `measure::supervision` measures the time overhead.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use harness::{Cluster, Condition, Ledger, assert_contains, exits_with, outcome};
use pg_replica_host::guard::{command_line, server_processes};
use pg_replica_protocol::control::Mode;
use rustix::process::{Pid, Signal, kill_process};

use crate::measure::number_after;

fn counter(pid: Pid, file: &str, name: &str) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    Some(number_after(&text, name))
}

/// The processes of a member whose title satisfies `is_meant`.
fn processes(cluster: &Cluster, member: usize, is_meant: impl Fn(&str) -> bool) -> Vec<Pid> {
    let mut all = cluster.processes(member);
    all.retain(|pid| is_meant(&String::from_utf8_lossy(&command_line(*pid))));
    all
}

/// By how much a counter of these processes grows in total while `work` runs.
fn growth(processes: &[Pid], file: &str, name: &str, work: impl FnOnce()) -> f64 {
    let read = || Vec::from_iter(processes.iter().map(|pid| counter(*pid, file, name)));
    let before = read();
    work();
    read().into_iter().zip(before).filter_map(|(after, before)| Some(after? - before?)).sum()
}

#[test]
fn supervision_causes_no_work_per_commit_and_little_per_idle_second() {
    const COMMITS: u32 = 3_000;
    /// For the primary's observer and all sessions of nodes there: observations, pings from two
    /// standbys, and the maintenance.
    const WAKEUPS_PER_SECOND_MAX: f64 = 35.0;
    const READS_PER_SECOND_MAX: f64 = 150.0;
    const WAKEUPS: &str = "\nvoluntary_ctxt_switches:";
    let Some(cluster) = Cluster::builder().with_app().start() else { return };
    cluster.wait_for(Condition::Healthy);
    cluster.sql("create table numbers (n int)");
    let supervisors = processes(&cluster, cluster.primary(), |title| {
        title.contains("pg_replica observer")
            || title.contains(" replica_keeper ")
            || (title.contains("walsender replica_") && !title.contains("streaming"))
    });
    assert!(supervisors.len() >= 4, "found only {supervisors:?}");
    let script = cluster.directory.write("insert.sql", "insert into numbers values (1)");

    let began = Instant::now();
    let wakeups = growth(&supervisors, "status", WAKEUPS, || {
        let commits = format!("--transactions={COMMITS}");
        cluster.run_tool("pgbench", &["-n", &commits, "-f", &script, &cluster.direct_app_url()]);
    });
    let periodic = WAKEUPS_PER_SECOND_MAX * began.elapsed().as_secs_f64();
    let per_commit = (wakeups - periodic) / f64::from(COMMITS);
    assert!(per_commit < 0.1, "each commit caused {per_commit:.1} wake-ups");

    let began = Instant::now();
    let nodes = [1, 2, 3].map(|member| cluster.pid(member));
    let mut wakeups = 0.0;
    let reads = growth(&nodes, "io", "syscr:", || {
        // One period of the maintenance.
        wakeups = growth(&supervisors, "status", WAKEUPS, || sleep(Duration::from_secs(10)));
    });
    let wakeups = wakeups / began.elapsed().as_secs_f64();
    let reads = reads / 3.0 / began.elapsed().as_secs_f64();
    println!("per idle second: {wakeups:.0} wake-ups in PostgreSQL, {reads:.0} reads by a node");
    assert!(wakeups <= WAKEUPS_PER_SECOND_MAX && reads <= READS_PER_SECOND_MAX);
}

#[test]
fn a_lock_queue_on_pg_class_neither_gets_the_primary_killed_nor_blocks_a_switchover() {
    let builder = Cluster::builder().with_app().set("postgres.hba=['host all all all trust']");
    let Some(cluster) = builder.start() else { return };
    let epoch = cluster.wait_for(Condition::Healthy).epoch;
    let primary = cluster.primary();
    let ledger = Ledger::start(&cluster);
    let start_waiting = |event: &str, statements: &str| {
        let url = format!("postgresql://app@{}/postgres", cluster.hosts[primary].postgres);
        let psql = cluster.background(event, &mut cluster.tool("psql", &["-Xc", statements, &url]));
        let waiting = format!("select 1 from pg_stat_activity where wait_event = '{event}'");
        harness::within(harness::LIMIT, "it waits", || !cluster.sql(&waiting).is_empty());
        psql
    };

    let _reader = start_waiting("PgSleep", "select count(*) from pg_class; select pg_sleep(600)");
    let mut waiter = start_waiting("relation", "create rule r as on insert to pg_class do nothing");
    // So many invalidations make every session reload its caches, for which it needs pg_class.
    cluster.sql(
        "do $$ begin for i in 1..500 loop \
         execute format('create temporary table t%s (n int)', i); end loop; end $$",
    );
    // Several times the limit for a server that cannot be observed.
    sleep(Duration::from_secs(4));

    assert!(waiter.is_running(), "{}", waiter.output());
    assert_eq!(cluster.wait_for(Condition::Streaming).epoch, epoch);
    // The lock must not prevent the drain, which lets this transaction finish.
    let statements = ["-c", "begin", "-c", "select pg_sleep(1)", "-c", "commit"];
    let mut psql = cluster.tool("psql", &["-X", &cluster.app_url()]);
    let mut transaction = cluster.background("transaction", psql.args(statements));
    harness::within(harness::LIMIT, "it begins", || transaction.output().contains("BEGIN"));
    cluster.admin("switchover --yes");
    harness::within(harness::LIMIT, "it ends", || !transaction.is_running());
    assert!(transaction.output().contains("COMMIT"), "{}", transaction.output());
    let written = ledger.finish();
    written.assert_no_errors();
    written.assert_stored(&cluster);
    assert_eq!(cluster.metric(primary, "pg_replica_fences_total"), 0.0);
}

#[test]
#[ignore = "slow"]
fn a_switchover_in_async_mode_loses_nothing_if_its_shutdown_is_killed() {
    let builder = Cluster::builder().mode(Mode::Async).set("settings.failover_timeout_ms=200");
    let Some(cluster) = builder.with_app().start() else { return };
    cluster.wait_for(Condition::Healthy);
    let primary = cluster.primary();
    cluster.sql("create table numbers (n int)");
    // The standbys miss the next commit, and the shutdown waits for these walsenders.
    for walsender in processes(&cluster, primary, |title| title.contains(" streaming ")) {
        kill_process(walsender, Signal::STOP).unwrap();
    }
    cluster.sql("insert into numbers values (1)");

    let switchover =
        cluster.background("switchover", &mut cluster.admin_command("switchover --yes"));
    cluster.await_log(primary, "shutting down PostgreSQL");
    // As on a host that is out of memory: the node stalls, and PostgreSQL is killed.
    kill_process(cluster.pid(primary), Signal::STOP).unwrap();
    for pid in server_processes(cluster.data_dir(primary).as_ref()).unwrap() {
        let _ = kill_process(pid, Signal::KILL);
    }
    sleep(Duration::from_secs(6));
    kill_process(cluster.pid(primary), Signal::CONT).unwrap();

    assert_contains(&switchover.wait().unwrap_err(), "failed before the switchover");
    cluster.wait_for(Condition::Streaming);
    assert_eq!(cluster.sql("select count(*) from numbers"), "1");
}

#[test]
fn a_member_without_the_extension_names_the_package_and_creates_no_database() {
    let Some(postgres) = harness::Postgres::under_test() else { return };
    let directory = harness::Directory::on_disk();
    let builder = Cluster::builder().members(1).mode(Mode::Async);
    let builder = builder.postgres(&postgres.without_extension(&directory));
    let Some(cluster) = builder.build() else { return };

    let refusal = outcome(&mut cluster.node("run", 1, &[])).unwrap_err();

    assert_contains(&refusal, &format!("postgresql-{}-pg-replica", postgres.major()));
    assert!(!fs::exists(cluster.data_dir(1)).unwrap());
}

#[test]
#[ignore = "slow"]
fn the_observer_gets_a_worker_slot_and_survives_a_signal_and_a_deleted_socket() {
    let builder = Cluster::builder().members(1).mode(Mode::Async).with_app();
    let Some(mut cluster) = builder.start() else { return };
    cluster.stop(&[1]);
    let file = format!("{}/postgresql.conf", cluster.data_dir(1));
    let mut append = cluster.as_nodes("sh");
    exits_with(0, append.args(["-c", "echo max_worker_processes = 0 >>\"$0\"", &file]));
    cluster.start(&[1]);
    let epoch = cluster.wait_for(Condition::Streaming).epoch;
    let observers = || processes(&cluster, 1, |title| title.contains("pg_replica observer"));
    let first = observers()[0];

    kill_process(first, Signal::TERM).unwrap();

    harness::within(harness::LIMIT, "it restarts", || observers().iter().any(|pid| *pid != first));
    assert_eq!(cluster.wait_for(Condition::Streaming).epoch, epoch);

    let socket = cluster.path(1, "state/home/socket/state.sock");
    fs::remove_file(&socket).unwrap();
    cluster.kill_node(1);

    harness::within(harness::LIMIT, "the socket is back", || fs::exists(&socket).unwrap());
}
