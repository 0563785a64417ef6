//! How much the server has read and written, according to the kernel. PostgreSQL itself does not
//! tell how far a checkpoint, a shutdown or a recovery is.

use std::fs;
use std::path::Path;

use pg_replica_protocol::postgres::Progress;
use rustix::process::Pid;

use crate::guard::{command_line, server_processes};

/// What the checkpointer and the startup process have read and written since they started; `None`
/// if the kernel does not tell this node.
///
/// Replay does not count as progress of a shutdown. In a smart shutdown, replay continues while any
/// client is connected, and the standby can follow no other primary in that time.
pub(crate) fn of_server(data: &Path, is_stopping: bool) -> Option<Progress> {
    let processes = server_processes(data).ok()?;
    let title = |process: &Pid| String::from_utf8_lossy(&command_line(*process)).into_owned();
    let workers: Vec<Pid> = processes.into_iter().filter(|it| is_worker(&title(it))).collect();
    let bytes: Vec<u64> = workers.iter().filter_map(|worker| bytes_moved_by(*worker)).collect();
    let only_replays = is_stopping && workers.iter().any(|it| title(it).contains(": startup"));
    (!bytes.is_empty()).then(|| Progress {
        done_bytes: if only_replays { 0 } else { bytes.iter().sum() },
        total_bytes: None,
        waits_for_disk: workers.iter().any(|worker| waits_for_disk(*worker)),
    })
}

/// Whether this is the title of the checkpointer or the startup process: `postgres: main n1:
/// checkpointer`. Titles of clients begin with their user name, and may contain anything after it.
fn is_worker(title: &str) -> bool {
    let name = title.trim_end_matches(['\0', ' ']).splitn(3, ": ").nth(2).unwrap_or_default();
    let begins = ["checkpointer performing ", "startup recovering ", "startup waiting "];
    ["checkpointer", "startup"].contains(&name) || begins.iter().any(|it| name.starts_with(it))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_checkpointer_and_the_startup_process_count() {
        for worker in ["checkpointer \0\0", "startup recovering 000000010000000000000003\0"] {
            assert!(is_worker(&format!("postgres: main n1: {worker}")), "{worker}");
        }
        for other in ["app shop [local] startup", "walwriter", "startup shop 10.0.0.1(5) idle"] {
            assert!(!is_worker(&format!("postgres: main n1: {other}")), "{other}");
        }
    }
}
