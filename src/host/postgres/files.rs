//! Writing, syncing and removing the files of the data directory and of the node's home.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use pg_replica_protocol::diagnostic::ToDiagnostic;
use pg_replica_protocol::postgres::PostgresError;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, spawn_blocking};

use crate::priority;

/// Replaces the file at `path`. After a crash it has either the old or the new content.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_blocking(|| write_and_rename(path, bytes, true))
}

/// Does the same, but does not wait for the disk. After a crash, the file may be empty.
pub(super) fn replace_file_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_blocking(|| write_and_rename(path, bytes, false))
}

fn write_and_rename(path: &Path, bytes: &[u8], sync: bool) -> io::Result<()> {
    let new = sibling(path, "new");
    // An interrupted attempt may have left it behind.
    ignore_not_found(fs::remove_file(&new))?;
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(bytes)?;
    if !sync {
        return fs::rename(&new, path);
    }
    file.sync_all()?;
    fs::rename(&new, path)?;
    fs::File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

/// Makes the creation, renaming and removal of files in this directory durable.
pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    run_blocking(|| fs::File::open(directory)?.sync_all())
}

/// Syncs the whole file system that contains `directory`. That may take minutes, so it does not
/// block the threads that renew the lease.
pub(super) async fn sync_file_system(directory: PathBuf) -> io::Result<()> {
    blocking(move || {
        let file = fs::File::open(directory)?;
        rustix::fs::syncfs(&file).map_err(io::Error::from)
    })
    .await
}

/// Does work that may block for long in a thread of its own.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    briefly_blocking(move || priority::at_usual_priority(work)?).await
}

/// The same for frequent work that needs little CPU. It keeps the node's priority, because lowering
/// that takes a new thread each time.
pub(super) async fn briefly_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Does work that waits for the disk, which may be busy. Meanwhile another thread goes on with the
/// node's other tasks: they renew the lease.
pub(super) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        // Here no other task has to go on: there is no runtime, or it belongs to a short command.
        _ => work(),
    }
}

/// `data` and `new` give `data.new`, in the same directory.
pub fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{suffix}"));
    path.with_file_name(name)
}

/// Removes a file if it exists.
pub fn remove_file(file: &Path) -> io::Result<()> {
    run_blocking(|| ignore_not_found(fs::remove_file(file)))
}

/// Removes a directory with everything in it, if it exists.
pub(super) fn remove_directory(directory: &Path) -> io::Result<()> {
    run_blocking(|| ignore_not_found(fs::remove_dir_all(directory)))
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Whether the directory is empty or does not exist.
pub(super) fn is_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// The operation failed because of this file system error. Trying again may help.
pub(super) fn transient(error: io::Error) -> PostgresError {
    PostgresError::Transient(error.to_diagnostic())
}

/// A file of the data directory has content that it never should have.
pub(super) fn damaged(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Reading a file of the data directory has failed: for good if the file is [`damaged`].
pub(super) fn unreadable(error: io::Error) -> PostgresError {
    if error.kind() == io::ErrorKind::InvalidData {
        PostgresError::Permanent(error.to_diagnostic())
    } else {
        transient(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_file_does_not_write_through_a_link_that_was_put_there() {
        let directory = std::env::temp_dir().join(format!("pg-files-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let other = directory.join("other");
        let ours = directory.join("ours");
        fs::write(&other, "x").unwrap();
        std::os::unix::fs::symlink(&other, sibling(&ours, "new")).unwrap();
        replace_file(&ours, b"y").unwrap();
        let read = [&other, &ours].map(|file| fs::read_to_string(file).unwrap());
        fs::remove_dir_all(&directory).unwrap();
        assert_eq!(read, ["x", "y"]);
    }
}
