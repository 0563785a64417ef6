//! The node's own files: the Raft log, the Raft vote and the control state.

use std::future::Future;

/// Why a file could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// The operating system returned an error.
    #[error("could not open {file}: {cause}")]
    Open {
        /// The file's name.
        file: String,
        /// The operating system's error message.
        cause: String,
    },
}

/// The disk operations that the node needs for its own files.
pub trait Disk: Clone + Send + Sync + 'static {
    /// An open file that supports the operations redb needs: positional reads and writes, resizing
    /// and syncing.
    ///
    /// A write is durable only after the next sync. After a crash, any subset of the unsynced
    /// writes may be on disk, and each may be torn at any byte.
    type File: redb::StorageBackend;

    /// Opens the file `name`, creating it if it does not exist. The directory entry is durable when
    /// this returns.
    ///
    /// Calling this twice with the same name returns two handles to the same file. Each process
    /// should open a file only once.
    fn open(&self, name: &str) -> Result<Self::File, DiskError>;

    /// Returns an opaque token that changes when the host reboots or the file `name` is replaced.
    /// Returns `None` if no such token is available.
    fn boot_mark(&self, name: &str) -> Option<String>;

    /// Runs `work`, which reads, writes and syncs files and may block.
    ///
    /// When this method returns, all syncs issued by `work` have finished. If the call is
    /// canceled, `work` may have run completely, in part, or not at all.
    fn run<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static;
}
