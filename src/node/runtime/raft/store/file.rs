//! Validates, opens and protects the Raft store's underlying file.
//!
//! **The file is validated first**, using an in-memory copy. The real file is opened for writing
//! only if it is intact, belongs to this member and has a supported format. A rejected file is
//! never modified.
//!
//! **The file is rewritten before use.** If an fsync failed in an earlier run, the disk may hold
//! older data than the kernel's page cache. Neither a read nor a later fsync would reveal the
//! problem. The node therefore rewrites the entire file and syncs it, and refuses to start if that
//! fails.
//!
//! **Writes are allowed only inside transactions.** redb normally also writes when the database is
//! closed. Blocking those writes makes a clean shutdown look the same as a crash, so every startup
//! follows the same code path.

use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redb::backends::InMemoryBackend;
use redb::{BackendError, Database, DatabaseError, ReadableDatabase, StorageBackend};

/// The size of redb's cache. This is enough to hold the entire store of a mostly idle cluster.
const CACHE_BYTES: usize = 512 * 1024;

/// The first bytes of every redb file. These bytes are written last when a file is created.
const MAGIC: [u8; 9] = *b"redb\x1A\x0A\xA9\x0D\x0A";

/// A marker in every store's identity record. A file that contains this marker must once have been
/// a valid store.
pub(super) const MARKER: &str = "pg_replica store";

/// A part of every saved vote. A file that contains it has been used, so it cannot be new.
const VOTE_MARKER: &[u8] = br#""leads":"#;

/// The result of [`inspect`].
pub(super) enum FileState {
    /// The file is empty, or its creation was interrupted.
    New,
    /// The file is a valid database. Carries an in-memory copy.
    Sound(Database),
    /// The file is not a valid database, for the given reason.
    Damaged(String),
}

/// Allows writes only while a transaction is running.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteGate(Arc<AtomicUsize>);

impl WriteGate {
    /// Runs `work` with writes enabled. Panics are converted to errors, because redb can panic on a
    /// corrupt file.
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
        // If both of its commit records are damaged, redb may recover an empty database.
        Ok(Ok(database)) if has_no_tables(&database) && contains(&bytes, VOTE_MARKER) => {
            FileState::Damaged("it has held a vote, but its tables are missing".into())
        }
        Ok(Ok(database)) => FileState::Sound(database),
        Ok(Err(cause)) => FileState::Damaged(cause.to_string()),
        Err(cause) => FileState::Damaged(cause.to_string()),
    })
}

/// Opens a file after `inspect` has confirmed that it is either new or valid.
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

/// Rewrites the file's contents and syncs them. After a failed fsync the kernel may have marked the
/// pages clean, so another fsync alone would not be enough.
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

/// Runs `work`, converting any panic to an error.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| {
        io::Error::other(
            "the database library (redb) panicked, probably because the file is damaged",
        )
    })
}

/// Whether redb was interrupted while creating the file, leaving the magic number missing or
/// incomplete. If the file contains an identity record, its creation must have finished, so it is
/// treated as damaged instead.
fn creation_was_interrupted(bytes: &[u8]) -> bool {
    let head = &bytes[..bytes.len().min(MAGIC.len())];
    let complete = head.len() == MAGIC.len() && head == MAGIC;
    let torn = head.iter().zip(MAGIC).all(|(found, meant)| *found == 0 || *found == meant);
    torn && !complete && !contains(bytes, MARKER.as_bytes())
}

fn has_no_tables(database: &Database) -> bool {
    let Ok(transaction) = database.begin_read() else { return false };
    transaction.list_tables().is_ok_and(|mut tables| tables.next().is_none())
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
