//! I14 on real servers: a firewall blocks the primary's PostgreSQL port, while its node stays
//! reachable. The plans in `chaos/plans/` also block the port for the clients.

use std::thread::sleep;
use std::time::{Duration, Instant};

use harness::{Cluster, Condition, LIMIT, Ledger, within};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::health::HealthCode;

const FORWARDED: &str =
    "select count(*) from pg_stat_replication where state = 'streaming' and client_addr is null";

/// Starts a cluster whose standbys cannot reach the primary's port.
fn with_blocked_primary(mode: Mode) -> Option<(Cluster, Ledger)> {
    let mut cluster = Cluster::builder().mode(mode).in_namespaces().with_app().start()?;
    let ledger = Ledger::start_at(&cluster, &cluster.direct_app_url());
    ledger.await_progress();
    cluster.block_postgres_port(&cluster.standbys(), cluster.primary());
    Some((cluster, ledger))
}

#[test]
fn an_async_primary_stays_while_clients_write_and_hands_over_when_they_stop() {
    let Some((cluster, ledger)) = with_blocked_primary(Mode::Async) else { return };
    let former = cluster.primary();
    sleep(Duration::from_secs(20));
    assert_eq!(cluster.primary(), former);
    assert_eq!(cluster.psql(former, FORWARDED), "2");
    cluster.wait_for(Condition::Failing(HealthCode::LoginFailing));

    let written = ledger.finish();
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    written.assert_no_errors();
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "release check"]
fn an_async_primary_that_is_stopped_soon_after_the_block_hands_over_first() {
    let Some((mut cluster, ledger)) = with_blocked_primary(Mode::Async) else { return };
    let former = cluster.primary();
    sleep(Duration::from_secs(2));

    assert!(cluster.stop(&[former]));

    cluster.wait_for(Condition::PrimaryOtherThan(former));
    ledger.finish().assert_stored(&cluster);
}

#[test]
#[ignore = "release check"]
fn standbys_stream_directly_again_once_the_port_is_open() {
    let Some((mut cluster, ledger)) = with_blocked_primary(Mode::Async) else { return };
    let primary = cluster.primary();
    cluster.await_psql(primary, FORWARDED, "2");

    cluster.block_postgres_port(&[], primary);

    cluster.await_psql(primary, FORWARDED, "0");
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.primary(), primary);
    ledger.finish().assert_stored(&cluster);
}

#[test]
#[ignore = "release check"]
fn a_restarted_standby_catches_up_through_the_nodes_and_allows_the_failover() {
    let Some((mut cluster, ledger)) = with_blocked_primary(Mode::QuorumSync) else { return };
    let blocked = Instant::now();
    let former = cluster.primary();
    let standby = cluster.standbys()[0];
    sleep(Duration::from_secs(10));

    cluster.kill(standby);
    cluster.start(&[standby]);

    within(LIMIT, "another member is the primary", || cluster.primary() != former);
    ledger.await_progress();
    assert!(blocked.elapsed() < Duration::from_secs(20), "{:?}", blocked.elapsed());
    ledger.finish().assert_stored(&cluster);
}
