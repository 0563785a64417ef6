//! Two database servers and a witness with `allow_single_copy`, on real servers.

use std::thread::sleep;
use std::time::Duration;

use harness::{Builder, Cluster, Condition, Ledger, assert_contains};
use pg_replica_protocol::health::HealthCode;
use rustix::process::{Pid, Signal, kill_process};

fn pair() -> Option<(Cluster, usize, usize)> {
    pair_from(Cluster::builder())
}

fn pair_from(builder: Builder) -> Option<(Cluster, usize, usize)> {
    let builder = builder.witnesses(&[3]).set("settings.allow_single_copy=true");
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
#[ignore = "release check"]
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

#[test]
#[ignore = "release check"]
fn a_standby_that_is_connected_but_confirms_nothing_stalls_commits_only_briefly() {
    let builder = Cluster::builder().set("settings.failover_timeout_ms=200");
    let Some((cluster, primary, _)) = pair_from(builder) else { return };
    let ledger = Ledger::start(&cluster);
    ledger.await_progress();
    let walsender =
        cluster.psql(primary, "select pid from pg_stat_replication where sync_priority > 0");
    let walsender = walsender.parse().ok().and_then(Pid::from_raw).expect("the standby streams");

    kill_process(walsender, Signal::STOP).expect("it runs");
    sleep(Duration::from_secs(20));
    let written = ledger.finish();
    let _ = kill_process(walsender, Signal::CONT);

    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.primary(), primary);
    assert!(written.longest_pause() < Duration::from_secs(5), "{:?}", written.longest_pause());
    written.assert_no_errors();
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "release check"]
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
