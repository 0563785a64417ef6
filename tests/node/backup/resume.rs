//! A restore that fails or is interrupted keeps its work, and the next attempt continues it.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use harness::{Cluster, LIMIT, assert_contains, within};

use super::{
    ALONE, CONTENT, INSERT, RestorePoint, SPARE, Storage, archive_current_segment, await_window,
    cluster_with_a_backup, query_restored, restore_on_spare_host,
};

pub(super) fn set_readable(cluster: &Cluster, file: &str, is_readable: bool) {
    let permissions = fs::Permissions::from_mode(if is_readable { 0o640 } else { 0 });
    fs::set_permissions(cluster.directory.path(&format!("shared{file}")), permissions).unwrap();
}

/// Starts a restore, and returns once its recovery has failed to fetch this segment.
pub(super) fn restore_until_stuck(cluster: &mut Cluster, storage: &Storage, segment: &str) {
    let log = cluster.path(SPARE, "state/home/postgres.log");
    let _ = fs::remove_file(&log);
    set_readable(cluster, segment, false);
    let mut restore = cluster.node("restore", SPARE, &ALONE);
    restore.args(["--yes", "--no-backups", "--from", &storage.file]);
    cluster.spawn(SPARE, restore);
    within(LIMIT, "a fetch fails", || {
        fs::read_to_string(&log).unwrap_or_default().contains("Permission denied")
    });
    assert!(!fs::exists(cluster.data_dir(SPARE)).unwrap());
}

#[test]
#[ignore = "release check"]
fn a_recovery_retries_a_fetch_and_resumes_unless_the_target_has_moved_back() {
    let Some((mut cluster, storage)) = cluster_with_a_backup() else { return };
    let early = RestorePoint::mark(&cluster);
    archive_current_segment(&cluster);
    cluster.sql(INSERT);
    let segment = storage.find(&archive_current_segment(&cluster)).remove(0);
    cluster.sql(INSERT);
    let content = cluster.sql(CONTENT);
    await_window(&cluster);
    cluster.stop(&[1, 2, 3]);

    restore_until_stuck(&mut cluster, &storage, &segment);
    let second = restore_on_spare_host(&cluster, &storage, &[]);
    assert_contains(&second.unwrap_err(), "another restore is running");
    set_readable(&cluster, &segment, true);
    assert!(cluster.await_exit(SPARE));
    cluster.destroy(SPARE);

    // The files of the backup are no longer needed.
    restore_until_stuck(&mut cluster, &storage, &segment);
    cluster.kill_node(SPARE);
    let control_file = storage.find("/global/pg_control").remove(0);
    set_readable(&cluster, &control_file, false);
    set_readable(&cluster, &segment, true);
    assert_eq!(query_restored(&mut cluster, &storage, &[], CONTENT), Ok(content));
    set_readable(&cluster, &control_file, true);

    // Only the files that the recovery has changed are copied again.
    restore_until_stuck(&mut cluster, &storage, &segment);
    cluster.kill_node(SPARE);
    set_readable(&cluster, &segment, true);
    storage.delete(&storage.find("/pg_data/base/1/1259")[0]);
    early.assert_restorable(&mut cluster, &storage);
}
