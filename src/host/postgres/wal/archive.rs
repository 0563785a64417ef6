//! The WAL archive of the cluster, to which only the primary writes.
//!
//! PostgreSQL notes in `pg_wal/archive_status` which files it still has to archive: `NAME.ready`
//! becomes `NAME.done`. A standby notes every file that it receives as done, so WAL that the former
//! primary had not archived would be missing in the archive. To prevent that, every member has a
//! replication slot that retains this WAL, and a standby marks its files as ready before it is
//! promoted. The archive may get a file twice, with the same content.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use pg_replica_protocol::ids::{Lsn, Timeline};
use pg_replica_protocol::postgres::ArchiveState;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};

use crate::postgres::files::{replace_file, sync_directory};

use super::timeline_history::{TimelineHistory, history_file, timelines_with_history, wal_files};

/// The replication slot that retains the WAL that is not archived yet.
pub(crate) const SLOT: &str = "pg_replica_archive";

/// After so long, a file that the archive refuses and no restore needs is given up.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

pub(crate) fn status_directory(data: &Path) -> PathBuf {
    data.join("pg_wal/archive_status")
}

fn name_of(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The part of the WAL that a file is for. All files have the same size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Segment {
    timeline: Timeline,
    start: Lsn,
    end: Lsn,
}

/// The segment with this file name; `None` for a history file, a backup label or a partial file.
fn segment(name: &str, bytes: u64) -> Option<Segment> {
    if name.len() != 24 {
        return None;
    }
    let number = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
    let start = (u64::from(number(8)?) << 32) + u64::from(number(16)?) * bytes;
    Some(Segment { timeline: Timeline(number(0)?), start: Lsn(start), end: Lsn(start + bytes) })
}

/// Where the WAL in the file with this name begins; `None` if it is no WAL file.
pub(crate) fn start_of(name: &str, segment_bytes: u64) -> Option<Lsn> {
    segment(name, segment_bytes).map(|segment| segment.start)
}

/// The name of the file that holds `lsn`.
pub(crate) fn segment_name(timeline: Timeline, lsn: Lsn, segment_bytes: u64) -> String {
    format!("{:08X}{:08X}{:08X}", timeline.0, lsn.0 >> 32, (lsn.0 & 0xffff_ffff) / segment_bytes)
}

/// What a primary has yet to archive, and the LSN up to which everything is in the archive.
/// `failed_file` is the file that could not be archived last.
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
        // PostgreSQL may have archived it by now.
        let Ok(since) = entry.metadata().and_then(|metadata| metadata.modified()) else { continue };
        let age = SystemTime::now().duration_since(since).unwrap_or_default();
        if failed_file == Some(name) {
            if age > GIVE_UP_AFTER && give_up(data, name)? {
                continue;
            }
            if !may_be_given_up(data, name)? {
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

/// A file that is waiting for the archive and that a restore would need, if there is one.
pub(crate) fn unarchived_file(data: &Path) -> io::Result<Option<String>> {
    for entry in fs::read_dir(status_directory(data))? {
        if let Some(name) = name_of(&entry?.path()).strip_suffix(".ready")
            && data.join("pg_wal").join(name).try_exists()?
            && !may_be_given_up(data, name)?
        {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

/// Gives up a file that the archive refuses, if no restore needs it. Returns whether it did.
///
/// - Every standby that is promoted archives the incomplete last file of the old timeline as
///   `NAME.partial`. If two of them were promoted at the same point, the contents differ. No
///   restore needs these files, because the first file of the next timeline begins with a copy.
/// - A placeholder is not needed if a lost primary has archived the history of such a timeline. If
///   the archive refuses everything, it is needed later (see [`mark_placeholders`]).
fn give_up(data: &Path, name: &str) -> io::Result<bool> {
    if !may_be_given_up(data, name)? {
        return Ok(false);
    }
    let status = |suffix: &str| status_directory(data).join(format!("{name}.{suffix}"));
    fs::rename(status("ready"), status("done"))?;
    tracing::info!("the archive refuses {name}, which no restore needs: it is skipped");
    Ok(true)
}

fn may_be_given_up(data: &Path, name: &str) -> io::Result<bool> {
    let timeline = name.strip_suffix(".history").and_then(|it| u32::from_str_radix(it, 16).ok());
    let is_placeholder = match timeline {
        Some(timeline) => TimelineHistory::read(data, Timeline(timeline))?.is_placeholder(),
        None => false,
    };
    Ok(name.ends_with(".partial") || is_placeholder)
}

/// Has all placeholders archived again. The archive refuses a file that every restore needs, so
/// perhaps it was out of order, too, when placeholders were given up. Without them, a restore would
/// stop before the newest timeline.
fn mark_placeholders(data: &Path) -> io::Result<()> {
    for timeline in timelines_with_history(data)? {
        if TimelineHistory::read(data, timeline)?.is_placeholder() {
            mark(&status_directory(data), &name_of(&history_file(data, timeline)))?;
        }
    }
    Ok(())
}

/// Marks the history files that PostgreSQL has neither archived nor marked itself: those from the
/// time before `archive_mode` was on, and those that the node has written. Without them, a restore
/// does not find the newest timeline, or uses a number for the second time.
pub(crate) fn mark_histories(data: &Path) -> io::Result<()> {
    let status = status_directory(data);
    for timeline in timelines_with_history(data)? {
        let name = name_of(&history_file(data, timeline));
        if !status.join(format!("{name}.done")).exists() {
            mark(&status, &name)?;
        }
    }
    Ok(())
}

/// Marks all complete WAL files from `archived_to` on as ready, and the history files of the
/// timelines that begin there. `history` is that of this standby, whose WAL ends at `flush_lsn`.
/// Returns how many files it marked.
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
        // PostgreSQL may have removed it by now.
        let Ok(metadata) = file.metadata() else { continue };
        let name = name_of(&file);
        let Some(segment) = segment(&name, metadata.len()) else { continue };
        // PostgreSQL archives the incomplete last file itself, as `NAME.partial`.
        if segment.end > archived_to && segment.end <= end_of_timeline {
            names.push(name);
        }
    }
    // A restore looks for the newest timeline one by one, and stops at the first missing file. So
    // the placeholders are needed, too.
    for timeline in timelines_with_history(data)?.into_iter().rev() {
        let begins = TimelineHistory::read(data, timeline)?.start_lsn();
        if begins.is_some_and(|begins| begins < archived_to) {
            break;
        }
        names.push(name_of(&history_file(data, timeline)));
    }
    let mut marked = 0;
    for name in names {
        marked += usize::from(mark(&status_directory(data), &name)?);
    }
    sync_directory(&status_directory(data))?;
    Ok(marked)
}

/// Returns whether the file was not marked before.
fn mark(directory: &Path, name: &str) -> io::Result<bool> {
    let ready = directory.join(format!("{name}.ready"));
    if ready.exists() {
        return Ok(false);
    }
    match fs::rename(directory.join(format!("{name}.done")), &ready) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => replace_file(&ready, b"")?,
        renamed => renamed?,
    }
    // It has been waiting since now.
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
        let gave_up = [partial, "000000010000000000000003"].map(|it| give_up(&data, it).unwrap());
        fs::remove_dir_all(&data).unwrap();
        // File 3 of timeline 1, file 4 of timeline 2, and the history of timeline 2. File 5 of
        // timeline 2 was waiting already.
        assert_eq!(marked.unwrap(), 3);
        let (state, archived_to) = seen.unwrap();
        assert_eq!((state.waiting_files, archived_to), (5, at(6)));
        assert_eq!(state.failed_file.as_deref(), Some(partial));
        assert_eq!(gave_up, [true, false]);
    }
}
