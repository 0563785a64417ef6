//! Writing, syncing and removing files in the data directory and the node's home directory.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use pg_replica_protocol::diagnostic::ToDiagnostic;
use pg_replica_protocol::postgres::PostgresError;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, spawn_blocking};

use crate::priority;

/// Atomically replaces a file, so that it has either the old or the new content after a crash.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_blocking(|| write_and_rename(path, bytes, true))
}

/// Like [`replace_file`], but without fsync. The file may be empty after a crash.
pub(super) fn replace_file_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_blocking(|| write_and_rename(path, bytes, false))
}

fn write_and_rename(path: &Path, bytes: &[u8], sync: bool) -> io::Result<()> {
    let new = sibling(path, "new");
    // An interrupted attempt may have left the temporary file behind.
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

/// Syncs the whole file system containing `directory`. This can take minutes, so it runs on a
/// separate thread where it cannot delay lease renewal.
pub(super) async fn sync_file_system(directory: PathBuf) -> io::Result<()> {
    blocking(move || {
        let file = fs::File::open(directory)?;
        rustix::fs::syncfs(&file).map_err(io::Error::from)
    })
    .await
}

/// Runs long, blocking work on a separate thread at normal priority.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    briefly_blocking(move || priority::at_usual_priority(work)?).await
}

/// Like [`blocking`], for frequent work that needs little CPU. The work keeps the node's raised
/// priority, because lowering it would require a new thread for each call.
pub(super) async fn briefly_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Runs disk I/O on the current thread. The thread's other tasks are first moved to another worker,
/// so that a busy disk cannot delay lease renewal.
pub(super) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        // Blocking is harmless here, because either there is no runtime or we are in a short-lived
        // command.
        _ => work(),
    }
}

/// Appends a suffix to the file name. For example, the suffix `new` turns `data` into `data.new`.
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

/// Treats a file system error as retryable.
pub(super) fn transient(error: io::Error) -> PostgresError {
    PostgresError::Transient(error.to_diagnostic())
}

/// Builds an error that reports a corrupt file in the data directory.
pub(super) fn damaged(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Classifies a read error, which is permanent only if the file is [`damaged`].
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
