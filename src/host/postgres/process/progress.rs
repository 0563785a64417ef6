//! How much the server has read and written, according to the kernel. PostgreSQL itself does not
//! tell how far a checkpoint, a shutdown or a recovery is.

use std::fs;
use std::path::Path;

use pg_replica_protocol::postgres::Progress;
use rustix::process::Pid;

use crate::guard::server_processes;

use super::title::Title;

/// What the checkpointer and the startup process have read and written since they started; `None`
/// if the kernel does not tell this node.
///
/// Replay does not count as progress of a shutdown. In a smart shutdown, replay continues while any
/// client is connected, and the standby can follow no other primary in that time.
pub(crate) fn of_server(data: &Path, is_stopping: bool) -> Option<Progress> {
    let mut workers: Vec<(Pid, Title)> =
        server_processes(data).ok()?.into_iter().map(|it| (it, Title::of(it))).collect();
    workers.retain(|(_, title)| title.is_checkpointer() || title.is_startup());
    let bytes: Vec<u64> = workers.iter().filter_map(|(pid, _)| bytes_moved_by(*pid)).collect();
    let only_replays = is_stopping && workers.iter().any(|(_, title)| title.is_startup());
    (!bytes.is_empty()).then(|| Progress {
        done_bytes: if only_replays { 0 } else { bytes.iter().sum() },
        total_bytes: None,
        waits_for_disk: workers.iter().any(|(pid, _)| waits_for_disk(*pid)),
    })
}

/// Whether the process is in an uninterruptible sleep.
fn waits_for_disk(process: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero()));
    // The name in parentheses may contain anything.
    stat.is_ok_and(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('D')))
}

fn bytes_moved_by(process: Pid) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{}/io", process.as_raw_nonzero())).ok()?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
    Some(field("rchar: ").unwrap_or(0u64) + field("wchar: ").unwrap_or(0u64))
}
