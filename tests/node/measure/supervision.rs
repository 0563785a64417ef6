//! Measures supervision overhead relative to a baseline from the same run. Use `ci/measure
//! supervision` to run it.
//!
//! Only one cluster runs at a time, because an idle cluster's background work would slow down the
//! baseline.

use std::thread::sleep;
use std::time::Duration;

use harness::{CLIENTS, Cluster, Condition, option};

use super::by_hand::ByHand;
use super::{median, number_after, rounds};

const MEMBERS: [usize; 3] = [1, 2, 3];
/// The work that follows the start of a cluster ends within this time. In particular, the standbys
/// go back to filling new WAL segments with zeros, without which each flush is slower.
const SETTLING_TIME: Duration = Duration::from_secs(12);

/// A healthy cluster whose clients connect directly.
fn managed_cluster() -> Option<Cluster> {
    let builder = Cluster::builder().on_disk().with_app();
    let mut cluster = builder.set("tls.allow_cleartext=true").start()?;
    cluster.stop(&[CLIENTS]);
    cluster.wait_for(Condition::Healthy);
    Some(cluster)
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
    let Some(mut managed) = managed_cluster() else { return };
    managed.stop(&MEMBERS);
    let Some(mut by_hand) = ByHand::like(&managed) else { return };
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
    let major = managed.postgres.major();
    println!("PostgreSQL {major}: throughput managed / by hand: {ratio:.2}, from {ratios:.2?}");
}
