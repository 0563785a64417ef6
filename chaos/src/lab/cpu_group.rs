//! One control group for each host, so that all hosts get the same share of the processors.
//!
//! Without it, a host with many busy processes starves the other hosts, which real hosts cannot do.
//! This needs the controller `cpu` of cgroup v1. In v2, a group that has processes cannot have such
//! subgroups, so the hosts stay in the group of this program.

use std::fs;
use std::path::PathBuf;
use std::process::Child;

const HIERARCHY: &str = "/sys/fs/cgroup/cpu";

/// Moves a process into the group of the host with this namespace, if the machine allows it.
pub(super) fn add(namespace: &str, process: &Child) {
    write(namespace, "cgroup.procs", process.id());
}

/// Gives a host a quarter of the usual share, which is 1,024.
pub(super) fn lower_share(namespace: &str) {
    write(namespace, "cpu.shares", 256);
}

fn write(namespace: &str, file: &str, value: u32) {
    let Some(group) = folder(namespace) else { return };
    let _ = fs::create_dir(&group);
    let _ = fs::write(group.join(file), value.to_string());
}

/// Removes a group whose processes have ended.
pub(super) fn remove(namespace: &str) {
    let _ = folder(namespace).map(fs::remove_dir);
}

/// The folder of a host's group. It is below the group of this program, whose limits still apply.
fn folder(namespace: &str) -> Option<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == "cpu").then_some(path)
    })?;
    Some([HIERARCHY, own, namespace].iter().collect())
}
