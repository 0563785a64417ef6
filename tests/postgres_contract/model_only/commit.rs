//! Commits in the PostgreSQL model: what they wait for, who can see them, and what stops them.

use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, NodeId};
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, Process, StartMode, StopMode};
use pg_replica_protocol::rules::{Mutant, Rules};
use sim_core::env::clock::true_now;
use sim_core::env::endpoint::Endpoint;
use sim_core::postgres::WriteOutcome;
use sim_core::record::facts::{Fact, UnacknowledgedRow};
use sim_core::scenario::PostgresFlaw;

use crate::cluster::{TestCluster, as_primary, sync};
use crate::simulated::{row, run, run_with};

use super::ms;

#[test]
fn commits_wait_for_standbys_that_are_connected_under_the_right_epoch() {
    run(2, false, async |cluster| {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        cluster.add_standby(2, 1, 1).await;
        cluster.commit(1, 1).await;
        cluster.server(1).set_sync_standbys(&sync(2, 1, &[2])).await.unwrap();
        assert!(!cluster.model(1).could_acknowledge_now());
        let waiting = cluster.session(1).await.unwrap();
        assert_eq!(cluster.within(ms(2_000), waiting.write(row(2))).await, None);
        assert_eq!(cluster.acknowledged(), [row(1)]);
        cluster.follow(2, 1, 2).await;
        let has_both = || cluster.acknowledged() == [row(1), row(2)];
        cluster.eventually("the waiting commit is acknowledged", has_both).await;
    });
}

#[test]
fn a_row_that_waits_for_standbys_is_invisible_until_a_restart() {
    run(2, false, async |cluster| {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        let writer = cluster.session(1).await.unwrap();
        assert_eq!(cluster.within(ms(2_000), writer.write(row(1))).await, None);
        let reader = cluster.session(1).await.unwrap();
        assert_eq!(reader.read().await.unwrap().rows, 0);
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        assert_eq!(writer.write(row(2)).await, WriteOutcome::Broken);
        let how = StartMode::Primary { epoch: Epoch(1), sync: sync(1, 1, &[2]) };
        cluster.start_primary(1, &how).await;
        let reader = cluster.session(1).await.unwrap();
        assert_eq!(reader.read().await.unwrap().rows, 1);
        let facts = cluster.facts();
        let expected = [UnacknowledgedRow { row: row(1), confirmations: 1 }];
        assert!(facts.iter().any(|(_, fact)| matches!(
            fact, Fact::Read { unacknowledged, .. } if *unacknowledged == expected
        )));
    });
}

#[test]
fn the_commit_fence_of_the_mutant_acknowledges_after_the_lease() {
    let rules = Rules::broken_by(Mutant::CommitFenceNeverChecks);
    run_with(1, rules, 1, true, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.commit(1, 1).await;
    });
}

#[test]
fn a_power_loss_loses_only_unflushed_wal() {
    let mut lost_something = false;
    for seed in 0..20 {
        lost_something |= run_with(seed, Rules::ALL_KEPT, 1, false, async |cluster| {
            cluster.bootstrap_with_standbys(&[]).await;
            let mut sessions = Vec::new();
            for _ in 0..8 {
                sessions.push(cluster.session(1).await.unwrap());
            }
            let writes = sessions.iter().enumerate().map(|(number, session)| async move {
                let number = u64::try_from(number).unwrap();
                for round in 0..100 {
                    let _ = session.write(row(number * 100 + round)).await;
                }
            });
            let _ = cluster.within(ms(70 + seed * 3), futures_util::future::join_all(writes)).await;
            let before = cluster.model(1).row_count();
            cluster.model(1).power_loss();
            let rows = cluster.model(1).rows();
            assert_eq!(cluster.model(1).process(), Process::Down { clean: false });
            for acknowledged in cluster.acknowledged() {
                assert!(rows.contains(&acknowledged), "{acknowledged:?} is lost");
            }
            u64::try_from(rows.len()).unwrap() < before
        });
    }
    assert!(lost_something, "no run had unflushed WAL to lose");
}

#[test]
fn a_hung_server_is_observed_as_hung_and_only_an_immediate_stop_ends_it() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.model(1).hang();
        let begun = true_now();
        let seen = cluster.server(1).observe().await.unwrap();
        assert_eq!(seen.process, Process::Hung);
        assert!(true_now() - begun < OBSERVE_TIMEOUT + Duration::from_millis(100));
        assert!(cluster.server(1).accept_clients().await.is_err());
        assert!(cluster.within(ms(20_000), cluster.server(1).stop(StopMode::Fast)).await.is_none());
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        assert_eq!(cluster.model(1).process(), Process::Down { clean: false });
        cluster.server(1).start(&as_primary(1)).await.unwrap();
        assert_eq!(cluster.model(1).process(), Process::Up);
    });
}

#[test]
fn a_frozen_host_acknowledges_nothing_until_it_continues() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let session = cluster.session(1).await.unwrap();
        cluster.hosts[0].freeze(false);
        assert!(!cluster.model(1).could_acknowledge_now());
        assert_eq!(cluster.within(ms(2_000), session.write(row(1))).await, None);
        cluster.hosts[0].thaw();
        cluster.eventually("the write arrives late", || cluster.model(1).rows() == [row(1)]).await;
    });
}

#[test]
fn a_full_disk_ends_the_server_which_starts_once_there_is_space() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let session = cluster.session(1).await.unwrap();
        cluster.model(1).set_flaw(PostgresFlaw::DiskFull, true);
        assert_eq!(
            cluster.within(ms(2_000), session.write(row(1))).await,
            Some(WriteOutcome::Broken)
        );
        let how = as_primary(1);
        assert!(cluster.server(1).start(&how).await.unwrap_err().is_transient());
        cluster.model(1).set_flaw(PostgresFlaw::DiskFull, false);
        cluster.server(1).start(&how).await.unwrap();
    });
}

#[test]
fn the_same_seed_gives_the_same_facts() {
    let facts = |seed| {
        run_with(seed, Rules::ALL_KEPT, 3, false, async |cluster| {
            cluster.bootstrap(1, sync(1, 1, &[2, 3])).await;
            cluster.add_standby(2, 1, 1).await;
            cluster.add_standby(3, 1, 1).await;
            for number in 0..50 {
                cluster.commit(1, number).await;
            }
            cluster.model(1).kill_process("test");
            cluster.server(2).set_sync_standbys(&sync(2, 1, &[3])).await.unwrap();
            cluster.promote(2, 2).await;
            cluster.follow(3, 2, 2).await;
            for number in 50..100 {
                cluster.commit(2, number).await;
            }
            cluster.sleep(ms(500)).await;
            format!("{:#?}", cluster.facts())
        })
    };
    assert_eq!(facts(12), facts(12));
    assert_ne!(facts(12), facts(13));
}

#[test]
fn an_answer_waits_for_a_blocked_link_and_the_session_continues() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let session = cluster.session(1).await.unwrap();
        let (server, client) = (Endpoint::Host(NodeId(1)), Endpoint::Client(0));
        cluster.fabric.block(server, client, None);
        let mut writing = std::pin::pin!(session.write(row(1)));
        assert!(cluster.within(ms(5_000), &mut writing).await.is_none());
        assert_eq!(cluster.acknowledged(), [row(1)]);
        cluster.fabric.unblock(server, client, None);
        assert!(matches!(writing.await, WriteOutcome::Acknowledged { .. }));
        cluster.sleep(ms(10)).await;
        let next = cluster.within(ms(2_000), session.write(row(2))).await;
        assert!(matches!(next, Some(WriteOutcome::Acknowledged { .. })));
    });
}
