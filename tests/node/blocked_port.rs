//! I14 on real servers: a firewall blocks a PostgreSQL port, while the nodes stay reachable.

use std::thread::sleep;
use std::time::Duration;

use harness::lab::Port;
use harness::{CLIENTS, Cluster, Condition, Ledger, Session, assert_contains};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::health::{HealthCode, Verdict};
use rustix::process::{Pid, Signal, kill_process};

const FORWARDED: &str =
    "select count(*) from pg_stat_replication where state = 'streaming' and client_addr is null";

/// The default failover timeout plus 3 s, which is what acting on positive evidence may cost.
const PROMPTLY: Duration = Duration::from_secs(5);
/// Longer than `unresponsive_ms`.
const OUTLAST_TIMEOUTS: Duration = Duration::from_secs(20);
const MEMBERS: [usize; 3] = [1, 2, 3];

fn healthy(mode: Mode) -> Option<Cluster> {
    let cluster = Cluster::builder().mode(mode).in_namespaces().with_app().start()?;
    cluster.wait_for(Condition::Healthy);
    Some(cluster)
}

fn verdict(cluster: &Cluster) -> Verdict {
    cluster.current_status().expect("a member responds").health.verdict
}

/// Starts a cluster whose standbys cannot reach the primary's port.
fn with_blocked_primary(mode: Mode) -> Option<(Cluster, Ledger)> {
    let mut cluster = healthy(mode)?;
    let ledger = Ledger::start_at(&cluster, &cluster.direct_app_url());
    ledger.await_progress();
    cluster.block(&cluster.standbys(), &[cluster.primary()], Some(Port::Postgres));
    Some((cluster, ledger))
}

#[test]
fn an_async_primary_stays_while_clients_write_and_hands_over_when_they_stop() {
    let Some((cluster, ledger)) = with_blocked_primary(Mode::Async) else { return };
    let former = cluster.primary();
    sleep(OUTLAST_TIMEOUTS);
    assert_eq!(cluster.primary(), former);
    assert_eq!(cluster.psql(former, FORWARDED), "2");
    cluster.wait_for(Condition::Failing(HealthCode::LoginFailing));

    let written = ledger.finish();
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    written.assert_no_errors();
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn an_async_primary_that_is_stopped_soon_after_the_block_hands_over_first() {
    let Some((mut cluster, ledger)) = with_blocked_primary(Mode::Async) else { return };
    let former = cluster.primary();
    sleep(Duration::from_secs(2));

    assert!(cluster.stop(&[former]));

    cluster.wait_for(Condition::PrimaryOtherThan(former));
    ledger.finish().assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn standbys_stream_directly_again_once_the_port_is_open() {
    let Some((mut cluster, ledger)) = with_blocked_primary(Mode::Async) else { return };
    let primary = cluster.primary();
    cluster.await_psql(primary, FORWARDED, "2");

    cluster.heal_network();

    cluster.await_psql(primary, FORWARDED, "0");
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.primary(), primary);
    ledger.finish().assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_synchronous_primary_stays_and_its_commits_promptly_continue_through_the_nodes() {
    let Some((cluster, ledger)) = with_blocked_primary(Mode::QuorumSync) else { return };
    let primary = cluster.primary();

    sleep(OUTLAST_TIMEOUTS);

    assert_eq!((cluster.primary(), verdict(&cluster)), (primary, Verdict::Degraded));
    let written = ledger.finish();
    println!("commits waited for {:?}", written.longest_pause());
    assert!(written.longest_pause() < PROMPTLY, "{:?}", written.longest_pause());
    for standby in cluster.standbys() {
        let logged = format!("a replication connection from n{standby} (10.");
        assert_contains(&cluster.log(primary), &logged);
    }
}

#[test]
fn a_primary_whose_port_is_blocked_for_everyone_is_promptly_replaced() {
    let Some(mut cluster) = healthy(Mode::QuorumSync) else { return };
    let former = cluster.primary();
    let ledger = Ledger::start(&cluster);

    cluster.block(&[CLIENTS, 1, 2, 3], &[former], Some(Port::Postgres));

    cluster.wait_for(Condition::PrimaryOtherThan(former));
    let written = ledger.finish();
    println!("writes paused for {:?}", written.longest_pause());
    assert!(written.longest_pause() < PROMPTLY * 2, "{:?}", written.longest_pause());
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn no_primary_is_deposed_while_all_replication_goes_through_the_nodes() {
    let Some(mut cluster) = healthy(Mode::QuorumSync) else { return };
    let first = cluster.primary();
    let ledger = Ledger::start_with_transactions(&cluster);
    cluster.block(&MEMBERS, &MEMBERS, Some(Port::Postgres));
    cluster.await_psql(first, FORWARDED, "2");

    cluster.kill_node(first);
    cluster.start(&[first]);
    sleep(Duration::from_secs(5));
    assert_eq!(cluster.primary(), first, "restarting a node is no reason for a failover");

    // The former primary writes WAL that no standby has, so it will need a rewind.
    cluster.disconnect(first);
    let _ = cluster.try_psql(first, "set synchronous_commit = local; create table diverged ()");
    cluster.wait_for(Condition::PrimaryOtherThan(first));
    cluster.reconnect(first);
    let second = cluster.primary();
    sleep(OUTLAST_TIMEOUTS);
    assert_eq!((cluster.primary(), verdict(&cluster)), (second, Verdict::Degraded));
    let written = ledger.finish();

    let idle = Session::open(&cluster.app_url_of(second));
    sleep(OUTLAST_TIMEOUTS);
    assert_eq!((cluster.primary(), verdict(&cluster)), (second, Verdict::Degraded));
    idle.sql("create table still_writable ()");
    cluster.heal_network();
    cluster.wait_for(Condition::Healthy);
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn an_unreachable_standby_with_the_most_wal_promptly_hands_it_over() {
    let Some(mut cluster) = healthy(Mode::QuorumSync) else { return };
    let primary = cluster.primary();
    let [ahead, behind] = cluster.standbys()[..] else { panic!("there are two standbys") };
    let ledger = Ledger::start(&cluster);
    cluster.block(&[CLIENTS, 1, 2, 3], &[ahead], Some(Port::Postgres));
    sleep(OUTLAST_TIMEOUTS);
    cluster.cut_link(primary, behind);
    ledger.await_progress();
    ledger.await_progress();

    cluster.kill(primary);

    ledger.await_progress();
    let written = ledger.finish();
    println!("writes paused for {:?}", written.longest_pause());
    assert_eq!(cluster.primary(), behind);
    assert!(written.longest_pause() < PROMPTLY * 2, "{:?}", written.longest_pause());
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn an_async_primary_that_can_only_call_out_keeps_the_commits_that_no_standby_has() {
    let Some(mut cluster) = healthy(Mode::Async) else { return };
    let primary = cluster.primary();
    let ledger = Ledger::start_at(&cluster, &cluster.app_url_of(primary));
    cluster.block(&MEMBERS, &[primary], None);
    sleep(Duration::from_secs(3));
    let written = ledger.finish();
    cluster.block(&[CLIENTS], &[primary], None);

    sleep(OUTLAST_TIMEOUTS * 2);

    let standby = primary % 3 + 1;
    let status = cluster.status(standby).expect("it responds");
    assert_eq!(status.epoch, 1);
    let hints = status.health.checks.iter().map(|check| &*check.hint).collect::<String>();
    assert_contains(&hints, "--accept-data-loss");
    cluster.heal_network();
    cluster.wait_for(Condition::Healthy);
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn suspended_walsenders_are_promptly_resumed() {
    let Some(cluster) = healthy(Mode::QuorumSync) else { return };
    let primary = cluster.primary();
    let ledger = Ledger::start(&cluster);
    let pids = cluster.psql(primary, "select pid from pg_stat_replication where sync_priority > 0");

    for pid in pids.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
        kill_process(pid, Signal::STOP).expect("it runs");
    }

    cluster.await_log(primary, "resumed the walsender");
    let written = ledger.finish();
    assert_eq!(cluster.primary(), primary);
    assert!(written.longest_pause() < PROMPTLY, "{:?}", written.longest_pause());
    written.assert_no_errors();
}
