//! Finds and signals the processes of a member on this host, for the demo and for the tests. It
//! reads `/proc` itself, because a host with only Rust and a C compiler has no `pgrep`.

use std::fs;
use std::path::Path;

use pg_replica_host::guard::{command_line, server_processes};
use pg_replica_host::postgres::{KillReason, kill_server_blocking};
use rustix::process::{Pid, Signal, kill_process};

/// The processes whose command line names something in `directory`, each with that line.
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

/// Sends a signal to the node, the guard and PostgreSQL of the member that has all its files in
/// `directory`. `data` is its data directory.
pub fn signal_member(directory: &Path, data: &Path, signal: Signal) {
    let named: Vec<Pid> = processes_in(directory).into_iter().map(|(pid, _)| pid).collect();
    let server = server_processes(data).unwrap_or_default();
    // The postmaster's children come first. Otherwise they would tell their clients of its death.
    for pid in server.iter().filter(|pid| !named.contains(pid)).chain(&named) {
        // The process may have ended by now.
        let _ = kill_process(*pid, signal);
    }
}

/// Kills the same processes, also if they are frozen, and waits until PostgreSQL is gone.
pub fn kill_member(directory: &Path, data: &Path) {
    signal_member(directory, data, Signal::KILL);
    kill_server_blocking(data, KillReason::Teardown);
}
