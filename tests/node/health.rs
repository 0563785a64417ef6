//! Tests the health verdict on real clusters, and how a cluster responds when a check fails.

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use harness::{Cluster, Condition, LIMIT, Ledger, assert_contains, eventually, exits_with, within};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::health::{HealthCode, Verdict};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const INSERT: &str = "insert into filler select generate_series(1, 5000)";

/// Waits until the history has an outage that has ended, and returns the longest one.
fn longest_outage(cluster: &Cluster) -> Value {
    eventually(LIMIT, "the history has an outage", || {
        let history: Value = cluster.try_admin("history --json")?.parse().unwrap_or_default();
        let outages = history["outages"].as_array().into_iter().flatten();
        let longest = outages.max_by_key(|outage| outage["ms"].as_u64());
        longest.filter(|it| it["ended_at"].is_string()).cloned().ok_or(history.to_string())
    })
}

fn await_error_of_probe(cluster: &Cluster, host: usize, text: &str) {
    within(LIMIT, text, || cluster.page(host, "/primary").is_some_and(|page| page.contains(text)));
}

fn start_times(cluster: &Cluster) -> Vec<String> {
    (1..=3).map(|host| cluster.psql(host, "select pg_postmaster_start_time()")).collect()
}

/// The WAL is on another disk, so that only tables can run out of space.
fn with_small_data_disks(mode: Mode) -> Option<Cluster> {
    Cluster::builder()
        .mode(mode)
        .with_small_disks()
        .with_app()
        .set_each(|cluster, host| vec![format!("postgres.wal_dir={}", cluster.path(host, "wal"))])
        .start()
}

/// PostgreSQL panics if a checkpoint meets a full disk, so none may be in progress.
fn fill_data_disk(cluster: &mut Cluster, host: usize) {
    cluster.psql(host, "checkpoint");
    cluster.disks(host).data.set_full(true).expect("the disk can be filled");
}

fn switches_over_from_a_full_disk(mode: Mode) {
    let Some(mut cluster) = with_small_data_disks(mode) else { return };
    cluster.sql("create table filler (number int)");
    let former = cluster.primary();
    cluster.sql(INSERT);
    cluster.wait_for(Condition::Healthy);

    fill_data_disk(&mut cluster, former);
    assert_contains(
        &cluster.try_psql_at(&cluster.app_url(), INSERT).expect_err(INSERT),
        "No space",
    );
    await_error_of_probe(&cluster, former, "out of disk space");
    cluster.wait_for(Condition::PrimaryOtherThan(former));

    cluster.sql(INSERT);
    assert_eq!(cluster.sql("select count(*) from filler"), "10000");
    let outage = longest_outage(&cluster);
    assert_eq!(outage["reason"], "the primary is out of disk space");
    assert_eq!(outage["planned"], false);
    cluster.wait_for(Condition::Failing(HealthCode::DiskFull));
    cluster.disks(former).data.set_full(false).expect("the space can be freed");
    cluster.wait_for(Condition::Verdict(Verdict::Ok));
}

#[test]
fn a_primary_with_a_full_disk_switches_over() {
    switches_over_from_a_full_disk(Mode::QuorumSync);
}

#[test]
#[ignore = "slow"]
fn a_primary_with_a_full_disk_loses_no_row_in_async_mode() {
    switches_over_from_a_full_disk(Mode::Async);
}

#[test]
#[ignore = "slow"]
fn if_all_disks_are_full_the_primary_stays_and_serves_reads() {
    let Some(mut cluster) = with_small_data_disks(Mode::QuorumSync) else {
        return;
    };
    let primary = cluster.primary();
    cluster.psql(primary, "create extension pg_replica");
    cluster.sql("create table filler as select 1");
    let epoch = cluster.wait_for(Condition::Healthy).epoch;

    (1..=3).for_each(|host| fill_data_disk(&mut cluster, host));
    await_error_of_probe(&cluster, primary, "out of disk space");
    let has_moved = || cluster.current_status().is_some_and(|status| status.epoch != epoch);
    assert!(!harness::holds_within(std::time::Duration::from_secs(25), has_moved));

    assert_contains(&exits_with(2, &mut cluster.admin_command("status --check")), "df -h");
    assert!(cluster.metric(primary, "pg_replica_outage") > 0.0);
    let first_check = "select verdict, code from replica.status(), replica.health_checks() limit 1";
    assert_eq!(cluster.psql(primary, first_check), "NO WRITES|PRIMARY_DISK_FULL");
    assert_eq!(cluster.sql("select count(*) from filler"), "1");
    (1..=3).for_each(|host| cluster.disks(host).data.set_full(false).unwrap());
    assert_eq!(cluster.wait_for(Condition::Verdict(Verdict::Ok)).epoch, epoch);
}

#[test]
fn the_verdict_follows_the_loss_of_one_host_and_then_of_the_majority() {
    let Some(mut cluster) = Cluster::builder().in_namespaces().start() else { return };
    cluster.wait_for(Condition::Healthy);
    let check = |cluster: &Cluster, exit_code, text: &str| {
        eventually(LIMIT, text, || {
            let output = cluster.admin_command("status --check").output().unwrap();
            let line = String::from_utf8_lossy(&output.stdout).into_owned();
            let matches = output.status.code() == Some(exit_code) && line.starts_with(text);
            if matches { Ok(()) } else { Err(line) }
        });
    };
    check(&cluster, 0, "OK: ");

    let first = cluster.primary();
    cluster.kill(first);
    check(&cluster, 1, &format!("DEGRADED: n{first} is not responding. Next, on n{first}: "));
    let survivor = cluster.standbys()[0];
    cluster.await_log(survivor, &format!("WARN the primary n{first} has failed"));
    let series = format!("code=\"MEMBER_DOWN\",severity=\"warning\",member=\"n{first}\"}} 1");
    within(LIMIT, &series, || {
        cluster.page(survivor, "/metrics").is_some_and(|it| it.contains(&series))
    });

    cluster.kill(cluster.primary());
    check(&cluster, 2, &format!("NO WRITES: n{survivor} cannot reach a majority"));
    cluster.await_log(survivor, &format!("ERROR NO WRITES: n{survivor} cannot reach a majority"));
    let status = cluster.status(survivor).unwrap();
    assert_eq!(status.primary, None);
    assert!(status.members.iter().all(|member| member.can_take_over.is_none()));
    let refusal = cluster.try_admin(&format!("reinit n{survivor} --yes")).unwrap_err();
    assert_contains(&refusal, "best remaining copy");
}

#[test]
#[ignore = "slow"]
fn a_missing_library_makes_a_new_member_unfit_and_costs_it_no_other_parameter() {
    let Some(mut cluster) = Cluster::builder().in_namespaces().with_app().start() else { return };
    let libraries = cluster.psql(1, "select setting from pg_config where name = 'PKGLIBDIR'");
    let install = |cluster: &Cluster, host| {
        fs::copy(format!("{libraries}/auto_explain.so"), cluster.path(host, "mnt/extra.so"))
            .unwrap();
    };
    (1..=3).for_each(|host| install(&cluster, host));
    cluster.admin(
        "config set parameters.shared_preload_libraries=/mnt/extra,pg_stat_statements \
         parameters.archive_mode=on parameters.archive_command=/bin/true",
    );

    cluster.start(&[4]);
    let new = cluster.hosts[4];
    let add = format!("members add n4 --address {} --postgres {}", new.peers, new.postgres);
    eventually(LIMIT, "n4 is added", || cluster.try_admin(&add));
    cluster.await_psql(4, "show archive_mode", "on");
    assert_contains(&cluster.psql(4, "show shared_preload_libraries"), "pg_stat_statements");
    cluster.wait_for(Condition::Streaming);
    let status = cluster.wait_for(Condition::Failing(HealthCode::ParametersRejected));
    assert_eq!(status.member("n4").unwrap().can_take_over, Some(false));
    assert_contains(&cluster.try_admin("switchover --to n4 --yes").unwrap_err(), "not installed");

    install(&cluster, 4);
    cluster.admin("reload n4");
    cluster.admin("restart --pending --yes");
    cluster.wait_for(Condition::Verdict(Verdict::Ok));
    assert_contains(&cluster.psql(4, "show shared_preload_libraries"), "/mnt/extra");
}

#[test]
#[ignore = "slow"]
fn a_replaced_binary_is_reported_until_a_rolling_restart() {
    let Some(mut cluster) = Cluster::builder().in_namespaces().with_app().build() else { return };
    // The hosts get a private copy of the binaries, which the test can update as `apt` would.
    let binaries = cluster.postgres.program("postgres").canonicalize().unwrap().with_file_name("");
    let copy = cluster.directory.path("bin");
    exits_with(0, Command::new("cp").arg("-a").arg(&binaries).arg(&copy));
    for host in 1..=3 {
        cluster.launchers[host].mounts.push((copy.clone().into(), binaries.clone()));
    }
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Healthy);
    cluster.create_app();
    let ledger = Ledger::start(&cluster);

    fs::copy(format!("{copy}/postgres"), format!("{copy}/new")).unwrap();
    fs::rename(format!("{copy}/new"), format!("{copy}/postgres")).unwrap();
    cluster.wait_for(Condition::Failing(HealthCode::PostgresOutdated));
    for command in ["restart --pending --yes", "restart --all --yes"] {
        let before = start_times(&cluster);
        cluster.admin(command);
        cluster.wait_for(Condition::Verdict(Verdict::Ok));
        assert!(start_times(&cluster).iter().all(|time| !before.contains(time)), "{command}");
    }

    let written = ledger.finish();
    written.assert_no_errors();
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn overlapping_reboots_are_an_outage_and_not_a_switchover() {
    let Some(mut cluster) = Cluster::builder().in_namespaces().with_app().start() else { return };
    cluster.wait_for(Condition::Healthy);
    let primary = cluster.primary();
    let standby = cluster.standbys()[0];

    cluster.stop(&[standby]);
    cluster.stop(&[primary]);
    // This is how long the hosts take to boot.
    std::thread::sleep(std::time::Duration::from_secs(10));
    cluster.start(&[primary, standby]);
    cluster.wait_for(Condition::Healthy);

    let outage = longest_outage(&cluster);
    assert!(outage["ms"].as_u64() > Some(10_000), "{outage}");
    assert_eq!(outage["planned"], false, "{outage}");
    assert_contains(outage["reason"].as_str().unwrap(), "were down during a switchover");
}

#[test]
#[ignore = "slow"]
fn a_wrong_clock_is_reported_for_its_own_host() {
    let Some(cluster) = Cluster::builder().with_clocks().start() else { return };
    cluster.set_clock(2, 30);
    let health = cluster.wait_for(Condition::Failing(HealthCode::ClockSkew)).health;
    assert_eq!(health.failing(HealthCode::ClockSkew).unwrap().members, ["n2"]);
    cluster.set_clock(2, 0);
    cluster.wait_for(Condition::Verdict(Verdict::Ok));
}

#[test]
#[ignore = "slow"]
fn a_standby_whose_replay_waits_for_a_stuck_checkpointer_is_unfit() {
    let Some(cluster) = Cluster::builder().in_namespaces().with_app().start() else { return };
    let primary = cluster.primary();
    if cluster.psql(primary, "show server_version_num").starts_with("14") {
        // PostgreSQL 14 drops a database without a barrier.
        return;
    }
    let standby = cluster.standbys()[0];
    let find = "select pid from pg_stat_activity where backend_type = 'checkpointer'";
    let checkpointer = Pid::from_raw(cluster.psql(standby, find).parse().unwrap()).unwrap();

    kill_process(checkpointer, Signal::STOP).unwrap();
    cluster.psql(primary, "create database doomed");
    cluster.psql(primary, "drop database doomed");
    cluster.wait_for(Condition::Failing(HealthCode::MemberUnfit));
    let refusal = cluster.ask(standby, &format!("switchover --to n{standby} --yes")).unwrap_err();
    assert_contains(&refusal, "checkpointer");

    kill_process(checkpointer, Signal::CONT).unwrap();
    cluster.wait_for(Condition::Verdict(Verdict::Ok));
}

#[test]
#[ignore = "slow"]
fn a_healthy_primary_that_refuses_clients_is_not_ok() {
    let Some(cluster) = Cluster::builder().with_app().start() else { return };
    let primary = cluster.primary();
    let epoch = cluster.wait_for(Condition::Verdict(Verdict::Ok)).epoch;
    let write = || cluster.try_psql_at(&cluster.app_url(), "create table t (); drop table t");

    cluster.admin("config set parameters.default_transaction_read_only=on");
    cluster.wait_for(Condition::Failing(HealthCode::PrimaryReadOnly));
    assert_contains(&write().unwrap_err(), "read-only");
    cluster.admin("config set parameters.default_transaction_read_only=off");
    cluster.wait_for(Condition::Verdict(Verdict::Ok));

    // The defaults leave 97 connections to ordinary roles.
    let url = format!("postgresql://postgres@{}/postgres", cluster.hosts[primary].postgres);
    let script = cluster.directory.path("idle.sql");
    fs::write(&script, "\\sleep 1 s").unwrap();
    let mut pgbench = Command::new(cluster.postgres.program("pgbench"));
    let mut pgbench = pgbench.args(["-n", "-c97", "-T90", "-f", &script, &url]).spawn().unwrap();
    cluster.wait_for(Condition::Failing(HealthCode::TooManyConnections));
    assert_contains(&write().unwrap_err(), "connection slots");
    pgbench.kill().unwrap();
    pgbench.wait().unwrap();
    cluster.wait_for(Condition::Verdict(Verdict::Ok));

    // Using up two billion transaction IDs would take hours, so a database is made to look old.
    cluster.admin("config set parameters.autovacuum=off");
    let age = "update pg_database set datfrozenxid = '2150000000' where datname = 'app'";
    cluster.psql(primary, age);
    assert_eq!(cluster.wait_for(Condition::Failing(HealthCode::XidWraparound)).epoch, epoch);
}

#[test]
#[ignore = "slow"]
fn a_stream_from_a_former_primary_does_not_hide_an_outage() {
    let Some(mut cluster) = Cluster::builder().in_namespaces().with_app().start() else { return };
    cluster.wait_for(Condition::Healthy);
    within(LIMIT, "the Raft leader is a standby", || cluster.raft_leader() != cluster.primary());
    let former = cluster.primary();
    let leader = cluster.raft_leader();
    let isolated = cluster.standbys().into_iter().find(|it| *it != leader).unwrap();
    let verdict = |cluster: &Cluster| cluster.status(isolated).map(|it| it.health.verdict);
    for other in [former, leader] {
        cluster.cut_node_link(isolated, other);
        cluster.cut_node_link(other, isolated);
    }
    within(LIMIT, "the verdict is UNKNOWN", || verdict(&cluster) == Some(Verdict::Unknown));

    // The stopped postmaster holds up the election until the majority is gone.
    let signal_postmaster = |host, signal| {
        let lock_file = fs::read_to_string(cluster.path(host, "data/postmaster.pid")).unwrap();
        let pid = lock_file.lines().next().unwrap().parse().unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    };
    signal_postmaster(leader, Signal::STOP);
    signal_postmaster(former, Signal::KILL);
    cluster.await_log(former, "-> detached (epoch 1)");
    cluster.kill(leader);
    let is_cascading = "select distinct pg_is_in_recovery() from pg_stat_replication \
                        where state = 'streaming'";
    cluster.await_psql(former, is_cascading, "t");

    // The verdict is also NO WRITES while the receiver is reconnecting, so it has to last.
    let mut streak = 0;
    within(LIMIT, "the verdict stays NO WRITES", || {
        streak = if verdict(&cluster) == Some(Verdict::NoWrites) { streak + 1 } else { 0 };
        streak == 20
    });
}

#[test]
#[ignore = "slow"]
fn standbys_that_cannot_reach_each_other_are_not_ready_for_a_failover() {
    let Some(mut cluster) = Cluster::builder().in_namespaces().start() else { return };
    cluster.wait_for(Condition::Verdict(Verdict::Ok));
    let primary = cluster.primary();
    let standbys = cluster.standbys();

    cluster.cut_node_link(standbys[0], standbys[1]);

    let cause = "cannot reach the Raft port";
    within(LIMIT, cause, || cluster.page(primary, "/status").is_some_and(|it| it.contains(cause)));
    assert_eq!(cluster.status(primary).unwrap().health.verdict, Verdict::Degraded);
    cluster.ask(primary, &format!("can-stop n{primary}")).unwrap_err();
}

#[test]
#[ignore = "slow"]
fn an_open_transaction_does_not_look_like_a_stalled_replay() {
    let Some(cluster) = Cluster::builder().with_app().start() else { return };
    cluster.sql("create table filler (number int)");
    cluster.wait_for(Condition::Verdict(Verdict::Ok));

    let write_and_wait = format!("{INSERT}; select pg_sleep(6);").repeat(3);
    let mut psql = Command::new(cluster.postgres.program("psql"));
    let _client =
        cluster.background("psql", psql.args(["-c", &write_and_wait, &cluster.app_url()]));

    within(LIMIT, "the transaction commits", || {
        let health = cluster.current_status().unwrap().health;
        assert_eq!(health.failing(HealthCode::ReplayStalled), None);
        cluster.sql("select count(*) from filler") == "15000"
    });
}

#[test]
#[ignore = "slow"]
fn an_outage_that_force_quorum_ends_is_recorded_from_the_loss_of_the_majority() {
    for primary_survives in [false, true] {
        let Some(mut cluster) = Cluster::builder().in_namespaces().start() else { return };
        cluster.wait_for(Condition::Healthy);
        let standbys = cluster.standbys();
        let lost = [standbys[0], if primary_survives { standbys[1] } else { cluster.primary() }];
        // This time must not become part of the outage.
        sleep(Duration::from_secs(5));
        let lost_at = Instant::now();
        for host in lost {
            cluster.kill(host);
        }
        sleep(Duration::from_secs(15));
        cluster.admin(&format!("force-quorum --lost n{},n{} --yes", lost[0], lost[1]));

        let recorded = Duration::from_millis(longest_outage(&cluster)["ms"].as_u64().unwrap());
        // A surviving primary appears to be serving until its lease expires.
        let expected = Duration::from_secs(13)..lost_at.elapsed() + Duration::from_secs(1);
        assert!(expected.contains(&recorded), "{recorded:?} is not in {expected:?}");
    }
}

/// Nobody who saw the outage begin is still running when it ends.
#[test]
#[ignore = "slow"]
fn the_history_gives_a_lower_bound_if_all_hosts_have_rebooted() {
    let Some(mut cluster) = Cluster::builder().start() else { return };
    let primary = cluster.primary();
    for host in cluster.standbys().into_iter().chain([primary]) {
        cluster.kill(host);
        sleep(Duration::from_secs(3));
    }
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Streaming);

    assert_eq!(longest_outage(&cluster)["accuracy"], "at least");
    assert_contains(&cluster.admin("history"), "at least");
}

#[test]
#[ignore = "slow"]
fn elections_back_off_while_all_wal_disks_are_full() {
    let Some(mut cluster) = Cluster::builder().with_small_disks().with_app().start() else {
        return;
    };
    let primary = cluster.primary();
    let before = cluster.wait_for(Condition::Healthy).epoch;
    (1..=3).for_each(|host| fill_data_disk(&mut cluster, host));
    let end = Instant::now() + Duration::from_secs(40);
    while Instant::now() < end {
        // This soon needs a new WAL segment, which crashes the server.
        let write = "select pg_logical_emit_message(true, '', repeat('x', 20000000))";
        let _ = cluster.try_psql(primary, write);
        sleep(Duration::from_secs(1));
    }
    let elections = cluster.status(primary).unwrap().epoch - before;
    println!("{elections} elections in 40 s:\n{}", cluster.admin("history"));
    assert!((1..=10).contains(&elections));

    (1..=3).for_each(|host| cluster.disks(host).data.set_full(false).unwrap());
    cluster.wait_for(Condition::Streaming);
}
