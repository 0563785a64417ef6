//! Two database servers and a witness with `allow_single_copy`, on real servers.

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use harness::{
    Builder, CLIENTS, Cluster, Condition, Ledger, Session, assert_contains, printed, within,
};
use pg_replica_protocol::health::{HealthCode, Verdict};

const WITNESS: usize = 3;

fn pair() -> Option<(Cluster, usize, usize)> {
    pair_from(Cluster::builder())
}

fn pair_from(builder: Builder) -> Option<(Cluster, usize, usize)> {
    let builder = builder.witnesses(&[WITNESS]).set("settings.allow_single_copy=true");
    let cluster = builder.with_app().start()?;
    cluster.wait_for(Condition::Healthy);
    let primary = cluster.primary();
    Some((cluster, primary, 3 - primary))
}

#[test]
fn either_server_can_fail_without_losing_a_commit_or_a_routed_session() {
    let Some((mut cluster, primary, standby)) = pair() else { return };
    let ledger = Ledger::start(&cluster);
    for lost in [standby, primary] {
        ledger.await_progress();
        cluster.kill(lost);
        cluster.wait_for(Condition::Failing(HealthCode::SingleCopy));
        ledger.await_progress();
        if lost == primary {
            ledger.accept_lost_results();
        }
        assert!(cluster.try_admin(&format!("can-stop n{}", 3 - lost)).is_err());
        cluster.start(&[lost]);
        cluster.wait_for(Condition::Healthy);
    }

    let written = ledger.finish();
    written.assert_no_errors();
    written.assert_stored(&cluster);
    assert_contains(&cluster.admin("history"), &format!("exist only on n{primary}"));
}

#[test]
#[ignore = "slow"]
fn the_operator_chooses_between_waiting_for_a_lost_single_copy_and_losing_commits() {
    let Some((mut cluster, primary, standby)) = pair() else { return };
    cluster.kill(standby);
    cluster.wait_for(Condition::Failing(HealthCode::SingleCopy));
    cluster.sql("create table only_here ()");
    cluster.kill(primary);
    cluster.start(&[standby]);

    // This is longer than an election waits for a member after a restart.
    sleep(Duration::from_secs(20));
    let status = cluster.ask(standby, "status").unwrap_or_else(|text| text);
    let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_contains(&status, &format!("bring n{primary} back to lose nothing"));
    assert_contains(&status, "--accept-data-loss");
    assert!(cluster.ask(standby, &format!("failover --to n{standby} --yes")).is_err());

    let forced = format!("failover --to n{standby} --accept-data-loss --yes");
    cluster.ask(standby, &forced).expect("the operator has accepted the loss");
    cluster.wait_for(Condition::PrimaryOtherThan(primary));
    cluster.sql("create table only_here ()");
    cluster.start(&[primary]);
    cluster.wait_for(Condition::Healthy);
}

/// Applies a fault that cuts the primary off from its clients and its standby, while it is busy.
fn assert_fails_over(fault: fn(&mut Cluster, usize, usize)) {
    let Some((mut cluster, primary, standby)) = pair_from(Cluster::builder().in_namespaces())
    else {
        return;
    };
    let ledger = Ledger::start_with_transactions(&cluster);

    fault(&mut cluster, primary, standby);

    sleep(Duration::from_secs(1));
    let written = ledger.finish();
    println!("writes paused for {:?}", written.longest_pause());
    assert!(written.longest_pause() < Duration::from_secs(15), "{:?}", written.longest_pause());
    cluster.heal_network();
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.primary(), standby);
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_primary_that_accepts_no_connections_is_replaced() {
    assert_fails_over(|cluster, primary, standby| {
        cluster.block(&[CLIENTS, standby, WITNESS], &[primary], None);
    });
}

#[test]
fn a_primary_that_reaches_only_the_witness_is_replaced() {
    assert_fails_over(|cluster, primary, standby| {
        let url = cluster.app_url_of(primary);
        let _monitoring = cluster.on_network_of(WITNESS, || Session::open(&url));
        cluster.cut_link(primary, standby);
        cluster.block(&[CLIENTS], &[primary], None);
        sleep(Duration::from_secs(8));
    });
}

#[test]
#[ignore = "slow"]
fn retransmissions_of_clients_that_get_no_answer_do_not_keep_a_primary() {
    assert_fails_over(|cluster, primary, standby| {
        cluster.cut_link(primary, standby);
        cluster.drop_packets_to_clients(primary);
    });
}

#[test]
#[ignore = "slow"]
fn probes_do_not_close_a_session_that_would_have_survived_an_outage() {
    let Some((mut cluster, primary, standby)) = pair_from(Cluster::builder().in_namespaces())
    else {
        return;
    };
    cluster.kill(standby);
    cluster.wait_for(Condition::Failing(HealthCode::SingleCopy));
    let session = Session::open(&cluster.app_url_of(primary));
    // Plain PostgreSQL would give up on the client after 25 s.
    session.sql(
        "set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 5; \
         set tcp_keepalives_count = 3",
    );

    cluster.block(&[CLIENTS], &[primary], None);
    sleep(Duration::from_secs(18));
    cluster.heal_network();

    assert_eq!(session.sql("select 1"), "1");
}

#[test]
#[ignore = "slow"]
fn a_primary_keeps_its_clients_if_the_standby_reaches_only_the_witness() {
    let Some((mut cluster, primary, standby)) = pair_from(Cluster::builder().in_namespaces())
    else {
        return;
    };
    // This client does nothing but wait for its commit, so only a probe shows that it is there.
    let ledger = Ledger::start_at(&cluster, &cluster.app_url_of(primary));
    let idle = Session::open(&cluster.app_url_of(primary));

    cluster.cut_link(primary, standby);
    cluster.block(&[CLIENTS], &[standby], None);

    sleep(Duration::from_secs(12));
    let verdict = || cluster.status(WITNESS).expect("it responds").health.verdict;
    assert_eq!(verdict(), Verdict::Degraded);
    let written = ledger.finish();
    assert!(written.longest_pause() < Duration::from_secs(6), "{:?}", written.longest_pause());
    written.assert_no_errors();
    sleep(Duration::from_secs(20));
    assert_eq!(verdict(), Verdict::Degraded);
    idle.sql("create table still_writable ()");
}

#[test]
#[ignore = "slow"]
fn an_idle_single_copy_is_replaced_by_a_standby_that_has_its_last_commit() {
    let Some((mut cluster, primary, standby)) = pair_from(Cluster::builder().in_namespaces())
    else {
        return;
    };
    cluster.sql("create table kept as select 1");
    let uncommitted = Session::open(&cluster.app_url_of(primary));
    cluster.cut_link(primary, standby);
    cluster.wait_for(Condition::Failing(HealthCode::SingleCopy));
    uncommitted.sql("begin; create table large as select generate_series(1, 200000)");

    cluster.block(&[CLIENTS], &[primary], None);

    cluster.wait_for(Condition::PrimaryOtherThan(primary));
    assert_eq!(cluster.sql("table kept"), "1");
}

#[test]
#[ignore = "slow"]
fn a_single_copy_that_reboots_does_not_wait_for_its_dead_standby() {
    let Some((mut cluster, primary, standby)) = pair() else { return };
    let ledger = Ledger::start(&cluster);
    cluster.kill(standby);
    cluster.wait_for(Condition::Failing(HealthCode::SingleCopy));
    ledger.await_progress();
    sleep(Duration::from_secs(1));

    cluster.kill(primary);
    // A node takes a Raft store in a new file for a reboot.
    let store = cluster.path(primary, "state/raft/raft.redb");
    printed(Command::new("cp").args(["-a", &store, &format!("{store}.new")]));
    fs::rename(format!("{store}.new"), &store).expect("it was just copied");
    cluster.start(&[primary]);

    let written = ledger.finish();
    println!("writes paused for {:?}", written.longest_pause());
    assert!(written.longest_pause() < Duration::from_secs(8), "{:?}", written.longest_pause());
    written.assert_stored(&cluster);
}

/// Restores the witness to a time before the single copy, while the primary is down. Returns the
/// standby, which has missed a commit.
fn restore_witness(cluster: &mut Cluster, is_standby_node_running: bool) -> usize {
    let primary = cluster.primary();
    let standby = 3 - primary;
    let state = cluster.path(WITNESS, "state");
    cluster.kill_node(WITNESS);
    printed(Command::new("cp").args(["-a", &state, &format!("{state}.old")]));
    cluster.start(&[WITNESS]);
    cluster.wait_for(Condition::Healthy);
    if is_standby_node_running {
        cluster.cut_link(primary, standby);
    } else {
        cluster.kill(standby);
    }
    cluster.sql("create table only_here ()");

    cluster.kill(primary);
    cluster.kill_node(WITNESS);
    fs::remove_dir_all(&state).expect("nothing uses it");
    fs::rename(format!("{state}.old"), &state).expect("it was copied above");
    cluster.start(&[WITNESS]);
    standby
}

#[test]
#[ignore = "slow"]
fn a_restored_witness_does_not_elect_a_standby_that_knows_of_the_single_copy() {
    let Some((mut cluster, primary, _)) = pair_from(Cluster::builder().in_namespaces()) else {
        return;
    };
    let standby = restore_witness(&mut cluster, true);

    sleep(Duration::from_secs(40));

    assert_eq!(cluster.status(standby).expect("it responds").epoch, 1);
    cluster.heal_network();
    cluster.start(&[primary]);
    cluster.wait_for(Condition::Healthy);
    cluster.sql("table only_here");
}

/// No running member has any record of the single copy, so the guarantees exclude this case.
#[test]
#[ignore = "slow"]
fn an_election_after_a_restored_witness_has_forgotten_the_single_copy_warns_of_missing_commits() {
    let Some((mut cluster, primary, _)) = pair() else { return };
    let standby = restore_witness(&mut cluster, false);

    cluster.start(&[standby]);

    sleep(Duration::from_secs(15));
    cluster.wait_for(Condition::PrimaryOtherThan(primary));
    assert_contains(&cluster.log(standby), "recent commits may be missing");
    within(Duration::from_secs(10), "the history has the warning", || {
        cluster.admin("history --json").contains("recent commits may be missing")
    });
}

#[test]
#[ignore = "slow"]
fn maintenance_pauses_writes_for_less_than_a_second() {
    let Some((mut cluster, primary, standby)) = pair() else { return };
    let ledger = Ledger::start(&cluster);
    ledger.await_progress();
    cluster.admin(&format!("can-stop n{standby}"));
    assert!(cluster.stop(&[standby]));
    sleep(Duration::from_secs(2));
    cluster.start(&[standby]);
    cluster.admin(&format!("can-stop n{primary} --wait 20"));
    let pause = ledger.finish().longest_pause();
    println!("stopping the standby paused writes for {pause:?}");
    assert!(pause < Duration::from_secs(1), "{pause:?}");

    let ledger = Ledger::start(&cluster);
    ledger.await_progress();
    assert!(cluster.stop(&[primary]));
    ledger.await_progress();
    cluster.start(&[primary]);
    cluster.wait_for(Condition::Healthy);
    cluster.admin("restart --all --yes");
    cluster.wait_for(Condition::Healthy);
    let written = ledger.finish();
    println!("stopping the primary and restarting both: {:?}", written.longest_pause());
    written.assert_no_errors();
    written.assert_stored(&cluster);
}
