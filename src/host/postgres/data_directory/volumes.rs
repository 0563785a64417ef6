//! L6: detects when the data directory, WAL and tablespaces are from different points in time.
//!
//! If a whole member is restored from a snapshot, its WAL position reveals the rollback. That does
//! not work if only one volume is restored, and PostgreSQL runs on the mismatched volumes without
//! reporting an error. The node therefore increments a generation counter on each volume while the
//! server is running.
//!
//! The data directory's counter is written last. Every other counter must therefore be equal to it,
//! or one higher after an interrupted update. If the WAL volume's counter is lower, for example,
//! that volume has been rolled back. If it is more than one ahead, the data directory has been
//! rolled back.

use std::path::Path;
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::PostgresError;
use rustix::time::{ClockId, clock_gettime};

use crate::mounts::{Disks, is_mount_point};
use crate::postgres::files::{overwrite_file, remove_file};

/// The counter file. The copy in the data directory also lists the other volumes that have a
/// counter.
const FILE: &str = "pg_replica.age";

/// Returns a permanent error if one volume is older than another.
pub(crate) fn check(data: &Path) -> Result<(), PostgresError> {
    // Retry once, because the counters may have been incremented while we were reading them.
    compare(data, false).or_else(|_| compare(data, false)).map(drop)
}

/// Compares the counters and then increments them. Must not be called concurrently.
pub(crate) fn advance(data: &Path, has_started: bool) -> Result<(), PostgresError> {
    let volumes = volumes_of(data);
    let count = match compare(data, has_started)? {
        Some(_) if volumes.is_empty() => return Ok(()),
        Some(count) => count.saturating_add(1),
        // The server is running without a counter, so we did not start it. Leave its directories
        // alone.
        None if has_started => return Ok(()),
        // Start with a value higher than the counter in any older snapshot.
        None => clock_gettime(ClockId::Realtime).tv_sec.saturating_mul(1_000),
    };
    for volume in &volumes {
        write(&data.join(volume), &format!("{count}\n"))?;
    }
    write(data, &format!("{count}\n{}\n", volumes.join("\n")))
}

/// Removes the counter from a directory that was copied from elsewhere. A copied counter cannot be
/// compared with the counters on this host.
pub(crate) fn forget(directory: &Path) -> io::Result<()> {
    remove_file(&directory.join(FILE))
}

/// Checks that the counters agree, and returns the data directory's counter if it has one.
fn compare(data: &Path, has_started: bool) -> Result<Option<i64>, PostgresError> {
    let count_in = |text: &str| text.lines().next()?.parse::<i64>().ok();
    let record = read(data)?;
    let Some(count) = count_in(&record) else { return Ok(None) };
    for volume in volumes_of(data).iter().filter(|it| record.lines().any(|line| line == *it)) {
        let link = data.join(volume);
        let directory = data.join(fs::read_link(&link).unwrap_or(link));
        let (older, newer) = match count_in(&read(&directory)?).map(|it| it.saturating_sub(count)) {
            Some(0 | 1) => continue,
            Some(2..) => (data, &*directory),
            Some(..0) => (&*directory, data),
            // Only the counter file is missing. Tolerate that, because a cleanup job may have
            // deleted it on every host.
            None if has_started && has_postgres_files(&directory) => continue,
            None => {
                let disks = Disks { directories: vec![directory.clone()], ..Disks::default() };
                disks.check().map_err(Diagnostic::public).map_err(PostgresError::Transient)?;
                (&*directory, data)
            }
        };
        let older = older.display();
        let newer = newer.display();
        return Err(PostgresError::Permanent(diagnostic!(
            "{} is older than {} according to their {} files; a volume may have been replaced or \
             restored from a snapshot",
            older,
            newer,
            FILE
        )));
    }
    Ok(Some(count))
}

/// Lists the symbolic links and mount points in the data directory, since they may lead to other
/// volumes.
fn volumes_of(data: &Path) -> Vec<String> {
    let links = fs::read_dir(data.join("pg_tblspc")).into_iter().flatten().flatten();
    let links = links.map(|link| format!("pg_tblspc/{}", link.file_name().display()));
    let is_external = |it: &String| data.join(it).is_symlink() || is_mount_point(&data.join(it));
    links.chain(["pg_wal".into()]).filter(is_external).collect()
}

fn has_postgres_files(directory: &Path) -> bool {
    directory.join("archive_status").exists()
        || super::tablespaces::contents(directory).is_ok_and(|found| !found.is_empty())
}

fn read(directory: &Path) -> Result<String, PostgresError> {
    match fs::read(directory.join(FILE)) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(why) => Err(PostgresError::Transient(diagnostic!("{}: {}", directory.display(), why))),
    }
}

fn write(directory: &Path, text: &str) -> Result<(), PostgresError> {
    let path = directory.join(FILE);
    let written = overwrite_file(&path, text.as_bytes());
    written.map_err(|why| PostgresError::Transient(diagnostic!("{}: {}", path.display(), why)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_went_back_is_damage_and_an_interrupted_count_is_not() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let wal = root.path().join("wal");
        fs::create_dir(&data).unwrap();
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        std::os::unix::fs::symlink(&wal, data.join("pg_wal")).unwrap();
        let roll_back = |directory: &Path, counts| {
            forget(&data).unwrap();
            advance(&data, false).unwrap();
            let snapshot = read(directory).unwrap();
            (0..counts).for_each(|_| advance(&data, true).unwrap());
            write(directory, &snapshot).unwrap();
            advance(&data, false).map_err(|why| why.to_string())
        };
        assert!(roll_back(&wal, 1).unwrap_err().contains("/wal is older"));
        assert!(roll_back(&data, 2).unwrap_err().contains("/data is older"));
        assert_eq!(roll_back(&data, 1), Ok(()));
        // A missing counter is tolerated only while the server is running and its files still
        // exist.
        forget(&wal).unwrap();
        assert!(check(&data).is_err());
        assert_eq!(advance(&data, true).and_then(|()| check(&data)), Ok(()));
        fs::remove_dir_all(&wal).unwrap();
        assert!(!advance(&data, true).unwrap_err().is_transient());
    }
}
