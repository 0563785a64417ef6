//! The file below the Raft store: how it is checked, opened and protected.
//!
//! **Checked first.** The file is read into memory and checked there. It is opened for writing only
//! if it is undamaged, belongs to this member and has a known format. A file that is refused is
//! never changed.
//!
//! **Rewritten before use.** What was read came from the kernel's page cache. If a sync has failed
//! in an earlier run, the disk may have older data, and no later sync would report that. So the
//! file is written again as it was read, and synced. While that fails, the node does not start.
//!
//! **Written in transactions only.** The database (redb) would also write when it is closed. This
//! is prevented, so after a clean stop the file looks the same as after a crash, and every start
//! takes the same path.

use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redb::backends::InMemoryBackend;
use redb::{BackendError, Database, DatabaseError, StorageBackend};

/// The memory that redb may use as a cache. In a quiet cluster, the whole store is smaller.
const CACHE_BYTES: usize = 512 * 1024;

/// The first bytes of every redb file. When redb creates a file, it writes them last.
const MAGIC: [u8; 9] = *b"redb\x1A\x0A\xA9\x0D\x0A";

/// Part of the identity in every store. A file that contains these bytes was a store at some time.
pub(super) const MARKER: &str = "pg_replica store";

/// The result of the check.
pub(super) enum FileState {
    /// The file is empty, or its creation was interrupted.
    New,
    /// The file is a valid database. This is a copy in memory.
    Sound(Database),
    /// The file is something else, for this reason.
    Damaged(String),
}

/// Allows writes only while a transaction is running.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteGate(Arc<AtomicUsize>);

impl WriteGate {
    /// Runs `work` and allows writes meanwhile. A panic is returned as an error, because redb does
    /// not expect a damaged file and may panic on one.
    pub(super) fn allow_writes<T>(
        &self,
        work: impl FnOnce() -> Result<T, redb::Error>,
    ) -> io::Result<T> {
        self.0.fetch_add(1, Ordering::AcqRel);
        let outcome = catch_panic(work);
        self.0.fetch_sub(1, Ordering::AcqRel);
        outcome?.map_err(|cause| io::Error::other(cause.to_string()))
    }

    fn check(&self) -> io::Result<()> {
        if self.0.load(Ordering::Acquire) == 0 {
            return Err(io::Error::other("a write outside of a transaction was blocked"));
        }
        Ok(())
    }
}

/// Reads and checks the file without writing to it.
pub(super) fn inspect(file: &impl StorageBackend) -> io::Result<FileState> {
    let length = usize::try_from(file.len()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    file.read(0, &mut bytes)?;
    if bytes.is_empty() || creation_was_interrupted(&bytes) {
        return Ok(FileState::New);
    }
    let copy = InMemoryBackend::new();
    copy.set_len(length as u64)?;
    copy.write(0, &bytes)?;
    let opened = catch_panic(move || {
        redb::Builder::new()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(copy)
    });
    Ok(match opened {
        Ok(Ok(database)) => FileState::Sound(database),
        Ok(Err(cause)) => FileState::Damaged(cause.to_string()),
        Err(cause) => FileState::Damaged(cause.to_string()),
    })
}

/// Opens a file that `inspect` has found new or valid.
pub(super) fn open<F: StorageBackend>(
    file: F,
    new: bool,
    gate: &WriteGate,
) -> io::Result<Database> {
    let gated = GatedFile { file, gate: gate.clone() };
    gate.allow_writes(move || {
        if new {
            gated.set_len(0).map_err(redb::StorageError::from)?;
        } else {
            rewrite_and_sync(&gated).map_err(redb::StorageError::from)?;
        }
        let mut builder = redb::Builder::new();
        builder.set_cache_size(CACHE_BYTES);
        builder.create_with_backend(gated).map_err(DatabaseError::into)
    })
}

/// Writes the file again as it was read, and syncs it. A sync alone is not enough if an earlier one
/// has failed.
fn rewrite_and_sync(file: &impl StorageBackend) -> io::Result<()> {
    const CHUNK: u64 = 64 * 1024;
    let length = file.len()?;
    for offset in (0..length).step_by(CHUNK as usize) {
        let chunk = CHUNK.min(length - offset);
        let mut bytes = vec![0; usize::try_from(chunk).map_err(io::Error::other)?];
        file.read(offset, &mut bytes)?;
        file.write(offset, &bytes)?;
    }
    file.sync_data()
}

/// Runs `work` and returns a panic as an error.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| {
        io::Error::other(
            "the database library (redb) panicked, probably because the file is damaged",
        )
    })
}

/// Whether redb was interrupted while it created the file. The magic number is then missing or
/// incomplete. If the file contains an identity as well, it is a damaged store instead.
fn creation_was_interrupted(bytes: &[u8]) -> bool {
    let head = &bytes[..bytes.len().min(MAGIC.len())];
    let complete = head.len() == MAGIC.len() && head == MAGIC;
    let torn = head.iter().zip(MAGIC).all(|(found, meant)| *found == 0 || *found == meant);
    torn && !complete && !contains(bytes, MARKER.as_bytes())
}

fn contains(bytes: &[u8], wanted: &[u8]) -> bool {
    bytes.windows(wanted.len()).any(|window| window == wanted)
}

/// A file that can be written only while its [`WriteGate`] allows it.
#[derive(Debug)]
struct GatedFile<F> {
    file: F,
    gate: WriteGate,
}

impl<F: StorageBackend> StorageBackend for GatedFile<F> {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.gate.check()?;
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.gate.check()?;
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.gate.check()?;
        self.file.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }
}
