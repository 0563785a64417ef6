//! A cgroup that limits a host to a small share of the machine's CPU time.
//!
//! This requires the cgroup v1 `cpu` controller. In v2, a group that contains processes cannot have
//! such subgroups, so all hosts stay in the test process's group.

use std::fs;
use std::path::PathBuf;
use std::process::Child;

const HIERARCHY: &str = "/sys/fs/cgroup/cpu";
/// A quarter of what one busy process gets.
const SHARES: &str = "256";

/// Creates the group of the host with this namespace, if the machine allows it.
pub(super) fn create(namespace: &str) {
    let Some(group) = directory(namespace) else { return };
    let _ = fs::create_dir(&group).and_then(|()| fs::write(group.join("cpu.shares"), SHARES));
}

/// Moves a process into the group of its host, if that has one.
pub(super) fn add(namespace: &str, process: &Child) {
    let Some(group) = directory(namespace).filter(|group| group.is_dir()) else { return };
    let _ = fs::write(group.join("cgroup.procs"), process.id().to_string());
}

/// Removes a group whose processes have ended.
pub(super) fn remove(namespace: &str) {
    let _ = directory(namespace).map(fs::remove_dir);
}

/// The directory of a host's group. It is below the group of this program, whose limits still
/// apply.
fn directory(namespace: &str) -> Option<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == "cpu").then_some(path)
    })?;
    Some([HIERARCHY, own, namespace].iter().collect())
}
