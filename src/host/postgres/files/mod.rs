//! The only module that changes files. `src/host/clippy.toml` enforces that.
//!
//! A change is durable when its function returns. [`in_batch`] does the same for many changes at
//! once, and [`volatile`] is for files that need not survive a power failure.
#![allow(clippy::disallowed_methods, reason = "this module wraps those methods")]

mod batch;
pub(crate) mod interruptions;
pub mod volatile;

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use pg_replica_protocol::diagnostic::ToDiagnostic;
use pg_replica_protocol::postgres::PostgresError;
use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, spawn_blocking};

use crate::priority;

pub use batch::{Batch, in_batch};
use interruptions::step;

const PRIVATE_DIRECTORY: u32 = 0o700;
const PRIVATE_FILE: u32 = 0o600;

/// Atomically replaces a file, so that it has either the old or the new content after a crash.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    change_directory_entry("replace", path, || {
        let (temporary, mut file) = create_temporary(path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(temporary, path)
    })
}

/// Replaces a file of a few bytes. If its length stays the same, it is overwritten in place, which
/// needs only one sync and works on a full disk.
pub(super) fn overwrite_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_blocking(|| match File::options().write(true).open(path) {
        Ok(file) if file.metadata().is_ok_and(|it| it.len() == bytes.len() as u64) => {
            step("overwrite", path)?;
            file.write_all_at(bytes, 0)?;
            file.sync_data()
        }
        Ok(_) | Err(_) => replace_file(path, bytes),
    })
}

/// Appends to an existing file, which keeps its owner and its links.
pub fn append_to_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_blocking(|| {
        let mut file = File::options().append(true).open(path)?;
        step("append to", path)?;
        file.write_all(bytes)?;
        file.sync_data()
    })
}

/// Removes a file if it exists.
pub fn remove_file(path: &Path) -> io::Result<()> {
    if is_absent(path) {
        return Ok(());
    }
    change_directory_entry("remove", path, || ignore_not_found(fs::remove_file(path)))
}

/// Removes a directory with everything in it, if it exists.
pub fn remove_directory(path: &Path) -> io::Result<()> {
    if is_absent(path) {
        return Ok(());
    }
    change_directory_entry("remove", path, || ignore_not_found(fs::remove_dir_all(path)))
}

/// Removes a directory, which must be empty.
pub(super) fn remove_empty_directory(path: &Path) -> io::Result<()> {
    change_directory_entry("remove", path, || fs::remove_dir(path))
}

/// Creates a directory that only its owner can access, and any missing parents.
pub fn make_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    make_directory(parent_of(path))?;
    change_directory_entry("create", path, || {
        DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(path)
    })
}

/// Takes all access to a directory away from other users.
pub fn make_private(directory: &Path) -> io::Result<()> {
    fs::set_permissions(directory, Permissions::from_mode(PRIVATE_DIRECTORY))?;
    sync_directory(directory)
}

/// Renames a file or directory within its parent. A directory replaces only an empty one.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    change_directory_entry("rename to", to, || fs::rename(from, to))
}

/// Atomically swaps two directories that have the same parent.
pub(super) fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    change_directory_entry("exchange", other, || {
        Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
    })
}

/// Whether [`exchange`] has failed because the file system cannot do that.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
}

fn change_directory_entry(
    what: &str,
    path: &Path,
    change: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    run_blocking(|| {
        step(what, path)?;
        change()?;
        sync_directory(parent_of(path))
    })
}

/// Makes the creation, renaming and removal of files in this directory durable.
pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    step("sync", directory)?;
    run_blocking(|| File::open(directory)?.sync_all())
}

/// Makes durable what other programs have written to the file system that contains `directory`.
/// This can take minutes, so it runs on a separate thread where it cannot delay lease renewal.
pub(super) async fn sync_file_system(directory: PathBuf) -> io::Result<()> {
    blocking(move || sync_file_system_now(&directory)).await
}

fn sync_file_system_now(directory: &Path) -> io::Result<()> {
    step("sync the file system of", directory)?;
    Ok(syncfs(File::open(directory)?)?)
}

/// Creates the file that is going to be renamed to `path`.
fn create_temporary(path: &Path) -> io::Result<(PathBuf, File)> {
    let temporary = sibling(path, "new");
    // An interrupted attempt may have left it behind.
    ignore_not_found(fs::remove_file(&temporary))?;
    create_new(&temporary).map(|file| (temporary, file))
}

fn create_new(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(PRIVATE_FILE).open(path)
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
#[must_use]
pub fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{suffix}"));
    path.with_file_name(name)
}

/// The directory that contains `path`.
pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The paths in a directory.
pub(super) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

fn is_absent(path: &Path) -> bool {
    run_blocking(|| path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound))
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Whether the directory is empty or does not exist.
pub(super) fn is_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Treats a file system error as retryable.
pub(super) fn transient(error: io::Error) -> PostgresError {
    PostgresError::Transient(error.to_diagnostic())
}

/// Builds an error that reports a corrupt file in the data directory.
pub(super) fn damaged(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

/// Classifies a read error, which is permanent only if the file is [`damaged`].
pub(super) fn unreadable(error: io::Error) -> PostgresError {
    if error.kind() == ErrorKind::InvalidData {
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
        let directory = tempfile::tempdir().unwrap();
        let other = directory.path().join("other");
        let ours = directory.path().join("ours");
        fs::write(&other, "x").unwrap();
        std::os::unix::fs::symlink(&other, sibling(&ours, "new")).unwrap();
        replace_file(&ours, b"y").unwrap();
        let read = [&other, &ours].map(|file| fs::read_to_string(file).unwrap());
        assert_eq!(read, ["x", "y"]);
    }
}
