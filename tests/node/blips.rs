//! A brief disturbance costs only its own length, and a slow link is not a dead link. The primary
//! waits for its lease instead of being killed, so these tests also check that the wait is safe if
//! the primary really has been replaced.

use std::thread::sleep;
use std::time::{Duration, Instant};

use harness::lab::LinkFault;
use harness::{
    Blip, BlipClients, Builder, Cluster, Condition, Disturbance, LIMIT, OpenTransaction, Repeater,
    Session, assert_contains, within,
};
use itertools::{Itertools, iproduct};
use pg_replica_protocol::control::{Mode, Timing};

/// Less than the default of `failover_timeout_ms`, and more than the lease in `async` mode.
const SHORT_BLIP_MS: u64 = 1_500;
/// How much longer than the blip itself commits may pause.
const ADDED_PAUSE_MAX: Duration = Duration::from_millis(1_500);

fn start(builder: Builder) -> Option<Cluster> {
    let cluster = builder.in_namespaces().with_app().start()?;
    cluster.wait_for(Condition::Healthy);
    Some(cluster)
}

/// Injects the blips one at a time, and fails the test if one of them costs more than a pause.
/// Returns how much longer than each blip its pause was.
fn ride_out(cluster: &mut Cluster, blips: &[Blip]) -> Vec<Duration> {
    let epoch = cluster.wait_for(Condition::Healthy).epoch;
    let primary = cluster.primary();
    let postmasters = |cluster: &Cluster| [1, 2, 3].map(|member| cluster.postmaster(member));
    let original_postmasters = postmasters(cluster);
    let mut added_pauses = Vec::new();
    for blip in blips {
        let clients = BlipClients::start(cluster, primary);
        let routed = OpenTransaction::begin(&cluster.app_url());

        blip.inject(cluster, primary);

        assert_eq!(clients.await_writers(), Ok(()), "{blip}: the writers");
        assert_eq!(cluster.wait_for(Condition::Healthy).epoch, epoch, "{blip}: the epoch");
        assert_eq!(routed.commit(), Ok(()), "{blip}: the routed transaction");
        let cost = clients.finish(cluster);
        assert_eq!(cost.sessions, Ok(()), "{blip}: the writers");
        assert_eq!(cost.transaction, Ok(()), "{blip}: the direct transaction");
        assert!(cost.has_unlogged_row, "{blip}: the unlogged row is lost");
        assert_eq!(postmasters(cluster), original_postmasters, "{blip}: the postmasters");
        let added = cost.pause.saturating_sub(blip.length);
        println!(
            "{blip}: commits paused for {:.2?}, which adds {added:.2?} ({:.2?} over the network)",
            cost.pause, cost.remote_pause
        );
        added_pauses.push(added);
    }
    added_pauses
}

fn short_blips_are_harmless(mode: Mode) {
    let Some(mut cluster) = start(Cluster::builder().mode(mode)) else { return };
    let all = Disturbance::WITHOUT_A_MAJORITY.into_iter().chain(Disturbance::OF_THE_PRIMARY);
    ride_out(&mut cluster, &all.map(|it| it.lasting_ms(SHORT_BLIP_MS)).collect_vec());
}

#[test]
fn blips_within_the_failover_timeout_are_harmless_in_quorum_sync_mode() {
    short_blips_are_harmless(Mode::QuorumSync);
}

#[test]
#[ignore = "slow"]
fn blips_within_the_failover_timeout_are_harmless_in_async_mode() {
    short_blips_are_harmless(Mode::Async);
}

fn a_lost_majority_costs_only_a_pause(mode: Mode, lengths_ms: &[u64]) {
    let Some(mut cluster) = start(Cluster::builder().mode(mode)) else { return };
    let all = iproduct!(lengths_ms, Disturbance::WITHOUT_A_MAJORITY);
    let blips =
        all.map(|(length_ms, disturbance)| disturbance.lasting_ms(*length_ms)).collect_vec();

    let added_pauses = ride_out(&mut cluster, &blips);

    for (blip, added) in blips.iter().zip(added_pauses) {
        assert!(added < ADDED_PAUSE_MAX, "{blip}: the cluster added {added:.2?} to the pause");
    }
}

#[test]
fn three_seconds_without_a_majority_cost_only_a_pause_in_async_mode() {
    a_lost_majority_costs_only_a_pause(Mode::Async, &[3_000]);
}

#[test]
#[ignore = "slow"]
fn up_to_ten_seconds_without_a_majority_cost_only_a_pause_in_async_mode() {
    a_lost_majority_costs_only_a_pause(Mode::Async, &[8_000, 10_000]);
}

#[test]
#[ignore = "slow"]
fn up_to_ten_seconds_without_a_majority_cost_only_a_pause_in_quorum_sync_mode() {
    a_lost_majority_costs_only_a_pause(Mode::QuorumSync, &[3_000, 8_000, 10_000]);
}

#[test]
#[ignore = "slow"]
fn all_twelve_blips_are_harmless_with_a_failover_timeout_of_five_seconds() {
    let builder = Cluster::builder().set("settings.failover_timeout_ms=5000");
    let Some(mut cluster) = start(builder) else { return };
    ride_out(&mut cluster, &Blip::TWELVE);
}

/// A primary that has lost the other members, with direct clients that can still reach it.
struct CutOffPrimary {
    member: usize,
    clients: [(&'static str, Repeater); 3],
    /// The lease was last renewed before the cut, so it has expired by this time.
    lease_end: Instant,
}

impl CutOffPrimary {
    const INSERT: &str = "insert into written default values";
    /// How long a reply that was sent in time may take until its client's thread has read it.
    const REPLY_DELAY_MAX: Duration = Duration::from_millis(300);

    fn cut_off(cluster: &mut Cluster, mode: Mode) -> Self {
        let member = cluster.primary();
        cluster.sql("create table written ()");
        let open = || Session::open(&cluster.app_url_of(member));
        let lock_holder = open();
        // This session's commits do not wait for a standby, so only the fence can stop them.
        lock_holder.sql("select pg_advisory_lock(1); set synchronous_commit = local");
        let clients = [
            ("the reader", Repeater::start(open(), "select 1")),
            ("the writer", Repeater::start(open(), Self::INSERT)),
            ("the holder of an advisory lock", Repeater::start(lock_holder, Self::INSERT)),
        ];
        let lease = match mode {
            Mode::Async => Duration::from_secs(1),
            Mode::QuorumSync => Duration::from_secs(2),
        };
        cluster.cut_off_from_members(&[member]);
        Self { member, clients, lease_end: Instant::now() + lease }
    }

    fn await_lease_end(&self) {
        sleep(self.lease_end.saturating_duration_since(Instant::now()));
    }

    #[track_caller]
    fn assert_clients_are_waiting(&self) {
        for (name, client) in &self.clients {
            assert_eq!(client.error(), None, "{name}");
        }
    }

    #[track_caller]
    fn await_end_of_sessions(&self) {
        within(LIMIT, "the former primary's sessions end", || {
            self.clients.iter().all(|(_, client)| client.error().is_some())
        });
    }

    #[track_caller]
    fn assert_no_reply_without_a_lease(&self) {
        for (name, client) in &self.clients {
            let last = client.last_success().expect("it has succeeded before the cut");
            let late_by = last.answered_at.saturating_duration_since(self.lease_end);
            assert!(
                last.sent_at < self.lease_end && late_by < Self::REPLY_DELAY_MAX,
                "{name} got a reply {late_by:.2?} after the lease had expired"
            );
        }
    }
}

/// What tells a replaced primary's node to kill PostgreSQL.
#[derive(Clone, Copy)]
enum KilledWhen {
    LinksReturn,
    UnresponsiveTimePasses,
}

fn a_replaced_primary_serves_nobody(mode: Mode, killed_when: KilledWhen) {
    let Some(mut cluster) = start(Cluster::builder().mode(mode)) else { return };
    let routed = Session::open(&cluster.app_url());
    routed.sql("set work_mem = '7MB'");
    let postmaster = cluster.postmaster(cluster.primary());

    let former = CutOffPrimary::cut_off(&mut cluster, mode);

    former.await_lease_end();
    assert_eq!(cluster.http_status(former.member, "/primary"), Some(503));
    cluster.wait_for(Condition::PrimaryOtherThan(former.member));
    let successor = cluster.hosts[cluster.primary()].postgres;
    let server_address = "select host(inet_server_addr())";
    // In async mode, the router closes the session, because the failover may have lost its commits.
    if mode == Mode::QuorumSync {
        routed.sql(CutOffPrimary::INSERT);
        assert_eq!(routed.sql(server_address), successor.ip().to_string());
        assert_eq!(routed.sql("show work_mem"), "7MB");
    }
    // Without a `connect_timeout`, libpq tries the second host only if the first one refuses.
    let both_hosts = format!(
        "postgresql://app:app@{},{successor}/app?target_session_attrs=read-write",
        cluster.hosts[former.member].postgres
    );
    assert_eq!(cluster.try_psql_at(&both_hosts, server_address), Ok(successor.ip().to_string()));
    assert_eq!(cluster.http_status(former.member, "/primary"), Some(503));
    assert_eq!(cluster.postmaster(former.member), postmaster, "nobody has waited for the kill");
    former.assert_clients_are_waiting();

    let unresponsive = Timing::default().unresponsive();
    match killed_when {
        KilledWhen::LinksReturn => {
            cluster.heal_network();
            former.await_end_of_sessions();
            let waited = former.lease_end.elapsed();
            assert!(waited < unresponsive - Duration::from_secs(2), "killed after {waited:.2?}");
        }
        KilledWhen::UnresponsiveTimePasses => {
            former.await_end_of_sessions();
            let waited = former.lease_end.elapsed();
            let error = waited.abs_diff(unresponsive);
            assert!(error < Duration::from_secs(2), "killed after {waited:.2?}");
            cluster.heal_network();
        }
    }
    within(LIMIT, "the postmaster is gone", || cluster.postmaster(former.member) != postmaster);
    former.assert_no_reply_without_a_lease();

    cluster.wait_for(Condition::Healthy);
    within(LIMIT, "the history says that the failover was avoidable", || {
        cluster.try_admin("history --json").is_ok_and(|it| it.contains("failover_was_avoidable"))
    });
    assert_contains(&cluster.admin("history"), "failover_timeout_ms");
}

#[test]
fn a_replaced_quorum_sync_primary_serves_nobody_and_is_killed_when_its_links_return() {
    a_replaced_primary_serves_nobody(Mode::QuorumSync, KilledWhen::LinksReturn);
}

#[test]
#[ignore = "slow"]
fn a_replaced_async_primary_serves_nobody_and_is_killed_when_its_links_return() {
    a_replaced_primary_serves_nobody(Mode::Async, KilledWhen::LinksReturn);
}

#[test]
#[ignore = "slow"]
fn a_replaced_quorum_sync_primary_that_stays_cut_off_is_killed_after_unresponsive_ms() {
    a_replaced_primary_serves_nobody(Mode::QuorumSync, KilledWhen::UnresponsiveTimePasses);
}

#[test]
#[ignore = "slow"]
fn a_replaced_async_primary_that_stays_cut_off_is_killed_after_unresponsive_ms() {
    a_replaced_primary_serves_nobody(Mode::Async, KilledWhen::UnresponsiveTimePasses);
}

#[test]
#[ignore = "slow"]
fn a_fenced_primary_acknowledges_nothing_after_its_node_and_its_guard_have_died() {
    for mode in [Mode::QuorumSync, Mode::Async] {
        let Some(mut cluster) = start(Cluster::builder().mode(mode)) else { return };
        let former = CutOffPrimary::cut_off(&mut cluster, mode);
        former.await_lease_end();
        former.assert_clients_are_waiting();

        cluster.kill_node_and_guard(former.member);
        // The standbys can reach the orphaned server again, and could confirm its commits.
        cluster.heal_network();

        cluster.wait_for(Condition::PrimaryOtherThan(former.member));
        cluster.dba_sql(cluster.primary(), CutOffPrimary::INSERT);
        // A new session either gets an error or keeps waiting.
        let url = format!("{}?connect_timeout=5", cluster.app_url_of(former.member));
        cluster.try_psql_at(&url, CutOffPrimary::INSERT).expect_err("the server has no lease");
        former.assert_no_reply_without_a_lease();

        cluster.start(&[former.member]);
        former.await_end_of_sessions();
        cluster.wait_for(Condition::Healthy);
        former.assert_no_reply_without_a_lease();
    }
}

/// Commits 3 MB of WAL while all links between the members have this fault.
fn a_large_transaction_finishes(builder: Builder, fault: LinkFault) {
    /// The slowest of these links needs about 40 s.
    const TRANSFER_LIMIT: Duration = Duration::from_secs(180);
    const LARGE: &str = "create table large as \
                         select repeat(md5(number::text), 30) from generate_series(1, 3000) number";
    let Some(mut cluster) = builder.with_relayed_links().with_app().start() else { return };
    let epoch = cluster.wait_for(Condition::Streaming).epoch;
    let primary = cluster.primary();
    let postmaster = cluster.postmaster(primary);
    let session = Session::open(&cluster.app_url_of(primary));
    let mut standbys = cluster.standbys();
    standbys.retain(|member| !cluster.witnesses.contains(member));

    cluster.degrade_member_links(fault);

    let began = Instant::now();
    session.try_sql_within(TRANSFER_LIMIT, LARGE).expect("the transaction commits");
    println!("the transaction took {:.1?}", began.elapsed());
    for standby in standbys {
        let url = cluster.app_url_of(standby);
        within(TRANSFER_LIMIT, "the standby has the rows", || {
            cluster.try_psql_at(&url, "select count(*) from large").as_deref() == Ok("3000")
        });
    }
    session.sql("insert into large default values");
    assert_eq!(cluster.wait_for(Condition::Streaming).epoch, epoch);
    assert_eq!(cluster.postmaster(primary), postmaster);
}

#[test]
#[ignore = "slow"]
fn a_slow_link_of_one_megabit_does_not_stop_two_servers() {
    let fault = LinkFault { kbit: Some(1_000), ..LinkFault::default() };
    a_large_transaction_finishes(Cluster::builder().witnesses(&[3]), fault);
}

#[test]
#[ignore = "slow"]
fn a_slow_link_with_latency_and_loss_does_not_stop_two_servers() {
    let fault = LinkFault { extra: Duration::from_millis(100), loss: 0.01, ..LinkFault::default() };
    a_large_transaction_finishes(Cluster::builder().witnesses(&[3]), fault);
}

#[test]
#[ignore = "slow"]
fn a_slow_link_of_three_megabits_causes_no_failover_among_three_servers() {
    let fault = LinkFault { kbit: Some(3_000), ..LinkFault::default() };
    a_large_transaction_finishes(Cluster::builder(), fault);
}
