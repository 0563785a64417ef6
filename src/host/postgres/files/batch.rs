//! Many changes that become durable together. A sync for each of them would take too long.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::interruptions::step;
use super::{
    PRIVATE_DIRECTORY, create_new, ignore_not_found, parent_of, run_blocking, sync_directory,
    sync_file_system_now,
};

/// The changes that have yet to be synced; see [`in_batch`].
#[derive(Default)]
pub struct Batch {
    changes: u64,
    directories: BTreeSet<PathBuf>,
    has_written_data: bool,
}

/// Makes the changes, and then syncs them. A power failure before that may keep any subset.
pub fn in_batch<T>(change: impl FnOnce(&mut Batch) -> io::Result<T>) -> io::Result<T> {
    run_blocking(|| {
        let mut batch = Batch::default();
        let result = change(&mut batch)?;
        batch.sync()?;
        Ok(result)
    })
}

impl Batch {
    /// Renames a file or directory.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.begin("rename to", to)?;
        self.directories.insert(parent_of(from).into());
        fs::rename(from, to)
    }

    pub(crate) fn hard_link(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.begin("link", to)?;
        fs::hard_link(from, to)
    }

    pub(crate) fn symlink(&mut self, target: &Path, link: &Path) -> io::Result<()> {
        self.begin("link", link)?;
        symlink(target, link)
    }

    /// Removes a file if it exists.
    pub(crate) fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        self.begin("remove", path)?;
        ignore_not_found(fs::remove_file(path))
    }

    /// Creates a directory, unless it exists. Its parent must exist.
    pub(crate) fn make_directory(&mut self, path: &Path) -> io::Result<()> {
        self.begin("create", path)?;
        match DirBuilder::new().mode(PRIVATE_DIRECTORY).create(path) {
            Err(_) if path.is_dir() => Ok(()),
            created => created,
        }
    }

    /// Creates a file, which the caller must write before the batch ends. An existing file is never
    /// overwritten, because it may be a hard link to a table's data file.
    pub(crate) fn create_file(&mut self, path: &Path) -> io::Result<File> {
        self.begin("create", path)?;
        self.has_written_data = true;
        create_new(path)
    }

    /// Creates a file with this content, and returns its length.
    pub(crate) fn write_file(&mut self, path: &Path, mut content: impl Read) -> io::Result<u64> {
        io::copy(&mut content, &mut self.create_file(path)?)
    }

    fn begin(&mut self, what: &str, path: &Path) -> io::Result<()> {
        self.changes += 1;
        self.directories.insert(parent_of(path).into());
        // The changes in a batch are alike, so only the 1st, 2nd, 4th and so on count as steps.
        if self.changes.is_power_of_two() { step(what, path) } else { Ok(()) }
    }

    fn sync(self) -> io::Result<()> {
        if !self.has_written_data {
            return self.directories.iter().try_for_each(|directory| sync_directory(directory));
        }
        let mut by_device = BTreeMap::new();
        for directory in &self.directories {
            by_device.insert(fs::metadata(directory)?.dev(), directory);
        }
        by_device.into_values().try_for_each(|directory| sync_file_system_now(directory))
    }
}
