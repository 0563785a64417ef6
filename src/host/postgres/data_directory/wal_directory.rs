//! Support for a separate WAL disk, where `pg_wal` is a symbolic link.
//!
//! Each data directory has its own directory on the WAL disk. An old data directory can therefore
//! keep its WAL both during and after its replacement (I7).

use std::io::ErrorKind::{InvalidInput, NotFound};
use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_node::env::Entropy;

use crate::OsEntropy;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::remove_directory;

/// The `--waldir` option that makes `initdb` or `pg_basebackup` create a WAL directory in `parent`.
#[must_use]
pub fn new_wal_option(parent: &Path) -> String {
    wal_option(&new_wal_directory(parent))
}

pub(super) fn wal_option(directory: &Path) -> String {
    format!("--waldir={}", directory.display())
}

/// Picks a random name for a new WAL directory. If the WAL disk has been replaced, an old data
/// directory may still have a dangling `pg_wal` link. Reusing a name could make that link point to
/// the new WAL.
pub(crate) fn new_wal_directory(parent: &Path) -> PathBuf {
    parent.join(format!("wal-{:08x}", OsEntropy.next_u64() >> 32))
}

/// Fails if `parent` already contains WAL. In that case the data volume is probably not mounted,
/// and clients would mistake a newly created database for the old one.
pub fn check_no_old_wal(parent: &Path) -> anyhow::Result<()> {
    let inside = fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path());
    let old = inside.chain([parent.into()]).find(|it| it.join("archive_status").exists());
    if let Some(old) = old {
        anyhow::bail!(
            "the data directory is empty, but {} contains WAL from an existing database. Mount \
             the data volume of that database. To create a new database instead, choose another \
             WAL directory or delete the old WAL",
            old.display()
        );
    }
    Ok(())
}

/// Finds the directory under `postgres.wal_dir` that holds the WAL for `data`. Returns `None` if
/// the current data directory uses the same WAL directory. This happens when a data directory has
/// been copied with `cp`.
pub(crate) fn own_directory_of(
    instance: &PostgresInstance,
    data: &Path,
) -> io::Result<Option<PathBuf>> {
    match linked_directory(data)? {
        Some(wal) if wal.parent() == instance.wal_parent.as_deref() => {
            Ok((!is_used_by(&instance.data, &wal)?).then_some(wal))
        }
        Some(_) | None => Ok(None),
    }
}

pub(super) fn is_used_by(data: &Path, wal: &Path) -> io::Result<bool> {
    Ok(linked_directory(data)?.is_some_and(|linked| linked == wal))
}

/// The target of `pg_wal`, or `None` if that is missing or not a link.
fn linked_directory(data: &Path) -> io::Result<Option<PathBuf>> {
    match fs::read_link(data.join("pg_wal")) {
        Err(error) if matches!(error.kind(), NotFound | InvalidInput) => Ok(None),
        target => target.map(Some),
    }
}

/// Deletes an unused data directory together with its WAL.
pub(crate) fn remove_with_wal(instance: &PostgresInstance, data: &Path) -> io::Result<()> {
    if let Some(directory) = own_directory_of(instance, data)? {
        remove_directory(&directory)?;
    }
    remove_directory(data)
}
