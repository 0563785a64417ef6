//! The record that an unfinished restore leaves for the next attempt.
//!
//! The data directory is staged under another name, but tablespaces have to be restored in place.
//! Between two attempts, the operator may put the original tablespaces back, or remove ours. The
//! record therefore holds the change time of each directory that the restore has created there.
//! That time changes if the directory is replaced, or if `cp -a` or `rsync -a` copies over it.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::postgres::files::{remove_file, replace_file, sibling};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct UnfinishedRestore {
    /// When the work directory was created.
    created: Option<SystemTime>,
    /// The tablespace directories, with their change times in seconds and nanoseconds.
    directories: BTreeMap<PathBuf, (i64, i64)>,
    /// The stanza and the options that pgBackRest was given.
    pub(super) command: String,
}

impl UnfinishedRestore {
    /// Reads the record for this work directory. It is void if that directory has been replaced.
    pub(super) fn load(work: &Path) -> Self {
        let text = fs::read(file(work)).unwrap_or_default();
        let record = serde_json::from_slice::<Self>(&text).ok();
        record.filter(|record| record.created == created(work)).unwrap_or_default()
    }

    /// Applies a change to the stored record.
    pub(super) fn update(work: &Path, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        let before = Self::load(work);
        let mut record = before.clone();
        record.created = created(work);
        change(&mut record);
        if record == before {
            return Ok(());
        }
        replace_file(&file(work), &serde_json::to_vec(&record)?)
    }

    pub(super) fn remove(work: &Path) -> io::Result<()> {
        remove_file(&file(work))
    }

    pub(super) fn claim(&mut self, directories: impl IntoIterator<Item = PathBuf>) {
        let with_time = |directory: PathBuf| changed(&directory).map(|time| (directory, time));
        self.directories.extend(directories.into_iter().filter_map(with_time));
    }

    pub(super) fn owns(&self, directory: &Path) -> bool {
        changed(directory).is_some_and(|time| self.directories.get(directory) == Some(&time))
    }

    pub(super) fn own_directories(&self) -> impl Iterator<Item = &PathBuf> {
        self.directories.keys().filter(|directory| self.owns(directory))
    }
}

fn file(work: &Path) -> PathBuf {
    sibling(work, "json")
}

fn created(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.created()).ok()
}

fn changed(path: &Path) -> Option<(i64, i64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.ctime(), metadata.ctime_nsec()))
}
