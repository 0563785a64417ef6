//! Verifies that no table or index file was modified while `pg_upgrade` was running.
//!
//! A standby reuses its own copy of those files, so the primary's copy must not change after the
//! shutdown checkpoint. `pg_upgrade` itself only links the files. However, it also starts the old
//! and new servers, which load the user's extensions. If an extension inserts a row, no standby
//! ever receives that row. Later WAL can create index entries that point to the missing row, so a
//! promoted standby would return wrong results.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::data_directory::{FIRST_USER_FILE, LARGE_OBJECTS, relfilenode_of};
use crate::postgres::files::replace_file;

use super::{bundle, name_of, pg_upgrade};

/// The state of each relation file in the old data directory, keyed by relative path.
#[derive(Serialize, Deserialize)]
pub(super) struct RelationFiles(BTreeMap<PathBuf, FileVersion>);

/// Identifies a file's version by size and modification time. Comparing contents would take hours
/// for a large database, while clients are waiting.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct FileVersion {
    bytes: u64,
    modified: (i64, i64),
}

impl FileVersion {
    fn of(file: &fs::Metadata) -> Self {
        Self { bytes: file.len(), modified: (file.mtime(), file.mtime_nsec()) }
    }
}

impl RelationFiles {
    /// Records the state of the files before `pg_upgrade` runs. The state is also written to disk,
    /// so that it is available for a rollback after a crash.
    pub(super) fn record(old: &PostgresInstance) -> io::Result<Self> {
        let files = bundle::walk(&old.data)?.into_iter().filter(is_relation_file);
        let state = Self(files.map(|(path, file)| (path, FileVersion::of(&file))).collect());
        replace_file(&saved_state(old), &serde_json::to_vec(&state)?)?;
        Ok(state)
    }

    /// Finds the entries in `files` that are new or modified, and returns the relations that they
    /// belong to.
    pub(super) fn changed<'a>(
        &self,
        files: impl Iterator<Item = &'a (PathBuf, fs::Metadata)>,
    ) -> BTreeSet<PathBuf> {
        files
            .filter(|entry| is_relation_file(entry))
            .filter(|(path, file)| self.0.get(path) != Some(&FileVersion::of(file)))
            .map(|(path, _)| relation_of(path))
            .collect()
    }
}

/// Finds a relation that the new version has modified through a hard link. Any such write makes the
/// old data directory unusable.
///
/// Writes by the old version are harmless, because they are in the old WAL. We recognize them by
/// their modification times. The old server updates `control_file` when it shuts down, so any later
/// write must have come from the new version.
pub(super) fn written_by_new_version(
    old: &PostgresInstance,
    control_file: &Path,
) -> io::Result<Option<PathBuf>> {
    let before = match fs::read(saved_state(old)) {
        Ok(json) => serde_json::from_slice(&json)?,
        // The state directory has been replaced, so rely on modification times alone.
        Err(why) if why.kind() == io::ErrorKind::NotFound => RelationFiles(BTreeMap::new()),
        Err(why) => return Err(why),
    };
    let shutdown = FileVersion::of(&fs::metadata(control_file)?).modified;
    let files = bundle::walk(&old.data)?;
    let newer = files.iter().filter(|(_, file)| FileVersion::of(file).modified > shutdown);
    Ok(before.changed(newer).pop_first())
}

/// The path of the relation's first file: `base/5/16384` for `base/5/16384_vm.1`.
pub(super) fn relation_of(file: &Path) -> PathBuf {
    file.with_file_name(relfilenode_of(name_of(file)))
}

/// Whether this is the first file of a system catalog that holds no user data.
pub(super) fn is_catalog(file: &Path) -> bool {
    let name = name_of(file);
    name != LARGE_OBJECTS && name.parse().is_ok_and(|number: u64| number < FIRST_USER_FILE)
}

fn is_relation_file((path, file): &(PathBuf, fs::Metadata)) -> bool {
    let is_in_database = path.starts_with("base") || path.starts_with("pg_tblspc");
    is_in_database && file.is_file() && name_of(path).starts_with(|it: char| it.is_ascii_digit())
}

fn saved_state(old: &PostgresInstance) -> PathBuf {
    pg_upgrade::directory(old).join("relation-files.json")
}
