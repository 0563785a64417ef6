//! The directories of tablespaces in a base backup.
//!
//! A tablespace lies outside of the data directory, at the same path on every member.
//! `pg_basebackup` needs an empty directory there. If the old data directory still uses that one,
//! the copy gets another one inside of it.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::{PostgresInstance, free_bytes};
use crate::postgres::files::{
    is_empty, remove_directory, remove_file, replace_file, sync_directory, transient,
};
use crate::postgres::process::session::{Session, SessionError};

use super::{QUERY_TIMEOUT, SIZE_TIMEOUT};

/// What the name of a directory begins with, before a number, if the usual directory was in use.
const COPY: &str = "copy-";

/// A tablespace of the source.
pub(super) struct SourceTablespace {
    /// Its directory; empty for the one in the data directory.
    location: String,
    bytes: u64,
}

/// A tablespace of the copy.
pub(super) struct CopiedTablespace {
    /// The directory on the source.
    pub(super) from: String,
    /// The directory on this host.
    pub(super) to: PathBuf,
}

/// A directory that has too few free bytes for the copy.
pub(super) struct Shortage {
    pub(super) directory: PathBuf,
    pub(super) needed: u64,
    pub(super) free: u64,
}

/// The file that lists the directories which an unfinished copy may have filled.
fn unfinished_file(instance: &PostgresInstance) -> PathBuf {
    instance.home.join("unfinished_tablespaces")
}

/// The source's tablespaces. It looks at the size of every file, which may take a while.
pub(super) async fn of_source(client: &Session) -> Result<Vec<SourceTablespace>, SessionError> {
    const ALL: &str = "select pg_tablespace_location(oid), pg_tablespace_size(oid) \
         from pg_tablespace where spcname <> 'pg_global'";
    let rows = client.rows(ALL, SIZE_TIMEOUT).await?;
    let tablespaces = rows.iter().map(|row| SourceTablespace {
        location: row.text(0).unwrap_or_default().to_owned(),
        bytes: row.number(1).unwrap_or_default(),
    });
    Ok(tablespaces.collect())
}

/// The directories of a server's tablespaces, as one text. Members differ if one of them has a
/// copy.
pub(super) async fn locations(client: &Session) -> Result<String, SessionError> {
    const ALL: &str =
        "select array_agg(pg_tablespace_location(oid) order by oid)::text from pg_tablespace";
    Ok(client.row(ALL, QUERY_TIMEOUT).await?.text(0).unwrap_or_default().to_owned())
}

/// The first tablespace that does not fit. A copy that fills a disk would also stop what else
/// writes to it, for example this node.
pub(super) fn shortage(data: &Path, source: &[SourceTablespace]) -> Option<Shortage> {
    source.iter().find_map(|SourceTablespace { location, bytes }| {
        let directory = if location.is_empty() { data } else { Path::new(location) };
        let free = free_bytes(directory.ancestors().find(|directory| directory.exists())?);
        (*bytes > free).then(|| Shortage { directory: directory.into(), needed: *bytes, free })
    })
}

/// Chooses a directory for each tablespace.
pub(super) fn plan(source: Vec<SourceTablespace>) -> io::Result<Vec<CopiedTablespace>> {
    let outside = source.into_iter().map(|it| it.location).filter(|it| !it.is_empty());
    outside.map(|from| Ok(CopiedTablespace { to: free_directory(&from)?, from })).collect()
}

/// Empties the directories that an interrupted copy has filled.
pub(super) fn remove_leftovers(instance: &PostgresInstance) -> io::Result<()> {
    // After a power failure the list may be back although the copy was completed.
    let in_use = used_by(&instance.data).unwrap_or_default();
    for directory in unfinished(instance).iter().filter(|directory| !in_use.contains(directory)) {
        delete(directory)?;
    }
    remove_file(&unfinished_file(instance))
}

/// The directories that an unfinished copy may have filled.
fn unfinished(instance: &PostgresInstance) -> Vec<PathBuf> {
    let text = fs::read_to_string(unfinished_file(instance)).unwrap_or_default();
    text.lines().map(PathBuf::from).collect()
}

/// Whether the data directory or a copy in progress uses this directory.
pub(super) fn is_in_use(instance: &PostgresInstance, directory: &Path) -> bool {
    // In this order, because a completed copy is removed from the list after it is in place.
    let mut in_use = unfinished(instance);
    in_use.extend(used_by(&instance.data).unwrap_or_default());
    in_use.iter().any(|used| used == directory)
}

/// The copy is complete, and its directories are in use.
pub(super) fn keep(instance: &PostgresInstance) -> io::Result<()> {
    remove_file(&unfinished_file(instance))?;
    sync_directory(&instance.home)
}

/// Creates the directories.
pub(super) fn create(
    instance: &PostgresInstance,
    planned: &[CopiedTablespace],
) -> Result<(), PostgresError> {
    let list: String = planned.iter().map(|it| format!("{}\n", it.to.display())).collect();
    replace_file(&unfinished_file(instance), list.as_bytes()).map_err(transient)?;
    for CopiedTablespace { to, .. } in planned {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(to).map_err(|why| {
            PostgresError::Transient(diagnostic!(
                "cannot create {} for a tablespace: {}; create it, and give it to the Linux \
                 user that runs PostgreSQL",
                to.display(),
                why
            ))
        })?;
    }
    Ok(())
}

/// The usual directory if it is free, otherwise one inside of it: the server's account may not be
/// able to create directories elsewhere.
fn free_directory(location: &str) -> io::Result<PathBuf> {
    let usual = match location.rsplit_once('/') {
        Some((usual, last)) if last.starts_with(COPY) => usual,
        _ => location,
    };
    if is_empty(Path::new(usual))? {
        return Ok(usual.into());
    }
    let mut number = 1;
    loop {
        let directory = PathBuf::from(format!("{usual}/{COPY}{number}"));
        if is_empty(&directory)? {
            return Ok(directory);
        }
        number += 1;
    }
}

/// What a tablespace has in its directory. PostgreSQL keeps everything in directories such as
/// `PG_15_202209061`. A newer copy of the tablespace may be beside them.
pub(crate) fn contents(tablespace: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(tablespace) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("PG_") {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Deletes a tablespace, and its directory, unless that is a mount point or has something else.
pub(super) fn delete(directory: &Path) -> io::Result<()> {
    for path in contents(directory)? {
        remove_directory(&path)?;
    }
    super::volumes::forget(directory)?;
    // It fails if the directory is still needed.
    let _ = fs::remove_dir(directory);
    Ok(())
}

/// The directories that the links in `pg_tblspc` lead to.
pub(crate) fn used_by(data: &Path) -> io::Result<Vec<PathBuf>> {
    let links = fs::read_dir(data.join("pg_tblspc"))?;
    links.map(|link| fs::read_link(link?.path())).collect()
}
