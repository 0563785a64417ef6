//! Tablespace directories during a base backup.
//!
//! A tablespace lives outside the data directory, normally at the same path on every member.
//! `pg_basebackup` requires that location to be empty. If the old data directory is still using it,
//! the tablespace is mapped to a subdirectory. For example, `/mnt/fast` becomes `/mnt/fast/copy-1`.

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

/// The prefix of the numbered subdirectory that is used when the usual location is occupied.
const COPY: &str = "copy-";

/// A tablespace as reported by the source server.
pub(super) struct SourceTablespace {
    /// Empty for `pg_default`, which is inside the data directory.
    location: String,
    bytes: u64,
}

/// One `--tablespace-mapping` for `pg_basebackup`.
pub(super) struct CopiedTablespace {
    /// The directory on the source.
    pub(super) from: String,
    /// The directory on this host.
    pub(super) to: PathBuf,
}

/// A directory without enough free space for the base backup.
pub(super) struct Shortage {
    pub(super) directory: PathBuf,
    pub(super) needed: u64,
    pub(super) free: u64,
}

/// The file that lists the tablespace directories of an unfinished base backup.
fn unfinished_file(instance: &PostgresInstance) -> PathBuf {
    instance.home.join("unfinished_tablespaces")
}

/// Lists the source's tablespaces. This can be slow, because the server stats every file.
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

/// A server's tablespace locations as a single string. The locations differ between members if a
/// tablespace has been mapped to a subdirectory.
pub(super) async fn locations(client: &Session) -> Result<String, SessionError> {
    const ALL: &str =
        "select array_agg(pg_tablespace_location(oid) order by oid)::text from pg_tablespace";
    Ok(client.row(ALL, QUERY_TIMEOUT).await?.text(0).unwrap_or_default().to_owned())
}

/// Finds the first tablespace that would not fit on its disk. We check in advance because a full
/// disk would affect every process that writes to it, including this node.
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

/// Deletes the tablespace files that an interrupted base backup left behind.
pub(super) fn remove_leftovers(instance: &PostgresInstance) -> io::Result<()> {
    // Never delete a directory that is in use. After a power failure, the list of unfinished
    // tablespaces may reappear even though the base backup completed.
    let in_use = used_by(&instance.data).unwrap_or_default();
    for directory in unfinished(instance).iter().filter(|directory| !in_use.contains(directory)) {
        delete(directory)?;
    }
    remove_file(&unfinished_file(instance))
}

/// The directories that an unfinished base backup may have written to.
fn unfinished(instance: &PostgresInstance) -> Vec<PathBuf> {
    let text = fs::read_to_string(unfinished_file(instance)).unwrap_or_default();
    text.lines().map(PathBuf::from).collect()
}

/// Whether the data directory or a copy in progress uses this directory.
pub(super) fn is_in_use(instance: &PostgresInstance, directory: &Path) -> bool {
    // Read the list of unfinished tablespaces first. A base backup removes that list only after
    // installing the new data directory, so by reading in this order we cannot miss a tablespace.
    let mut in_use = unfinished(instance);
    in_use.extend(used_by(&instance.data).unwrap_or_default());
    in_use.iter().any(|used| used == directory)
}

/// Marks the base backup as complete, so that its tablespaces are not cleaned up as leftovers.
pub(super) fn keep(instance: &PostgresInstance) -> io::Result<()> {
    remove_file(&unfinished_file(instance))?;
    sync_directory(&instance.home)
}

/// Creates the planned directories. They are recorded first, so that they can be cleaned up if the
/// base backup is interrupted.
pub(super) fn create(
    instance: &PostgresInstance,
    planned: &[CopiedTablespace],
) -> Result<(), PostgresError> {
    let list: String = planned.iter().map(|it| format!("{}\n", it.to.display())).collect();
    replace_file(&unfinished_file(instance), list.as_bytes()).map_err(transient)?;
    for CopiedTablespace { to, .. } in planned {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(to).map_err(|why| {
            PostgresError::Transient(diagnostic!(
                "could not create tablespace directory {}: {}; create it manually and set its \
                 owner to the operating system user that runs PostgreSQL",
                to.display(),
                why
            ))
        })?;
    }
    Ok(())
}

/// Returns the tablespace's usual location if that directory is empty. Otherwise, picks a
/// subdirectory, because the PostgreSQL user may not have permission to create directories anywhere
/// else.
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

/// Lists the version directories in a tablespace location, such as `PG_15_202209061`. Other entries
/// are skipped, because they may hold a newer copy of the tablespace.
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

/// Deletes a tablespace's files. The directory itself is removed unless it is a mount point or
/// contains other files.
pub(super) fn delete(directory: &Path) -> io::Result<()> {
    for path in contents(directory)? {
        remove_directory(&path)?;
    }
    super::volumes::forget(directory)?;
    // This fails harmlessly if the directory is still in use.
    let _ = fs::remove_dir(directory);
    Ok(())
}

/// The targets of the symbolic links in `pg_tblspc`.
pub(crate) fn used_by(data: &Path) -> io::Result<Vec<PathBuf>> {
    let links = fs::read_dir(data.join("pg_tblspc"))?;
    links.map(|link| fs::read_link(link?.path())).collect()
}
