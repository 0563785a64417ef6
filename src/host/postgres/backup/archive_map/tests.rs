//! Each test builds a WAL archive. Every segment in it holds a short period's worth of commits.

use pg_replica_protocol::ids::UnixTime;

use crate::postgres::backup::catalog::{CompleteUntil, fixtures};
use crate::postgres::backup::inventory::tests::inventory;
use crate::postgres::backup::repository::Backup;
use crate::postgres::wal::records::{RecordKind, WalRecord};

use super::*;

const SEGMENT: u64 = 16 << 20;
const NOW: i64 = 10_000;

fn at(seconds: i64) -> Timestamp {
    Timestamp(seconds * Timestamp::SECOND)
}

#[derive(Default)]
struct Archive {
    catalog: Catalog,
    segments: Vec<String>,
    backups: Vec<Backup>,
    lossy: BTreeSet<Timeline>,
}

impl Archive {
    /// Starts with a backup that finished at second 100, in segment 1.
    fn new() -> Self {
        let mut archive = Self::default();
        archive.backup(1, 1, 100);
        archive
    }

    fn record(&mut self, timeline: u32, lsn: u64, kind: RecordKind) {
        let name = format!("{timeline:08X}00000000{:08X}", lsn / SEGMENT);
        let directory = self.catalog.directories.entry(name[..16].into()).or_default();
        let previous = format!("{timeline:08X}00000000{:08X}", lsn / SEGMENT - 1);
        if !self.segments.contains(&name) && !self.segments.contains(&previous) {
            fixtures::note_gap(directory);
        }
        directory.add(WalRecord { lsn: Lsn(lsn), kind });
        self.segments.push(name);
    }

    fn commits(&mut self, timeline: u32, segment: u64, seconds: &[i64]) {
        for (offset, second) in (200..).zip(seconds) {
            self.record(timeline, segment * SEGMENT + offset, RecordKind::Commit(at(*second)));
        }
    }

    fn backup(&mut self, timeline: u32, segment: u64, second: u64) {
        self.record(timeline, segment * SEGMENT + 50, RecordKind::BackupEnd);
        self.backups.push(Backup {
            label: format!("at-{second}"),
            is_full: true,
            references: Vec::new(),
            began_at: UnixTime(second * 1_000),
            ended_at: UnixTime(second * 1_000),
            timeline: Timeline(timeline),
            start_lsn: Lsn(segment * SEGMENT + 40),
            stop_lsn: Lsn(segment * SEGMENT + 60),
            database_bytes: 1,
            stored_bytes: 1,
            has_corrupt_pages: false,
            pgbackrest_version: String::new(),
        });
    }

    /// Makes timeline 2 branch off timeline 1 just before the commits in this segment.
    fn promote(&mut self, segment: u64, second: i64) {
        let fork = Lsn(segment * SEGMENT + 100);
        self.catalog.histories.insert(Timeline(2), fixtures::history(&format!("1\t{fork}\tno\n")));
        self.record(2, fork.0, RecordKind::Promotion(at(second)));
    }

    fn with_map<T>(&self, ask: impl FnOnce(&ArchiveMap<'_>) -> T) -> T {
        let inventory = inventory(self.backups.clone(), &self.segments);
        ask(&ArchiveMap::new(&self.catalog, &inventory, &self.lossy, at(NOW)))
    }

    /// The start and end of each restorable period, in seconds.
    fn window(&self) -> Vec<u64> {
        let window = self.with_map(|map| map.recovery_window(UnixTime(0))).unwrap();
        let gaps = window.gaps.iter().flat_map(|(from, to)| [*from, *to]);
        let edges = [window.from].into_iter().chain(gaps).chain([window.to]);
        edges.map(|edge| edge.0 / 1_000).collect()
    }

    /// Returns the timeline and segment in which a restore would start searching for this target
    /// time.
    fn locate(&self, second: i64) -> Vec<(u32, u64)> {
        let intervals = self.with_map(|map| map.intervals_at(at(second)));
        intervals.iter().map(|it| (it.from.timeline.0, it.from.lsn.0 / SEGMENT)).collect()
    }
}

#[test]
fn the_window_reaches_from_the_first_backup_to_the_last_commit() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[110, 120]);
    archive.commits(1, 3, &[500]);
    assert_eq!(archive.window(), [100, 500]);
}

#[test]
fn the_primary_can_vouch_for_the_time_after_the_last_commit_while_all_its_wal_is_there() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[110]);
    let mut claim =
        CompleteUntil { timeline: Timeline(1), archived_to: Lsn(3 * SEGMENT), time: at(900) };
    archive.catalog.complete_until = Some(claim);
    assert_eq!(archive.window(), [100, 900]);

    claim.archived_to = Lsn(4 * SEGMENT);
    archive.catalog.complete_until = Some(claim);
    assert_eq!(archive.window(), [100, 110]);
}

#[test]
fn a_missing_segment_interrupts_the_window_until_the_next_backup() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[110, 120]);
    archive.commits(1, 4, &[140, 150]);
    assert_eq!(archive.window(), [100, 120]);

    archive.backup(1, 5, 160);
    archive.commits(1, 6, &[170]);
    assert_eq!(archive.window(), [100, 120, 160, 170]);
}

#[test]
fn a_time_before_a_lossy_failover_lies_on_the_abandoned_timeline() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[110]);
    archive.commits(1, 3, &[120, 130, 135]);
    archive.promote(3, 150);
    archive.commits(2, 3, &[160]);
    assert_eq!(archive.window(), [100, 160]);

    archive.lossy.insert(Timeline(2));
    assert_eq!(archive.locate(132), [(1, 3)]);
    assert_eq!(archive.locate(155), [(2, 3)]);
    assert_eq!(archive.window(), [100, 135, 150, 160]);
}

#[test]
fn a_backup_on_an_abandoned_timeline_does_not_protect_the_present() {
    let mut archive = Archive::default();
    archive.backup(1, 4, 100);
    archive.promote(3, 150);
    archive.commits(2, 3, &[160]);
    archive.lossy.insert(Timeline(2));
    archive.with_map(|map| {
        let history = map.history(Timeline(2)).unwrap();
        assert!(map.backups_for_present(history, Lsn(4 * SEGMENT)).is_empty());
    });
    assert_eq!(archive.window(), [100, 100]);
}

#[test]
fn a_clock_that_was_ahead_for_a_moment_costs_only_that_moment() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[110, 120, 3_721, 3_723]);
    archive.commits(1, 3, &[125, 130, 140]);
    assert_eq!(archive.locate(135), [(1, 3)]);
    assert_eq!(archive.window(), [100, 120, 125, 140]);
}

#[test]
fn a_clock_that_was_behind_for_a_moment_does_not_bring_later_commits_into_the_past() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[1_000, 2_000, 3_000, 4_000]);
    archive.commits(1, 3, &[401, 403, 4_005, 4_010]);
    assert_eq!(archive.locate(3_500), [(1, 2)]);
    assert_eq!(archive.window(), [100, 401, 403, 4_000, 4_005, 4_010]);
}

#[test]
fn a_clock_that_was_behind_does_not_extend_the_window_into_the_past() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[110, 120, 11, 13, 125, 130]);
    assert_eq!(archive.window(), [100, 120, 125, 130]);
}

#[test]
fn a_backup_protects_the_present_while_a_new_primary_archives_older_wal_again() {
    let mut archive = Archive::default();
    archive.backup(1, 4, 100);
    archive.promote(5, 150);
    archive.with_map(|map| {
        let history = map.history(Timeline(2)).unwrap();
        assert_eq!(map.backups_for_present(history, Lsn(3 * SEGMENT)).len(), 1);
    });
}

#[test]
fn a_time_that_the_clock_has_shown_twice_is_ambiguous() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[200, 300, 400, 500]);
    archive.commits(1, 3, &[250, 350, 450, 550]);
    assert_eq!(archive.locate(320), [(1, 2), (1, 3)]);
    assert_eq!(archive.window(), [100, 249, 501, 550]);
}

#[test]
fn commits_from_the_future_are_not_part_of_the_window() {
    let mut archive = Archive::new();
    archive.commits(1, 2, &[NOW - 5, NOW + 3_600]);
    assert_eq!(archive.window(), [100, NOW.cast_unsigned() - 5]);
}
