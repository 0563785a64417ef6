//! Progress tracking for `pg_basebackup`, `pg_rewind` and `initdb`.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::postgres::{PostgresError, Progress};
use tokio::process::Command;
use tokio::time::timeout;

use crate::postgres::files::blocking;
use crate::postgres::files::interruptions::step;
use crate::postgres::programs::{Printed, run_with};

use super::retained;

/// How often a growing directory is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// The progress of the copy that is running, if any.
#[derive(Debug, Default)]
pub(crate) struct CopyProgress(Mutex<Option<Progress>>);

impl CopyProgress {
    pub(crate) fn get(&self) -> Option<Progress> {
        *self.0.lock()
    }

    fn set(&self, progress: Option<Progress>) {
        *self.0.lock() = progress;
    }

    /// Runs `pg_basebackup` or `pg_rewind` with `--progress`, and passes each line of its standard
    /// error to the callback.
    pub(super) async fn run(
        &self,
        mut command: Command,
        mut on_line: impl FnMut(&str),
    ) -> Result<Printed, PostgresError> {
        let _running = Running(self);
        command.arg("--progress");
        let program = command.as_std().get_program().to_owned();
        let note = |line: &str| {
            on_line(line);
            let progress = parse(line);
            if progress.is_some() && self.get().is_none() {
                // Lets a test interrupt the tool in mid-copy. It cannot be made to fail from here.
                drop(step("copy with", Path::new(&program)));
            }
            self.set(progress.or_else(|| self.get()));
            progress.is_some()
        };
        run_with(command, note).await
    }

    /// Tracks the progress of a task by measuring the size of its output directory. This is for
    /// tools such as `initdb`, which do not report progress themselves.
    pub(super) async fn watch<T>(&self, directory: &Path, work: impl Future<Output = T>) -> T {
        let _running = Running(self);
        let mut work = pin!(work);
        loop {
            if let Ok(result) = timeout(MEASURE_INTERVAL, &mut work).await {
                return result;
            }
            let directory = directory.to_owned();
            let size = blocking(move || retained::size_of(&directory)).await.ok();
            self.set(size.map(|done_bytes| Progress {
                done_bytes,
                total_bytes: None,
                ..Progress::default()
            }));
        }
    }
}

/// Clears the progress when the command exits or is canceled.
struct Running<'a>(&'a CopyProgress);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.set(None);
    }
}

/// Parses a line such as `412/980 kB (42%), 0/1 tablespace`.
fn parse(line: &str) -> Option<Progress> {
    let (done, total) = line.split_once(" kB (")?.0.trim().split_once('/')?;
    let done: u64 = done.trim().parse().ok()?;
    let total: u64 = total.trim().parse().ok()?;
    let done_bytes = done * 1_024;
    let total_bytes = Some(total * 1_024);
    Some(Progress { done_bytes, total_bytes, ..Progress::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_of_both_programs_is_parsed() {
        let done_bytes = 2_048;
        let total_bytes = Some(4_096);
        let halved = Some(Progress { done_bytes, total_bytes, ..Progress::default() });
        assert_eq!(parse("    2/4 kB (50%), 0/1 tablespace"), halved);
        assert_eq!(parse("2/4 kB (50%) copied"), halved);
        assert_eq!(parse("pg_rewind: servers diverged at WAL location 0/3000158"), None);
    }
}
