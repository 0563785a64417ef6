//! Commits in the PostgreSQL model: what they wait for, who can see them, and what stops them.

use std::time::Duration;

use super::postgres_support::{
    Options, eventually, is_acknowledged, pause, row, simulate, sync, upstream, within, write,
};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId};
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, Process, StartMode, StopMode, SyncStandbys};
use pg_replica_protocol::rules::{Mutant, Rules};
use sim::env::clock::{sleep, true_now};
use sim::env::endpoint::Endpoint;
use sim::postgres::WriteOutcome;
use sim::record::facts::{Fact, UnacknowledgedRow};
use sim::scenario::PostgresFlaw;

#[test]
fn commits_wait_for_standbys_that_are_connected_under_the_right_epoch() {
    simulate(1, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        cluster.join(2, 1, 1).await;
        let session = cluster.session(1).await;
        assert!(write(&session, 1).await.is_some_and(is_acknowledged));
        assert!(cluster.server(1).could_acknowledge_now());
        cluster.pg(1).set_sync_standbys(&sync(2, 1, &[2])).await.unwrap();
        assert!(!cluster.server(1).could_acknowledge_now());
        assert_eq!(write(&session, 2).await, None);
        assert_eq!(cluster.fact_sink.acknowledged(), [row(1)]);
        cluster.follow(2, 1, 2).await;
        eventually("the waiting commit is acknowledged", || {
            cluster.fact_sink.acknowledged() == [row(1), row(2)]
        })
        .await;
    });
}

#[test]
fn commits_wait_for_as_many_standbys_as_configured() {
    simulate(2, 3, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        cluster.join(3, 1, 1).await;
        cluster.pg(1).set_sync_standbys(&sync(1, 2, &[2, 3])).await.unwrap();
        let session = cluster.session(1).await;
        assert!(write(&session, 1).await.is_some_and(is_acknowledged));
        cluster.server(3).kill_process("test");
        assert_eq!(write(&session, 2).await, None);
        assert!(!cluster.server(1).could_acknowledge_now());
    });
}

#[test]
fn a_row_that_waits_for_standbys_is_invisible_until_a_restart() {
    simulate(3, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        let writer = cluster.session(1).await;
        assert_eq!(write(&writer, 1).await, None);
        let reader = cluster.session(1).await;
        assert_eq!(reader.read().await.unwrap().rows, 0);
        cluster.pg(1).stop(StopMode::Immediate).await.unwrap();
        assert_eq!(writer.write(row(2)).await, WriteOutcome::Broken);
        let how = StartMode::Primary { epoch: Epoch(1), sync: sync(1, 1, &[2]) };
        cluster.pg(1).start(&how).await.unwrap();
        cluster.pg(1).accept_clients().await.unwrap();
        let reader = cluster.session(1).await;
        assert_eq!(reader.read().await.unwrap().rows, 1);
        let facts = cluster.fact_sink.facts();
        let expected = [UnacknowledgedRow { row: row(1), confirmations: 1 }];
        assert!(facts.iter().any(|fact| matches!(
            fact, Fact::Read { unacknowledged, .. } if *unacknowledged == expected
        )));
    });
}

#[test]
fn a_started_primary_accepts_clients_only_when_the_node_allows_it() {
    simulate(4, 1, Options::default(), |cluster| async move {
        cluster.pg(1).initdb(ClusterId(1), Epoch(1)).await.unwrap();
        let how = StartMode::Primary { epoch: Epoch(1), sync: SyncStandbys::default() };
        cluster.pg(1).start(&how).await.unwrap();
        assert!(!cluster.server(1).is_writable());
        assert!(cluster.registry.connect(Endpoint::Client(1), NodeId(1)).await.is_err());
        cluster.pg(1).accept_clients().await.unwrap();
        assert!(cluster.server(1).is_writable());
        assert!(cluster.session(1).await.is_primary());
    });
}

#[test]
fn a_standby_refuses_writes() {
    simulate(5, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        let session = cluster.session(2).await;
        assert!(!session.is_primary());
        assert!(matches!(session.write(row(1)).await, WriteOutcome::Refused(_)));
    });
}

#[test]
fn the_commit_fence_refuses_commits_after_the_lease() {
    simulate(6, 1, Options { commit_fence: true, ..Options::default() }, |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        let session = cluster.session(1).await;
        assert!(matches!(write(&session, 1).await, Some(WriteOutcome::Refused(_))));
        let clock = cluster.hosts[0].clock().clone();
        let until = clock.now() + Duration::from_secs(2);
        cluster.pg(1).extend_lease(Epoch(1), until).await.unwrap();
        assert!(write(&session, 2).await.is_some_and(is_acknowledged));
        clock.sleep_until(until).await;
        assert!(!cluster.server(1).could_acknowledge_now());
        assert!(matches!(write(&session, 3).await, Some(WriteOutcome::Refused(_))));
        assert_eq!(cluster.server(1).rows(), [row(2)]);
    });
}

#[test]
fn a_lease_that_ends_during_a_commit_leaves_its_outcome_unknown() {
    simulate(7, 2, Options { commit_fence: true, ..Options::default() }, |cluster| async move {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        let session = cluster.session(1).await;
        let until = cluster.hosts[0].clock().now() + Duration::from_secs(1);
        cluster.pg(1).extend_lease(Epoch(1), until).await.unwrap();
        assert_eq!(write(&session, 1).await, None);
        cluster.join(2, 1, 1).await;
        eventually("the session ends", || session.is_broken()).await;
        assert_eq!(cluster.fact_sink.acknowledged(), []);
        assert_eq!(cluster.server(1).rows(), [row(1)]);
    });
}

#[test]
fn the_commit_fence_of_the_mutant_acknowledges_after_the_lease() {
    let rules = Rules::broken_by(Mutant::CommitFenceNeverChecks);
    simulate(8, 1, Options { commit_fence: true, rules }, |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        assert!(write(&cluster.session(1).await, 1).await.is_some_and(is_acknowledged));
    });
}

#[test]
fn a_power_loss_loses_only_unflushed_wal() {
    let mut lost_something = false;
    for seed in 0..20 {
        let lost = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let lost_in_run = lost.clone();
        simulate(seed, 1, Options::default(), |cluster| async move {
            cluster.bootstrap(1, SyncStandbys::default()).await;
            let mut sessions = Vec::new();
            for _ in 0..8 {
                sessions.push(cluster.session(1).await);
            }
            let writes = sessions.iter().enumerate().map(|(number, session)| async move {
                let number = u64::try_from(number).unwrap();
                for round in 0..100 {
                    let _ = session.write(row(number * 100 + round)).await;
                }
            });
            let _ = within(70 + seed * 3, futures_util::future::join_all(writes)).await;
            let before = cluster.server(1).row_count();
            cluster.server(1).power_loss();
            let rows = cluster.server(1).rows();
            assert_eq!(cluster.server(1).process(), Process::Down { clean: false });
            for acknowledged in cluster.fact_sink.acknowledged() {
                assert!(rows.contains(&acknowledged), "{acknowledged:?} is lost");
            }
            let now = u64::try_from(rows.len()).unwrap();
            lost_in_run.store(now < before, std::sync::atomic::Ordering::Relaxed);
        });
        lost_something |= lost.load(std::sync::atomic::Ordering::Relaxed);
    }
    assert!(lost_something, "no run had unflushed WAL to lose");
}

#[test]
fn a_hung_server_is_observed_as_hung_and_only_an_immediate_stop_ends_it() {
    simulate(9, 1, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.server(1).hang();
        let begun = true_now();
        let seen = cluster.pg(1).observe().await.unwrap();
        assert_eq!(seen.process, Process::Hung);
        assert!(true_now() - begun < OBSERVE_TIMEOUT + Duration::from_millis(100));
        assert!(cluster.pg(1).accept_clients().await.is_err());
        assert!(within(20_000, cluster.pg(1).stop(StopMode::Fast)).await.is_none());
        cluster.pg(1).stop(StopMode::Immediate).await.unwrap();
        assert_eq!(cluster.server(1).process(), Process::Down { clean: false });
        let how = StartMode::Primary { epoch: Epoch(1), sync: SyncStandbys::default() };
        cluster.pg(1).start(&how).await.unwrap();
        assert_eq!(cluster.server(1).process(), Process::Up);
    });
}

#[test]
fn a_frozen_host_acknowledges_nothing_until_it_continues() {
    simulate(10, 1, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        let session = cluster.session(1).await;
        cluster.hosts[0].freeze(false);
        assert!(!cluster.server(1).could_acknowledge_now());
        assert_eq!(write(&session, 1).await, None);
        cluster.hosts[0].thaw();
        eventually("the write arrives late", || cluster.server(1).rows() == [row(1)]).await;
    });
}

#[test]
fn a_full_disk_ends_the_server_which_starts_once_there_is_space() {
    simulate(11, 1, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        let session = cluster.session(1).await;
        cluster.server(1).set_flaw(PostgresFlaw::DiskFull, true);
        assert_eq!(write(&session, 1).await, Some(WriteOutcome::Broken));
        let how = StartMode::Primary { epoch: Epoch(1), sync: SyncStandbys::default() };
        assert!(cluster.pg(1).start(&how).await.unwrap_err().is_transient());
        cluster.server(1).set_flaw(PostgresFlaw::DiskFull, false);
        cluster.pg(1).start(&how).await.unwrap();
    });
}

#[test]
fn the_same_seed_gives_the_same_facts() {
    let run = |seed| {
        simulate(seed, 3, Options::default(), |cluster| async move {
            cluster.bootstrap(1, sync(1, 1, &[2, 3])).await;
            cluster.join(2, 1, 1).await;
            cluster.join(3, 1, 1).await;
            let session = cluster.session(1).await;
            for number in 0..50 {
                let _ = write(&session, number).await;
            }
            cluster.server(1).kill_process("test");
            cluster.pg(2).set_sync_standbys(&sync(2, 1, &[3])).await.unwrap();
            cluster.promote(2, 2).await;
            cluster.follow(3, 2, 2).await;
            let session = cluster.session(2).await;
            for number in 50..100 {
                let _ = write(&session, number).await;
            }
            pause(500).await;
        })
    };
    assert_eq!(run(12), run(12));
    assert_ne!(run(12), run(13));
}

#[test]
fn an_answer_waits_for_a_blocked_link_and_the_session_continues() {
    simulate(14, 1, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        let session = cluster.session(1).await;
        let (server, client) = (Endpoint::Host(NodeId(1)), Endpoint::Client(0));
        cluster.fabric.block(server, client, None);
        let mut writing = std::pin::pin!(session.write(row(1)));
        assert!(within(5_000, &mut writing).await.is_none());
        assert_eq!(cluster.fact_sink.acknowledged(), [row(1)]);
        cluster.fabric.unblock(server, client, None);
        assert!(is_acknowledged(writing.await));
        sleep(Duration::from_millis(10)).await;
        assert!(write(&session, 2).await.is_some_and(is_acknowledged));
        assert!(upstream(1, 1).address.is_empty());
    });
}
