//! Changes that are not synced. They are for files that nothing relies on after a power failure:
//! logs, sockets, lock files, temporary directories, and notes about a running server.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::{create_temporary, ignore_not_found, run_blocking};

/// Atomically replaces a file. It may be empty after a power failure.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    run_blocking(|| {
        let (temporary, mut file) = create_temporary(path)?;
        file.write_all(bytes)?;
        fs::rename(temporary, path)
    })
}

/// Opens a log for appending, and creates it if necessary.
pub(crate) fn open_log(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

/// Empties a file that another process may have open.
pub(crate) fn truncate(path: &Path) -> io::Result<()> {
    File::options().write(true).open(path)?.set_len(0)
}

/// Removes a file if it exists.
pub fn remove_file(path: &Path) -> io::Result<()> {
    run_blocking(|| ignore_not_found(fs::remove_file(path)))
}

/// Creates a directory and its parents, unless they exist.
pub(crate) fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)
}
