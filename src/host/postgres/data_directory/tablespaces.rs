//! Tablespace directories during a base backup.
//!
//! A tablespace lives outside the data directory, normally at the same path on every member.
//! `pg_basebackup` requires that location to be empty. If the old data directory is still using it,
//! the tablespace is mapped to a subdirectory. For example, `/mnt/fast` becomes `/mnt/fast/copy-1`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::{PostgresInstance, free_bytes};
use crate::postgres::directory_state::StagedWork;
use crate::postgres::files::{
    entries, is_empty, make_directory, remove_directory, remove_empty_directory,
};
use crate::postgres::process::session::{Session, SessionError};

use super::{QUERY_TIMEOUT, SIZE_TIMEOUT, staging, volumes};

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

/// Whether the data directory or the staging directory uses this location.
pub(super) fn is_in_use(instance: &PostgresInstance, location: &Path) -> io::Result<bool> {
    // Look at the staging directory first, because it may become the data directory at any time.
    let work = StagedWork::read(&instance.data)?.unwrap_or_default();
    let mut in_use = staging::tablespaces_of(&instance.data, &work)?;
    in_use.extend(used_by(&instance.data)?);
    Ok(in_use.iter().any(|used| used == location))
}

/// Creates the planned directories.
pub(super) fn create(planned: &[CopiedTablespace]) -> Result<(), PostgresError> {
    for CopiedTablespace { to, .. } in planned {
        make_directory(to).map_err(|why| {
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

/// Deletes a tablespace's files.
pub(super) fn delete(location: &Path) -> io::Result<()> {
    for directory in contents(location)? {
        remove_directory(&directory)?;
    }
    remove_if_unused(location)
}

/// Removes a location that no longer holds a tablespace. One that the operator has provided is only
/// emptied, because we may lack the permission to create it again.
pub(super) fn remove_if_unused(location: &Path) -> io::Result<()> {
    if !location.try_exists()? || !contents(location)?.is_empty() {
        return Ok(());
    }
    volumes::forget(location)?;
    let is_copy = location.file_name().is_some_and(|it| it.to_string_lossy().starts_with(COPY));
    if is_copy && is_empty(location)? { remove_empty_directory(location) } else { Ok(()) }
}

/// The targets of the symbolic links in `pg_tblspc`. There are none if it does not exist, but any
/// other error means that we do not know.
pub(crate) fn used_by(data: &Path) -> io::Result<Vec<PathBuf>> {
    let directory = data.join("pg_tblspc");
    let cannot_read =
        |why: io::Error| io::Error::other(format!("could not read {}: {why}", directory.display()));
    let links = match entries(&directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        links => links.map_err(cannot_read)?,
    };
    let mut locations = Vec::new();
    for link in links {
        if link.symlink_metadata().map_err(cannot_read)?.is_symlink() {
            locations.push(fs::read_link(link).map_err(cannot_read)?);
        }
    }
    Ok(locations)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_that_cannot_be_read_are_not_taken_for_no_links() {
        let data = tempfile::tempdir().unwrap();
        let links = data.path().join("pg_tblspc");
        assert!(used_by(data.path()).unwrap().is_empty());
        fs::write(&links, "").unwrap();
        assert!(used_by(data.path()).is_err());

        fs::remove_file(&links).unwrap();
        fs::create_dir_all(links.join("in place")).unwrap();
        std::os::unix::fs::symlink("/mnt/fast", links.join("16384")).unwrap();
        assert_eq!(used_by(data.path()).unwrap(), [Path::new("/mnt/fast")]);
    }
}
