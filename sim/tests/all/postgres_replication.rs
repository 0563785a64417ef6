//! Streaming, promotion, rewind and base backup in the PostgreSQL model.

use std::time::Duration;

use super::postgres_support::{
    Cluster, Options, eventually, is_acknowledged, pause, row, simulate, sync, upstream, within,
    write,
};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{Epoch, NodeId, Timeline};
use pg_replica_protocol::postgres::{
    KEEPALIVE, PostgresError, Process, Side, StartMode, StopMode, SyncStandbys,
};
use pg_replica_protocol::rules::{Mutant, Rules};
use sim::record::facts::Fact;
use sim::scenario::PostgresFlaw;

/// Primary 1 loses its connection to standby 2 and continues to write, while 2 is promoted.
async fn diverge(cluster: &Cluster) {
    cluster.bootstrap(1, SyncStandbys::default()).await;
    cluster.join(2, 1, 1).await;
    let session = cluster.session(1).await;
    assert!(write(&session, 1).await.is_some_and(is_acknowledged));
    cluster.wait_until_caught_up(2, 1).await;
    cluster.cut(1, 2);
    assert!(write(&session, 2).await.is_some_and(is_acknowledged));
    cluster.promote(2, 2).await;
    let session = cluster.session(2).await;
    assert!(write(&session, 3).await.is_some_and(is_acknowledged));
    cluster.pg(1).stop(StopMode::Immediate).await.unwrap();
    cluster.fabric.heal_all();
}

#[test]
fn a_detached_standby_confirms_nothing_more() {
    simulate(1, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        cluster.join(2, 1, 1).await;
        let session = cluster.session(1).await;
        let flood = async {
            for number in 1.. {
                if !write(&session, number).await.is_some_and(is_acknowledged) {
                    return;
                }
            }
        };
        let _ = within(100, flood).await;
        cluster.pg(2).detach().await.unwrap();
        let position = cluster.server(2).position();
        let seen = cluster.pg(2).observe().await.unwrap();
        assert_eq!(seen.receiver, None);
        assert!(!cluster.server(1).could_acknowledge_now());
        pause(3_000).await;
        assert_eq!(cluster.server(2).position(), position);
        let rows = cluster.server(2).rows();
        for acknowledged in cluster.fact_sink.acknowledged() {
            assert!(rows.contains(&acknowledged));
        }
        assert_eq!(write(&cluster.session(1).await, 100_000).await, None);
    });
}

#[test]
fn after_a_promotion_the_old_primary_is_rewound_and_its_lost_wal_is_moved_aside() {
    simulate(2, 2, Options::default(), |cluster| async move {
        diverge(&cluster).await;
        cluster.pg(1).start(&StartMode::Standby { upstream: None }).await.unwrap();
        cluster.pg(1).follow(&upstream(2, 2)).await.unwrap();
        eventually("the diverged server is refused", || {
            cluster.server(1).refusal().is_some_and(|why| why.contains("not in this server's"))
        })
        .await;
        cluster.pg(1).stop(StopMode::Immediate).await.unwrap();
        let report = cluster.pg(1).rewind(&upstream(2, 2)).await.unwrap();
        assert!(report.diverged_to > report.diverged_from);
        assert_eq!(cluster.server(1).moved_aside_rows(), [row(2)]);
        assert!(!cluster.server(1).rows().contains(&row(2)));
        cluster.pg(1).start(&StartMode::Standby { upstream: None }).await.unwrap();
        cluster.follow(1, 2, 2).await;
        cluster.wait_until_caught_up(1, 2).await;
        assert_eq!(cluster.server(1).rows(), [row(1), row(3)]);
        let position = cluster.server(1).position().unwrap();
        assert_eq!((position.timeline, position.epoch), (Timeline(2), Epoch(2)));
        let facts = cluster.fact_sink.facts();
        assert!(facts.iter().any(|fact| matches!(
            fact, Fact::DirectoryReplaced { lost, moved_aside: true, .. } if *lost == [row(2)]
        )));
    });
}

#[test]
fn a_rewound_server_is_up_only_once_it_has_the_wal_written_during_the_rewind() {
    simulate(14, 2, Options::default(), |cluster| async move {
        diverge(&cluster).await;
        let session = cluster.session(2).await;
        let source = upstream(2, 2);
        let mut rewind = Box::pin(cluster.pg(1).rewind(&source));
        let mut number = 100;
        let report = loop {
            if let Some(done) = within(10, &mut rewind).await {
                break done.unwrap();
            }
            number += 1;
            assert!(write(&session, number).await.is_some_and(is_acknowledged));
        };
        assert!(report.diverged_to > report.diverged_from);
        let alone = StartMode::Standby { upstream: None };
        assert!(within(3_000, cluster.pg(1).start(&alone)).await.is_none());
        let seen = cluster.pg(1).observe().await.unwrap();
        assert_eq!((seen.process, seen.complete, seen.flush_lsn), (Process::Starting, false, None));
        assert!(cluster.pg(1).promote(Epoch(3)).await.is_err());
        cluster.pg(1).stop(StopMode::Immediate).await.unwrap();
        cluster.pg(1).start(&StartMode::Standby { upstream: Some(source.clone()) }).await.unwrap();
        let seen = cluster.pg(1).observe().await.unwrap();
        assert_eq!((seen.process, seen.complete), (Process::Up, true));
        cluster.wait_until_caught_up(1, 2).await;
    });
}

#[test]
fn a_restarted_standby_has_no_flush_lsn_until_it_has_replayed_its_own_wal() {
    simulate(15, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        cluster.server(2).set_flaw(PostgresFlaw::ReplayStuck, true);
        let session = cluster.session(1).await;
        for number in 1..50 {
            assert!(write(&session, number).await.is_some_and(is_acknowledged));
        }
        cluster.wait_until_caught_up(2, 1).await;
        cluster.pg(2).stop(StopMode::Fast).await.unwrap();
        let down = cluster.pg(2).observe().await.unwrap();
        assert_eq!((down.process, down.flush_lsn), (Process::Down { clean: true }, None));
        cluster.pg(2).start(&StartMode::Standby { upstream: None }).await.unwrap();
        let end = cluster.server(2).position().unwrap().flush_lsn;
        let mut unknown = 0;
        loop {
            let seen = cluster.pg(2).observe().await.unwrap();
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
    simulate(16, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        // After a power loss the old connection is not closed.
        cluster.server(2).power_loss();
        let upstream = Some(upstream(1, 1));
        cluster.pg(2).start(&StartMode::Standby { upstream }).await.unwrap();
        let mut refused = false;
        eventually("the standby streams again", || {
            let refusal = cluster.server(2).refusal();
            refused |= refusal.is_some_and(|why| why.contains("is active for"));
            cluster.server(2).streams_from(NodeId(1))
        })
        .await;
        assert!(refused);
    });
}

#[test]
fn an_idle_primary_sends_keepalives_to_its_standbys() {
    simulate(17, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        let mut longest = Duration::ZERO;
        for _ in 0..500 {
            pause(20).await;
            let receiver = cluster.pg(2).observe().await.unwrap().receiver.unwrap();
            longest = longest.max(receiver.silent_for);
        }
        assert!(longest > KEEPALIVE / 2 && longest < KEEPALIVE + Duration::from_millis(50));
    });
}

#[test]
fn the_mutant_that_deletes_diverged_wal_reports_it_as_not_moved_aside() {
    let rules = Rules::broken_by(Mutant::WipeDivergedDirectory);
    simulate(3, 2, Options { rules, ..Options::default() }, |cluster| async move {
        diverge(&cluster).await;
        cluster.pg(1).rewind(&upstream(2, 2)).await.unwrap();
        assert_eq!(cluster.server(1).moved_aside_rows(), []);
        let facts = cluster.fact_sink.facts();
        assert!(facts.iter().any(|fact| matches!(
            fact, Fact::DirectoryReplaced { lost, moved_aside: false, .. } if *lost == [row(2)]
        )));
    });
}

#[test]
fn an_interrupted_rewind_leaves_a_directory_that_needs_a_base_backup() {
    simulate(4, 2, Options::default(), |cluster| async move {
        diverge(&cluster).await;
        cluster.server(1).set_flaw(PostgresFlaw::RewindFails, true);
        assert!(cluster.pg(1).rewind(&upstream(2, 2)).await.is_err());
        let start = cluster.pg(1).start(&StartMode::Standby { upstream: None }).await;
        assert!(matches!(start, Err(PostgresError::Permanent(_))));
        let again = cluster.pg(1).rewind(&upstream(2, 2)).await;
        assert!(matches!(again, Err(PostgresError::Permanent(_))));
        cluster.join(1, 2, 2).await;
        cluster.wait_until_caught_up(1, 2).await;
        assert_eq!(cluster.server(1).moved_aside_rows(), [row(2), row(1)]);
    });
}

#[test]
fn an_interrupted_base_backup_leaves_the_old_directory_in_place() {
    simulate(5, 2, Options::default(), |cluster| async move {
        diverge(&cluster).await;
        let source = upstream(2, 2);
        let mut backup = Box::pin(cluster.pg(1).base_backup(std::slice::from_ref(&source)));
        assert!(within(100, &mut backup).await.is_none());
        drop(backup);
        assert_eq!(cluster.server(1).rows(), [row(1), row(2)]);
        assert_eq!(cluster.server(1).moved_aside_rows(), []);
    });
}

#[test]
fn a_base_backup_from_an_unreachable_source_fails_and_keeps_the_old_directory() {
    simulate(6, 2, Options::default(), |cluster| async move {
        diverge(&cluster).await;
        cluster.cut(1, 2);
        let failed = cluster.pg(1).base_backup(&[upstream(2, 2)]).await;
        assert!(failed.unwrap_err().is_transient());
        assert_eq!(cluster.server(1).rows(), [row(1), row(2)]);
    });
}

#[test]
fn a_start_removes_the_upstream_from_the_configuration() {
    for is_mutant in [false, true] {
        let mutant = Rules::broken_by(Mutant::StartWithOldUpstream);
        let rules = if is_mutant { mutant } else { Rules::ALL_KEPT };
        simulate(7, 2, Options { rules, ..Options::default() }, |cluster| async move {
            cluster.bootstrap(1, SyncStandbys::default()).await;
            cluster.join(2, 1, 1).await;
            cluster.pg(2).stop(StopMode::Immediate).await.unwrap();
            cluster.pg(2).start(&StartMode::Standby { upstream: None }).await.unwrap();
            pause(1_000).await;
            assert_eq!(cluster.server(2).streams_from(NodeId(1)), is_mutant);
        });
    }
}

#[test]
fn a_rewind_needs_the_wal_of_the_target_since_the_fork() {
    simulate(13, 2, Options::default(), |cluster| async move {
        diverge(&cluster).await;
        cluster.server(1).set_flaw(PostgresFlaw::WalRecycled, true);
        let rewind = cluster.pg(1).rewind(&upstream(2, 2)).await;
        assert!(matches!(rewind, Err(PostgresError::Permanent(_))));
        assert_eq!(cluster.server(1).rows(), [row(1), row(2)]);
    });
}

#[test]
fn a_promotion_is_refused_while_a_wal_receiver_runs_and_creates_one_timeline() {
    simulate(10, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        assert!(cluster.pg(2).promote(Epoch(2)).await.is_err());
        cluster.pg(2).detach().await.unwrap();
        cluster.pg(2).detach().await.unwrap();
        let origin = cluster.pg(2).promote(Epoch(2)).await.unwrap();
        assert_eq!(cluster.pg(2).promote(Epoch(2)).await, Ok(origin));
        assert!(cluster.pg(2).promote(Epoch(3)).await.is_err());
        assert_eq!(cluster.server(2).side(), Some(Side::Primary));
        assert_eq!(cluster.server(2).primary_epoch(), Some(Epoch(2)));
    });
}

#[test]
fn a_fast_stop_sends_all_wal_so_the_old_primary_can_follow_the_new_one_without_a_rewind() {
    simulate(11, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        let session = cluster.session(1).await;
        for number in 1..20 {
            assert!(write(&session, number).await.is_some_and(is_acknowledged));
        }
        cluster.pg(1).stop(StopMode::Fast).await.unwrap();
        assert_eq!(cluster.server(1).process(), Process::Down { clean: true });
        assert_eq!(cluster.server(2).position(), cluster.server(1).position());
        cluster.promote(2, 2).await;
        cluster.pg(1).start(&StartMode::Standby { upstream: None }).await.unwrap();
        cluster.follow(1, 2, 2).await;
        cluster.wait_until_caught_up(1, 2).await;
    });
}

#[test]
fn a_standby_that_needs_recycled_wal_needs_a_base_backup() {
    simulate(12, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        cluster.pg(2).stop(StopMode::Fast).await.unwrap();
        assert!(write(&cluster.session(1).await, 1).await.is_some_and(is_acknowledged));
        cluster.server(1).set_flaw(PostgresFlaw::WalRecycled, true);
        cluster.pg(2).start(&StartMode::Standby { upstream: None }).await.unwrap();
        cluster.pg(2).follow(&upstream(1, 1)).await.unwrap();
        eventually("the standby is refused", || {
            cluster.server(2).refusal().is_some_and(|why| why.contains("already been removed"))
        })
        .await;
        cluster.pg(2).stop(StopMode::Fast).await.unwrap();
        cluster.join(2, 1, 1).await;
        cluster.wait_until_caught_up(2, 1).await;
    });
}

#[test]
fn streaming_ends_during_a_partition_and_resumes_after_it() {
    simulate(13, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        cluster.cut(1, 2);
        let session = cluster.session(1).await;
        assert!(write(&session, 1).await.is_some_and(is_acknowledged));
        eventually("the standby notices the partition", || {
            !cluster.server(2).streams_from(NodeId(1))
        })
        .await;
        cluster.fabric.heal_all();
        cluster.wait_until_caught_up(2, 1).await;
        pause(10_000).await;
        assert!(cluster.server(2).streams_from(NodeId(1)));
    });
}

#[test]
fn a_stuck_walsender_sends_nothing_until_the_fault_ends() {
    simulate(14, 2, Options::default(), |cluster| async move {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        cluster.join(2, 1, 1).await;
        let session = cluster.session(1).await;
        cluster.server(1).set_flaw(PostgresFlaw::WalsenderStuck, true);
        assert_eq!(write(&session, 1).await, None);
        cluster.server(1).set_flaw(PostgresFlaw::WalsenderStuck, false);
        cluster.wait_until_caught_up(2, 1).await;
    });
}

#[test]
fn an_idle_replication_connection_stays_open_for_an_hour() {
    simulate(15, 3, Options::default(), |cluster| async move {
        cluster.bootstrap(1, SyncStandbys::default()).await;
        cluster.join(2, 1, 1).await;
        cluster.join(3, 1, 1).await;
        let attached = || {
            let facts = cluster.fact_sink.facts();
            facts.iter().filter(|fact| matches!(fact, Fact::Attached { .. })).count()
        };
        let before = attached();
        pause(3_600_000).await;
        assert_eq!(attached(), before);
        assert!(cluster.server(2).streams_from(NodeId(1)));
        assert!(cluster.server(3).streams_from(NodeId(1)));
    });
}

#[test]
fn a_fault_has_no_effect_after_it_was_switched_off() {
    simulate(16, 2, Options::default(), |cluster| async move {
        diverge(&cluster).await;
        cluster.server(1).set_flaw(PostgresFlaw::BaseBackupFails, true);
        for _ in 0..2 {
            let failed = cluster.pg(1).base_backup(&[upstream(2, 2)]).await;
            assert!(failed.unwrap_err().is_transient());
        }
        cluster.server(1).set_flaw(PostgresFlaw::BaseBackupFails, false);
        cluster.join(1, 2, 2).await;
        cluster.server(1).set_flaw(PostgresFlaw::StopHangs, true);
        assert!(within(60_000, cluster.pg(1).stop(StopMode::Fast)).await.is_none());
        cluster.pg(1).stop(StopMode::Immediate).await.unwrap();
    });
}
