//! Finding the server's processes, whether or not this node process started them.

use std::fs;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

use crate::guard::{children, command_line, is_server_process, server_processes};

use super::title::Title;

/// The status line in `postmaster.pid`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PostmasterStatus {
    /// In recovery, and not consistent yet.
    Starting,
    /// Accepting connections.
    Ready,
    Stopping,
}

/// The main process of a running server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Postmaster {
    pub(crate) pid: Pid,
    pub(crate) status: PostmasterStatus,
    /// The PID and start time, which uniquely identify this run of the server.
    pub(crate) run_id: String,
}

/// Returns the postmaster running in this data directory, if any.
pub(crate) fn postmaster(data: &Path) -> Option<Postmaster> {
    let text = fs::read_to_string(data.join("postmaster.pid")).ok()?;
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let process = lines.first()?;
    let started = lines.get(2)?;
    // `postgres --single` writes a negative PID.
    let pid = Pid::from_raw(process.parse().ok().filter(|number| *number > 0)?)?;
    // A killed server leaves the file behind, and its PID may have been reused since.
    if !is_server_process(pid, data) {
        return None;
    }
    let status = match lines.get(7).copied().unwrap_or_default() {
        "ready" => PostmasterStatus::Ready,
        "stopping" => PostmasterStatus::Stopping,
        _ => PostmasterStatus::Starting,
    };
    Some(Postmaster { pid, status, run_id: format!("{process} since {started}") })
}

/// Whether any server process exists. Returns `true` if this cannot be determined.
///
/// The logging collector is ignored. It has no access to the database, and it keeps running until
/// every writer has closed the log pipe. One of those writers could be a daemon started by
/// `archive_command`.
pub(crate) fn is_running(data: &Path) -> bool {
    let Ok(processes) = server_processes(data) else { return true };
    processes.into_iter().any(|process| !Title::of(process).is_logger())
}

/// Kills a logging collector that has outlived its server. The old collector would otherwise keep
/// rotating the next server's log files, and might truncate them.
pub(super) fn kill_orphaned_loggers(data: &Path) {
    let processes = server_processes(data).unwrap_or_default();
    if processes.iter().all(|process| Title::of(*process).is_logger()) {
        for logger in processes {
            // An error means that the process has already exited.
            let _ = kill_process(logger, Signal::KILL);
        }
    }
}

/// Terminates the connections that have not even sent a user name, if there are many. They occupy
/// no slot, but the postmaster rejects everyone once it has twice as many children as slots. Such a
/// child still has the postmaster's command line.
pub(crate) fn terminate_silent_connections(data: &Path) {
    const SILENT_MAX: usize = 64;
    let Some(server) = postmaster(data) else { return };
    let of_postmaster = command_line(server.pid);
    let mut silent = children(server.pid).unwrap_or_default();
    silent.retain(|child| command_line(*child) == of_postmaster);
    if silent.len() > SILENT_MAX {
        for child in silent {
            // An error means that the process has already exited.
            let _ = kill_process(child, Signal::TERM);
        }
    }
}

/// Whether any process could still be serving clients. Returns `true` if this cannot be determined.
/// Standalone backends are ignored. For example, `pg_rewind` runs `postgres --single` for crash
/// recovery.
pub(crate) fn may_serve_clients(data: &Path) -> bool {
    const STANDALONE_MODES: [&[u8]; 3] = [b"--single", b"--check", b"--boot"];
    let Ok(processes) = server_processes(data) else { return true };
    processes.into_iter().any(|process| {
        let command = command_line(process);
        // A process that has exited has an empty command line.
        let mut words = command.split(|byte| *byte == 0);
        words.next().is_some_and(|name| !name.is_empty())
            && !words.next().is_some_and(|mode| STANDALONE_MODES.contains(&mode))
            && !Title::of(process).is_logger()
    })
}
