//! Data retained by base backups and rewinds (I7): old data directories, and WAL that existed only
//! on this member. Retained data is kept until an operator deletes it or the configured retention
//! period expires.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::postgres::configuration::instance::{PostgresInstance, free_bytes};
use crate::postgres::files::{parent_of, remove_directory, rename};

use super::tablespaces;
use super::wal_directory::{own_directory_of, remove_with_wal};

/// The name of a retained directory consists of the data directory's name, one of these labels, and
/// a timestamp.
const DATA: &str = "data-retained";
const WAL: &str = "wal-retained";

/// The name under which to retain the data directory. It is in the same parent directory, because a
/// rename cannot cross file systems.
pub(super) fn data_path(instance: &PostgresInstance) -> PathBuf {
    unused_path(instance, parent_of(&instance.data), DATA)
}

/// Chooses where to save the given amount of WAL, and returns the directory's temporary and final
/// paths. The WAL may use at most half of a disk's free space, to leave room for the Raft store and
/// the rewind.
pub(super) fn wal_paths(instance: &PostgresInstance, bytes: u64) -> io::Result<(PathBuf, PathBuf)> {
    let places = [&instance.retained_directory(), parent_of(&instance.data)];
    let partial = |place: &Path| place.join(name_of(instance, "wal") + "partial");
    places.iter().try_for_each(|place| remove_directory(&partial(place)))?;
    let place = places.into_iter().find(|place| bytes <= free_bytes(place) / 2);
    let no_room =
        || io::Error::other(format!("not enough disk space for {} MB of WAL", bytes >> 20));
    place.map(|place| (partial(place), unused_path(instance, place, WAL))).ok_or_else(no_room)
}

fn name_of(instance: &PostgresInstance, what: &str) -> String {
    let data = instance.data.file_name().unwrap_or_default().to_string_lossy();
    format!("{data}.{what}-")
}

fn unused_path(instance: &PostgresInstance, directory: &Path, what: &str) -> PathBuf {
    let now = clock_gettime(ClockId::Realtime).tv_sec;
    let name = name_of(instance, what);
    let mut number = 0;
    loop {
        let suffix = if number == 0 { String::new() } else { format!("-{number}") };
        let path = directory.join(format!("{name}{now}{suffix}"));
        if !path.exists() {
            return path;
        }
        number += 1;
    }
}

/// Deletes the directories that have been retained for at least `older_than`.
pub(crate) fn delete(instance: &PostgresInstance, older_than: Duration) -> io::Result<()> {
    let mut result = Ok(());
    for directory in list(instance)? {
        let age = SystemTime::now().duration_since(retained_at(&directory)).unwrap_or_default();
        if age < older_than {
            continue;
        }
        // Continue with the remaining directories if one cannot be deleted.
        match delete_one(instance, &directory) {
            Ok(()) => tracing::info!("deleted retained directory {}", directory.display()),
            Err(why) => result = Err(why),
        }
    }
    result
}

/// Deletes the data directory. It is renamed first, so that a crash cannot leave a half-deleted
/// data directory in place.
pub(super) fn delete_data(instance: &PostgresInstance) -> io::Result<()> {
    let retained = data_path(instance);
    rename(&instance.data, &retained)?;
    delete_one(instance, &retained)
}

fn delete_one(instance: &PostgresInstance, directory: &Path) -> io::Result<()> {
    for tablespace in tablespaces::used_by(directory)? {
        // If an earlier deletion was interrupted, a later base backup may have reused this
        // tablespace directory.
        if !tablespaces::is_in_use(instance, &tablespace)? {
            tablespaces::delete(&tablespace)?;
        }
    }
    remove_with_wal(instance, directory)
}

/// The size of each retained directory. Retained data never changes, so it is measured only once.
#[derive(Debug, Default)]
pub(crate) struct Retained(Mutex<BTreeMap<PathBuf, u64>>);

impl Retained {
    pub(crate) fn total_bytes(&self) -> u64 {
        self.0.lock().values().sum()
    }

    pub(crate) fn update(&self, instance: &PostgresInstance) -> io::Result<()> {
        let known = self.0.lock().clone();
        let mut sizes = BTreeMap::new();
        for directory in list(instance)? {
            let parts =
                own_directory_of(instance, &directory)?.into_iter().chain([directory.clone()]);
            let count = || parts.map(|part| size_of(&part)).sum();
            let size = known.get(&directory).copied().map_or_else(count, Ok)?;
            sizes.insert(directory, size);
        }
        *self.0.lock() = sizes;
        Ok(())
    }
}

pub(super) fn list(instance: &PostgresInstance) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let parent = parent_of(&instance.data);
    let places = [(parent, DATA), (parent, WAL), (&instance.retained_directory(), WAL)];
    for (directory, what) in places {
        let name = name_of(instance, what);
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&name) {
                found.push(entry.path());
            }
        }
    }
    found.sort();
    Ok(found)
}

/// When a directory was retained, according to its name.
fn retained_at(directory: &Path) -> SystemTime {
    let name = directory.to_string_lossy();
    let seconds = name.rsplit_once("-retained-").and_then(|(_, rest)| rest.split('-').next());
    let seconds = seconds.and_then(|seconds| seconds.parse().ok()).unwrap_or_default();
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// The size of a directory, including the tablespaces that it links to.
pub(crate) fn size_of(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    let mut directories = vec![directory.to_owned()];
    for tablespace in tablespaces::used_by(directory).unwrap_or_default() {
        directories.extend(tablespaces::contents(&tablespace)?);
    }
    while let Some(next) = directories.pop() {
        // Ignore missing entries, because a deletion may be in progress or may have been
        // interrupted.
        for entry in fs::read_dir(next).into_iter().flatten() {
            let entry = entry?;
            let Ok(data) = entry.metadata() else { continue };
            if data.is_dir() {
                directories.push(entry.path());
            } else {
                bytes += data.len();
            }
        }
    }
    Ok(bytes)
}
