//! Maps points in time to WAL positions.
//!
//! PostgreSQL's `recovery_target_time` follows the newest timeline and stops at the first commit
//! that is later than the target. This gives the wrong result if a failover abandoned some commits,
//! or if the primary's clock was wrong for a while. Suppose the clock briefly jumps ahead by an
//! hour, so that consecutive commits are stamped 12:00, 13:01 and 12:02. A restore to 12:30 would
//! then stop after the first commit, and silently lose half an hour.
//!
//! We therefore arrange the commits of all timelines in the order in which they were written, and
//! divide that sequence into time intervals. A time is restorable if it falls in exactly one
//! interval, and that interval has no [`Uncertainty`].

use itertools::Itertools;
use pg_replica_protocol::backup::RecoveryWindow;
use pg_replica_protocol::ids::{Lsn, Timeline, UnixTime};

use crate::postgres::backup::catalog::{CLOCK_TOLERANCE, CommitRun, TimedLsn};
use crate::postgres::backup::inventory::{Integrity, ListedBackup, timeline_of};
use crate::postgres::wal::records::Timestamp;

use super::{ArchiveMap, TimelineHistory};

/// Maximum number of gaps in the recovery window. The window must stay small because the primary
/// includes it in every report. If there are more gaps, the oldest part of the window is omitted.
const GAPS_MAX: usize = 16;

/// A position at which recovery can stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::postgres::backup) struct Point {
    pub(in crate::postgres::backup) lsn: Lsn,
    pub(in crate::postgres::backup) time: Timestamp,
    /// The timeline that recovery must follow to reach this point.
    pub(in crate::postgres::backup) timeline: Timeline,
    /// The timeline on which the record was originally written. A timeline's first segment starts
    /// with WAL copied from its parent, so this can be an ancestor of `timeline`.
    pub(in crate::postgres::backup) written_on: Timeline,
    /// If set, the point is the end of a backup, just before `lsn`. Otherwise it is the record at
    /// `lsn`.
    pub(in crate::postgres::backup) is_backup_end: bool,
}

/// Why the archive may not reflect the state of the database during an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::postgres::backup) enum Uncertainty {
    MissingWal,
    /// The WAL is present, but could not be read.
    UnreadWal,
    /// The former primary may have acknowledged commits that reached neither its successor nor
    /// the archive.
    LossyFailover,
    /// The interval is probably a forward clock jump rather than a real pause between two commits.
    ClockJump,
    /// The clock was wrong during the interval, and was corrected afterward.
    WrongClock,
}

/// A period of time, and the WAL position at which it starts.
#[derive(Clone, Copy, Debug)]
pub(in crate::postgres::backup) struct Interval {
    /// The start of the interval. Recovery can reach any time in the interval by following
    /// `from.timeline`.
    pub(in crate::postgres::backup) from: Point,
    pub(in crate::postgres::backup) until: Timestamp,
    pub(in crate::postgres::backup) uncertainty: Option<Uncertainty>,
    /// The number of times that the clock was set back before this interval.
    era: usize,
}

impl Interval {
    fn contains(&self, time: Timestamp) -> bool {
        match self.uncertainty {
            None => self.from.time <= time && time <= self.until,
            Some(_) => self.from.time < time && time < self.until,
        }
    }
}

/// A sequence of commits that is not interrupted by a WAL gap or a suspected clock jump.
#[derive(Clone, Copy)]
struct Span {
    first: Point,
    last: Point,
}

impl ArchiveMap<'_> {
    /// Locates a record on `timeline`. Returns `None` if the timeline's history is unknown.
    pub(in crate::postgres::backup) fn point(
        &self,
        timeline: Timeline,
        TimedLsn { lsn, time }: TimedLsn,
    ) -> Option<Point> {
        let switches = &self.history(timeline)?.switches;
        let ancestor = switches.iter().find(|switch| lsn < switch.lsn);
        let written_on = ancestor.map_or(timeline, |switch| switch.timeline);
        Some(Point { lsn, time, timeline, written_on, is_backup_end: false })
    }

    /// All commits and backup end points, in the order in which they were written.
    fn spans(&self) -> Vec<Span> {
        let mut runs: Vec<(Point, CommitRun)> = Vec::new();
        for (name, directory) in &self.catalog.directories {
            let first = |run: &CommitRun| Some((self.point(timeline_of(name), run.first)?, *run));
            runs.extend(directory.runs.iter().filter_map(first));
        }
        // Commits just before a timeline switch can appear in the segments of both timelines.
        runs.sort_by_key(|(first, run)| (first.written_on, first.lsn, !run.last.lsn.0));
        runs.dedup_by(|(first, run), (earlier, kept)| {
            first.written_on == earlier.written_on && run.last.lsn <= kept.last.lsn
        });

        let mut spans = Vec::new();
        for (first, run) in runs {
            let at = |TimedLsn { lsn, time }| Point { lsn, time, ..first };
            match run.longest_pause {
                Some((before, after)) => {
                    spans.push(Span { first, last: at(before) });
                    spans.push(Span { first: at(after), last: at(run.last) });
                }
                None => spans.push(Span { first, last: at(run.last) }),
            }
        }
        self.add_backup_ends(&mut spans);
        spans
    }

    fn add_backup_ends(&self, spans: &mut Vec<Span>) {
        for backup in self.inventory.backups.iter().map(|listed| &listed.backup) {
            let Some(history) = self.history(backup.timeline) else { continue };
            if !self.has_wal(history, backup.stop_lsn, backup.stop_lsn) {
                continue;
            }
            let place = (backup.timeline, backup.stop_lsn);
            let index = spans.partition_point(|it| (it.first.written_on, it.first.lsn) < place);
            // pgBackRest truncates the backup's end time to whole seconds. Clamp that time so that
            // it falls between the previous commit and the next one.
            let mut time = Timestamp::from(backup.ended_at);
            if let Some(previous) = spans[..index].last() {
                time = time.max(previous.last.time);
            }
            if let Some(next) = spans.get(index) {
                time = time.min(next.first.time);
            }
            let (timeline, lsn) = place;
            let end = Point { lsn, time, timeline, written_on: timeline, is_backup_end: true };
            spans.insert(index, Span { first: end, last: end });
        }
    }

    pub(super) fn find_intervals(&self) -> Vec<Interval> {
        let spans = self.spans();
        let steps = self.backward_steps(&spans);
        let mut intervals = Vec::new();
        let mut era = 0;
        for (index, Span { first, last }) in spans.iter().copied().enumerate() {
            intervals.push(Interval { from: first, until: last.time, uncertainty: None, era });
            let Some(next) = spans.get(index + 1).map(|span| span.first) else {
                let until = self.complete_until(last);
                intervals.extend(until.map(|until| Interval {
                    from: last,
                    until,
                    uncertainty: None,
                    era,
                }));
                break;
            };
            if last.time.since(next.time) > CLOCK_TOLERANCE {
                era += 1;
            } else if last.time < next.time {
                let is_jump = steps.iter().any(|step| undoes(*step, (last.time, next.time)));
                let uncertainty = if is_jump {
                    Some(Uncertainty::ClockJump)
                } else {
                    self.uncertainty(last, next)
                };
                let from = self.on_the_way_to(last, next.timeline);
                intervals.push(Interval { from, until: next.time, uncertainty, era });
            }
        }
        for (era, step) in steps.into_iter().enumerate() {
            mark_wrong_clock(&mut intervals, era, step);
        }
        intervals
    }

    /// The times just before and just after each backward step of the clock.
    fn backward_steps(&self, spans: &[Span]) -> Vec<(Timestamp, Timestamp)> {
        let next_times = spans.iter().skip(1).map(|span| span.first.time).chain([self.now]);
        let steps = spans.iter().map(|span| span.last.time).zip(next_times);
        steps.filter(|(before, after)| before.since(*after) > CLOCK_TOLERANCE).collect()
    }

    /// Returns the equivalent point on `timeline`. If that timeline branched off before the point,
    /// the point is returned unchanged.
    fn on_the_way_to(&self, point: Point, timeline: Timeline) -> Point {
        if self.leads_through(timeline, point) { Point { timeline, ..point } } else { point }
    }

    fn leads_through(&self, timeline: Timeline, point: Point) -> bool {
        let end = Lsn(point.lsn.0 + u64::from(!point.is_backup_end));
        self.history(timeline).is_some_and(|history| history.contains((point.written_on, end)))
    }

    /// Checks whether the archive could be missing commits between two adjacent points, and returns
    /// the reason if so.
    fn uncertainty(&self, last: Point, next: Point) -> Option<Uncertainty> {
        let Some(history) = self.history(next.timeline) else {
            return Some(Uncertainty::MissingWal);
        };
        let fork = self.history(last.timeline).and_then(|own| own.fork_with(history));
        let from = [Some(last.lsn), fork, history.end_of(last.written_on)];
        let from = from.into_iter().flatten().min().unwrap_or(last.lsn);
        let is_between = |it: &Timeline| last.written_on < *it && *it <= next.written_on;
        if !self.has_wal(history, from.min(next.lsn), next.lsn) {
            Some(Uncertainty::MissingWal)
        } else if self.needs_unread_wal(history, from, next.lsn) {
            Some(Uncertainty::UnreadWal)
        } else if self.lossy_timelines.iter().any(is_between) {
            Some(Uncertainty::LossyFailover)
        } else {
            None
        }
    }

    /// An idle primary periodically confirms that nothing has been committed since `last`. Returns
    /// the time covered by the latest such confirmation.
    fn complete_until(&self, last: Point) -> Option<Timestamp> {
        let claim = self.catalog.complete_until?;
        let history = self.history(claim.timeline)?;
        let end = Lsn(claim.archived_to.0.checked_sub(1)?);
        let applies = claim.timeline == last.written_on
            && last.lsn <= end
            && last.time < claim.time
            && self.has_wal(history, last.lsn, end)
            && !self.needs_unread_wal(history, last.lsn, end);
        applies.then_some(claim.time)
    }

    /// Finds the intervals that contain `time`. There can be more than one if the primary's clock
    /// was set back.
    pub(in crate::postgres::backup) fn intervals_at(&self, time: Timestamp) -> Vec<Interval> {
        let mut found: Vec<_> =
            self.intervals.iter().rev().filter(|it| it.contains(time)).copied().collect();
        // If the clocks of a former primary and its successor overlap slightly, prefer the
        // successor.
        found.dedup_by_key(|interval| interval.era);
        if found.iter().any(|it| it.uncertainty != Some(Uncertainty::ClockJump)) {
            found.retain(|it| it.uncertainty != Some(Uncertainty::ClockJump));
        } else {
            found.truncate(1);
        }
        found.reverse();
        found
    }

    /// All points in the history of `timeline`, in order.
    pub(in crate::postgres::backup) fn points_along(&self, timeline: Timeline) -> Vec<Point> {
        let points = self.spans().into_iter().flat_map(|span| [span.first, span.last]);
        let along = points.filter(|point| self.leads_through(timeline, *point));
        along.map(|point| Point { timeline, ..point }).collect()
    }

    /// Finds the first WAL gap in `history` after the oldest backup, and returns the last commit
    /// before the gap.
    pub(in crate::postgres::backup) fn first_missing_wal(
        &self,
        history: &TimelineHistory,
    ) -> Option<Point> {
        let needed = self.intervals.iter().skip_while(|it| !it.from.is_backup_end);
        let gaps = needed.filter(|it| it.uncertainty == Some(Uncertainty::MissingWal));
        gaps.map(|it| it.from).find(|point| history.contains((point.written_on, point.lsn)))
    }

    /// The earliest and latest times that the archive covers.
    pub(in crate::postgres::backup) fn extent(&self) -> Option<(Timestamp, Timestamp)> {
        Some((self.intervals.first()?.from.time, self.intervals.last()?.until))
    }

    /// Lists the periods that can be restored. Backups with a worse verification status than
    /// `needed` are ignored.
    pub(in crate::postgres::backup) fn restorable_periods(
        &self,
        needed: Integrity,
    ) -> Vec<(Timestamp, Timestamp)> {
        let is_restorable = |time| {
            let [interval] = self.intervals_at(time)[..] else { return false };
            let Some(history) = self.history(interval.from.timeline) else { return false };
            let lsn = interval.from.lsn;
            let is_good = |it: &&ListedBackup| {
                it.integrity <= needed && !self.needs_unread_wal(history, it.backup.start_lsn, lsn)
            };
            interval.uncertainty.is_none() && self.backups_for(history, lsn).iter().any(is_good)
        };
        // Restorability can change only at an interval boundary.
        let edges = self.intervals.iter().flat_map(|it| [it.from.time, it.until]);
        let edges = edges.map(|edge| edge.min(self.now)).sorted().dedup();
        let edges = edges.collect_vec();
        let between =
            edges.windows(2).map(|pair| (Timestamp(pair[0].0 + 1), Timestamp(pair[1].0 - 1)));
        let pieces = edges.iter().map(|edge| (*edge, *edge)).interleave(between);
        pieces
            .filter(|(from, to)| from <= to && is_restorable(*from))
            .coalesce(|earlier, later| {
                let is_adjacent = later.0.since(earlier.1) == 1;
                if is_adjacent { Ok((earlier.0, later.1)) } else { Err((earlier, later)) }
            })
            .collect()
    }

    /// The recovery window in whole seconds, or `None` if nothing is restorable from a verified
    /// backup.
    pub(in crate::postgres::backup) fn recovery_window(
        &self,
        verified_at: UnixTime,
    ) -> Option<RecoveryWindow> {
        let second = |micros: i64| {
            let seconds = u64::try_from(micros / Timestamp::SECOND).unwrap_or_default();
            UnixTime(seconds * 1_000)
        };
        let periods = self.restorable_periods(Integrity::Verified).into_iter();
        let rounded =
            periods.map(|(from, to)| (second(from.0 + Timestamp::SECOND - 1), second(to.0)));
        let periods: Vec<_> = rounded.filter(|(from, to)| from <= to).collect();
        let periods = &periods[periods.len().saturating_sub(GAPS_MAX + 1)..];
        Some(RecoveryWindow {
            from: periods.first()?.0,
            to: periods.last()?.1,
            gaps: periods.windows(2).map(|pair| (pair[0].1, pair[1].0)).collect(),
            is_encrypted: self.inventory.is_encrypted,
            verified_at: UnixTime(verified_at.0 / 1_000 * 1_000),
        })
    }
}

/// Marks the intervals during which the clock was wrong. `step` is the backward clock step at the
/// end of `era`. That step may have corrected an earlier forward jump. Alternatively, the step
/// itself may have been the error, and a later forward jump corrected it.
fn mark_wrong_clock(intervals: &mut [Interval], era: usize, step: (Timestamp, Timestamp)) {
    let is_jump = |it: &Interval| {
        it.uncertainty == Some(Uncertainty::ClockJump) && undoes(step, (it.from.time, it.until))
    };
    let (before, after) = intervals.split_at_mut(intervals.partition_point(|it| it.era <= era));
    let wrong = if let Some(jump) = before.iter().rposition(|it| it.era == era && is_jump(it)) {
        &mut before[jump + 1..]
    } else if let Some(jump) = after.iter().position(|it| it.era == era + 1 && is_jump(it)) {
        &mut after[..jump]
    } else {
        return;
    };
    for interval in wrong {
        interval.uncertainty.get_or_insert(Uncertainty::WrongClock);
    }
}

/// Whether a backward clock `step` could have canceled out a forward jump. In the WAL, a forward
/// jump looks like a `pause` between two commits. The step and the pause must overlap, and the
/// pause must not be much shorter than the step.
fn undoes(step: (Timestamp, Timestamp), pause: (Timestamp, Timestamp)) -> bool {
    let (before_step, after_step) = step;
    let (from, to) = pause;
    let overlaps = from < before_step && after_step < to;
    overlaps && to.since(from) >= before_step.since(after_step) - CLOCK_TOLERANCE
}
