//! Clusters whose hosts get new addresses, are replaced, or are lost.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use harness::{Cluster, Condition, LIMIT, assert_contains, eventually, give_to_nodes, within};
use pg_replica_host::postgres::{KillReason, kill_server_blocking};
use pg_replica_node::api::PostgresState;
use pg_replica_protocol::control::Mode;
use rustix::process::Signal;

/// Three members, of which two stream. They are called db1 and so on, and have their WAL outside of
/// the data directory.
fn started() -> Option<Cluster> {
    let settings = |cluster: &Cluster, number| {
        let names = cluster.known_to(number).map(|it| format!("members.{it}.name=db{it}"));
        names.chain([format!("postgres.wal_dir={}", cluster.path(number, "wal"))]).collect()
    };
    Cluster::builder().mode(Mode::Async).set_each(settings).start()
}

#[track_caller]
fn until_done(cluster: &Cluster, words: &str) {
    within(LIMIT, words, || cluster.ask(1, words).is_ok());
}

#[test]
#[ignore = "slow"]
fn a_cluster_comes_back_when_all_addresses_have_changed() {
    let Some(mut cluster) = started() else { return };
    cluster.stop(&[1, 2, 3]);
    // One address is new, and two belonged to other members.
    cluster.hosts.rotate_left(1);
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Streaming);
}

#[test]
#[ignore = "slow"]
fn a_removed_member_stops_logging_in() {
    let Some(cluster) = Cluster::builder().members(5).start() else { return };
    let removed = cluster.standbys()[1];
    until_done(&cluster, &format!("members remove n{removed} --yes"));
    await_end_of_logins(&cluster, removed);
}

#[test]
#[ignore = "slow"]
fn a_member_that_has_missed_its_removal_stops_logging_in() {
    let Some(cluster) = Cluster::builder().members(5).start() else { return };
    let removed = cluster.standbys()[1];
    cluster.signal(removed, Signal::STOP);
    until_done(&cluster, &format!("members remove n{removed} --yes"));
    cluster.signal(removed, Signal::CONT);
    await_end_of_logins(&cluster, removed);
}

fn await_end_of_logins(cluster: &Cluster, removed: usize) {
    cluster.await_log(removed, "this member was removed from the cluster");
    let log = cluster.path(cluster.primary(), "state/home/postgres.log");
    let refusals =
        || fs::read_to_string(&log).expect("the primary has a log").matches("FATAL").count();
    within(LIMIT, "the logins have stopped", || {
        let before = refusals();
        std::thread::sleep(Duration::from_secs(6));
        refusals() == before
    });
}

#[test]
fn a_replaced_member_keeps_its_name_and_its_tags() {
    let Some(mut cluster) = started() else { return };
    until_done(&cluster, "members tag db3 --priority 7 --no-load-balance true");
    let replace = "members replace db3 --yes --number 4";
    assert!(cluster.ask(1, replace).is_err(), "db3 is alive");
    cluster.stop(&[3]);
    cluster.hosts[4] = cluster.hosts[3];
    cluster.start(&[4]);
    // A directory in place of its temporary file keeps the primary from admitting the new member,
    // so that the member always wins the race and its first login fails.
    cluster.wait_for(Condition::PrimaryOtherThan(3));
    let home = cluster.path(cluster.primary(), "state/home");
    let blocker = format!("{home}/members.ident.new");
    fs::create_dir(&blocker).unwrap();
    let printed = std::thread::scope(|scope| {
        scope.spawn(|| {
            within(LIMIT, "a failed login", || {
                let log = fs::read_to_string(format!("{home}/postgres.log")).unwrap();
                log.contains("certificate authentication failed")
            });
            fs::remove_dir(&blocker).unwrap();
        });
        eventually(LIMIT, replace, || cluster.ask(1, replace))
    });
    let voters = cluster.status(1).expect("it answers").raft_voters;
    assert!(voters.iter().all(|voter| voter != "db3.old-3"), "its host may be switched off now");
    cluster.wait_for(Condition::Streaming);
    for text in [printed, cluster.log(4)] {
        assert!(!text.contains("authentication failed"), "{text}");
    }
    let members = cluster.status(1).expect("it answers").members;
    let new = members.last().expect("there are members");
    assert_eq!((members.len(), &*new.member, new.number.0), (3, "db3", 4));
    assert_eq!((new.priority, new.tags.no_load_balance), (7, true));
    let log = cluster.log(1);
    assert!(log.contains("remove member db3.old-3") && !log.contains(" n1 "), "{log}");

    // The copy has its own directory for the WAL, and the old one is deleted with the old
    // directory.
    let wal_directories = || fs::read_dir(cluster.path(4, "wal")).expect("it exists").count();
    assert_eq!(wal_directories(), 1);
    until_done(&cluster, "reinit db3 --yes");
    until_done(&cluster, "purge db3 --yes");
    cluster.wait_for(Condition::Streaming);
    within(LIMIT, "the old WAL is deleted", || wal_directories() == 1);
}

#[test]
#[ignore = "slow"]
fn a_primary_whose_data_directory_is_renamed_is_killed() {
    let Some(cluster) = started() else { return };
    let first = cluster.primary();
    let renamed = cluster.path(first, "old");
    fs::rename(cluster.path(first, "data"), &renamed).expect("it can be renamed");
    cluster.wait_for(Condition::PrimaryOtherThan(first));
    assert_eq!(
        kill_server_blocking(renamed.as_ref(), KillReason::Teardown),
        0,
        "the former primary is still running"
    );
}

#[test]
fn one_member_goes_on_with_its_settings_after_the_others_were_declared_lost() {
    let Some(mut cluster) = started() else { return };
    cluster.ask(1, "config set parameters.work_mem=7MB").expect("it is valid");
    let recover = "force-quorum --lost db2,db3 --yes";
    assert_contains(&cluster.ask(1, recover).unwrap_err(), "is not lost");
    cluster.stop(&[3]);
    cluster.stop(&[2]);
    let refused = cluster.ask(1, "force-quorum --lost db2 --yes").unwrap_err();
    assert_contains(&refused, "db3 is not responding");
    for _ in 0..2 {
        assert_contains(&cluster.ask(1, recover).expect("it works"), "db1 is now the primary");
    }
    assert_contains(&cluster.ask(1, "config show").expect("it answers"), "7MB");

    for number in [2, 3] {
        cluster.start(&[number]);
        cluster.await_log(number, "was declared lost");
    }
    let status = cluster.status(1).expect("it answers");
    assert_eq!((status.forced_quorums, status.members.len(), status.epoch > 100), (1, 1, true));
}

#[test]
#[ignore = "slow"]
fn the_only_living_standby_is_not_tagged_no_failover() {
    let Some(mut cluster) = started() else { return };
    until_done(&cluster, "config set mode=quorum-sync");
    let primary = cluster.primary();
    let (living, dead) = (primary % 3 + 1, (primary + 1) % 3 + 1);
    cluster.stop(&[dead]);
    let tag = format!("members tag db{living} --no-failover true");
    within(LIMIT, "a refusal", || {
        cluster.ask(living, &tag).unwrap_err().contains("still needed to confirm commits")
    });
}

/// db1 has gone on alone, and all nodes are stopped.
fn recovered(setting: &str) -> Option<Cluster> {
    let mut cluster = started()?;
    until_done(&cluster, &format!("config set timing.election_wait_ms=1000 {setting}"));
    cluster.kill(2);
    cluster.kill(3);
    until_done(&cluster, "force-quorum --lost db2,db3 --yes");
    cluster.stop(&[1]);
    Some(cluster)
}

#[track_caller]
fn await_status(cluster: &Cluster, host: usize, text: &str) {
    within(LIMIT, text, || {
        cluster.ask(host, "status --json").unwrap_or_else(|it| it).contains(text)
    });
}

#[test]
#[ignore = "slow"]
fn lost_members_elect_nobody_after_the_others_have_replaced_the_ca() {
    let Some(mut cluster) = recovered("mode=async") else { return };
    let secret = cluster.path(1, "secret");
    fs::write(&secret, "7c1e94b05fd3a862e0b7419cd58f263a").expect("the directory is ours");
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).expect("it exists");
    give_to_nodes(secret.as_ref());
    cluster.spawn(1, cluster.node("run", 1, &[&format!("tls.secret_file={secret}")]));
    within(LIMIT, "db1 runs", || cluster.status(1).is_some());
    cluster.start(&[2, 3]);
    await_status(&cluster, 2, "TLS connections to db1 are failing");
    await_status(&cluster, 1, "may be running a second primary");
    assert_eq!(cluster.status(2).expect("it answers").primary, None);
}

#[test]
#[ignore = "slow"]
fn with_wait_for_all_lost_members_elect_only_on_a_request() {
    let Some(mut cluster) = recovered("wait_for_all=true") else { return };
    cluster.start(&[2, 3]);
    await_status(&cluster, 2, "there is no response from db1");
    within(LIMIT, "the request ends the wait", || {
        drop(cluster.ask(2, "failover --to db2 --yes"));
        cluster.status(2).is_some_and(|status| status.primary.is_some())
    });
}

#[test]
#[ignore = "slow"]
fn a_member_that_only_the_lost_ones_knew_stops_too() {
    let Some(mut cluster) = started() else { return };
    cluster.stop(&[1]);
    cluster.start(&[4]);
    let new = cluster.hosts[4];
    let add = format!("members add n4 --address {} --postgres {}", new.peers, new.postgres);
    within(LIMIT, "db4 has joined", || {
        drop(cluster.ask(2, &add));
        let status = cluster.status(2);
        status.is_some_and(|it| {
            it.member("n4").is_some_and(|it| it.state == PostgresState::Streaming)
        })
    });
    for number in [4, 3, 2] {
        cluster.stop(&[number]);
    }

    cluster.start(&[1]);
    until_done(&cluster, "force-quorum --lost db2,db3 --yes");
    cluster.start(&[4]);
    cluster.await_log(4, "-> removed");
}
