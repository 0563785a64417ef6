//! Tracks failed rewinds and base backups, so that retries vary and do not fill the disk.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{PostgresError, Upstream};
use tokio::time::Instant;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::blocking;

use super::retained;
use super::tablespaces::Shortage;

/// A base backup that ran out of disk space is retried when more space becomes available. It is
/// also retried after this interval, in case the database has shrunk.
const NO_SPACE_PAUSE: Duration = Duration::from_hours(1);
/// A purge may delete the current data directory only during an ongoing disk space shortage. A base
/// backup must have reported the shortage shortly before the purge request, and again shortly after
/// it. This is the maximum time between either report and the request.
const PURGE_WINDOW: Duration = Duration::from_mins(1);

/// The failures since the data directory was last rewound or replaced.
#[derive(Debug, Default)]
pub(crate) struct Attempts(Mutex<Failures>);

#[derive(Debug, Default)]
struct Failures {
    /// The number of base backups started, including any that hung and were canceled.
    copies: usize,
    /// The range of WAL that has already been saved in preparation for a rewind.
    saved_wal: Option<(Lsn, Lsn)>,
    /// Set when a base backup fills the disk. Holds the number of bytes that were available, and
    /// the time of the failure.
    no_space: Option<(u64, Instant)>,
    /// When the operator was last told that a purge would delete the data directory.
    purge_offered: Option<Instant>,
    /// When the operator requested the purge.
    purge_requested: Option<Instant>,
}

impl Attempts {
    pub(super) fn has_saved_wal(&self, from: Lsn, to: Lsn) -> bool {
        self.0.lock().saved_wal.is_some_and(|saved| saved.0 <= from && to <= saved.1)
    }

    pub(super) fn note_saved_wal(&self, from: Lsn, to: Lsn) {
        self.0.lock().saved_wal = Some((from, to));
    }

    /// Resets the failure history once the data directory has been repaired.
    pub(super) fn forget(&self) {
        *self.0.lock() = Failures::default();
    }

    /// Records a base backup attempt, and returns the standbys to consider as its source. The
    /// source may be to blame for a failure or a hang, so attempts rotate through the standbys and
    /// the primary.
    pub(super) fn next_sources<'a>(&self, standbys: &'a [Upstream]) -> &'a [Upstream] {
        let mut failures = self.0.lock();
        let skipped = failures.copies % (standbys.len() + 1);
        failures.copies += 1;
        &standbys[skipped..]
    }

    /// Reports insufficient space if the last base backup filled the disk and not much space has
    /// been freed since then.
    pub(super) fn known_shortage(&self, instance: &PostgresInstance) -> Option<Shortage> {
        let (too_few, at) = self.0.lock().no_space?;
        let free = instance.free_bytes();
        let needed = too_few + too_few / 8;
        let is_short = at.elapsed() <= NO_SPACE_PAUSE && free <= needed;
        is_short.then(|| Shortage { directory: instance.data.clone(), needed, free })
    }

    /// Records a purge request. It is ignored unless the operator was recently told that a purge
    /// would delete the data directory.
    pub(crate) fn note_purge(&self) {
        let mut failures = self.0.lock();
        failures.purge_requested = take_recent(&mut failures.purge_offered).then(Instant::now);
    }

    /// Handles a lack of disk space for a base backup, and returns a message with the remedy.
    ///
    /// I7: the old data directory is deleted only at an operator's request, and only if there is
    /// nothing else left to delete.
    pub(super) async fn make_room(
        &self,
        instance: &PostgresInstance,
        shortage: Shortage,
    ) -> io::Result<String> {
        let Shortage { directory, needed, free } = shortage;
        let node = instance.node;
        let data = instance.data.clone();
        let instance = instance.clone();
        let next = if !retained::list(&instance)?.is_empty() {
            format!("free up space, or delete retained data with `pg_replica purge {node}`")
        } else if free + blocking(move || retained::size_of(&data)).await? < needed {
            "free up space or enlarge the disk".into()
        } else if take_recent(&mut self.0.lock().purge_requested) {
            blocking(move || retained::delete_data(&instance)).await?;
            "the old data directory has been deleted as requested".into()
        } else {
            self.0.lock().purge_offered = Some(Instant::now());
            format!(
                "free up space or enlarge the disk; as a last resort, `pg_replica purge {node}` \
                 deletes this member's old data directory first"
            )
        };
        let directory = directory.display();
        let needed = needed >> 20;
        let free = free >> 20;
        Ok(format!(
            "the base backup needs {needed} MB in {directory}, but only {free} MB is free; {next}"
        ))
    }

    /// Records the result of a base backup. Any partial copy must have been removed first, because
    /// the free space is measured here.
    pub(crate) fn note_base_backup(
        &self,
        instance: &PostgresInstance,
        result: &Result<(), PostgresError>,
    ) {
        match result {
            Ok(()) => self.forget(),
            Err(why) if why.to_string().contains("No space left on device") => {
                self.0.lock().no_space = Some((instance.free_bytes(), Instant::now()));
            }
            Err(_) => {}
        }
    }
}

fn take_recent(time: &mut Option<Instant>) -> bool {
    time.take().is_some_and(|at| at.elapsed() < PURGE_WINDOW)
}
