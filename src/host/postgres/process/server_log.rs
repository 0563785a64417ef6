//! The server log (`postgres.log` in the node's home).

use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{replace_file_unsynced, sibling};

/// The longest log. That is far more than the 64 MB at which the package's `logrotate` acts.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// At most so much of the log's end is read.
const READ_MAX: u64 = 8 << 10;
/// At most so much is read as lines at a time.
const LINES_MAX: u64 = 1 << 20;

/// Anybody who reaches the port can make the log grow, and it shares its disk with the Raft store.
/// So a log that takes more than a quarter of the free space is emptied, and its end replaces
/// `postgres.log.1`. `log` is a path of the file that the server writes to. Returns whether it was
/// emptied.
pub(crate) fn cap(instance: &PostgresInstance, log: &Path) -> io::Result<bool> {
    let length = fs::metadata(log)?.len();
    let limit = size_limit(log)?;
    if length <= limit {
        return Ok(false);
    }
    let kept_bytes = limit / 32;
    let (end, first_line) = read_at(log, length - kept_bytes, kept_bytes)?;
    // The server appends, so it goes on at the new end.
    fs::OpenOptions::new().write(true).open(log)?.set_len(0)?;
    let older = sibling(&instance.server_log(), "1");
    replace_file_unsynced(&older, end.get(first_line..).unwrap_or_default()).map(|()| true)
}

/// Whether the disk with the logs has several gigabytes free, which no flood can fill in seconds.
pub(crate) fn has_ample_space(instance: &PostgresInstance) -> bool {
    size_limit(&instance.home).is_ok_and(|limit| limit == LOG_BYTES_MAX)
}

fn size_limit(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok((disk.f_bavail.saturating_mul(disk.f_frsize) / 4).clamp(LINES_MAX, LOG_BYTES_MAX))
}

/// Applies the same limit to the default `log_directory`, because the logging collector never
/// deletes files. Returns whether any were discarded.
pub(crate) fn cap_directory(instance: &PostgresInstance) -> io::Result<bool> {
    let directory = instance.log_directory();
    let in_use = || fs::read_to_string(instance.data.join("current_logfiles")).unwrap_or_default();
    discard_oldest(&directory, size_limit(&directory)?, in_use)
}

/// `in_use` returns lines that end with the paths of the collector's open files. Those files are
/// emptied instead, because deleting them would free no space.
fn discard_oldest(directory: &Path, limit: u64, in_use: impl Fn() -> String) -> io::Result<bool> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() {
            files.push((metadata.modified()?, entry.path(), metadata.len()));
        }
    }
    files.sort();
    let mut total: u64 = files.iter().map(|(_, _, length)| length).sum();
    let is_too_large = total > limit;
    for (_, file, length) in files {
        if total <= limit {
            break;
        }
        if in_use().lines().any(|line| line.ends_with(&*file.to_string_lossy())) {
            fs::OpenOptions::new().write(true).open(&file)?.set_len(0)?;
        } else {
            fs::remove_file(&file)?;
        }
        total -= length;
    }
    Ok(is_too_large)
}

/// Opens the log for the server.
pub(crate) fn open(instance: &PostgresInstance) -> io::Result<fs::File> {
    fs::OpenOptions::new().create(true).append(true).open(instance.server_log())
}

/// The length of the log in bytes; 0 if the file does not exist.
pub(crate) fn length(instance: &PostgresInstance) -> u64 {
    fs::metadata(instance.server_log()).map_or(0, |log| log.len())
}

/// Complete lines from the position `from`, at most [`LINES_MAX`] bytes, and the position after
/// them.
pub(crate) fn read_lines(log: &Path, from: u64) -> (String, u64) {
    let from = position_in(from, fs::metadata(log).map_or(0, |log| log.len()));
    let Ok((mut bytes, first_line)) = read_at(log, from, LINES_MAX) else {
        return (String::new(), 0);
    };
    // A line that is longer than everything that was read is skipped.
    let is_full = bytes.len() as u64 == LINES_MAX;
    let complete = bytes.iter().rposition(|byte| *byte == b'\n').map(|end| end + 1);
    let read = complete.unwrap_or(if is_full { bytes.len() } else { 0 });
    bytes.truncate(complete.unwrap_or(0));
    let lines = bytes.get(first_line..).unwrap_or_default();
    (String::from_utf8_lossy(lines).into_owned(), from + read as u64)
}

/// At most `limit` bytes from the position `from`, and where the first line among them begins. What
/// is before that may be from the middle of a client's query, and look like any line.
fn read_at(log: &Path, from: u64, limit: u64) -> io::Result<(Vec<u8>, usize)> {
    let mut file = fs::File::open(log)?;
    let mut before = [b'\n'];
    let mut bytes = Vec::new();
    if from > 0 {
        file.seek(SeekFrom::Start(from - 1))?;
        file.read_exact(&mut before)?;
    }
    file.take(limit).read_to_end(&mut bytes)?;
    let first_line = before.iter().chain(&bytes).take_while(|byte| **byte != b'\n').count();
    Ok((bytes, first_line))
}

/// Where to read on. A log that became shorter was truncated by a program that rotates logs.
fn position_in(from: u64, length: u64) -> u64 {
    if from > length { 0 } else { from }
}

/// What the server has written since its log was `from` bytes long, or the end of that.
pub(crate) fn read_since(log: &Path, from: u64) -> String {
    let length = fs::metadata(log).map_or(0, |log| log.len());
    let from = position_in(from, length).max(length.saturating_sub(READ_MAX));
    let (bytes, first_line) = read_at(log, from, READ_MAX).unwrap_or_default();
    String::from_utf8_lossy(bytes.get(first_line..).unwrap_or_default()).into_owned()
}

/// The message, if `author` has written this line. An author is a type of process and a level, such
/// as `startup LOG`.
///
/// The line must come from [`super::server_messages`]. Clients cannot begin a line there, because
/// the prefix has no text of theirs, and PostgreSQL indents the further lines of a message.
pub(crate) fn message_of<'a>(author: &str, line: &'a str) -> Option<&'a str> {
    let has_time = line.starts_with(|first: char| first.is_ascii_digit());
    if !has_time {
        return None;
    }
    let (_, rest) = line.split_once(" [")?;
    rest.split_once("] ")?.1.strip_prefix(author)?.strip_prefix(":  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_files_of_the_collector_are_discarded_and_its_open_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["1.log", "2.log", "3.log"].map(|name| directory.path().join(name));
        files.iter().for_each(|file| fs::write(file, [0; 10]).unwrap());
        let lengths_with = |limit| {
            let in_use = || format!("stderr {}\n", files[2].display());
            discard_oldest(directory.path(), limit, in_use).unwrap();
            files.each_ref().map(|file| fs::metadata(file).ok().map(|file| file.len()))
        };
        assert_eq!(lengths_with(30), [Some(10); 3]);
        assert_eq!(lengths_with(20), [None, Some(10), Some(10)]);
        assert_eq!(lengths_with(5), [None, None, Some(0)]);
    }

    #[test]
    fn the_middle_of_a_line_is_never_taken_for_its_beginning() {
        let log = tempfile::NamedTempFile::new().unwrap();
        fs::write(&log, "1 query 2 forged\n3 real\n").unwrap();
        assert_eq!(read_lines(log.path(), 8), ("3 real\n".into(), 24));
        assert_eq!(read_since(log.path(), 8), "3 real\n");
        assert_eq!(read_since(log.path(), 17), "3 real\n");
    }
}
