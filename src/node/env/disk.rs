//! The node's own files: the Raft log, the Raft vote and the control state.

use std::future::Future;

/// Why a file could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// The operating system returned an error.
    #[error("cannot open {file}: {cause}")]
    Open {
        /// The file's name.
        file: String,
        /// The error.
        cause: String,
    },
}

/// The disk of a host, as far as the node uses it.
pub trait Disk: Clone + Send + Sync + 'static {
    /// An open file, in the form that the embedded database (redb) needs: read, write at an offset,
    /// set the length, sync.
    ///
    /// A write is durable only after the next sync. After a crash, any part of the writes since the
    /// last sync may be on disk, cut off at any byte.
    type File: redb::StorageBackend;

    /// Opens the file `name`, and creates an empty one if it does not exist. The file's name is
    /// durable when this returns.
    ///
    /// Two calls return two handles to the same file. The caller opens each file once per process.
    fn open(&self, name: &str) -> Result<Self::File, DiskError>;

    /// A text that stays the same until the host boots again, or another file takes the name
    /// `name`. `None` if that cannot be found out.
    fn boot_mark(&self, name: &str) -> Option<String>;

    /// Runs `work`, which reads, writes and syncs files and may block.
    ///
    /// The syncs in `work` have finished when this returns. If cancelled, `work` may have run
    /// completely, in part, or not at all.
    fn run<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static;
}
