//! What failed rewinds and base backups tell the next attempt, so that no attempt is repeated
//! without end, and none fills the disk.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::{Epoch, Lsn};
use pg_replica_protocol::postgres::{PostgresError, Upstream};
use tokio::time::Instant;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::blocking;

use super::retained;
use super::tablespaces::Shortage;

/// How often a rewind may fail although its source answers. The pauses between these attempts add
/// up to more than a restart of the source takes.
const REWIND_FAILURES_MAX: u32 = 6;
/// After this many failures of `pg_basebackup`, attempts are [`COPY_PAUSE`] apart, because each
/// forces a checkpoint on the primary. A new epoch ends the pause.
const QUICK_COPIES_MAX: usize = 6;
/// See [`QUICK_COPIES_MAX`].
const COPY_PAUSE: Duration = Duration::from_secs(30);
/// A base backup that did not fit is tried again when more space is free, or after this time: the
/// database may have become smaller.
const NO_SPACE_PAUSE: Duration = Duration::from_hours(1);
/// A purge deletes the data directory only if a base backup lacks room this long before and after.
const PURGE_WINDOW: Duration = Duration::from_mins(1);

/// The failures since the data directory was last rewound or replaced.
#[derive(Debug, Default)]
pub(crate) struct Attempts(Mutex<Failures>);

#[derive(Debug, Default)]
struct Failures {
    rewinds: u32,
    copies: usize,
    /// Why `pg_basebackup` last failed, and when.
    last_copy: Option<(PostgresError, Epoch, Instant)>,
    /// The beginning and the end of the WAL that was retained for a rewind.
    saved_wal: Option<(Lsn, Lsn)>,
    /// How many free bytes were too few for a base backup, and when.
    no_space: Option<(u64, Instant)>,
    /// When the operator was last told that a purge would delete the data directory.
    purge_offered: Option<Instant>,
    /// When the operator requested that purge.
    purge_requested: Option<Instant>,
}

impl Attempts {
    pub(super) fn has_saved_wal(&self, from: Lsn, to: Lsn) -> bool {
        self.0.lock().saved_wal.is_some_and(|saved| saved.0 <= from && to <= saved.1)
    }

    pub(super) fn note_saved_wal(&self, from: Lsn, to: Lsn) {
        self.0.lock().saved_wal = Some((from, to));
    }

    /// The data directory is repaired.
    pub(super) fn forget(&self) {
        *self.0.lock() = Failures::default();
    }

    /// Passes the failure of a rewind on. Too many become a permanent one.
    pub(super) fn count_failed_rewind(&self, why: PostgresError) -> PostgresError {
        let mut failures = self.0.lock();
        failures.rewinds += 1;
        if failures.rewinds < REWIND_FAILURES_MAX {
            return why;
        }
        PostgresError::Permanent(diagnostic!("{} ({} times in a row)", why, REWIND_FAILURES_MAX))
    }

    pub(super) fn count_failed_copy(&self, why: &PostgresError, epoch: Epoch) {
        let mut failures = self.0.lock();
        failures.copies += 1;
        failures.last_copy = Some((why.clone(), epoch, Instant::now()));
    }

    /// The standbys that the next copy may use, or the last error if it is too early for one. The
    /// fault may be the source's, so the standbys and the primary take turns.
    pub(super) fn standbys_to_copy<'a>(
        &self,
        standbys: &'a [Upstream],
        epoch: Epoch,
    ) -> Result<&'a [Upstream], PostgresError> {
        let Failures { copies, last_copy, .. } = &*self.0.lock();
        match last_copy.as_ref().filter(|_| *copies >= QUICK_COPIES_MAX) {
            Some((why, of, at)) if *of == epoch && at.elapsed() < COPY_PAUSE => Err(why.clone()),
            _ => Ok(&standbys[copies % (standbys.len() + 1)..]),
        }
    }

    /// Says so if the last base backup has filled the disk, and this one would as well.
    pub(super) fn known_shortage(&self, instance: &PostgresInstance) -> Option<Shortage> {
        let ((too_few, at), free) = (self.0.lock().no_space?, instance.free_bytes());
        let needed = too_few + too_few / 8;
        let is_short = at.elapsed() <= NO_SPACE_PAUSE && free <= needed;
        is_short.then(|| Shortage { directory: instance.data.clone(), needed, free })
    }

    /// An operator has requested a purge.
    pub(crate) fn note_purge(&self) {
        let mut failures = self.0.lock();
        failures.purge_requested = take_recent(&mut failures.purge_offered).then(Instant::now);
    }

    /// Returns why the base backup cannot begin, and what helps. I7: the old data directory makes
    /// room only on an operator's request, and only if nothing else is left to delete.
    pub(super) async fn make_room(
        &self,
        instance: &PostgresInstance,
        shortage: Shortage,
    ) -> io::Result<String> {
        let (Shortage { directory, needed, free }, node) = (shortage, instance.node);
        let (data, instance) = (instance.data.clone(), instance.clone());
        let next = if !retained::list(&instance)?.is_empty() {
            format!("enlarge the disk, or delete older copies with `pg_replica purge {node}`")
        } else if free + blocking(move || retained::size_of(&data)).await? < needed {
            "enlarge the disk".into()
        } else if take_recent(&mut self.0.lock().purge_requested) {
            blocking(move || retained::delete_data(&instance)).await?;
            "the old data directory is now deleted, as the operator has requested".into()
        } else {
            self.0.lock().purge_offered = Some(Instant::now());
            format!(
                "enlarge the disk, or delete this member's old data directory before the copy with \
                 `pg_replica purge {node}`"
            )
        };
        let (directory, needed, free) = (directory.display(), needed >> 20, free >> 20);
        Ok(format!("the copy needs {needed} MB in {directory}, and {free} MB are free; {next}"))
    }

    /// Notes the result of a base backup, after what a failed one has copied was removed.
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
