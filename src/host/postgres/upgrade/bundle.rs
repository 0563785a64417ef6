//! The upgrade *bundle*, which lets a standby build the new data directory from the table files
//! that it already has.
//!
//! After `pg_upgrade --link`, table and index files are hard-linked between the old and new
//! directories, so matching their inodes yields the old path for each new path. The bundle contains
//! this mapping, plus the contents of all other files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Lsn, SystemId, Timeline};
use pg_replica_protocol::postgres::{PostgresError, Upstream};
use serde::{Deserialize, Serialize};

use crate::postgres::configuration::installation::major_version_of;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::data_directory::wal_directory::new_wal_directory;
use crate::postgres::files::{
    Batch, append_to_file, damaged, entries, in_batch, make_directory, remove_file, replace_file,
    transient,
};
use crate::postgres::process::session::{Session, connect_for_copy};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs;

use super::relation_files::{RelationFiles, is_catalog, relation_of};
use super::{directory_of_version, name_of, require};

/// The bundle consists of these two files in the data directory. Backups and rewinds skip names
/// that start with `pgsql_tmp`.
const LIST: &str = "pgsql_tmp.upgrade.json";
const BYTES: &str = "pgsql_tmp.upgrade";
/// How long the bundle is kept for members that upgrade late.
const KEPT_FOR: Duration = Duration::from_hours(24);
/// The chunk size and per-chunk timeout for downloading the bundle.
const CHUNK_BYTES: usize = 2 << 20;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// The parts of a data directory that are the same on all members. `PG_VERSION` comes first,
/// because it is needed to clean up the tablespace directories after an interrupted attempt.
pub(super) const CONTENT: [&str; 19] = [
    "PG_VERSION",
    "base",
    "global",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_tblspc",
    "pg_twophase",
    "pg_wal",
    "pg_xact",
    timeline_epochs::FILE,
];

#[derive(Serialize, Deserialize)]
struct BundleList {
    /// Identifies the old database and its shutdown checkpoint.
    old: (SystemId, Timeline, Lsn),
    page_format: BTreeMap<String, String>,
    new: SystemId,
    /// Paths in the new data directory, with each directory listed before its contents.
    parts: Vec<(PathBuf, Part)>,
}

#[derive(Serialize, Deserialize)]
enum Part {
    Directory,
    /// A file whose contents are stored in [`BYTES`], without trailing zeros.
    File {
        stored: u64,
        length: u64,
    },
    /// A table or index, including all its forks and segments. The exact set of files differs
    /// between members, because empty pages and free space maps are not replicated.
    Table {
        old: PathBuf,
    },
}

fn checkpoint_of(control: &ControlFile) -> (SystemId, Timeline, Lsn) {
    (control.system_id, control.checkpoint_timeline, control.checkpoint)
}

/// The result of [`pack`].
pub(super) enum Packed {
    Done,
    /// No bundle was written, because the standbys' copies of this relation are out of date.
    RelationChanged(PathBuf),
}

/// Writes the bundle into the `new` directory.
pub(super) fn pack(
    old: &Path,
    new: &Path,
    before: &ControlFile,
    files_before: &RelationFiles,
    after: SystemId,
) -> io::Result<Packed> {
    let new_files = walk(new)?;
    let new_inodes: BTreeSet<_> = new_files.iter().map(|(_, metadata)| inode(metadata)).collect();
    let mut linked = walk(old)?;
    linked.retain(|(_, metadata)| new_inodes.contains(&inode(metadata)));

    let changed = files_before.changed(linked.iter());
    if let Some(relation) = changed.iter().find(|relation| !is_catalog(relation)) {
        return Ok(Packed::RelationChanged(relation.clone()));
    }
    // PostgreSQL 19 also links `pg_largeobject_metadata`, in which `pg_dump` may have set hint
    // bits. If the file has changed, we copy it like the other catalogs.
    linked.retain(|(path, _)| !changed.contains(&relation_of(path)));

    let old_paths: BTreeMap<_, _> = linked.into_iter().map(|it| (inode(&it.1), it.0)).collect();
    in_batch(|batch| {
        let parts =
            write_contents(new, new_files, &old_paths, batch.create_file(&new.join(BYTES))?)?;
        let page_format = before.page_format.clone();
        let list = BundleList { old: checkpoint_of(before), page_format, new: after, parts };
        batch.write_file(&new.join(LIST), &*serde_json::to_vec(&list)?)
    })?;
    Ok(Packed::Done)
}

/// Writes the files that are not linked to an old one into `bytes`, and describes all files.
fn write_contents(
    new: &Path,
    new_files: Vec<(PathBuf, fs::Metadata)>,
    old_paths: &BTreeMap<(u64, u64), PathBuf>,
    mut bytes: File,
) -> io::Result<Vec<(PathBuf, Part)>> {
    let mut parts = Vec::new();
    for (path, metadata) in new_files {
        let part = match old_paths.get(&inode(&metadata)) {
            _ if metadata.is_dir() => Part::Directory,
            Some(_) if name_of(&path).contains(['.', '_']) => continue,
            Some(old) => Part::Table { old: old.clone() },
            None => {
                let content = fs::read(new.join(&path))?;
                let stored = content.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
                bytes.write_all(&content[..stored])?;
                Part::File { stored: stored as u64, length: metadata.len() }
            }
        };
        parts.push((path, part));
    }
    Ok(parts)
}

fn inode(file: &fs::Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// Everything in [`CONTENT`], with paths that are relative to `data`.
pub(super) fn walk(data: &Path) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let major = major_version_of(data)?;
    let mut found = Vec::new();
    let mut open: Vec<PathBuf> = CONTENT.iter().rev().map(PathBuf::from).collect();
    while let Some(path) = open.pop() {
        let metadata = match fs::metadata(data.join(&path)) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        let inside = match metadata.is_dir() {
            _ if is_tablespace(&path) => {
                Vec::from_iter(directory_of_version(&data.join(&path), major)?)
            }
            true => entries(&data.join(&path))?,
            false => Vec::new(),
        };
        open.extend(inside.iter().filter_map(|it| Some(path.join(it.file_name()?))));
        found.push((path, metadata));
    }
    Ok(found)
}

fn is_tablespace(path: &Path) -> bool {
    path.parent() == Some(Path::new("pg_tblspc"))
}

/// Downloads the source's bundle into the empty `new` directory. Fails unless this standby stopped
/// at the bundle's shutdown checkpoint and uses the same page format.
pub(super) async fn fetch(
    old: &PostgresInstance,
    source: &Upstream,
    system_id: SystemId,
    new: &Path,
) -> Result<(), PostgresError> {
    let session = connect_for_copy(old, &source.address).await?;
    download(&session, LIST, new).await?;
    let list = read_list(new).map_err(transient)?;
    let own = ControlFile::read(old).await?;
    if !own.clean || (list.old, list.new) != (checkpoint_of(&own), system_id) {
        let why = "this standby did not stop at the old primary's shutdown checkpoint";
        return Err(PostgresError::Permanent(why.into()));
    }
    for (field, value) in &list.page_format {
        let why = diagnostic!(
            "\"{}\" in pg_control differs from the primary's",
            Diagnostic::public(field)
        );
        require(own.page_format.get(field) == Some(value), why)?;
    }
    download(&session, BYTES, new).await
}

async fn download(session: &Session, name: &str, to: &Path) -> Result<(), PostgresError> {
    let file = to.join(name);
    replace_file(&file, b"").map_err(transient)?;
    for offset in (0_u64..).step_by(CHUNK_BYTES) {
        let query = format!(
            "select encode(pg_read_binary_file('{name}', {offset}, {CHUNK_BYTES}, true), 'hex')"
        );
        let row = session.row(&query, CHUNK_TIMEOUT).await?;
        let gone = || {
            PostgresError::Permanent("the source member does not have the upgraded catalogs".into())
        };
        let digits = row.text(0).ok_or_else(gone)?.as_bytes();
        let value = |digit: u8| (digit & 15) + 9 * (digit >> 6 & 1);
        let chunk = digits.chunks_exact(2).map(|pair| value(pair[0]) << 4 | value(pair[1]));
        append_to_file(&file, &chunk.collect::<Vec<_>>()).map_err(transient)?;
        if digits.len() < 2 * CHUNK_BYTES {
            break;
        }
    }
    Ok(())
}

/// Builds the `new` data directory from the bundle that has been downloaded into it.
pub(super) fn unpack(old: &PostgresInstance, new: &Path) -> io::Result<()> {
    in_batch(|batch| create_parts(batch, old, new))
}

fn create_parts(batch: &mut Batch, old: &PostgresInstance, new: &Path) -> io::Result<()> {
    let mut bytes = File::open(new.join(BYTES))?;
    for (path, part) in read_list(new)?.parts {
        let to = inside(new, &path)?;
        match (part, old.wal_parent.as_deref()) {
            (Part::Directory, Some(parent)) if path == Path::new("pg_wal") => {
                batch.symlink(&new_wal_directory(parent), &to)?;
                make_directory(&fs::read_link(&to)?)?;
            }
            // Tablespace locations can differ between members, so use the local one.
            (Part::Directory, _) if is_tablespace(&path) => {
                batch.symlink(&fs::read_link(old.data.join(&path))?, &to)?
            }
            (Part::Directory, _) => batch.make_directory(&to)?,
            (Part::Table { old: from }, _) => link_table(batch, &inside(&old.data, &from)?, &to)?,
            (Part::File { stored, length }, _) => {
                // Write the trailing zeros explicitly. With a sparse WAL file, PostgreSQL could run
                // out of disk space during a commit.
                let zeros = io::repeat(0).take(length.saturating_sub(stored));
                if batch.write_file(&to, (&mut bytes).take(stored).chain(zeros))? != length {
                    return Err(damaged("the downloaded catalogs are incomplete".into()));
                }
            }
        }
    }
    Ok(())
}

fn link_table(batch: &mut Batch, from: &Path, to: &Path) -> io::Result<()> {
    let with =
        |path: &Path, suffix: &str| path.with_file_name(format!("{}{suffix}", name_of(path)));
    // Unlogged tables have no data on a standby.
    if with(from, "_init").try_exists()? {
        return Ok(());
    }
    if !from.try_exists()? {
        return Err(damaged(format!("{} is missing", from.display())));
    }
    for fork in ["", "_fsm", "_vm"] {
        let later = (1..u32::MAX).map(|segment| format!("{fork}.{segment}"));
        for suffix in [fork.to_owned()].into_iter().chain(later) {
            if !with(from, &suffix).try_exists()? {
                break;
            }
            batch.hard_link(&with(from, &suffix), &with(to, &suffix))?;
        }
    }
    Ok(())
}

/// Deletes the bundle once it is older than [`KEPT_FOR`].
pub(super) fn expire(data: &Path) -> io::Result<()> {
    let age = fs::metadata(data.join(LIST)).ok().and_then(|it| it.modified().ok()?.elapsed().ok());
    if age > Some(KEPT_FOR) {
        remove_file(&data.join(BYTES))?;
        remove_file(&data.join(LIST))?;
    }
    Ok(())
}

fn read_list(data: &Path) -> io::Result<BundleList> {
    Ok(serde_json::from_slice(&fs::read(data.join(LIST))?)?)
}

/// Joins `path` to `data`. The path comes from another host, so it must not be allowed to point
/// outside the data directory.
fn inside(data: &Path, path: &Path) -> io::Result<PathBuf> {
    let is_inside = path.components().all(|it| matches!(it, Component::Normal(_)))
        && CONTENT.iter().any(|part| path.starts_with(part));
    is_inside.then(|| data.join(path)).ok_or_else(|| {
        damaged(format!("{} is not a valid path in a data directory", path.display()))
    })
}
