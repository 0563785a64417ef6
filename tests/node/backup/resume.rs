//! A restore that fails or is interrupted keeps its work, and can be run again at any point.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::thread::sleep;
use std::time::Instant;

use harness::{Cluster, LIMIT, assert_contains, within};

use super::{
    ALONE, CONTENT, INSERT, RestorePoint, SPARE, Storage, archive_current_segment,
    await_repository, cluster_with_a_backup, query_spare_host, restore_on_spare_host,
};

pub(super) fn set_readable(cluster: &Cluster, file: &str, is_readable: bool) {
    let permissions = fs::Permissions::from_mode(if is_readable { 0o640 } else { 0 });
    fs::set_permissions(cluster.directory.path(&format!("shared{file}")), permissions).unwrap();
}

pub(super) fn spawn_restore(cluster: &mut Cluster, storage: &Storage) {
    let mut restore = cluster.node("restore", SPARE, &ALONE);
    restore.args(["--yes", "--no-backups", "--from", &storage.file]);
    cluster.spawn(SPARE, restore);
}

/// Starts a restore, and returns once its recovery has failed to fetch this segment.
pub(super) fn restore_until_stuck(cluster: &mut Cluster, storage: &Storage, segment: &str) {
    let log = cluster.path(SPARE, "state/home/postgres.log");
    let _ = fs::remove_file(&log);
    set_readable(cluster, segment, false);
    spawn_restore(cluster, storage);
    within(LIMIT, "a fetch fails", || {
        fs::read_to_string(&log).unwrap_or_default().contains("Permission denied")
    });
    assert!(!fs::exists(cluster.data_dir(SPARE)).unwrap());
}

#[test]
#[ignore = "slow"]
fn a_recovery_retries_a_fetch_and_the_next_attempt_copies_only_what_has_changed() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let early = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);
    cluster.sql(INSERT);
    let segment = storage.find(&archive_current_segment(&cluster)).remove(0);
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    await_repository(&cluster, &storage);
    cluster.stop(&[1, 2, 3]);

    restore_until_stuck(&mut cluster, &storage, &segment);
    let second = restore_on_spare_host(&cluster, &storage, &[]);
    assert_contains(&second.unwrap_err(), "another restore, base backup or initdb is running");
    set_readable(&cluster, &segment, true);
    assert!(cluster.await_exit(SPARE));
    assert_eq!(query_spare_host(&mut cluster, CONTENT), content);

    // Only the files that the recovery has changed are copied again.
    restore_until_stuck(&mut cluster, &storage, &segment);
    cluster.kill_node(SPARE);
    set_readable(&cluster, &segment, true);
    storage.delete(&storage.find("/pg_data/base/1/1259")[0]);
    early.assert_restorable(&mut cluster, &storage);
}

#[test]
#[ignore = "slow"]
fn a_restore_can_be_run_again_after_a_kill_at_any_time() {
    const KILLS: u32 = 12;
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    cluster.stop(&[1, 2, 3]);
    let began = Instant::now();
    restore_on_spare_host(&cluster, &storage, &[]).unwrap();
    let duration = began.elapsed();
    let again = restore_on_spare_host(&cluster, &storage, &[]).unwrap();
    assert_contains(&again, "already recovered");
    assert_contains(&again, "the last replayed commit was at");
    cluster.destroy(SPARE);

    for kill in 1..=KILLS {
        spawn_restore(&mut cluster, &storage);
        sleep(duration * kill / KILLS);
        cluster.kill(SPARE);
        restore_on_spare_host(&cluster, &storage, &[]).unwrap();
        assert_eq!(query_spare_host(&mut cluster, CONTENT), content, "after kill {kill}");
    }
}

#[test]
#[ignore = "slow"]
fn a_corrected_parameter_replaces_the_wrong_one() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let restore_with = |parameter: &str| {
        let set = format!("postgres.parameters.{parameter}");
        restore_on_spare_host(&cluster, &storage, &["--set", &set])
    };
    assert_contains(&restore_with("shared_buffers=1000GB").unwrap_err(), "shared memory");
    restore_with("work_mem=5MB").unwrap();
    restore_with("work_mem=6MB").unwrap();

    assert_eq!(query_spare_host(&mut cluster, "show work_mem"), "6MB");
}
