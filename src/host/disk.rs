//! The node's own files on a real disk.
#![allow(clippy::disallowed_methods, reason = "the Raft store syncs through the `Disk` trait")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pg_replica_node::env::{Disk, DiskError};
use redb::StorageBackend;
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock};
use rustix::io::Errno;

use crate::postgres::files::make_directory;

/// The amount of space to preallocate. This is several times the usual size of the Raft store.
const RESERVE_BYTES: u64 = 8 << 20;

/// The node's state directory, locked so that only one node can use it.
#[derive(Clone, Debug)]
pub struct OsDisk {
    directory: Arc<PathBuf>,
    /// Holds the lock. The kernel releases the lock when the process exits.
    _lock: Arc<File>,
}

/// A file with space preallocated beyond its end, so that a member can still vote when its disk is
/// full.
#[derive(Debug)]
pub struct ReservedFile(File);

impl OsDisk {
    /// Opens the directory, creating it if necessary. Fails if another node is using it.
    pub fn new(directory: &Path) -> io::Result<Self> {
        make_directory(directory)?;
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(directory.join("lock"))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
            Errno::WOULDBLOCK => {
                io::Error::other("another pg_replica process is already using this directory")
            }
            other => other.into(),
        })?;
        Ok(Self { directory: Arc::new(directory.to_owned()), _lock: Arc::new(lock) })
    }
}

impl Disk for OsDisk {
    type File = ReservedFile;

    fn open(&self, name: &str) -> Result<ReservedFile, DiskError> {
        let path = self.directory.join(name);
        let open_error =
            |cause: String| DiskError::Open { file: path.display().to_string(), cause };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|error| open_error(error.to_string()))?;
        // Without this sync, the new file's name could be lost in a power failure.
        let directory =
            File::open(&*self.directory).map_err(|error| open_error(error.to_string()))?;
        directory.sync_all().map_err(|error| open_error(error.to_string()))?;
        let file = ReservedFile(file);
        file.reserve();
        Ok(file)
    }

    fn boot_mark(&self, name: &str) -> Option<String> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let file = std::fs::metadata(self.directory.join(name)).ok()?;
        // Include the creation time, because a replacement file may reuse the inode number.
        Some(format!("{} {} {} {:?}", boot.trim(), file.dev(), file.ino(), file.created().ok()))
    }

    async fn run<T, F>(&self, work: F) -> T
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        match tokio::task::spawn_blocking(work).await {
            Ok(done) => done,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime is shutting down, so the caller will not run again either.
                Err(_) => std::future::pending().await,
            },
        }
    }
}

impl ReservedFile {
    /// Preallocates space. This fails if the file system is full or does not support preallocation.
    /// The error is ignored, because writes may still succeed.
    fn reserve(&self) {
        let bytes = self.len().unwrap_or_default() + RESERVE_BYTES;
        let _ = fallocate(&self.0, FallocateFlags::KEEP_SIZE, 0, bytes);
    }
}

impl StorageBackend for ReservedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    /// Truncating a file releases its preallocated space, so reserve the space again.
    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length).map(|()| self.reserve())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }
}
