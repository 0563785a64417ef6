//! Tests interrupted tools, corrupt files, parameters that prevent startup, and full disks.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use pg_replica_host::postgres::{OsPostgres, PostgresInstance};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId};
use pg_replica_protocol::postgres::{StopMode, Unusable};

use super::cluster::{DETACHED, TestCluster, as_primary};
use super::real::{RealCluster, run};

/// Repeats the rewind of n1 to n2 until it has left an unusable directory.
async fn fail_to_rewind(cluster: &impl TestCluster) -> Unusable {
    for _ in 0..20 {
        cluster.server(1).rewind(&cluster.upstream(2, 2)).await.unwrap_err();
        let seen = cluster.server(1).observe().await.unwrap();
        if let Some(unusable) = &seen.unusable {
            assert_eq!(seen.position(), None);
            return unusable.clone();
        }
    }
    panic!("the directory is still usable");
}

async fn rewind_and_follow(cluster: &impl TestCluster, node: u64, source: u64, epoch: u64) {
    let (server, source) = (cluster.server(node), cluster.upstream(source, epoch));
    cluster.retry(|| async { server.rewind(&source).await.map(drop) }).await;
    cluster.start_with_upstream(node, &source).await;
}

pub(crate) async fn a_rewind_that_stops_halfway_leaves_a_damaged_directory(
    cluster: impl TestCluster,
) {
    cluster.diverge(StopMode::Fast).await;
    cluster.break_rewinds(1, 2, true);
    assert!(matches!(fail_to_rewind(&cluster).await, Unusable::Damaged(_)));
    cluster.break_rewinds(1, 2, false);
    assert!(!cluster.server(1).start(&DETACHED).await.unwrap_err().is_transient());
    cluster.add_standby(1, 2, 2).await;
    cluster.wait_for_rows(1, &[1]).await;
}

pub(crate) async fn a_standby_knows_the_epoch_of_a_promotion_that_its_node_has_missed(
    cluster: impl TestCluster,
) {
    cluster.bootstrap_pair().await;
    cluster.server(1).stop(StopMode::Fast).await.unwrap();
    cluster.start_detached(1).await;
    cluster.promote(1, 3).await;
    cluster.commit(1, 2).await;
    cluster.wait_for_rows(2, &[1, 2]).await;
    let history = async |node| cluster.server(node).observe().await.unwrap().history;
    assert_eq!(history(2).await, history(1).await);
}

async fn text(cluster: &RealCluster, node: u64, sql: &str) -> String {
    cluster.client(node).await.unwrap().query_one(sql, &[]).await.unwrap().get(0)
}

#[test]
fn a_rewind_that_has_changed_nothing_is_repeated_and_a_read_only_file_does_not_stop_it() {
    const LIST: &str = "execute on function pg_ls_dir(text, boolean, boolean)";
    run(2, false, async |cluster| {
        cluster.diverge(StopMode::Immediate).await;
        let role = text(
            &cluster,
            2,
            "select rolname::text from pg_roles where rolreplication and not rolsuper",
        )
        .await;
        cluster.sql(2, &format!("revoke {LIST} from {role}")).await;
        assert_eq!(fail_to_rewind(&cluster).await, Unusable::AwaitsRewind);
        cluster.sql(2, &format!("grant {LIST} to {role}")).await;
        let file = cluster.instance(1).data.join("pg_ident.conf");
        fs::set_permissions(file, fs::Permissions::from_mode(0o400)).unwrap();
        rewind_and_follow(&cluster, 1, 2, 2).await;
        cluster.wait_for_rows(1, &[1]).await;
    });
}

/// Before PostgreSQL 16, `pg_rewind` alone fails here: "could not find previous WAL record".
#[test]
fn a_primary_that_ended_before_its_first_checkpoint_is_rewound() {
    run(3, false, async |cluster| {
        cluster.bootstrap_three().await;
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        cluster.freeze_checkpointer(2, cluster.promotes_without_checkpointer()).await;
        cluster.promote(2, 2).await;
        cluster.follow(3, 2, 2).await;
        cluster.commit(2, 2).await;
        cluster.wait_for_rows(3, &[1, 2]).await;
        cluster.promote(3, 3).await;
        cluster.commit(2, 100).await;
        let server = cluster.server(2);
        server.stop(StopMode::Immediate).await.unwrap();
        // The node does this to find the end of the WAL.
        server.start(&DETACHED).await.unwrap();
        cluster.wait_until(2, "has replayed its WAL", |seen| seen.flush_lsn.is_some()).await;
        server.stop(StopMode::Fast).await.unwrap();
        rewind_and_follow(&cluster, 2, 3, 3).await;
        cluster.wait_for_rows(2, &[1, 2]).await;
    });
}

#[test]
fn a_damaged_file_is_observed_and_a_missing_configuration_file_prevents_no_start() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        cluster.promote(2, 2).await;
        let (server, instance) = (cluster.server(2), cluster.instance(2));
        server.stop(StopMode::Fast).await.unwrap();
        for name in ["pg_replica.timelines", "global/pg_control", "pg_wal/00000002.history"] {
            let file = instance.data.join(name);
            let content = fs::read(&file).unwrap();
            for garbage in [&b"x"[..], &[b'x'; 8_192]] {
                fs::write(&file, garbage).unwrap();
                let seen = server.observe().await.unwrap();
                assert!(
                    seen.damage().is_some_and(|why| why.reveal().contains(name)),
                    "{name}: {seen:?}"
                );
            }
            fs::write(&file, content).unwrap();
        }
        fs::write(instance.home.join("parameters.json"), "").unwrap();
        for name in ["postgresql.conf", "pg_hba.conf"] {
            fs::remove_file(instance.data.join(name)).unwrap();
        }
        server.start(&DETACHED).await.unwrap();
    });
}

#[test]
fn any_value_is_quoted_and_a_server_starts_although_its_new_parameters_prevent_that() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let server = cluster.server(1);
        // Each of the two numbers is valid alone.
        let changes = [
            ("app.path", "a'\\"),
            ("max_connections", "20"),
            ("superuser_reserved_connections", "30"),
        ];
        cluster.change_parameters(1, &changes).await;
        let wanted = server.observe().await.unwrap().parameters;
        server.stop(StopMode::Fast).await.unwrap();
        cluster.start_primary(1, &as_primary(1)).await;
        assert_eq!(text(&cluster, 1, "show app.path").await, "a'\\");
        let why = server.set_parameters(&wanted).await.unwrap_err();
        assert!(!why.is_transient() && why.to_string().contains("max_connections"), "{why}");
    });
}

#[test]
fn the_wal_of_an_absent_member_is_given_up_when_the_disk_has_less_room_than_it_takes() {
    const OLDEST: &str = "select min(name) from pg_ls_waldir()";
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.change_parameters(1, &[("wal_keep_size", "0")]).await;
        let server = cluster.server(1);
        server.maintain(&[NodeId(2)].into(), &[].into()).await.unwrap();
        let oldest = text(&cluster, 1, OLDEST).await;
        for row in 0..4 {
            cluster.commit(1, row).await;
            cluster.sql(1, "select pg_switch_wal()").await;
        }
        server.limit_kept_wal(100 << 20).await.unwrap();
        cluster.sql(1, "checkpoint").await;
        assert_eq!(text(&cluster, 1, OLDEST).await, oldest);
        server.limit_kept_wal(40 << 20).await.unwrap();
        assert!(text(&cluster, 1, OLDEST).await > oldest);
    });
}

#[test]
fn no_database_is_created_beside_the_wal_of_another_one() {
    run(1, false, async |cluster| {
        let instance = cluster.instance(1);
        let wal_parent = Some(instance.home.join("wal"));
        let server = OsPostgres::new(PostgresInstance { wal_parent, ..instance.clone() }).unwrap();
        let initdb = async || server.initdb(ClusterId::default(), Epoch(1)).await;
        initdb().await.unwrap();
        fs::rename(&instance.data, instance.home.join("unmounted")).unwrap();
        let why = initdb().await.unwrap_err().to_string();
        assert!(why.contains("Mount the data volume"), "{why}");
    });
}

#[test]
fn a_slot_of_a_user_is_invalidated_before_it_fills_the_disk() {
    const STATUS: &str = "select wal_status from pg_replication_slots where slot_name = 'idle'";
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.change_parameters(1, &[("wal_keep_size", "0"), ("max_wal_size", "32MB")]).await;
        cluster.sql(1, "select pg_create_physical_replication_slot('idle', true)").await;
        for row in 0..6 {
            cluster.commit(1, row).await;
            cluster.sql(1, "select pg_switch_wal()").await;
        }
        cluster.server(1).limit_kept_wal(200 << 20).await.unwrap();
        assert_ne!(text(&cluster, 1, STATUS).await, "lost");
        cluster.server(1).limit_kept_wal(32 << 20).await.unwrap();
        assert_eq!(text(&cluster, 1, STATUS).await, "lost");
        assert_eq!(text(&cluster, 1, "show max_slot_wal_keep_size").await, "-1");
    });
}

#[test]
fn the_recovery_before_a_rewind_keeps_the_wal_since_the_last_common_checkpoint() {
    run(2, false, async |cluster| {
        cluster.bootstrap_pair().await;
        cluster.change_parameters(1, &[("wal_keep_size", "0")]).await;
        for row in [2, 3] {
            cluster.sql(1, "select pg_switch_wal()").await;
            cluster.commit(1, row).await;
        }
        cluster.wait_for_rows(2, &[1, 2, 3]).await;
        cluster.promote(2, 2).await;
        // A checkpoint saves the slots when it begins. After that, they keep no older WAL.
        let free = "select pg_drop_replication_slot(slot_name) from pg_replication_slots";
        cluster.sql(1, free).await;
        cluster.commit(1, 100).await;
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        rewind_and_follow(&cluster, 1, 2, 2).await;
        cluster.wait_for_rows(1, &[1, 2, 3]).await;
    });
}

#[test]
fn a_killed_server_that_never_starts_again_leaves_nothing_in_shared_memory() {
    run(2, false, async |mut cluster| {
        cluster.bootstrap_pair().await;
        cluster.change_parameters(2, &[("dynamic_shared_memory_type", "posix")]).await;
        cluster.server(2).stop(StopMode::Fast).await.unwrap();
        cluster.start_detached(2).await;
        let files = async |node| {
            let maps = text(&cluster, node, "select pg_read_file('/proc/self/maps')").await;
            let files = maps.split_whitespace().filter(|it| it.starts_with("/dev/shm/PostgreSQL."));
            let lease = text(&cluster, node, "show pg_replica.lease_file").await;
            files.map(String::from).chain([lease]).collect::<Vec<_>>()
        };
        let (in_use, mut left) = (files(1).await, files(2).await);
        cluster.restart_node(1);
        cluster.server(2).stop(StopMode::Immediate).await.unwrap();
        cluster.add_standby(2, 1, 1).await;
        left.retain(|file| fs::exists(file).unwrap());
        assert!(left.is_empty(), "{left:?}");
        assert!(in_use.iter().all(|file| fs::exists(file).unwrap()));
    });
}
