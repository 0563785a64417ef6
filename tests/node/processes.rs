//! Finds the processes that a test has started. It reads `/proc` itself, because a host with only
//! Rust and a C compiler has no `pgrep`.

use std::fs;
use std::path::Path;

use pg_replica_host::guard::server_processes;
use rustix::process::{Pid, Signal, kill_process};

/// The processes whose command line names something in `folder`, each with that line.
pub(super) fn processes_in(folder: &Path) -> Vec<(Pid, String)> {
    let path = format!("{}/", folder.display());
    let entries = fs::read_dir("/proc").expect("/proc exists").flatten();
    let all = entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = fs::read(entry.path().join("cmdline")).ok()?;
        Some((pid, String::from_utf8_lossy(&line).replace('\0', " ")))
    });
    all.filter(|(_, line)| line.contains(&path)).collect()
}

/// Sends a signal to the node, the guard and PostgreSQL of the demo's member with this folder.
pub(super) fn signal_member(member: &Path, signal: Signal) {
    let named = processes_in(member);
    assert!(named.len() >= 3, "expected a node, a guard and a postmaster, found {named:?}");
    let server = server_processes(&member.join("state/data")).expect("/proc can be read");
    // The postmaster's children come first. Otherwise they would tell their clients of its death.
    let children = server.into_iter().filter(|pid| named.iter().all(|(other, _)| other != pid));
    for pid in children.chain(named.iter().map(|(pid, _)| *pid)) {
        // The process may have ended by now.
        let _ = kill_process(pid, signal);
    }
}
