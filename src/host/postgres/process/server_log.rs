//! The server log (`postgres.log` in the node's home).

use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use crate::postgres::configuration::instance::PostgresInstance;

/// A log that is longer than this is rotated before the next start.
const ROTATE_BYTES: u64 = 64 << 20;
/// At most so much of the log's end is read.
const READ_MAX: u64 = 8 << 10;
/// At most so much is read as lines at a time.
const LINES_MAX: u64 = 1 << 20;

/// Renames a long log to `postgres.log.1`, which replaces the previous one. A running server would
/// go on writing to the renamed file, so this is done only before a start.
pub(crate) fn rotate(instance: &PostgresInstance) -> io::Result<()> {
    let log = instance.server_log();
    if fs::metadata(&log).is_ok_and(|log| log.len() > ROTATE_BYTES) {
        fs::rename(&log, log.with_extension("log.1"))?;
    }
    Ok(())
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
    let read = || -> io::Result<(Vec<u8>, u64)> {
        let mut file = fs::File::open(log)?;
        let from = position_in(from, file.metadata()?.len());
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(LINES_MAX).read_to_end(&mut bytes)?;
        Ok((bytes, from))
    };
    let (mut bytes, from) = read().unwrap_or_default();
    // A line that is longer than everything that was read is skipped.
    let is_full = bytes.len() as u64 == LINES_MAX;
    let complete = bytes.iter().rposition(|byte| *byte == b'\n').map(|end| end + 1);
    bytes.truncate(complete.unwrap_or(if is_full { bytes.len() } else { 0 }));
    let read = from + bytes.len() as u64;
    (String::from_utf8_lossy(&bytes).into_owned(), read)
}

/// Where to read on. A log that became shorter was truncated by a program that rotates logs.
fn position_in(from: u64, length: u64) -> u64 {
    if from > length { 0 } else { from }
}

/// What the server has written since its log was `from` bytes long, or the end of that.
pub(crate) fn read_since(log: &Path, from: u64) -> String {
    let read = || -> io::Result<String> {
        let mut file = fs::File::open(log)?;
        let length = file.metadata()?.len();
        let from = position_in(from, length);
        file.seek(SeekFrom::Start(from.max(length.saturating_sub(READ_MAX))))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().unwrap_or_default()
}

/// The message, if `author` has written this line. An author is a type of process and a level, such
/// as `startup LOG`.
///
/// Clients can write to the log, too: their queries and names appear in it. `log_line_prefix` puts
/// the time and the type of the process at the beginning. A client can put a line break into its
/// user name, and so begin a line. But a name has 63 bytes at most, which is too short for all of
/// this and a message, and an `@` follows it.
pub(crate) fn message_of<'a>(author: &str, line: &'a str) -> Option<&'a str> {
    const TIME: &[u8] = b"0000-00-00 00:00:00.000 ";
    let time = line.as_bytes().get(..TIME.len())?;
    let has_time = time.iter().zip(TIME).all(|(byte, like)| match like {
        b'0' => byte.is_ascii_digit(),
        _ => byte == like,
    });
    let (_, rest) = line.split_once(" [").filter(|_| has_time)?;
    let message = rest.split_once("] ")?.1.strip_prefix(author)?.strip_prefix(":  ")?;
    // With `log_error_verbosity = verbose`, the error's code comes first.
    Some(match message.split_once(": ") {
        Some((code, text)) if code.len() == 5 => text,
        _ => message,
    })
}
