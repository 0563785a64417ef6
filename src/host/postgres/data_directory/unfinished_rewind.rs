//! A marker file that records the state of an unfinished rewind.
//!
//! The marker is stored next to the data directory rather than inside it, because `pg_rewind`
//! removes files that do not exist on the source.

use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::Unusable;

use crate::postgres::files::{remove_file, replace_file, sibling};

/// The marker's content for [`Unusable::AwaitsRewind`]. Anything else means that the data directory
/// is damaged.
const RECOVERED: &str = "recovered";

fn file(data: &Path) -> PathBuf {
    sibling(data, "unfinished_rewind")
}

/// If a rewind is unfinished, returns the reason why the directory is unusable.
pub(crate) fn read(data: &Path) -> Option<Unusable> {
    if !file(data).exists() {
        return None;
    }
    if fs::read(file(data)).is_ok_and(|content| content == RECOVERED.as_bytes()) {
        return Some(Unusable::AwaitsRewind);
    }
    Some(Unusable::Damaged(diagnostic!("{} was damaged by an interrupted rewind", data.display())))
}

/// Records that crash recovery may have run, but that `pg_rewind` has not modified anything yet.
pub(super) fn set_recovered(data: &Path) -> io::Result<()> {
    replace_file(&file(data), RECOVERED.as_bytes())
}

/// Records that `pg_rewind` is about to modify the directory.
pub(super) fn set_changing(data: &Path) -> io::Result<()> {
    replace_file(&file(data), b"")
}

/// Removes the marker, which allows the server to start again.
pub(super) fn remove(data: &Path) -> io::Result<()> {
    remove_file(&file(data))
}
