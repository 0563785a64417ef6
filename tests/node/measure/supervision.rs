//! Measures supervision overhead relative to a baseline from the same run. Use `ci/measure
//! supervision` to run it.
//!
//! Only one cluster runs at a time, because an idle cluster's background work would slow down the
//! baseline.

use std::thread::sleep;
use std::time::Duration;

use harness::{Background, CLIENTS, Cluster, Condition, LIMIT, Ledger, option, within};
use itertools::Itertools;
use pg_replica_protocol::control::Mode;

use super::by_hand::ByHand;
use super::{cpu_time, median, number_after, observation_time, patroni, rounds};

const MEMBERS: [usize; 3] = [1, 2, 3];
/// The work that follows the start of a cluster ends within this time. In particular, the standbys
/// go back to filling new WAL segments with zeros, without which each flush is slower.
const SETTLING_TIME: Duration = Duration::from_secs(12);

/// A healthy cluster whose clients connect directly.
fn managed_cluster(mode: Mode) -> Option<Cluster> {
    let builder = Cluster::builder().mode(mode).on_disk().with_app();
    let mut cluster = builder.set("tls.allow_cleartext=true").start()?;
    cluster.stop(&[CLIENTS]);
    cluster.wait_for(Condition::Healthy);
    Some(cluster)
}

fn report(cluster: &Cluster, result: &str, target: &str, is_met: bool) {
    let verdict = if is_met { "met" } else { "MISSED" };
    println!("PostgreSQL {}: {result} (target: {target}; {verdict})", cluster.postgres.major());
}

/// Runs pgbench on fresh tables for `PGBENCH_SECONDS=10`, and then stops the cluster.
fn transactions_per_second(cluster: &mut Cluster) -> f64 {
    sleep(SETTLING_TIME);
    let url = format!("{}&sslmode=require", cluster.direct_app_url());
    cluster.run_tool("pgbench", &["--initialize", "--scale=5", "--quiet", &url]);
    let run = |limit: &str| cluster.run_tool("pgbench", &["-n", "-c16", "-Mprepared", limit, &url]);
    // A time limit includes the logins, so a short one can expire before the first transaction.
    run("--transactions=50");
    // A managed cluster requests a checkpoint after its start. Both sides need one at the same
    // point, because the full-page writes that follow are most of the WAL of a short run.
    for member in MEMBERS {
        cluster.psql(member, "checkpoint");
    }
    rustix::fs::sync();
    let seconds: u32 = option("PGBENCH_SECONDS", 10);
    let speed = number_after(&run(&format!("--time={seconds}")), "tps =");
    println!("{speed:.0} transactions per second");
    cluster.stop(&MEMBERS);
    speed
}

#[test]
#[ignore = "measurement"]
fn throughput() {
    let Some(mut managed) = managed_cluster(Mode::QuorumSync) else { return };
    managed.stop(&MEMBERS);
    let Some(mut by_hand) = ByHand::like(&managed, Mode::QuorumSync) else { return };
    by_hand.cluster.stop(&MEMBERS);
    let mut run_managed = || {
        managed.start(&MEMBERS);
        managed.wait_for(Condition::Streaming);
        transactions_per_second(&mut managed)
    };
    let mut run_by_hand = || {
        by_hand.start();
        transactions_per_second(&mut by_hand.cluster)
    };

    let mut ratios = Vec::new();
    for round in 0..rounds() {
        // The order alternates, so that a drift in the machine's speed cancels out.
        ratios.push(if round % 2 == 0 {
            run_managed() / run_by_hand()
        } else {
            let baseline = run_by_hand();
            run_managed() / baseline
        });
    }

    let ratio = median(&ratios);
    let result = format!("throughput, managed / by hand: {ratio:.2}, the median of {ratios:.2?}");
    report(&managed, &result, "at least 0.97", ratio >= 0.97);
}

/// CPU seconds per minute of everything on the three hosts, and of these further processes.
fn idle_cpu_of(cluster: &Cluster, others: &[Background]) -> f64 {
    let used = || -> Duration {
        let on_hosts = MEMBERS.into_iter().flat_map(|member| cluster.processes(member));
        on_hosts.chain(others.iter().map(Background::pid)).unique().map(cpu_time).sum()
    };
    sleep(SETTLING_TIME);
    let span = 3 * observation_time();
    let before = used();
    sleep(span);
    60.0 * (used() - before).div_duration_f64(span)
}

#[test]
#[ignore = "measurement"]
fn idle_cpu() {
    let Some(mut managed) = managed_cluster(Mode::QuorumSync) else { return };
    let ours = idle_cpu_of(&managed, &[]);
    managed.stop(&MEMBERS);
    let Some((patroni, etcd)) = patroni::start_cluster() else { return };
    let theirs = idle_cpu_of(&patroni, &etcd);

    let ratio = ours / theirs;
    let result =
        format!("idle CPU, ours / Patroni's: {ours:.1} / {theirs:.1} s per minute = {ratio:.2}");
    report(&managed, &result, "at most 0.5", ratio <= 0.5);
}

#[derive(Clone, Copy)]
enum Change {
    Switchover,
    /// All processes of the primary are killed.
    Crash,
}

fn start_client(cluster: &Cluster) -> Ledger {
    // A new standby has to finish its start, and to write its files.
    sleep(Duration::from_secs(1));
    rustix::fs::sync();
    let ledger = Ledger::start_at(cluster, &cluster.direct_app_url());
    ledger.await_pause();
    ledger
}

fn managed_pause(cluster: &mut Cluster, change: Change) -> Duration {
    cluster.wait_for(Condition::Streaming);
    within(LIMIT, "the Raft leader is a standby", || cluster.raft_leader() != cluster.primary());
    let old = cluster.primary();
    let ledger = start_client(cluster);
    match change {
        Change::Switchover => drop(cluster.admin("switchover --yes")),
        Change::Crash => cluster.kill(old),
    }
    let pause = ledger.finish().longest_pause();
    if matches!(change, Change::Crash) {
        cluster.start(&[old]);
    }
    pause
}

fn floor_pause(servers: &mut ByHand, change: Change) -> Duration {
    let ledger = start_client(&servers.cluster);
    let old = match change {
        Change::Switchover => servers.switch_over(),
        Change::Crash => servers.crash_and_fail_over(),
    };
    let pause = ledger.finish().longest_pause();
    servers.rebuild(old);
    pause
}

/// Compares the longest time between two commits of a client, which includes its own 20 ms pause.
fn compare_pauses(mode: Mode, change: Change) {
    let median_ms = |measure: &mut dyn FnMut() -> Duration| {
        let pauses = Vec::from_iter((0..rounds()).map(|_| measure().as_secs_f64() * 1e3));
        println!("pauses in ms: {pauses:.0?}");
        median(&pauses)
    };
    let Some(mut managed) = managed_cluster(mode) else { return };
    let ours = median_ms(&mut || managed_pause(&mut managed, change));
    managed.stop(&MEMBERS);
    let Some(mut by_hand) = ByHand::like(&managed, mode) else { return };
    let floor = median_ms(&mut || floor_pause(&mut by_hand, change));

    match change {
        Change::Switchover => {
            let ratio = ours / floor;
            let result =
                format!("{mode} switchover / floor: {ours:.0} / {floor:.0} ms = {ratio:.2}");
            report(&managed, &result, "at most 1.25", ratio <= 1.25);
        }
        Change::Crash => {
            let extra = ours - floor;
            let result = format!("crash failover - floor: {ours:.0} - {floor:.0} = {extra:.0} ms");
            report(&managed, &result, "at most 100 ms", extra <= 100.0);
        }
    }
}

#[test]
#[ignore = "measurement"]
fn switchover() {
    compare_pauses(Mode::QuorumSync, Change::Switchover);
    compare_pauses(Mode::Async, Change::Switchover);
}

#[test]
#[ignore = "measurement"]
fn crash_failover() {
    compare_pauses(Mode::QuorumSync, Change::Crash);
}
