//! The staging directory, in which `initdb`, a base backup or a restore builds the next data
//! directory. They share it, so each of them clears up after any other.
//!
//! A separate WAL directory and the tablespaces have to be created in their final places. They are
//! recorded first, as [`StagedWork`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::guard::kill_copy_tools;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::directory_state::{
    self, DirectoryState, StagedWork, install, staging_directory,
};
use crate::postgres::files::{blocking, make_directory, remove_directory};
use crate::postgres::process::kill::{KillReason, kill_server_blocking};

use super::wal_directory::{self, new_wal_directory};
use super::{check_version, tablespaces};

/// The exclusive right to use the staging directory.
#[derive(Clone)]
pub(crate) struct Staging {
    instance: PostgresInstance,
    _lock: Arc<StagingLock>,
}

struct StagingLock(File);

impl Drop for StagingLock {
    fn drop(&mut self) {
        // Closing the file is not enough while a child that is being spawned still shares it.
        let _ = self.0.unlock();
    }
}

impl Staging {
    /// Takes the directory over, and kills whatever an interrupted procedure has left running.
    pub(crate) async fn claim(instance: &PostgresInstance) -> io::Result<Self> {
        let lock = File::open(instance.socket_directory())?;
        if lock.try_lock().is_err() {
            return Err(io::Error::other(
                "another restore, base backup or initdb is running on this host",
            ));
        }
        let staging = Self { instance: instance.clone(), _lock: Arc::new(StagingLock(lock)) };
        blocking(move || {
            directory_state::settle(&staging.instance.data)?;
            kill_server_blocking(&staging.path(), KillReason::LeftoverTemporaryServer);
            kill_copy_tools(&staging.path());
            // An orphaned pg_rewind opens files by path, so it would write into the new directory.
            kill_copy_tools(&staging.instance.home);
            Ok(staging)
        })
        .await
    }

    pub(crate) fn path(&self) -> PathBuf {
        staging_directory(&self.instance.data)
    }

    /// Deletes the staging directory, along with its WAL and tablespaces.
    pub(crate) async fn discard(&self) -> io::Result<()> {
        let staging = self.clone();
        blocking(move || {
            let data = &staging.instance.data;
            kill_copy_tools(&staging.path());
            if let Some(work) = StagedWork::read(data)? {
                delete_outside_parts(data, &work)?;
            }
            remove_directory(&staging.path())?;
            StagedWork::write(None, data)
        })
        .await
    }

    /// Creates the staging directory, and records what else the procedure is going to create.
    /// Returns that record, with the name of a new WAL directory if WAL has its own disk.
    pub(crate) fn begin(&self, mut work: StagedWork) -> io::Result<StagedWork> {
        make_directory(&self.path())?;
        work.created = fs::metadata(self.path())?.created().ok();
        work.wal_directory = self.instance.wal_parent.as_deref().map(new_wal_directory);
        self.record(work.clone())?;
        Ok(work)
    }

    pub(crate) fn record(&self, work: StagedWork) -> io::Result<()> {
        StagedWork::write(Some(work), &self.instance.data)
    }

    /// Makes the staged database the data directory; see [`install`].
    pub(crate) async fn install(
        self,
        state: DirectoryState,
        keep_old_as: Option<&Path>,
    ) -> io::Result<()> {
        let data = &self.instance.data;
        let installed = install(data, &self.path(), state, keep_old_as).await;
        // The major version may have changed. If its binaries are missing, the start says so.
        drop(check_version(&self.instance));
        installed.map_err(|why| {
            io::Error::other(format!("could not install the new {}: {why}", data.display()))
        })
    }
}

/// The tablespace locations that the staged database uses, or was going to use.
pub(crate) fn tablespaces_of(data: &Path, work: &StagedWork) -> io::Result<Vec<PathBuf>> {
    let mut locations = work.tablespaces.clone();
    locations.extend(tablespaces::used_by(&staging_directory(data))?);
    Ok(locations.into_iter().collect())
}

/// The directories in the tablespace locations that the unfinished procedure has created.
pub(crate) fn own_directories(data: &Path, work: &StagedWork) -> io::Result<Vec<PathBuf>> {
    let mut own = Vec::new();
    for location in tablespaces_of(data, work)? {
        // The operator may have filled the data directory by other means since.
        if tablespaces::used_by(data)?.contains(&location) {
            continue;
        }
        for directory in tablespaces::contents(&location)? {
            if is_unchanged_since(work, &directory)? {
                own.push(directory);
            }
        }
    }
    Ok(own)
}

/// A directory's change time moves on if it is replaced, or if `cp -a` or `rsync -a` copies over
/// it. Only a restore is concerned, because it is run by hand, on a host whose data was moved away.
fn is_unchanged_since(work: &StagedWork, directory: &Path) -> io::Result<bool> {
    let Some(restore) = &work.restore else { return Ok(true) };
    let metadata = fs::metadata(directory)?;
    let seconds = Duration::from_secs(metadata.ctime().unsigned_abs());
    let changed = seconds + Duration::from_nanos(metadata.ctime_nsec().unsigned_abs());
    let began = work.created.unwrap_or(SystemTime::UNIX_EPOCH);
    Ok((began..=restore.active_until).contains(&(SystemTime::UNIX_EPOCH + changed)))
}

fn delete_outside_parts(data: &Path, work: &StagedWork) -> io::Result<()> {
    for directory in own_directories(data, work)? {
        remove_directory(&directory)?;
    }
    for location in &work.tablespaces {
        tablespaces::remove_if_unused(location)?;
    }
    match &work.wal_directory {
        Some(wal) if !wal_directory::is_used_by(data, wal)? => remove_directory(wal),
        Some(_) | None => Ok(()),
    }
}
