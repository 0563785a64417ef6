//! What failed rewinds and base backups tell the next attempt, so that no attempt is repeated
//! without end, and none fills the disk.

use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::PostgresError;
use tokio::time::Instant;

use crate::postgres::configuration::instance::PostgresInstance;

/// How often a rewind may fail although its source answers. The pauses between these attempts add
/// up to more than a restart of the source takes.
const REWIND_FAILURES_MAX: u32 = 6;
/// A base backup that did not fit is tried again when more space is free, or after this time: the
/// database may have become smaller.
const NO_SPACE_PAUSE: Duration = Duration::from_hours(1);

/// The failures since the data directory was last rewound or replaced.
#[derive(Debug, Default)]
pub(crate) struct Attempts(Mutex<Failures>);

#[derive(Debug, Default)]
struct Failures {
    rewinds: u32,
    /// The beginning and the end of the WAL that was moved aside for a rewind.
    saved_wal: Option<(Lsn, Lsn)>,
    /// How many free bytes were too few for a base backup, and when.
    no_space: Option<(u64, Instant)>,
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
        PostgresError::Permanent(format!("{why} ({REWIND_FAILURES_MAX} times in a row)"))
    }

    /// Fails if the last base backup has filled the disk, and this one would as well.
    pub(crate) fn check_space(&self, instance: &PostgresInstance) -> Result<(), PostgresError> {
        let Some((free, at)) = self.0.lock().no_space else { return Ok(()) };
        if at.elapsed() > NO_SPACE_PAUSE || instance.free_bytes() > free + free / 8 {
            return Ok(());
        }
        Err(PostgresError::Transient(format!(
            "the copy does not fit into the {} MB that are free beside {}; enlarge the disk, or \
             delete what was moved aside with `pg_replica purge {}`",
            free >> 20,
            instance.data.display(),
            instance.node
        )))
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
