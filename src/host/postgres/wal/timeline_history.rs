//! Reads and writes timeline history files, such as `pg_wal/00000002.history`.
//!
//! On promotion, PostgreSQL counts up from the current timeline ID until it finds an ID without a
//! history file. The node forces a particular ID (`timeline_of_promotion`) by writing placeholders,
//! which are history files that contain only a comment. To go from timeline 2 to timeline 5, for
//! example, it writes placeholders for 3 and 4.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_protocol::ids::{Lsn, Timeline};

use crate::postgres::files::{damaged, remove_file, replace_file, sync_directory, volatile};

/// The contents of a history file that only reserves a timeline ID.
const PLACEHOLDER: &str = "# This timeline is not in the history of its cluster.\n";

/// One line of a history file: `timeline` ended at `lsn`, where the next timeline begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Switch {
    pub(crate) timeline: Timeline,
    pub(crate) lsn: Lsn,
}

/// A timeline and its ancestors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TimelineHistory {
    pub(crate) timeline: Timeline,
    /// The earlier timelines, oldest first. Empty for timeline 1, which has no history file.
    pub(crate) switches: Vec<Switch>,
}

impl TimelineHistory {
    /// Reads the history file of `timeline`.
    pub(crate) fn read(data: &Path, timeline: Timeline) -> io::Result<Self> {
        if timeline == Timeline(1) {
            return Ok(Self { timeline, switches: Vec::new() });
        }
        let file = history_file(data, timeline);
        let text = fs::read_to_string(&file).map_err(|error| {
            let why = format!("could not read {}: {error}", file.display());
            let is_lost = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData);
            if is_lost { damaged(why) } else { io::Error::other(why) }
        })?;
        Self::parse(timeline, &text).ok_or_else(|| {
            damaged(format!("{} is not a valid timeline history file", file.display()))
        })
    }

    /// Parses the text of a history file.
    pub(crate) fn parse(timeline: Timeline, text: &str) -> Option<Self> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let lines = lines.filter(|line| !line.starts_with('#'));
        let switches = lines.map(|line| {
            let mut words = line.split_whitespace();
            let timeline = Timeline(words.next()?.parse().ok()?);
            Some(Switch { timeline, lsn: super::parse_lsn(words.next()?)? })
        });
        Some(Self { timeline, switches: switches.collect::<Option<_>>()? })
    }

    /// Whether the history file only reserves the ID, rather than describing a real timeline.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.timeline != Timeline(1) && self.switches.is_empty()
    }

    /// Where the newest timeline begins; `None` for timeline 1.
    pub(crate) fn start_lsn(&self) -> Option<Lsn> {
        self.switches.last().map(|switch| switch.lsn)
    }

    /// The LSN at which this history switches away from `timeline`, or `None` if it never does.
    pub(crate) fn end_of(&self, timeline: Timeline) -> Option<Lsn> {
        let switch = self.switches.iter().find(|switch| switch.timeline == timeline);
        switch.map(|switch| switch.lsn)
    }

    /// The first LSN at which the two histories are on different timelines, or `None` if they are
    /// identical.
    pub(crate) fn fork_with(&self, other: &Self) -> Option<Lsn> {
        let parts = |history: &Self| {
            let ended = history.switches.iter().map(|switch| (switch.timeline, Some(switch.lsn)));
            ended.chain([(history.timeline, None)]).collect::<Vec<_>>()
        };
        let mut common_end = Lsn(0);
        for ((timeline, end), (other_timeline, other_end)) in
            parts(self).into_iter().zip(parts(other))
        {
            if timeline != other_timeline {
                return Some(common_end);
            }
            if end != other_end {
                return end.into_iter().chain(other_end).min();
            }
            common_end = end.unwrap_or_default();
        }
        None
    }

    /// Whether this history includes the WAL on `timeline` up to `lsn`.
    pub(crate) fn contains(&self, (timeline, lsn): (Timeline, Lsn)) -> bool {
        let is_part = timeline == self.timeline || self.end_of(timeline).is_some();
        // If there is no minimum recovery point, the control file reports LSN 0/0 and no timeline.
        lsn == Lsn(0) || (is_part && self.end_of(timeline).is_none_or(|end| lsn <= end))
    }

    /// Whether all timelines after `timeline` start at `lsn`. If so, the intermediate timelines
    /// contain no WAL.
    pub(crate) fn continues_at(&self, timeline: Timeline, lsn: Lsn) -> bool {
        let at = self.switches.iter().position(|switch| switch.timeline == timeline);
        at.is_some_and(|at| self.switches[at..].iter().all(|switch| switch.lsn == lsn))
    }

    /// Whether `other` is the same history, or a continuation of it.
    pub(crate) fn is_part_of(&self, other: &Self) -> bool {
        let at = other.switches.iter().position(|switch| switch.timeline == self.timeline);
        let before = at.map_or(&other.switches[..], |at| &other.switches[..at]);
        (at.is_some() || other.timeline == self.timeline) && before == self.switches
    }
}

/// The path of a timeline's history file.
pub(crate) fn history_file(data: &Path, timeline: Timeline) -> PathBuf {
    data.join("pg_wal").join(format!("{:08X}.history", timeline.0))
}

/// The timelines that have a history file, in order.
pub(crate) fn timelines_with_history(data: &Path) -> io::Result<Vec<Timeline>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(data.join("pg_wal"))? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".history"));
        let number = number.filter(|number| number.len() == 8);
        found.extend(number.and_then(|number| u32::from_str_radix(number, 16).ok()).map(Timeline));
    }
    found.sort_unstable();
    Ok(found)
}

/// Writes any missing history files for the timelines before `end`. `current` is the timeline that
/// the directory is on.
///
/// Standbys on an earlier timeline request every intermediate history file from their primary, but
/// a base backup contains only the newest. Before a promotion, `end` is the timeline that
/// PostgreSQL must create.
pub(crate) fn write_missing_before(
    data: &Path,
    end: Timeline,
    current: Timeline,
) -> io::Result<()> {
    let present = timelines_with_history(data)?;
    let missing = (2..end.0).map(Timeline).filter(|it| present.binary_search(it).is_err());
    let mut newest = None;
    for timeline in missing {
        let newest = match &newest {
            Some(text) => text,
            None if current == Timeline(1) => newest.insert(String::new()),
            None => newest.insert(fs::read_to_string(history_file(data, current))?),
        };
        let file = history_file(data, timeline);
        match history_of_ancestor(newest, timeline) {
            Some(text) => replace_file(&file, text.as_bytes())?,
            // No fsync is needed, because a file left empty by a power failure is also a valid
            // placeholder.
            None => volatile::replace_file(&file, PLACEHOLDER.as_bytes())?,
        }
    }
    if newest.is_some() { sync_directory(&data.join("pg_wal")) } else { Ok(()) }
}

/// Removes the placeholders for timelines after `current`, which are left over from an unfinished
/// promotion. The next primary may have a real timeline with one of those IDs.
pub(crate) fn remove_placeholders_after(data: &Path, current: Timeline) -> io::Result<()> {
    for timeline in timelines_with_history(data)?.into_iter().filter(|it| *it > current) {
        if TimelineHistory::read(data, timeline)?.is_placeholder() {
            remove_file(&history_file(data, timeline))?;
        }
    }
    Ok(())
}

/// Reconstructs the history file for `ancestor` from the history file of a later timeline.
/// PostgreSQL builds each history file by copying the parent's file and appending a blank line and
/// an entry for the parent.
fn history_of_ancestor(text: &str, ancestor: Timeline) -> Option<&str> {
    let (before, _) = text.split_once(&format!("\n{}\t", ancestor.0))?;
    Some(before)
}

/// Lists the segments in `pg_wal`, together with their timelines.
pub(crate) fn wal_files(data: &Path) -> io::Result<Vec<(Timeline, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(data.join("pg_wal"))? {
        let file = entry?.path();
        let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let timeline = u32::from_str_radix(&name[..8], 16).map_err(io::Error::other)?;
            found.push((Timeline(timeline), file));
        }
    }
    Ok(found)
}

/// The timelines for which the directory contains WAL, in ascending order. Timelines without a real
/// history file are ignored. A promotion creates the new timeline's first segment before the
/// history file, and may have failed between those two steps.
pub(crate) fn timelines_with_wal(data: &Path) -> io::Result<BTreeSet<Timeline>> {
    let mut found: BTreeSet<_> =
        wal_files(data)?.into_iter().map(|(timeline, _)| timeline).collect();
    found.retain(|timeline| {
        TimelineHistory::read(data, *timeline).is_ok_and(|history| !history.is_placeholder())
    });
    Ok(found)
}

/// The newest timeline that the directory has WAL for.
pub(crate) fn newest_with_wal(data: &Path) -> Timeline {
    timelines_with_wal(data).ok().and_then(|found| found.last().copied()).unwrap_or(Timeline(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(timeline: u32, text: &str) -> TimelineHistory {
        TimelineHistory::parse(Timeline(timeline), text).unwrap()
    }

    #[test]
    fn a_history_file_is_parsed() {
        let text = "1\t0/3000158\tno recovery target specified\n\n2\t16/B374D848\tno recovery\n";
        let expected = [
            Switch { timeline: Timeline(1), lsn: Lsn(0x300_0158) },
            Switch { timeline: Timeline(2), lsn: Lsn(0x16_B374_D848) },
        ];
        assert_eq!(history(3, text).switches, expected);
        assert!(TimelineHistory::parse(Timeline(2), "not a history").is_none());
    }

    /// Timeline 5 descends from 3, which descends from 2. No timeline 4 is known.
    #[test]
    fn missing_history_files_are_written_as_postgres_wrote_them() {
        let data = std::env::temp_dir().join(format!("pg_replica-history-{}", std::process::id()));
        fs::create_dir_all(data.join("pg_wal")).unwrap();
        let second = "1\t0/64\tno recovery target specified\n";
        let third = format!("{second}\n2\t0/80\tno recovery target specified\n");
        let fifth = format!("{third}\n3\t0/90\tno recovery target specified\n");
        fs::write(history_file(&data, Timeline(5)), &fifth).unwrap();
        let written = write_missing_before(&data, Timeline(8), Timeline(5));
        let files = timelines_with_history(&data).unwrap();
        let texts = files.iter().map(|timeline| fs::read_to_string(history_file(&data, *timeline)));
        let texts: Vec<_> = texts.map(Result::unwrap).collect();
        fs::remove_dir_all(&data).unwrap();
        written.unwrap();
        assert_eq!(files, [2, 3, 4, 5, 6, 7].map(Timeline));
        assert_eq!(texts, [second, &third, PLACEHOLDER, &fifth, PLACEHOLDER, PLACEHOLDER]);
        assert!(history(4, PLACEHOLDER).is_placeholder());
        assert!(!history(5, &fifth).is_placeholder());
    }

    #[test]
    fn a_history_is_part_of_its_continuations() {
        let second = history(2, "1\t0/64\tno recovery target specified\n");
        assert!(second.is_part_of(&second));
        assert!(second.is_part_of(&history(3, "1\t0/64\tno\n\n2\t0/80\tno\n")));
        // These histories also contain a timeline 2, but it starts at a different LSN.
        assert!(!second.is_part_of(&history(2, "1\t0/60\tno\n")));
        assert!(!second.is_part_of(&history(3, "1\t0/60\tno\n\n2\t0/80\tno\n")));
        // In this history, timeline 3 branched directly off timeline 1.
        assert!(!second.is_part_of(&history(3, "1\t0/64\tno\n")));
        assert!(!second.is_part_of(&history(1, "")));
    }

    #[test]
    fn two_histories_diverge_where_the_first_of_them_leaves_the_common_timeline() {
        let second = history(2, "1\t0/64\tno\n");
        assert_eq!(history(1, "").fork_with(&second), Some(Lsn(0x64)));
        assert_eq!(second.fork_with(&history(2, "1\t0/60\tno\n")), Some(Lsn(0x60)));
        assert_eq!(second.fork_with(&history(3, "1\t0/64\tno\n")), Some(Lsn(0x64)));
        assert_eq!(second.fork_with(&history(3, "1\t0/64\tno\n\n2\t0/80\tno\n")), Some(Lsn(0x80)));
        assert_eq!(second.fork_with(&second), None);
    }

    #[test]
    fn a_history_contains_the_wal_before_each_switch() {
        let third = history(3, "1\t0/64\tno\n\n2\t0/80\tno\n");
        for inside in [(1, 0x64), (2, 0x70), (2, 0x80), (3, 0x999), (0, 0)] {
            assert!(third.contains((Timeline(inside.0), Lsn(inside.1))), "{inside:?}");
        }
        for outside in [(1, 0x65), (2, 0x81), (4, 0x10)] {
            assert!(!third.contains((Timeline(outside.0), Lsn(outside.1))), "{outside:?}");
        }
    }

    #[test]
    fn a_history_continues_a_timeline_only_where_the_next_one_begins() {
        let third = history(3, "1\t0/64\tno\n\n2\t0/80\tno\n");
        assert!(!third.continues_at(Timeline(1), Lsn(0x64)), "timeline 2 has WAL of its own");
        assert!(third.continues_at(Timeline(2), Lsn(0x80)));
        assert!(!third.continues_at(Timeline(2), Lsn(0x70)));
        assert!(!third.continues_at(Timeline(2), Lsn(0x90)), "timeline 2 ended before");
        assert!(!third.continues_at(Timeline(4), Lsn(0x80)));
    }
}
