//! Keeps the WAL archive free of gaps across failovers. Only the primary writes to the archive.
//!
//! PostgreSQL tracks archiving in `pg_wal/archive_status`, where `NAME.ready` is renamed to
//! `NAME.done`. A standby marks every segment that it receives as done. If the primary fails with
//! an archive backlog, the promoted standby would therefore never archive the segments in that
//! backlog.
//!
//! To prevent this, every member retains unarchived WAL with a replication slot. Just before
//! promotion, a standby marks the unarchived segments as ready. As a result, a segment may be
//! archived twice with identical contents.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use pg_replica_protocol::ids::{Lsn, Timeline};
use pg_replica_protocol::postgres::ArchiveState;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};

use crate::postgres::files::{Batch, in_batch, rename, replace_file};

use super::timeline_history::{TimelineHistory, history_file, timelines_with_history, wal_files};

/// The replication slot that retains WAL until it has been archived.
pub(crate) const SLOT: &str = "pg_replica_archive";

/// How long to keep trying to archive a file before skipping it. Files needed for restores are
/// never skipped.
const SKIP_AFTER: Duration = Duration::from_secs(60);

pub(crate) fn status_directory(data: &Path) -> PathBuf {
    data.join("pg_wal/archive_status")
}

fn name_of(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The WAL range that a segment file covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Segment {
    timeline: Timeline,
    start: Lsn,
    end: Lsn,
}

/// Parses a segment file name. Returns `None` for a history file, a backup label or a partial
/// segment.
fn segment(name: &str, bytes: u64) -> Option<Segment> {
    if name.len() != 24 {
        return None;
    }
    let number = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
    let start = (u64::from(number(8)?) << 32) + u64::from(number(16)?) * bytes;
    Some(Segment { timeline: Timeline(number(0)?), start: Lsn(start), end: Lsn(start + bytes) })
}

/// The start LSN of the segment with this name, or `None` if it is not a segment name.
pub(crate) fn start_of(name: &str, segment_bytes: u64) -> Option<Lsn> {
    segment(name, segment_bytes).map(|segment| segment.start)
}

/// The name of the file that holds `lsn`.
pub(crate) fn segment_name(timeline: Timeline, lsn: Lsn, segment_bytes: u64) -> String {
    format!("{:08X}{:08X}{:08X}", timeline.0, lsn.0 >> 32, (lsn.0 & 0xffff_ffff) / segment_bytes)
}

/// Returns a primary's archive backlog, and the LSN up to which all WAL has been archived.
/// `failed_file` is the file that most recently failed to archive.
pub(crate) fn state(
    data: &Path,
    failed_file: Option<&str>,
    flush_lsn: Lsn,
    segment_bytes: u64,
) -> io::Result<(ArchiveState, Lsn)> {
    let mut state = ArchiveState::default();
    let mut archived_to = Lsn(flush_lsn.0 - flush_lsn.0 % segment_bytes);
    for entry in fs::read_dir(status_directory(data))? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str().and_then(|name| name.strip_suffix(".ready")) else {
            continue;
        };
        // PostgreSQL may have archived the file in the meantime.
        let Ok(since) = entry.metadata().and_then(|metadata| metadata.modified()) else { continue };
        let age = SystemTime::now().duration_since(since).unwrap_or_default();
        if failed_file == Some(name) {
            if age > SKIP_AFTER && try_skip(data, name)? {
                continue;
            }
            if !is_skippable(data, name)? {
                mark_placeholders(data)?;
            }
            state.failed_file = Some(name.to_owned());
        }
        state.waiting_files += 1;
        state.waiting_ms = state.waiting_ms.max(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        let start = start_of(name, segment_bytes);
        archived_to = archived_to.min(start.unwrap_or(archived_to));
    }
    Ok((state, archived_to))
}

/// Finds an unarchived file that would be needed for a restore.
pub(crate) fn unarchived_file(data: &Path) -> io::Result<Option<String>> {
    for entry in fs::read_dir(status_directory(data))? {
        if let Some(name) = name_of(&entry?.path()).strip_suffix(".ready")
            && data.join("pg_wal").join(name).try_exists()?
            && !is_skippable(data, name)?
        {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

/// Skips a file that the archive rejects, provided that no restore needs it. Returns whether the
/// file was skipped. Two kinds of file qualify:
///
/// - A promoted standby archives the last, incomplete segment of the old timeline as
///   `NAME.partial`. Two standbys promoted in the same segment produce different files with the
///   same name. Restores never need these files, because the first segment of the next timeline
///   starts with a copy of the same WAL.
/// - A placeholder history file is not needed if a failed primary has already archived a real
///   history file for that timeline. If the archive is merely unavailable, the placeholder must be
///   archived later (see [`mark_placeholders`]).
fn try_skip(data: &Path, name: &str) -> io::Result<bool> {
    if !is_skippable(data, name)? {
        return Ok(false);
    }
    let status = |suffix: &str| status_directory(data).join(format!("{name}.{suffix}"));
    rename(&status("ready"), &status("done"))?;
    tracing::info!("skipping {name}, which could not be archived and is not needed for restores");
    Ok(true)
}

fn is_skippable(data: &Path, name: &str) -> io::Result<bool> {
    let timeline = name.strip_suffix(".history").and_then(|it| u32::from_str_radix(it, 16).ok());
    let is_placeholder = match timeline {
        Some(timeline) => TimelineHistory::read(data, Timeline(timeline))?.is_placeholder(),
        None => false,
    };
    Ok(name.ends_with(".partial") || is_placeholder)
}

/// Queues all placeholder history files to be archived again. This is called when an essential file
/// cannot be archived, which suggests that the whole archive is unavailable. Placeholders may have
/// been skipped because of the same outage, and a restore needs them to find the newest timeline.
fn mark_placeholders(data: &Path) -> io::Result<()> {
    for timeline in timelines_with_history(data)? {
        if TimelineHistory::read(data, timeline)?.is_placeholder() {
            let name = name_of(&history_file(data, timeline));
            in_batch(|batch| mark(batch, &status_directory(data), &name))?;
        }
    }
    Ok(())
}

/// Queues the history files that PostgreSQL would not archive on its own. These files were either
/// written by the node or created before `archive_mode` was enabled. Without them, a restore could
/// miss the newest timeline or reuse a timeline ID.
pub(crate) fn mark_histories(data: &Path) -> io::Result<()> {
    let status = status_directory(data);
    for timeline in timelines_with_history(data)? {
        let name = name_of(&history_file(data, timeline));
        if !status.join(format!("{name}.done")).exists() {
            in_batch(|batch| mark(batch, &status, &name))?;
        }
    }
    Ok(())
}

/// Marks all complete segments after `archived_to` as ready for archiving. If a timeline starts in
/// that range, its history file is marked as well. `history` and `flush_lsn` describe this standby.
/// Returns the number of files marked.
pub(crate) fn mark_ready(
    data: &Path,
    history: &TimelineHistory,
    archived_to: Lsn,
    flush_lsn: Lsn,
) -> io::Result<usize> {
    let mut names = Vec::new();
    for (timeline, file) in wal_files(data)? {
        let end_of_timeline = match history.end_of(timeline) {
            Some(end) => end,
            None if timeline == history.timeline => flush_lsn,
            None => continue,
        };
        // PostgreSQL may have removed the file in the meantime.
        let Ok(metadata) = file.metadata() else { continue };
        let name = name_of(&file);
        let Some(segment) = segment(&name, metadata.len()) else { continue };
        // PostgreSQL archives the incomplete last file itself, as `NAME.partial`.
        if segment.end > archived_to && segment.end <= end_of_timeline {
            names.push(name);
        }
    }
    // Include the placeholders, because recovery probes for history files in sequence and stops at
    // the first missing one.
    for timeline in timelines_with_history(data)?.into_iter().rev() {
        let begins = TimelineHistory::read(data, timeline)?.start_lsn();
        if begins.is_some_and(|begins| begins < archived_to) {
            break;
        }
        names.push(name_of(&history_file(data, timeline)));
    }
    in_batch(|batch| {
        let mut marked = 0;
        for name in names {
            marked += usize::from(mark(batch, &status_directory(data), &name)?);
        }
        Ok(marked)
    })
}

/// Marks a file as ready for archiving. Returns `false` if it was already marked.
fn mark(batch: &mut Batch, directory: &Path, name: &str) -> io::Result<bool> {
    let ready = directory.join(format!("{name}.ready"));
    if ready.exists() {
        return Ok(false);
    }
    match batch.rename(&directory.join(format!("{name}.done")), &ready) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => replace_file(&ready, b"")?,
        renamed => renamed?,
    }
    // Reset the modification time, from which `state` computes how long the file has been waiting.
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    utimensat(CWD, &ready, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    #[test]
    fn a_file_name_says_which_part_of_the_wal_it_contains() {
        let expected =
            Segment { timeline: Timeline(2), start: Lsn(0x1_FF00_0000), end: Lsn(0x2_0000_0000) };
        assert_eq!(segment("0000000200000001000000FF", SEGMENT), Some(expected));
        for other in ["00000002.history", "000000010000000000000003.partial", "x"] {
            assert_eq!(segment(other, SEGMENT), None, "{other}");
        }
    }

    /// Timeline 2 began in the middle of file 4, and its WAL ends in the middle of file 6.
    #[test]
    fn a_standby_marks_the_complete_files_of_its_history_that_are_not_archived() {
        let data = std::env::temp_dir().join(format!("pg_replica-archive-{}", std::process::id()));
        let status = status_directory(&data);
        fs::create_dir_all(&status).unwrap();
        for (timeline, number) in [(1, 2), (1, 3), (1, 4), (2, 4), (2, 5), (2, 6), (3, 5)] {
            let name = format!("{timeline:08X}00000000{number:08X}");
            let file = fs::File::create(data.join("pg_wal").join(&name)).unwrap();
            file.set_len(SEGMENT).unwrap();
            fs::write(status.join(format!("{name}.done")), "").unwrap();
        }
        let at = |half_files: u64| Lsn(half_files * SEGMENT / 2);
        let history = TimelineHistory::parse(Timeline(2), "1\t0/4800000\tno\n").unwrap();
        fs::write(data.join("pg_wal/00000002.history"), "1\t0/4800000\tno\n").unwrap();
        fs::write(status.join("000000020000000000000005.ready"), "").unwrap();
        let marked = mark_ready(&data, &history, at(6), at(13));
        let partial = "000000010000000000000004.partial";
        fs::write(status.join(format!("{partial}.ready")), "").unwrap();
        let seen = state(&data, Some(partial), at(13), SEGMENT);
        let skipped = [partial, "000000010000000000000003"].map(|it| try_skip(&data, it).unwrap());
        fs::remove_dir_all(&data).unwrap();
        // Three files are newly marked: one segment on each timeline, and the history file. Segment
        // 5 was already marked.
        assert_eq!(marked.unwrap(), 3);
        let (state, archived_to) = seen.unwrap();
        assert_eq!((state.waiting_files, archived_to), (5, at(6)));
        assert_eq!(state.failed_file.as_deref(), Some(partial));
        assert_eq!(skipped, [true, false]);
    }
}
