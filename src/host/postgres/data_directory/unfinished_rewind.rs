//! The file that says how far a rewind has come, for as long as it has not ended.
//!
//! It lies beside the data directory, because `pg_rewind` removes the files that its source does
//! not have.

use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::Unusable;

use crate::postgres::files::{remove_file, replace_file, sibling};

/// The content for [`Unusable::AwaitsRewind`]. Any other content means damage.
const RECOVERED: &str = "recovered";

fn file(data: &Path) -> PathBuf {
    sibling(data, "unfinished_rewind")
}

/// What an unfinished rewind has left; `None` if there is none.
pub(crate) fn read(data: &Path) -> Option<Unusable> {
    if !file(data).exists() {
        return None;
    }
    if fs::read(file(data)).is_ok_and(|content| content == RECOVERED.as_bytes()) {
        return Some(Unusable::AwaitsRewind);
    }
    Some(Unusable::Damaged(diagnostic!("{} is damaged by an interrupted rewind", data.display())))
}

/// The directory is recovered for a rewind, and `pg_rewind` has changed nothing.
pub(super) fn set_recovered(data: &Path) -> io::Result<()> {
    replace_file(&file(data), RECOVERED.as_bytes())
}

/// `pg_rewind` may change the directory from now on.
pub(super) fn set_changing(data: &Path) -> io::Result<()> {
    replace_file(&file(data), b"")
}

/// A server can be started on the directory.
pub(super) fn remove(data: &Path) -> io::Result<()> {
    remove_file(&file(data))
}
