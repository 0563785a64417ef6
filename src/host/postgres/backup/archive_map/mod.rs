//! Works out which times can be restored from a stanza, and from which backups.
//!
//! `status` and `restore` both use this map, so they cannot disagree. The map performs no I/O. This
//! file tracks which WAL is present, and `intervals` maps times to WAL positions.

mod intervals;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_protocol::ids::{Lsn, Timeline};

use crate::postgres::wal::archive::start_of;
use crate::postgres::wal::records::Timestamp;
use crate::postgres::wal::timeline_history::TimelineHistory;

use super::catalog::Catalog;
use super::inventory::{Integrity, Inventory, ListedBackup, timeline_of};

use intervals::Interval;
pub(super) use intervals::{Point, Uncertainty};

/// A WAL segment that is in the archive, and is not known to be damaged.
struct ArchivedSegment<'a> {
    path: &'a str,
    is_tail: bool,
    /// The timeline has no gaps from this segment number up to the current segment.
    unbroken_since: u64,
}

pub(super) struct ArchiveMap<'a> {
    catalog: &'a Catalog,
    inventory: &'a Inventory,
    /// The timelines created by failovers that may have lost acknowledged commits.
    lossy_timelines: &'a BTreeSet<Timeline>,
    now: Timestamp,
    histories: BTreeMap<Timeline, TimelineHistory>,
    /// Keyed by timeline and segment number.
    segments: BTreeMap<(Timeline, u64), ArchivedSegment<'a>>,
    /// The timelines and start positions of the segments that could not be read.
    unread: Vec<(Timeline, Lsn)>,
    /// The intervals in the order in which their commits were written.
    intervals: Vec<Interval>,
}

impl<'a> ArchiveMap<'a> {
    pub(super) fn new(
        catalog: &'a Catalog,
        inventory: &'a Inventory,
        lossy_timelines: &'a BTreeSet<Timeline>,
        now: Timestamp,
    ) -> Self {
        let texts = catalog.histories.iter().map(|(timeline, it)| (*timeline, it.text.as_str()));
        let histories = texts
            .chain([(Timeline(1), "")])
            .filter_map(|(timeline, text)| TimelineHistory::parse(timeline, text))
            .filter(|history| !history.is_placeholder());
        let mut map = Self {
            catalog,
            inventory,
            lossy_timelines,
            now,
            histories: histories.map(|history| (history.timeline, history)).collect(),
            segments: BTreeMap::new(),
            unread: Vec::new(),
            intervals: Vec::new(),
        };
        map.add_segments();
        map.intervals = map.find_intervals();
        map
    }

    fn add_segments(&mut self) {
        let directories = || self.catalog.directories.values();
        let damaged: BTreeSet<_> = directories().flat_map(|it| &it.damaged).collect();
        let unread: BTreeSet<_> = directories().flat_map(|it| &it.unread).collect();
        for (name, file) in &self.inventory.segments {
            if damaged.contains(&file.path) {
                continue;
            }
            let timeline = timeline_of(name);
            let number = self.number_of(name);
            if unread.contains(&file.path) {
                self.unread.push((timeline, Lsn(number * self.catalog.segment_bytes())));
            }
            let previous = self.segments.get(&(timeline, number.wrapping_sub(1)));
            let unbroken_since = match previous {
                Some(previous) if !previous.is_tail => previous.unbroken_since,
                _ => number,
            };
            let segment =
                ArchivedSegment { path: &file.path, is_tail: file.is_tail(), unbroken_since };
            self.segments.insert((timeline, number), segment);
        }
    }

    /// `None` if the timeline has no WAL in the archive, or its history file is missing.
    pub(super) fn history(&self, timeline: Timeline) -> Option<&TimelineHistory> {
        self.histories.get(&timeline)
    }

    /// The newest timeline that has WAL in the archive.
    pub(super) fn newest_timeline(&self) -> Option<Timeline> {
        self.inventory.segments.keys().next_back().map(|name| timeline_of(name))
    }

    /// The start of the timeline's last segment, whether or not that segment is damaged.
    pub(super) fn last_segment(&self, timeline: Timeline) -> Option<Lsn> {
        let name = self.inventory.segments.keys().rfind(|name| timeline_of(name) == timeline)?;
        start_of(name, self.catalog.segment_bytes())
    }

    fn number_at(&self, lsn: Lsn) -> u64 {
        lsn.0 / self.catalog.segment_bytes()
    }

    fn number_of(&self, name: &str) -> u64 {
        self.number_at(start_of(name, self.catalog.segment_bytes()).unwrap_or_default())
    }

    /// Determines which timeline recovery reads segment `number` from. Returns that timeline and
    /// the number of its first segment. A segment that contains a timeline switch is read from the
    /// new timeline, whose file starts with a copy of the parent's WAL.
    fn timeline_at(&self, history: &TimelineHistory, number: u64) -> (Timeline, u64) {
        let mut timeline = history.timeline;
        for switch in history.switches.iter().rev() {
            if self.number_at(switch.lsn) <= number {
                return (timeline, self.number_at(switch.lsn));
            }
            timeline = switch.timeline;
        }
        (timeline, 0)
    }

    /// Whether the archive has intact WAL along `history` between `from` and `to`.
    pub(super) fn has_wal(&self, history: &TimelineHistory, from: Lsn, to: Lsn) -> bool {
        let last = self.number_at(to);
        let mut number = last;
        loop {
            let (timeline, first_of_timeline) = self.timeline_at(history, number);
            let Some(segment) = self.segments.get(&(timeline, number)) else { return false };
            if segment.is_tail && number != last {
                return false;
            }
            let first = segment.unbroken_since.max(first_of_timeline);
            if first <= self.number_at(from) {
                return true;
            }
            number = first - 1;
        }
    }

    /// Whether recovery from `from` to `to` needs a segment that could not be read.
    fn needs_unread_wal(&self, history: &TimelineHistory, from: Lsn, to: Lsn) -> bool {
        let needed = self.number_at(from)..=self.number_at(to);
        self.unread.iter().any(|it| history.contains(*it) && needed.contains(&self.number_at(it.1)))
    }

    /// Yields the paths of the segments that recovery would read when following `history` from
    /// `lsn`. Stops at the first gap.
    pub(super) fn files_from(
        &self,
        history: &TimelineHistory,
        lsn: Lsn,
    ) -> impl Iterator<Item = &'a str> {
        let mut has_ended = false;
        (self.number_at(lsn)..).map_while(move |number| {
            let (timeline, _) = self.timeline_at(history, number);
            let segment = self.segments.get(&(timeline, number))?;
            let was_last = std::mem::replace(&mut has_ended, segment.is_tail);
            (!was_last).then_some(segment.path)
        })
    }

    /// Lists the backups that can be recovered to `lsn` by following `history`, newest first.
    pub(super) fn backups_for(&self, history: &TimelineHistory, lsn: Lsn) -> Vec<&'a ListedBackup> {
        let reaches = |listed: &&ListedBackup| {
            let backup = &listed.backup;
            backup.stop_lsn <= lsn
                && history.contains((backup.timeline, backup.stop_lsn))
                && self.has_wal(history, backup.start_lsn, lsn)
        };
        self.inventory.backups.iter().rev().filter(reaches).collect()
    }

    /// Lists the backups that can be rolled forward to the end of the primary's archived WAL.
    /// Damaged backups are excluded.
    pub(super) fn backups_for_present(
        &self,
        history: &TimelineHistory,
        archived_to: Lsn,
    ) -> Vec<&'a ListedBackup> {
        // A backup can end after `archived_to`, either because it finished after we queried the
        // primary, or because a new primary is archiving some segments a second time.
        let own = self.inventory.backups.iter().map(|listed| &listed.backup);
        let own = own.filter(|backup| history.contains((backup.timeline, backup.stop_lsn)));
        let last_archived = Lsn(archived_to.0.saturating_sub(1));
        let end = own.map(|backup| backup.stop_lsn).fold(last_archived, Lsn::max);
        let mut backups = self.backups_for(history, end);
        backups.retain(|listed| listed.integrity != Integrity::Damaged);
        backups
    }

    /// The restore points with this name.
    pub(super) fn restore_points(&self, name: &str) -> Vec<Point> {
        let mut found = BTreeMap::new();
        for (directory, verified) in &self.catalog.directories {
            let named = verified.restore_points.iter().filter(|(other, _)| other == name);
            for point in named.filter_map(|(_, at)| self.point(timeline_of(directory), *at)) {
                found.insert((point.written_on, point.lsn), point);
            }
        }
        found.into_values().collect()
    }
}
