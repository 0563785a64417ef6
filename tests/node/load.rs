//! A cluster whose CPU and disk are saturated must neither fail over nor kill PostgreSQL.
//!
//! These tests need the machine to themselves, and an optimized binary in `CI_PROGRAM`.
//!
//! * `LOAD_SECONDS=120`: how long the load lasts before the switchover.
//! * `LOAD_LEADER_DEATHS=50`: the maximum number of times to kill the Raft leader under load.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use harness::{Background, Cluster, Condition, Ledger, option, within};
use pg_replica_protocol::control::Mode;

/// How long a switchover under load may stop writes.
const OUTAGE_MAX: Duration = Duration::from_millis(1_500);

/// A cluster on disk, with 1.5 GB of pgbench's data.
fn large_cluster(mode: Mode, shared_buffers: &str) -> Option<Cluster> {
    let cluster = Cluster::builder()
        .mode(mode)
        .on_disk()
        .with_app()
        .set("tls.allow_cleartext=true")
        .set("postgres.hba=['host all all all trust']")
        .set("postgres.parameters.max_connections=600")
        .set(&format!("postgres.parameters.shared_buffers={shared_buffers}"))
        .set("postgres.parameters.checkpoint_timeout=5min")
        .set("postgres.parameters.max_wal_size=8GB")
        .start()?;
    cluster.run_tool(
        "pgbench",
        &["--initialize", "--scale=100", "--quiet", &cluster.direct_app_url()],
    );
    Some(cluster)
}

fn pgbench(cluster: &Cluster, name: &str, options: &str) -> Background {
    let mut pgbench = cluster.tool("pgbench", &["--no-vacuum"]);
    cluster.background(name, pgbench.args(options.split(' ')).arg(cluster.direct_app_url()))
}

/// How often the running nodes have killed their PostgreSQL.
fn kills(cluster: &Cluster) -> f64 {
    (1..=3).map(|member| cluster.metric(member, "pg_replica_fences_total")).sum()
}

/// Kills the node of the Raft leader every five seconds while `clients` runs. Its PostgreSQL, a
/// standby, keeps running.
fn kill_raft_leaders(cluster: &mut Cluster, clients: &mut Background) -> u32 {
    let mut deaths = 0;
    while deaths < option("LOAD_LEADER_DEATHS", 50) && clients.is_running() {
        sleep(Duration::from_secs(4));
        let leader = cluster.raft_leader();
        // The primary hands over the leadership whenever it wins an election.
        if leader == cluster.primary() {
            continue;
        }
        // The counter starts again with the node.
        assert_eq!(cluster.metric(leader, "pg_replica_fences_total"), 0.0);
        cluster.kill_node(leader);
        deaths += 1;
        sleep(Duration::from_secs(1));
        cluster.start(&[leader]);
    }
    deaths
}

fn survives_load(mode: Mode) {
    let Some(mut cluster) = large_cluster(mode, "1GB") else { return };
    let seconds: u64 = option("LOAD_SECONDS", 120);
    let epoch = cluster.wait_for(Condition::Streaming).epoch;

    let mut busy_disk = Command::new("sh");
    let fill = "while dd if=/dev/zero of=\"$0\" bs=1M count=256 conv=fsync status=none; do :; done";
    busy_disk.args(["-c", fill, &cluster.directory.path("busy")]);
    let busy_disk = cluster.background("busy-disk", &mut busy_disk);
    let idle = format!("--client=200 --rate=2 --select-only --time={}", seconds + 60);
    let _idle = pgbench(&cluster, "idle", &idle);
    let mut active = pgbench(&cluster, "active", &format!("--client=300 --time={seconds}"));
    let deaths = kill_raft_leaders(&mut cluster, &mut active);
    println!("{}Raft leaders killed: {deaths}", active.wait().expect("no client is disconnected"));
    drop(busy_disk);
    assert!(deaths > 0);
    assert_eq!(cluster.wait_for(Condition::Streaming).epoch, epoch, "there was a failover");
    assert_eq!(kills(&cluster), 0.0);

    let _active = pgbench(&cluster, "switchover", "--client=100 --time=40");
    let ledger = Ledger::start_at(&cluster, &cluster.direct_app_url());
    // The load has to last for a while, so that the shutdown has dirty pages to write.
    sleep(Duration::from_secs(15));
    cluster.admin("switchover --yes");
    let written = ledger.finish();
    written.assert_stored(&cluster);
    println!("nobody could write for {:?}", written.longest_pause());
    assert_eq!(kills(&cluster), 0.0);
    assert!(written.longest_pause() <= OUTAGE_MAX);
}

#[test]
#[ignore = "slow"]
fn five_hundred_connections_cause_no_failover_and_no_slow_switchover_in_quorum_sync_mode() {
    survives_load(Mode::QuorumSync);
}

#[test]
#[ignore = "slow"]
fn five_hundred_connections_cause_no_failover_and_no_slow_switchover_in_async_mode() {
    survives_load(Mode::Async);
}

/// Each session has to unmap the pages that it has touched, which takes 15 s of CPU time in total.
fn switches_over_with_large_sessions(mode: Mode) {
    const READ_AND_SLEEP: &str = "set enable_seqscan = off;
        select count(*) from pgbench_accounts where ctid = any (array(
            select format('(%s,1)', page)::tid
            from pg_advisory_xact_lock(:client_id % 2), generate_series(0, 163000) as page));
        select pg_sleep(1000);";
    let Some(cluster) = large_cluster(mode, "1600MB") else { return };
    let script = cluster.directory.write("read.sql", READ_AND_SLEEP);
    let _readers =
        pgbench(&cluster, "readers", &format!("--client=380 --transactions=1 --file={script}"));
    let sleepers = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
    within(Duration::from_secs(600), "380 sessions have read the table", || {
        sleep(Duration::from_secs(2));
        cluster.psql(cluster.primary(), sleepers) == "380"
    });

    let former = cluster.primary();
    let ledger = Ledger::start_at(&cluster, &cluster.direct_app_url());
    cluster.admin("switchover --yes");
    cluster.wait_for(Condition::Streaming);

    let pause = ledger.finish().longest_pause();
    println!("nobody could write for {pause:?}");
    assert!(pause <= Duration::from_secs(3));
    assert_eq!(kills(&cluster), 0.0);
    assert!(!cluster.log(former).contains("rewound"));
}

#[test]
#[ignore = "slow"]
fn sessions_that_have_read_all_of_shared_buffers_delay_no_switchover_in_quorum_sync_mode() {
    switches_over_with_large_sessions(Mode::QuorumSync);
}

#[test]
#[ignore = "slow"]
fn sessions_that_have_read_all_of_shared_buffers_delay_no_switchover_in_async_mode() {
    switches_over_with_large_sessions(Mode::Async);
}
