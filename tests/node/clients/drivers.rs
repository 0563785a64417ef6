//! Drivers, frameworks and pgbench write through the router while the primary changes repeatedly. A
//! switchover must not cause any errors, and other faults may cause only SQLSTATE `40001`.
//!
//! `ROUTER_FAULTS=10` is the number of faults in each test.

use harness::{CLIENTS, Cluster, Condition, LIMIT, option, tools, within};
use rustix::process::Signal;

use super::applications::{self, Applications, DRIVERS, FRAMEWORKS, HEADING};
use super::start_pgbouncer;

/// What happens to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Switchover,
    Crash,
    Freeze,
}

const BALANCES: &str = "select count(distinct sum) from (
    select sum(abalance) from pgbench_accounts union all select sum(tbalance) from pgbench_tellers
    union all select sum(bbalance) from pgbench_branches
    union all select sum(delta) from pgbench_history) as sums";

const PREPARED_CLIENTS: &str = "select count(*) from pg_stat_activity
    where application_name = 'prepared' and state = 'idle' and query = 'END;'";

fn are_told_the_truth(names: [&'static str; 4], fault: Fault) {
    let Some(()) = tools::debian(&["pgbouncer"]) else { return };
    let builder = Cluster::builder()
        .with_app()
        .set("postgres.parameters.dynamic_shared_memory_type=mmap")
        // Each failover copies a WAL segment, and the defaults would keep all of these copies.
        .set("postgres.parameters.wal_keep_size=32MB")
        .set("postgres.parameters.min_wal_size=32MB")
        .set("postgres.parameters.max_wal_size=64MB")
        .set("postgres.parameters.checkpoint_timeout=30s");
    let Some(mut cluster) = builder.start() else { return };
    let Some(()) = applications::install(&cluster) else { return };
    let router = cluster.hosts[CLIENTS].postgres;
    let (_pgbouncer, pooled_url) = start_pgbouncer(&cluster, router, "pool_mode = transaction");
    cluster.run_tool("pgbench", &["--initialize", "--quiet", &cluster.app_url()]);

    let mut applications = Applications::start(&cluster, names, &cluster.app_url());
    // pgbench retries a transaction after 40001, and gives up after any other error.
    let pgbenches =
        [("prepared", cluster.app_url()), ("simple", pooled_url)].map(|(protocol, url)| {
            let options =
                "--no-vacuum --client=2 --rate=50 --time=1000000 --max-tries=10".split(' ');
            let mut pgbench = cluster.tool("pgbench", &["--protocol", protocol]);
            cluster.background(protocol, pgbench.env("PGAPPNAME", protocol).args(options).arg(url))
        });
    // pgbench prepares its statements in its first transaction, and does not retry if that fails.
    within(LIMIT, "pgbench has prepared its statements", || cluster.sql(PREPARED_CLIENTS) == "2");
    for _ in 0..option("ROUTER_FAULTS", 10) {
        cluster.wait_for(Condition::Healthy);
        let primary = cluster.primary();
        applications.survive(|| match fault {
            Fault::Switchover => drop(cluster.admin("switchover --yes")),
            Fault::Crash => cluster.kill(primary),
            Fault::Freeze => cluster.signal(primary, Signal::STOP),
        });
        match fault {
            Fault::Switchover => {}
            Fault::Crash => cluster.start(&[primary]),
            Fault::Freeze => cluster.signal(primary, Signal::CONT),
        }
        cluster.wait_for(Condition::PrimaryOtherThan(primary));
    }

    println!("{HEADING}");
    for verdict in applications.finish(&cluster) {
        println!("{verdict}");
        assert!(verdict.wrong_answers == 0 && verdict.other_errors.is_empty());
        assert!(fault != Fault::Switchover || verdict.retryable == 0);
    }
    for mut pgbench in pgbenches {
        let output = pgbench.output();
        assert!(pgbench.is_running() && !output.contains("error") && !output.contains("abort"));
    }
    assert_eq!(cluster.sql(BALANCES), "1", "pgbench's balances must add up");
}

#[test]
#[ignore = "slow"]
fn drivers_see_no_error_in_switchovers() {
    are_told_the_truth(DRIVERS, Fault::Switchover);
}

#[test]
#[ignore = "slow"]
fn drivers_are_told_the_truth_in_crashes() {
    are_told_the_truth(DRIVERS, Fault::Crash);
}

#[test]
#[ignore = "slow"]
fn drivers_are_told_the_truth_when_the_primary_freezes() {
    are_told_the_truth(DRIVERS, Fault::Freeze);
}

#[test]
#[ignore = "slow"]
fn frameworks_see_no_error_in_switchovers() {
    are_told_the_truth(FRAMEWORKS, Fault::Switchover);
}

#[test]
#[ignore = "slow"]
fn frameworks_are_told_the_truth_in_crashes() {
    are_told_the_truth(FRAMEWORKS, Fault::Crash);
}
