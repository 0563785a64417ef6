//! WAL on a disk of its own. `pg_wal` is then a link.
//!
//! Each data directory has its own directory on that disk, because an old directory keeps its WAL
//! while a base backup is taken, and after it was retained (I7).

use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_node::env::Entropy;

use crate::OsEntropy;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::remove_directory;

/// The option of `initdb` and `pg_basebackup` for a new directory in `parent`, which they create.
#[must_use]
pub fn new_wal_option(parent: &Path) -> String {
    format!("--waldir={}", new_wal_directory(parent).display())
}

/// Its name is random: an old data directory may link to a directory of a disk that was replaced.
pub(crate) fn new_wal_directory(parent: &Path) -> PathBuf {
    parent.join(format!("wal-{:08x}", OsEntropy.next_u64() >> 32))
}

/// Fails if `parent` has the WAL of a database. The volume with its data is then probably not
/// mounted, and clients would take a new database for the old one.
pub fn check_no_old_wal(parent: &Path) -> Result<(), String> {
    let inside = fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path());
    let old = inside.chain([parent.into()]).find(|it| it.join("archive_status").exists());
    old.map_or(Ok(()), |old| {
        Err(format!(
            "the data directory is empty, but {} has the WAL of a database: mount the volume with \
             its data. For a new database, choose another directory for the WAL, or delete that WAL",
            old.display()
        ))
    })
}

/// The directory in `postgres.wal_dir` that has the WAL of `data`, unless the present data
/// directory uses it, too. Somebody may have made one of them with `cp`.
pub(super) fn own_directory_of(instance: &PostgresInstance, data: &Path) -> Option<PathBuf> {
    let target = |data: &Path| fs::read_link(data.join("pg_wal")).ok();
    let directory = target(data).filter(|it| it.parent() == instance.wal_parent.as_deref())?;
    (target(&instance.data).as_ref() != Some(&directory)).then_some(directory)
}

/// Deletes a data directory that is not in use, with its WAL.
pub(crate) fn remove_with_wal(instance: &PostgresInstance, data: &Path) -> io::Result<()> {
    own_directory_of(instance, data).map_or(Ok(()), |directory| remove_directory(&directory))?;
    remove_directory(data)
}
