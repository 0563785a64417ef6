//! Whether a data directory has all the WAL that it needs.
//!
//! - After a rewind, the server is not consistent until it has streamed the WAL that the source
//!   wrote in the meantime. The same applies if the disk has lost WAL whose changes had already
//!   reached the data files.
//! - After a restore from a backup, any commits that were not yet archived are missing. This member
//!   may have confirmed them earlier, and other members may rely on that confirmation. The member
//!   therefore records the primary's WAL position when it first connects, and must catch up to that
//!   position.
//!
//! The state is kept in a marker file next to the data directory. The file cannot be stored inside
//! the data directory, because `pg_rewind` removes files that do not exist on the source.

use std::path::Path;
use std::{fs, io};

use pg_replica_protocol::ids::Lsn;

use crate::postgres::files::{remove_file, replace_file, sibling};

use super::parse_lsn;

/// The suffix of the marker file.
const FILE: &str = "needs_wal";
/// The marker's content after a restore. It is replaced with an LSN on the first connection to a
/// primary. After a rewind, the marker is empty.
const RESTORED: &str = "restored";

/// What is missing from the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    Nothing,
    /// WAL that is needed to reach a consistent state.
    WalOfRewind,
    /// Commits that are not in the archive.
    RecentCommits,
}

/// Reads the marker file. [`note_consistent`] clears it once the missing WAL has arrived.
pub(crate) fn missing(data: &Path) -> Missing {
    match fs::read_to_string(sibling(data, FILE)) {
        Ok(text) if text.is_empty() => Missing::WalOfRewind,
        Ok(_) => Missing::RecentCommits,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Missing::Nothing,
        // The marker is unreadable. Whatever it contains, its presence means that the directory
        // needs WAL from a primary.
        Err(_) => Missing::WalOfRewind,
    }
}

/// Records that the directory needs WAL because of a rewind, or because WAL was lost.
pub(crate) fn set_inconsistent(data: &Path) -> io::Result<()> {
    replace_file(&sibling(data, FILE), b"")
}

/// Records that the directory was restored as a standby, or adopted without the latest commits.
pub(crate) fn set_restored(data: &Path) -> io::Result<()> {
    replace_file(&sibling(data, FILE), RESTORED.as_bytes())
}

/// Records that nothing is missing, for example after a base backup.
pub(crate) fn set_complete(data: &Path) -> io::Result<()> {
    remove_file(&sibling(data, FILE))
}

/// Records that the server is consistent and has flushed WAL up to `flush_lsn`, and returns what is
/// still missing. `end_at_primary` is the end of WAL on the upstream primary.
pub(crate) fn note_consistent(
    data: &Path,
    flush_lsn: Option<Lsn>,
    end_at_primary: Option<Lsn>,
) -> io::Result<Missing> {
    let state = missing(data);
    if state == Missing::Nothing {
        return Ok(state);
    }
    if state == Missing::RecentCommits {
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
