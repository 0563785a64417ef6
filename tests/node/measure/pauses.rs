//! Measures how long a major upgrade takes, and how long a former primary takes to rejoin.

use std::time::{Duration, Instant};

use harness::{Cluster, Condition, Ledger, exits_with, option, within};
use pg_replica_protocol::control::Mode;
use rustix::process::{Pid, Signal, kill_process};

use crate::upgrade::UpgradeCluster;

/// `TABLES=10` and `MEGABYTES=0` describe the database.
#[test]
#[ignore = "measurement"]
fn major_upgrade() {
    let Some(cluster) = UpgradeCluster::start(Cluster::builder().on_disk()) else { return };
    let tables: u32 = option("TABLES", 10);
    let megabytes: u32 = option("MEGABYTES", 0);
    for number in 3..=tables {
        cluster.sql(&format!("create table t{number} (id int primary key)"));
    }
    cluster.sql(&format!(
        "create table large with (fillfactor = 10) as \
         select repeat('x', 700) from generate_series(1, {megabytes} * 128)"
    ));
    cluster.sql("vacuum analyze large");
    let primary = cluster.primary();
    let end = cluster.psql(primary, "checkpoint; select pg_current_wal_lsn()");
    for standby in cluster.standbys() {
        cluster.await_psql(standby, &format!("select pg_last_wal_replay_lsn() >= '{end}'"), "t");
        cluster.psql(standby, "checkpoint");
    }
    rustix::fs::sync();

    let ledger = Ledger::start_with_transactions(&cluster);
    exits_with(0, &mut cluster.upgrade_command(&["--max-pause=300"]));
    let written = ledger.finish();

    written.assert_no_errors();
    let log = cluster.log(primary);
    let pg_upgrade = log.find("pg_upgrade took").and_then(|at| log[at..].lines().next());
    println!(
        "{} to {}, {tables} tables, {megabytes} MB: pause {:.2?}; {}",
        cluster.old.major(),
        cluster.new.major(),
        written.longest_pause(),
        pg_upgrade.unwrap_or_default()
    );
}

/// `MEGABYTES=1000` is the size of the database.
#[test]
#[ignore = "measurement"]
fn rewind() {
    let megabytes: u32 = option("MEGABYTES", 1_000);
    // The standbys will be 40 MB behind. By default, the cluster would wait for the killed primary.
    let builder = Cluster::builder().mode(Mode::Async).set("settings.max_lag_bytes=1000000000");
    let Some(mut cluster) = builder.on_disk().with_app().start() else { return };
    let rows = |count| {
        format!(
            "select number, repeat(md5(number::text), 30) \
             from generate_series(1, {count}) as number"
        )
    };
    let primary = cluster.primary();
    cluster.sql(&format!("create table large as {}", rows(megabytes * 1_000)));
    let end = cluster.psql(primary, "select pg_current_wal_lsn()");
    let receiver_of = |standby| {
        cluster.await_psql(standby, &format!("select pg_last_wal_replay_lsn() >= '{end}'"), "t");
        let pid = cluster.psql(standby, "select pid from pg_stat_wal_receiver");
        Pid::from_raw(pid.parse().unwrap()).unwrap()
    };
    let receivers: Vec<Pid> = cluster.standbys().into_iter().map(receiver_of).collect();

    // While the standbys receive nothing, the primary writes more than the network buffers hold.
    receivers.iter().for_each(|pid| kill_process(*pid, Signal::STOP).unwrap());
    cluster.sql(&format!("insert into large {}", rows(40_000)));
    cluster.kill(primary);
    let killed = Instant::now();
    // A node may have replaced its receiver in the meantime.
    receivers.iter().for_each(|pid| _ = kill_process(*pid, Signal::CONT));
    cluster.wait_for(Condition::PrimaryOtherThan(primary));
    cluster.start(&[primary]);
    within(Duration::from_secs(300), "the former primary streams", || {
        let status = cluster.try_psql(primary, "select status from pg_stat_wal_receiver");
        status.as_deref() == Ok("streaming")
    });

    let log = cluster.log(primary);
    let way = ["taking a base backup", "rewound"].into_iter().find(|text| log.contains(text));
    let way = way.unwrap_or("no rewind");
    println!("a primary with {megabytes} MB streamed again after {:.1?} ({way})", killed.elapsed());
}
