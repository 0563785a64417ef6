//! Streaming, promotion, rewind and base backup in the PostgreSQL model.

use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, NodeId, Timeline};
use pg_replica_protocol::postgres::{KEEPALIVE, PostgresError, Process, StartMode, StopMode};
use pg_replica_protocol::rules::{Mutant, Rules};
use sim_core::record::facts::Fact;
use sim_core::scenario::PostgresFlaw;

use crate::cluster::{DETACHED, TestCluster, WriteResult, sync};
use crate::simulated::{SimulatedCluster, row, run, run_with};

use super::ms;

/// Primary 1 loses its connection to standby 2 and continues to write, while 2 is promoted.
async fn diverge(cluster: &SimulatedCluster) {
    cluster.bootstrap_pair().await;
    cluster.cut(1, 2);
    cluster.commit(1, 2).await;
    cluster.promote(2, 2).await;
    cluster.commit(2, 3).await;
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    cluster.fabric.heal_all();
}

async fn wait_for_refusal(cluster: &SimulatedCluster, node: u64, words: &str) {
    let is_refused = || cluster.model(node).refusal().is_some_and(|why| why.contains(words));
    cluster.eventually(words, is_refused).await;
}

#[test]
fn a_detached_standby_confirms_nothing_more() {
    run(2, false, async |cluster| {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        cluster.add_standby(2, 1, 1).await;
        let flood = async {
            for number in 1.. {
                if cluster.write(1, number, ms(2_000)).await != WriteResult::Acknowledged {
                    return;
                }
            }
        };
        let _ = cluster.within(ms(100), flood).await;
        cluster.server(2).detach().await.unwrap();
        let position = cluster.model(2).position();
        let seen = cluster.server(2).observe().await.unwrap();
        assert_eq!(seen.receiver, None);
        assert!(!cluster.model(1).could_acknowledge_now());
        cluster.sleep(ms(3_000)).await;
        assert_eq!(cluster.model(2).position(), position);
        let rows = cluster.model(2).rows();
        for acknowledged in cluster.acknowledged() {
            assert!(rows.contains(&acknowledged));
        }
        assert_eq!(cluster.write(1, 100_000, ms(2_000)).await, WriteResult::Unknown);
    });
}

#[test]
fn after_a_promotion_the_old_primary_is_rewound_and_its_lost_wal_is_retained() {
    run(2, false, async |cluster| {
        diverge(&cluster).await;
        cluster.start_detached(1).await;
        cluster.server(1).follow(&cluster.upstream(2, 2)).await.unwrap();
        wait_for_refusal(&cluster, 1, "not in this server's").await;
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        let report = cluster.server(1).rewind(&cluster.upstream(2, 2)).await.unwrap();
        assert!(report.diverged_to > report.diverged_from);
        assert_eq!(cluster.model(1).retained_rows(), [row(2)]);
        assert!(!cluster.model(1).rows().contains(&row(2)));
        cluster.start_detached(1).await;
        cluster.follow(1, 2, 2).await;
        cluster.wait_until_caught_up(1, 2).await;
        assert_eq!(cluster.model(1).rows(), [row(1), row(3)]);
        let position = cluster.model(1).position().unwrap();
        assert_eq!((position.timeline, position.epoch), (Timeline(2), Epoch(2)));
        let facts = cluster.facts();
        assert!(facts.iter().any(|(_, fact)| matches!(
            fact, Fact::DirectoryReplaced { lost, retained: true, .. } if *lost == [row(2)]
        )));
    });
}

#[test]
fn a_rewound_server_is_up_only_once_it_has_the_wal_written_during_the_rewind() {
    run(2, false, async |cluster| {
        diverge(&cluster).await;
        let source = cluster.upstream(2, 2);
        let server = cluster.server(1);
        let mut rewind = Box::pin(server.rewind(&source));
        let mut number = 100;
        let report = loop {
            if let Some(done) = cluster.within(ms(10), &mut rewind).await {
                break done.unwrap();
            }
            number += 1;
            cluster.commit(2, number).await;
        };
        assert!(report.diverged_to > report.diverged_from);
        assert!(cluster.within(ms(3_000), cluster.server(1).start(&DETACHED)).await.is_none());
        let seen = cluster.server(1).observe().await.unwrap();
        assert_eq!((seen.process, seen.complete, seen.flush_lsn), (Process::Starting, false, None));
        assert!(cluster.server(1).promote(Epoch(3)).await.is_err());
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        cluster.start_with_upstream(1, &source).await;
        let seen = cluster.server(1).observe().await.unwrap();
        assert_eq!((seen.process, seen.complete), (Process::Up, true));
        cluster.wait_until_caught_up(1, 2).await;
    });
}

#[test]
fn a_restarted_standby_has_no_flush_lsn_until_it_has_replayed_its_own_wal() {
    run(2, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2]).await;
        cluster.model(2).set_flaw(PostgresFlaw::ReplayStuck, true);
        for number in 1..50 {
            cluster.commit(1, number).await;
        }
        cluster.wait_until_caught_up(2, 1).await;
        cluster.server(2).stop(StopMode::Fast).await.unwrap();
        let down = cluster.server(2).observe().await.unwrap();
        assert_eq!((down.process, down.flush_lsn), (Process::Down { clean: true }, None));
        cluster.start_detached(2).await;
        let end = cluster.model(2).position().unwrap().flush_lsn;
        let mut unknown = 0;
        loop {
            let seen = cluster.server(2).observe().await.unwrap();
            assert_eq!(seen.process, Process::Up);
            match seen.flush_lsn {
                Some(flush_lsn) => break assert_eq!(flush_lsn, end),
                None => unknown += 1,
            }
            assert!(seen.replay_lsn.unwrap() < end);
        }
        assert!(unknown > 1);
    });
}

#[test]
fn a_replication_slot_stays_active_until_the_primary_drops_the_dead_connection() {
    run(2, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2]).await;
        // After a power loss the old connection is not closed.
        cluster.model(2).power_loss();
        let upstream = Some(cluster.upstream(1, 1));
        cluster.server(2).start(&StartMode::Standby { upstream }).await.unwrap();
        let mut refused = false;
        let streams = || {
            let refusal = cluster.model(2).refusal();
            refused |= refusal.is_some_and(|why| why.contains("is active for"));
            cluster.model(2).streams_from(NodeId(1))
        };
        cluster.eventually("the standby streams again", streams).await;
        assert!(refused);
    });
}

#[test]
fn an_idle_primary_sends_keepalives_to_its_standbys() {
    run(2, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2]).await;
        let mut longest = Duration::ZERO;
        for _ in 0..500 {
            cluster.sleep(ms(20)).await;
            let receiver = cluster.server(2).observe().await.unwrap().receiver.unwrap();
            longest = longest.max(receiver.silent_for);
        }
        assert!(longest > KEEPALIVE / 2 && longest < KEEPALIVE + Duration::from_millis(50));
    });
}

#[test]
fn the_mutant_that_deletes_diverged_wal_reports_it_as_not_retained() {
    let rules = Rules::broken_by(Mutant::WipeDivergedDirectory);
    run_with(1, rules, 2, false, async |cluster| {
        diverge(&cluster).await;
        cluster.server(1).rewind(&cluster.upstream(2, 2)).await.unwrap();
        assert_eq!(cluster.model(1).retained_rows(), []);
        let facts = cluster.facts();
        assert!(facts.iter().any(|(_, fact)| matches!(
            fact, Fact::DirectoryReplaced { lost, retained: false, .. } if *lost == [row(2)]
        )));
    });
}

#[test]
fn an_interrupted_rewind_leaves_a_directory_that_needs_a_base_backup() {
    run(2, false, async |cluster| {
        diverge(&cluster).await;
        cluster.model(1).set_flaw(PostgresFlaw::RewindFails, true);
        assert!(cluster.server(1).rewind(&cluster.upstream(2, 2)).await.is_err());
        let start = cluster.server(1).start(&DETACHED).await;
        assert!(matches!(start, Err(PostgresError::Permanent(_))));
        let again = cluster.server(1).rewind(&cluster.upstream(2, 2)).await;
        assert!(matches!(again, Err(PostgresError::Permanent(_))));
        cluster.add_standby(1, 2, 2).await;
        cluster.wait_until_caught_up(1, 2).await;
        assert_eq!(cluster.model(1).retained_rows(), [row(2), row(1)]);
    });
}

#[test]
fn an_interrupted_base_backup_leaves_the_old_directory_in_place() {
    run(2, false, async |cluster| {
        diverge(&cluster).await;
        let sources = [cluster.upstream(2, 2)];
        assert!(cluster.within(ms(100), cluster.server(1).base_backup(&sources)).await.is_none());
        assert_eq!(cluster.model(1).rows(), [row(1), row(2)]);
        assert_eq!(cluster.model(1).retained_rows(), []);
    });
}

#[test]
fn a_base_backup_from_an_unreachable_source_fails_and_keeps_the_old_directory() {
    run(2, false, async |cluster| {
        diverge(&cluster).await;
        cluster.cut(1, 2);
        let failed = cluster.server(1).base_backup(&[cluster.upstream(2, 2)]).await;
        assert!(failed.unwrap_err().is_transient());
        assert_eq!(cluster.model(1).rows(), [row(1), row(2)]);
    });
}

#[test]
fn a_start_removes_the_upstream_from_the_configuration() {
    for is_mutant in [false, true] {
        let mutant = Rules::broken_by(Mutant::StartWithOldUpstream);
        let rules = if is_mutant { mutant } else { Rules::ALL_KEPT };
        run_with(1, rules, 2, false, async |cluster| {
            cluster.bootstrap_with_standbys(&[2]).await;
            cluster.server(2).stop(StopMode::Immediate).await.unwrap();
            cluster.start_detached(2).await;
            cluster.sleep(ms(1_000)).await;
            assert_eq!(cluster.model(2).streams_from(NodeId(1)), is_mutant);
        });
    }
}

#[test]
fn a_rewind_needs_the_wal_of_the_target_since_the_fork() {
    run(2, false, async |cluster| {
        diverge(&cluster).await;
        cluster.model(1).set_flaw(PostgresFlaw::WalRecycled, true);
        let rewind = cluster.server(1).rewind(&cluster.upstream(2, 2)).await;
        assert!(matches!(rewind, Err(PostgresError::Permanent(_))));
        assert_eq!(cluster.model(1).rows(), [row(1), row(2)]);
    });
}

#[test]
fn a_standby_that_needs_recycled_wal_needs_a_base_backup() {
    run(2, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2]).await;
        cluster.server(2).stop(StopMode::Fast).await.unwrap();
        cluster.commit(1, 1).await;
        cluster.model(1).set_flaw(PostgresFlaw::WalRecycled, true);
        cluster.start_detached(2).await;
        cluster.server(2).follow(&cluster.upstream(1, 1)).await.unwrap();
        wait_for_refusal(&cluster, 2, "already been removed").await;
        cluster.server(2).stop(StopMode::Fast).await.unwrap();
        cluster.add_standby(2, 1, 1).await;
        cluster.wait_until_caught_up(2, 1).await;
    });
}

#[test]
fn streaming_ends_during_a_partition_and_resumes_after_it() {
    run(2, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2]).await;
        cluster.cut(1, 2);
        cluster.commit(1, 1).await;
        let has_ended = || !cluster.model(2).streams_from(NodeId(1));
        cluster.eventually("the standby notices the partition", has_ended).await;
        cluster.fabric.heal_all();
        cluster.wait_until_caught_up(2, 1).await;
        cluster.sleep(ms(10_000)).await;
        assert!(cluster.model(2).streams_from(NodeId(1)));
    });
}

#[test]
fn a_stuck_walsender_sends_nothing_until_the_fault_ends() {
    run(2, false, async |cluster| {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        cluster.add_standby(2, 1, 1).await;
        cluster.model(1).set_flaw(PostgresFlaw::WalsenderStuck, true);
        assert_eq!(cluster.write(1, 1, ms(2_000)).await, WriteResult::Unknown);
        cluster.model(1).set_flaw(PostgresFlaw::WalsenderStuck, false);
        cluster.wait_until_caught_up(2, 1).await;
    });
}

#[test]
fn an_idle_replication_connection_stays_open_for_an_hour() {
    run(3, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[2, 3]).await;
        let attached = || {
            let facts = cluster.facts();
            facts.iter().filter(|(_, fact)| matches!(fact, Fact::Attached { .. })).count()
        };
        let before = attached();
        cluster.sleep(ms(3_600_000)).await;
        assert_eq!(attached(), before);
        assert!(cluster.model(2).streams_from(NodeId(1)));
        assert!(cluster.model(3).streams_from(NodeId(1)));
    });
}

#[test]
fn a_fault_has_no_effect_after_it_was_switched_off() {
    run(2, false, async |cluster| {
        diverge(&cluster).await;
        cluster.model(1).set_flaw(PostgresFlaw::BaseBackupFails, true);
        for _ in 0..2 {
            let failed = cluster.server(1).base_backup(&[cluster.upstream(2, 2)]).await;
            assert!(failed.unwrap_err().is_transient());
        }
        cluster.model(1).set_flaw(PostgresFlaw::BaseBackupFails, false);
        cluster.add_standby(1, 2, 2).await;
        cluster.model(1).set_flaw(PostgresFlaw::StopHangs, true);
        assert!(cluster.within(ms(60_000), cluster.server(1).stop(StopMode::Fast)).await.is_none());
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    });
}
