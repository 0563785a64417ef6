//! Finds unlogged relations by scanning the file system, which requires neither a session nor
//! locks.
//!
//! An unlogged relation has an init fork, such as `16384_init`. PostgreSQL deletes the other forks
//! at the start of recovery, and copies the init fork to the main fork at the end.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The file name suffix for init forks.
pub(super) const INIT: &str = "_init";

/// The total size of all unlogged tables, excluding indexes but including dead rows.
pub(crate) fn unlogged_bytes(data: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for directory in database_directories(data)? {
        let size = |name: &str| fs::metadata(directory.join(name)).ok().map(|file| file.len());
        for name in file_names(&directory)? {
            let Some(relation) = name.strip_suffix(INIT) else { continue };
            // An empty init fork identifies a table, because even an empty index has at least one
            // page.
            if size(&name) == Some(0) {
                let segments = (1..u32::MAX).map_while(|it| size(&format!("{relation}.{it}")));
                bytes += size(relation).unwrap_or_default() + segments.sum::<u64>();
            }
        }
    }
    Ok(bytes)
}

/// The directory of each database in each tablespace.
pub(super) fn database_directories(data: &Path) -> io::Result<Vec<PathBuf>> {
    // A tablespace may also contain files that belong to a different major version.
    let own_version = format!("PG_{}_", fs::read_to_string(data.join("PG_VERSION"))?.trim());
    let mut tablespaces = vec![data.join("base")];
    for link in file_names(&data.join("pg_tblspc"))? {
        let location = data.join("pg_tblspc").join(link);
        let own = file_names(&location)?.into_iter().filter(|name| name.starts_with(&own_version));
        tablespaces.extend(own.map(|name| location.join(name)));
    }
    let mut directories = Vec::new();
    for tablespace in tablespaces {
        let databases = file_names(&tablespace)?.into_iter().filter(|it| it.parse::<u32>().is_ok());
        directories.extend(databases.map(|name| tablespace.join(name)));
    }
    Ok(directories)
}

/// Lists a directory. A missing directory is treated as empty, because a database can be dropped at
/// any time. The same goes for a stray file in `pg_tblspc`, which PostgreSQL also ignores.
pub(super) fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(Vec::new()),
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_segments_of_unlogged_tables_of_this_version_count() {
        let data = tempfile::tempdir().unwrap();
        fs::write(data.path().join("PG_VERSION"), "17\n").unwrap();
        for (name, bytes) in [
            ("base/5/20_init", 0),
            ("base/5/20", 1),
            ("base/5/20.1", 2),
            ("base/5/20_fsm", 100),
            ("base/5/21_init", 100),
            ("base/5/21", 100),
            ("base/5/22", 100),
            ("pg_tblspc/9/PG_17_1/5/23_init", 0),
            ("pg_tblspc/9/PG_17_1/5/23", 4),
            ("pg_tblspc/9/PG_16_1/5/23_init", 0),
            ("pg_tblspc/9/PG_16_1/5/23", 100),
        ] {
            let file = data.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, vec![0; bytes]).unwrap();
        }
        assert_eq!(unlogged_bytes(data.path()).unwrap(), 7);
    }
}
