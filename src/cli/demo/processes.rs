//! Finds and signals a member's local processes, for the demo and the tests. This module reads
//! `/proc` directly, because a minimal build host may not have `pgrep`.

use std::fs;
use std::path::Path;

use pg_replica_host::guard::{command_line, server_processes};
use pg_replica_host::postgres::{KillReason, kill_server_blocking};
use rustix::process::{Pid, Signal, kill_process};

/// Returns the PID and command line of every process whose command line contains a path under
/// `directory`.
#[must_use]
pub fn processes_in(directory: &Path) -> Vec<(Pid, String)> {
    let path = format!("{}/", directory.display());
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        Some((pid, String::from_utf8_lossy(&command_line(pid)).replace('\0', " ")))
    });
    all.filter(|(_, line)| line.contains(&path)).collect()
}

/// Signals a member's node, guard and PostgreSQL processes. `directory` contains all of the
/// member's files, and `data` is its data directory.
pub fn signal_member(directory: &Path, data: &Path, signal: Signal) {
    let named: Vec<Pid> = processes_in(directory).into_iter().map(|(pid, _)| pid).collect();
    let server = server_processes(data).unwrap_or_default();
    // Signal the backends first. Otherwise they would have time to tell their clients that the
    // postmaster has died.
    for pid in server.iter().filter(|pid| !named.contains(pid)).chain(&named) {
        // The process may have exited already.
        let _ = kill_process(*pid, signal);
    }
}

/// Kills all of a member's processes, even if they are frozen, and waits for PostgreSQL to exit.
pub fn kill_member(directory: &Path, data: &Path) {
    signal_member(directory, data, Signal::KILL);
    kill_server_blocking(data, KillReason::Teardown);
}
