//! The server log (`postgres.log` in the node's home directory).

use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{sibling, volatile};

/// The maximum log size, well above the 64 MB threshold in the packaged `logrotate` configuration.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// The maximum number of bytes to read from the tail of the log.
const READ_MAX: u64 = 8 << 10;
/// The maximum number of bytes that [`read_lines`] reads per call.
const LINES_MAX: u64 = 1 << 20;

/// Truncates the log if it is larger than a quarter of the free space, and returns whether it was
/// truncated. The tail of the log is saved as `postgres.log.1`. Anyone who can reach the port can
/// make the log grow, and the log shares a disk with the Raft store. `log` must refer to the file
/// that the server has open.
pub(crate) fn cap(instance: &PostgresInstance, log: &Path) -> io::Result<bool> {
    let length = fs::metadata(log)?.len();
    let limit = size_limit(log)?;
    if length <= limit {
        return Ok(false);
    }
    let kept_bytes = limit / 32;
    let (end, first_line) = read_at(log, length - kept_bytes, kept_bytes)?;
    // The log is open in append mode, so the server continues at the new end of the file.
    volatile::truncate(log)?;
    let older = sibling(&instance.server_log(), "1");
    volatile::replace_file(&older, end.get(first_line..).unwrap_or_default()).map(|()| true)
}

/// Whether the log disk has several gigabytes free. Even a flood of messages cannot fill that much
/// space within seconds.
pub(crate) fn has_ample_space(instance: &PostgresInstance) -> bool {
    size_limit(&instance.home).is_ok_and(|limit| limit == LOG_BYTES_MAX)
}

fn size_limit(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok((disk.f_bavail.saturating_mul(disk.f_frsize) / 4).clamp(LINES_MAX, LOG_BYTES_MAX))
}

/// Applies the log size limit to the default `log_directory`, because the logging collector never
/// deletes files. Returns whether any logs were discarded.
pub(crate) fn cap_directory(instance: &PostgresInstance) -> io::Result<bool> {
    let directory = instance.log_directory();
    let in_use = || fs::read_to_string(instance.data.join("current_logfiles")).unwrap_or_default();
    discard_oldest(&directory, size_limit(&directory)?, in_use)
}

/// Deletes the oldest files until the total size is within `limit`. Files that the collector has
/// open are truncated instead, because deleting them would not free any space. `in_use` lists those
/// files in the format of `current_logfiles`.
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
            volatile::truncate(&file)?;
        } else {
            volatile::remove_file(&file)?;
        }
        total -= length;
    }
    Ok(is_too_large)
}

pub(crate) fn open(instance: &PostgresInstance) -> io::Result<fs::File> {
    volatile::open_log(&instance.server_log())
}

/// The length of the log in bytes; 0 if the file does not exist.
pub(crate) fn length(instance: &PostgresInstance) -> u64 {
    fs::metadata(instance.server_log()).map_or(0, |log| log.len())
}

/// Reads up to [`LINES_MAX`] bytes, starting at the given offset. Returns the complete lines and
/// the offset for the next call.
pub(crate) fn read_lines(log: &Path, from: u64) -> (String, u64) {
    let from = position_in(from, fs::metadata(log).map_or(0, |log| log.len()));
    let Ok((mut bytes, first_line)) = read_at(log, from, LINES_MAX) else {
        return (String::new(), 0);
    };
    // Skip a line that is longer than the whole buffer.
    let is_full = bytes.len() as u64 == LINES_MAX;
    let complete = bytes.iter().rposition(|byte| *byte == b'\n').map(|end| end + 1);
    let read = complete.unwrap_or(if is_full { bytes.len() } else { 0 });
    bytes.truncate(complete.unwrap_or(0));
    let lines = bytes.get(first_line..).unwrap_or_default();
    (String::from_utf8_lossy(lines).into_owned(), from + read as u64)
}

/// Reads up to `limit` bytes, starting at the given offset. Also returns the index at which the
/// first full line starts. Anything before that index could be part of a client's query, crafted to
/// look like a log line.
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

/// Returns the offset to resume reading from. If the log has shrunk, it was truncated by log
/// rotation, and reading restarts at the beginning.
fn position_in(from: u64, length: u64) -> u64 {
    if from > length { 0 } else { from }
}

/// Returns what the server has logged after offset `from`, limited to the last [`READ_MAX`] bytes.
pub(crate) fn read_since(log: &Path, from: u64) -> String {
    let length = fs::metadata(log).map_or(0, |log| log.len());
    let from = position_in(from, length).max(length.saturating_sub(READ_MAX));
    let (bytes, first_line) = read_at(log, from, READ_MAX).unwrap_or_default();
    String::from_utf8_lossy(bytes.get(first_line..).unwrap_or_default()).into_owned()
}

/// Returns the message text if the line's prefix matches `author`. `author` consists of a backend
/// type and a severity, such as `startup LOG`.
///
/// The line must come from [`super::server_messages`]. Clients cannot forge the start of a line
/// there, because the prefix contains no client-supplied text, and PostgreSQL indents continuation
/// lines.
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
