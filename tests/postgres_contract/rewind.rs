//! Rewinding a server that has diverged.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{
    Process, RewindReport, ServerRole, StartMode, StopMode, Upstream,
};

use super::cluster::{TestCluster, WRITE_TIMEOUT, WriteResult};

pub(crate) async fn a_diverged_former_primary_is_rewound_and_follows(cluster: impl TestCluster) {
    cluster.bootstrap_pair().await;
    cluster.promote(2, 2).await;
    cluster.commit(1, 100).await;
    cluster.commit(2, 2).await;
    let server = cluster.server(1);
    server.stop(StopMode::Fast).await.unwrap();
    let report = server.rewind(&cluster.upstream(2, 2)).await.unwrap();
    assert!(report.diverged_to > report.diverged_from, "{report:?}");
    // The source may have written WAL during the rewind, without which this standby cannot start.
    cluster.start_with_upstream(1, &cluster.upstream(2, 2)).await;
    cluster.follow(1, 2, 2).await;
    cluster.wait_for_rows(1, &[1, 2]).await;
    let (former, present) =
        (server.observe().await.unwrap(), cluster.server(2).observe().await.unwrap());
    assert_eq!(former.history, present.history);
}

pub(crate) async fn a_diverged_standby_is_rewound_after_a_crash(cluster: impl TestCluster) {
    cluster.bootstrap_with_standbys(&[2, 3]).await;
    cluster.server(3).detach().await.unwrap();
    cluster.commit(1, 100).await;
    cluster.wait_for_rows(2, &[100]).await;
    cluster.server(1).stop(StopMode::Immediate).await.unwrap();
    cluster.promote(3, 2).await;
    cluster.commit(3, 1).await;
    let server = cluster.server(2);
    server.stop(StopMode::Immediate).await.unwrap();
    server.rewind(&cluster.upstream(3, 2)).await.unwrap();
    let from = Some(cluster.upstream(3, 2));
    server.start(&StartMode::Standby { upstream: from }).await.unwrap();
    cluster.wait_for_rows(2, &[1]).await;
}

/// `pg_rewind` first recovers a crashed directory with a server of its own. That one accepts no
/// clients, and must not be killed.
pub(crate) async fn a_running_rewind_is_not_reported_as_a_server(cluster: impl TestCluster) {
    cluster.bootstrap_pair().await;
    cluster.promote(2, 2).await;
    cluster.commit(1, 100).await;
    cluster.commit(2, 2).await;
    let server = cluster.server(1);
    server.stop(StopMode::Immediate).await.unwrap();
    let source = cluster.upstream(2, 2);
    let observing = async {
        loop {
            // Observing half-written files may fail.
            if let Ok(seen) = server.observe().await {
                assert!(matches!(seen.process, Process::Down { .. }), "{:?}", seen.process);
            }
            cluster.sleep(Duration::from_millis(2)).await;
        }
    };
    let rewinding = async {
        // On a busy host, the source may answer too late. The node would try again, too.
        for _ in 0..3 {
            match server.rewind(&source).await {
                Err(why) if why.is_transient() => cluster.sleep(Duration::from_secs(1)).await,
                outcome => return outcome,
            }
        }
        server.rewind(&source).await
    };
    match select(pin!(rewinding), pin!(observing)).await {
        Either::Left((outcome, _)) => outcome.unwrap(),
        Either::Right((never, _)) => never,
    };
    cluster.start_with_upstream(1, &source).await;
    cluster.follow(1, 2, 2).await;
    cluster.wait_for_rows(1, &[1, 2]).await;
}

pub(crate) async fn a_rewound_standby_needs_the_wal_that_its_source_wrote_during_the_rewind(
    cluster: impl TestCluster,
) {
    cluster.diverge(StopMode::Fast).await;
    let server = cluster.server(1);
    let source = cluster.upstream(2, 2);
    let report = rewind_while_source_writes(&cluster, 1, &source).await;
    assert!(report.diverged_to > report.diverged_from, "{report:?}");
    let down = server.observe().await.unwrap();
    assert!(!down.complete);
    assert_eq!((down.role, down.flush_lsn), (ServerRole::Standby, None));
    cluster.start_with_upstream(1, &source).await;
    let seen = server.observe().await.unwrap();
    assert!(seen.complete && seen.process == Process::Up);
    let present = cluster.server(2).observe().await.unwrap();
    let end = present.flush_lsn;
    cluster.wait_until(1, "has all WAL", |seen| seen.flush_lsn >= end).await;
    assert_eq!(server.observe().await.unwrap().history, present.history);
}

async fn rewind_while_source_writes(
    cluster: &impl TestCluster,
    node: u64,
    source: &Upstream,
) -> RewindReport {
    let server = cluster.server(node);
    let mut rewind = pin!(server.rewind(source));
    let mut row = 1_000;
    loop {
        let write = pin!(cluster.write(source.node.0, row, WRITE_TIMEOUT));
        match select(rewind.as_mut(), write).await {
            Either::Left((report, _)) => return report.unwrap(),
            Either::Right((result, _)) => assert_eq!(result, WriteResult::Acknowledged),
        }
        row += 1;
    }
}

/// The WAL that it needs was lost with the source. If it followed the next primary, it would wait
/// for that WAL forever, and confirm WAL that it does not have.
pub(crate) async fn a_rewound_standby_needs_a_base_backup_if_its_source_is_lost(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_three().await;
    cluster.promote(2, 2).await;
    cluster.follow(3, 2, 2).await;
    cluster.commit(2, 2).await;
    cluster.wait_for_rows(3, &[1, 2]).await;
    cluster.server(3).detach().await.unwrap();
    cluster.commit(1, 100).await;
    let server = cluster.server(1);
    server.stop(StopMode::Fast).await.unwrap();
    rewind_while_source_writes(&cluster, 1, &cluster.upstream(2, 2)).await;
    cluster.server(2).stop(StopMode::Immediate).await.unwrap();
    cluster.server(3).promote(Epoch(3)).await.unwrap();
    let mode = StartMode::Standby { upstream: Some(cluster.upstream(3, 3)) };
    let mut tries = 0;
    loop {
        let why = server.start(&mode).await.unwrap_err();
        if !why.is_transient() {
            return;
        }
        assert!(tries < 20, "the error is not permanent: {why}");
        tries += 1;
        cluster.sleep(Duration::from_millis(50)).await;
    }
}
