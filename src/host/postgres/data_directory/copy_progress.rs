//! How far `pg_basebackup` or `pg_rewind` is, as they report it themselves.

use std::sync::{Mutex, PoisonError};

use pg_replica_protocol::postgres::{PostgresError, Progress};
use tokio::process::Command;

use crate::postgres::programs::{Printed, run_with};

/// The progress of the copy that is running, if any.
#[derive(Debug, Default)]
pub(crate) struct CopyProgress(Mutex<Option<Progress>>);

impl CopyProgress {
    pub(crate) fn get(&self) -> Option<Progress> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, progress: Option<Progress>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = progress;
    }

    /// Runs one of these programs.
    pub(super) async fn run(&self, mut command: Command) -> Result<Printed, PostgresError> {
        let _running = Running(self);
        command.arg("--progress");
        let note = |line: &str| {
            let progress = parse(line);
            self.set(progress.or_else(|| self.get()));
            progress.is_some()
        };
        run_with(command, note).await
    }
}

/// The progress is over when the program has ended or was cancelled.
struct Running<'a>(&'a CopyProgress);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.set(None);
    }
}

/// Parses a line such as `412/980 kB (42%), 0/1 tablespace`.
fn parse(line: &str) -> Option<Progress> {
    let (done, total) = line.split_once(" kB (")?.0.trim().split_once('/')?;
    let [done, total] = [done, total].map(|number| number.trim().parse::<u64>().ok());
    let (done_bytes, total_bytes) = (done? * 1_024, Some(total? * 1_024));
    Some(Progress { done_bytes, total_bytes, waits_for_disk: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_of_both_programs_is_parsed() {
        let (done_bytes, total_bytes) = (2_048, Some(4_096));
        let halved = Some(Progress { done_bytes, total_bytes, waits_for_disk: false });
        assert_eq!(parse("    2/4 kB (50%), 0/1 tablespace"), halved);
        assert_eq!(parse("2/4 kB (50%) copied"), halved);
        assert_eq!(parse("pg_rewind: servers diverged at WAL location 0/3000158"), None);
    }
}
