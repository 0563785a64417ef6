//! Measures the server's progress from kernel statistics, because PostgreSQL does not report the
//! progress of a checkpoint, shutdown or recovery.

use std::fs;
use std::path::Path;

use pg_replica_protocol::postgres::Progress;
use rustix::process::Pid;

use crate::guard::{children, server_processes};

use super::postmaster::postmaster;
use super::title::Title;

/// Returns the cumulative I/O of the checkpointer and the startup process, or `None` if the
/// statistics are unavailable.
///
/// Replay is not counted as progress during a shutdown. In a smart shutdown, replay continues for
/// as long as any client is connected, and the standby cannot follow a new primary in that time.
pub(crate) fn of_server(data: &Path, is_stopping: bool) -> Option<Progress> {
    let mut workers: Vec<(Pid, Title)> =
        children(postmaster(data)?.pid).ok()?.into_iter().map(|it| (it, Title::of(it))).collect();
    let exit_ticks: u64 = if is_stopping {
        workers.iter().filter_map(|(pid, _)| slow_exit_ticks(&stat_of(*pid))).sum()
    } else {
        0
    };
    let ends_processes = exit_ticks > 0;
    workers.retain(|(_, title)| title.is_checkpointer() || title.is_startup());
    let bytes: Vec<u64> = workers.iter().filter_map(|(pid, _)| bytes_moved_by(*pid)).collect();
    let startup = workers.iter().find(|(_, title)| title.is_startup()).map(|(pid, _)| *pid);
    let only_replays = is_stopping && startup.is_some();
    (!bytes.is_empty() || ends_processes).then(|| Progress {
        done_bytes: if only_replays { 0 } else { bytes.iter().sum() },
        total_bytes: None,
        waits_for_disk: ends_processes || workers.iter().any(|(pid, _)| waits_for_disk(*pid)),
        open_tables: if is_stopping { exit_ticks } else { startup.map_or(0, open_tables) },
    })
}

/// Returns `Some` if an unresponsive server is blocked on disk I/O. If every server process is in
/// uninterruptible sleep, we assume that the server is frozen rather than waiting for the disk.
pub(crate) fn of_hung_server(data: &Path) -> Option<Progress> {
    let waits: Vec<bool> = server_processes(data).ok()?.into_iter().map(waits_for_disk).collect();
    let waits_for_disk = waits.contains(&true) && waits.contains(&false);
    waits_for_disk.then(|| Progress { waits_for_disk, ..Progress::default() })
}

/// Returns the sum of the relfilenodes of the process's open files. The sum changes as the process
/// moves from one relation to the next, which indicates progress. WAL files are not counted,
/// because their names are too long to parse as relfilenodes.
fn open_tables(process: Pid) -> u64 {
    let number = |link: fs::DirEntry| {
        let file = fs::read_link(link.path()).ok()?;
        file.file_name()?.to_str()?.split(['_', '.']).next()?.parse::<u32>().ok()
    };
    let links = fs::read_dir(format!("/proc/{}/fd", process.as_raw_nonzero()));
    links.into_iter().flatten().flatten().filter_map(number).map(u64::from).sum()
}

/// Whether the process is in an uninterruptible sleep.
fn waits_for_disk(process: Pid) -> bool {
    stat_of(process).starts_with('D')
}

/// Whether the process has been stopped by a signal.
pub(crate) fn is_suspended(process: Pid) -> bool {
    stat_of(process).starts_with('T')
}

/// Whether the process cannot handle a signal, because it is stopped or waiting for a disk.
pub(crate) fn is_stuck(process: Pid) -> bool {
    stat_of(process).starts_with(['D', 'T', 't'])
}

/// Returns the system CPU time of a large process that is exiting. Without huge pages, hundreds of
/// sessions take seconds to unmap `shared_buffers`. The short-lived processes that reject new
/// connections are ignored, because they would make a stuck shutdown look busy.
fn slow_exit_ticks(stat: &str) -> Option<u64> {
    const PF_EXITING: u64 = 4;
    const PAGE_FAULTS_MIN: u64 = 2_000;
    let field = |at| stat.split(' ').nth(at).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
    let flags = field(6);
    let page_faults = field(7);
    let system_ticks = field(12);
    let is_exiting = flags & PF_EXITING != 0 && !stat.starts_with('Z');
    (is_exiting && page_faults >= PAGE_FAULTS_MIN).then_some(system_ticks)
}

/// Returns the fields that follow the process name in `/proc/PID/stat`. The name itself can contain
/// any character.
fn stat_of(process: Pid) -> String {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero()));
    stat.unwrap_or_default().rsplit_once(") ").unwrap_or_default().1.to_owned()
}

fn bytes_moved_by(process: Pid) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{}/io", process.as_raw_nonzero())).ok()?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
    Some(field("rchar: ").unwrap_or(0u64) + field("wchar: ").unwrap_or(0u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_process_that_is_exiting_prolongs_a_shutdown() {
        assert_eq!(slow_exit_ticks("R 7 9 9 0 -1 4194372 25000 0 0 0 3 41"), Some(41));
        assert_eq!(slow_exit_ticks("R 7 9 9 0 -1 4194368 25000 0"), None, "it still runs");
        assert_eq!(slow_exit_ticks("Z 7 9 9 0 -1 4194372 25000 0"), None, "its postmaster hangs");
        assert_eq!(slow_exit_ticks("R 7 9 9 0 -1 4194372 300 0"), None, "it has refused a client");
        assert_eq!(slow_exit_ticks(""), None, "it is gone");
    }
}
