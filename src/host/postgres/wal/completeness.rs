//! Whether a data directory has all the WAL that it needs.
//!
//! - After a rewind, it needs what the source wrote during the rewind to become consistent. It has
//!   to stream that. The same holds if its disk has lost WAL whose changes are in the tables.
//! - After a restore from a backup, it lacks commits that are not in the archive. This member may
//!   have confirmed them before, and another member may rely on that. So it needs everything that
//!   the primary had when the two first connected.
//!
//! A file beside the data directory says so. It cannot be inside, because `pg_rewind` removes what
//! the source does not have.

use std::path::Path;
use std::{fs, io};

use pg_replica_protocol::ids::Lsn;

use crate::postgres::files::{remove_file, replace_file, sibling};

use super::parse_lsn;

/// The suffix of the file's name.
const FILE: &str = "needs_wal";
/// What the file contains after a restore. The first connection to a primary replaces it by an LSN.
/// After a rewind, the file is empty.
const RESTORED: &str = "restored";

/// What the data directory lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    Nothing,
    /// WAL without which no server can become consistent on it.
    WalOfRewind,
    /// Commits that are not in the archive.
    RecentCommits,
}

/// What the directory lacks. A server that is consistent has the WAL of the rewind.
pub(crate) fn missing(data: &Path) -> Missing {
    match fs::read_to_string(sibling(data, FILE)) {
        Ok(text) if text.is_empty() => Missing::WalOfRewind,
        Ok(_) => Missing::RecentCommits,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Missing::Nothing,
        // Whatever it is, it needs a primary.
        Err(_) => Missing::WalOfRewind,
    }
}

/// The directory is about to be rewound, or has lost WAL.
pub(crate) fn set_inconsistent(data: &Path) -> io::Result<()> {
    replace_file(&sibling(data, FILE), b"")
}

/// The directory was restored from a backup as a standby, or adopted without the last commits.
pub(crate) fn set_restored(data: &Path) -> io::Result<()> {
    replace_file(&sibling(data, FILE), RESTORED.as_bytes())
}

/// The directory was replaced.
pub(crate) fn set_complete(data: &Path) -> io::Result<()> {
    remove_file(&sibling(data, FILE))
}

/// A server on the directory is consistent, and has WAL up to `flush_lsn`. `end_at_primary` is the
/// end of the WAL of the primary that it streams from. Returns what it still lacks.
pub(crate) fn note_consistent(
    data: &Path,
    flush_lsn: Option<Lsn>,
    end_at_primary: Option<Lsn>,
) -> io::Result<Missing> {
    let lacks = missing(data);
    if lacks == Missing::Nothing {
        return Ok(lacks);
    }
    if lacks == Missing::RecentCommits {
        let file = sibling(data, FILE);
        let known = parse_lsn(&fs::read_to_string(&file)?);
        if known.is_none()
            && let Some(end) = end_at_primary
        {
            replace_file(&file, end.to_string().as_bytes())?;
        }
        let needed = known.or(end_at_primary);
        if needed.is_none() || flush_lsn < needed {
            return Ok(Missing::RecentCommits);
        }
    }
    set_complete(data)?;
    Ok(Missing::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_standby_needs_what_the_primary_had_when_they_connected() {
        let directory = std::env::temp_dir().join(format!("pg_replica-wal-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let data = directory.join("data");
        let lsn = |number| Some(Lsn(number));
        set_restored(&data).unwrap();
        let before = note_consistent(&data, lsn(50), None).unwrap();
        let connected = note_consistent(&data, lsn(60), lsn(100)).unwrap();
        let behind = note_consistent(&data, lsn(99), lsn(200)).unwrap();
        let caught_up = note_consistent(&data, lsn(100), lsn(300)).unwrap();
        set_inconsistent(&data).unwrap();
        let rewound = (missing(&data), note_consistent(&data, None, None).unwrap());
        fs::remove_dir_all(&directory).unwrap();
        assert_eq!([before, connected, behind], [Missing::RecentCommits; 3]);
        assert_eq!(caught_up, Missing::Nothing);
        assert_eq!(rewound, (Missing::WalOfRewind, Missing::Nothing));
    }
}
