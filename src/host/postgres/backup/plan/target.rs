//! Resolves a restore target to a timeline and an LSN.
//!
//! We always give PostgreSQL a target LSN, so that recovery fails if the WAL ends early. Without a
//! target, PostgreSQL would mistake the first missing segment for the end of the archive.

use anyhow::{Context, Result, bail, ensure};
use itertools::Itertools;
use pg_replica_protocol::ids::{Lsn, Timeline};

use crate::postgres::backup::archive_map::{ArchiveMap, Point, Uncertainty};
use crate::postgres::backup::catalog::Catalog;
use crate::postgres::backup::inventory::Integrity;
use crate::postgres::backup::repository::Repository;
use crate::postgres::wal::parse_lsn;
use crate::postgres::wal::records::{RecordReader, Timestamp};
use crate::postgres::wal::timeline_history::TimelineHistory;

/// Maximum number of restorable periods listed in a hint.
const HINTED_PERIODS_MAX: usize = 10;

/// Where a restore should stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    /// After the last commit in the archive.
    Latest,
    /// After the last commit made at or before this time.
    Time(Timestamp),
    /// After the record at this position.
    Lsn(Lsn),
    /// At the restore point with this name.
    Name(String),
}

impl RestoreTarget {
    /// Parses an LSN such as `0/3000060`.
    pub fn lsn(text: &str) -> Result<Self> {
        let invalid = || format!("invalid LSN {text:?}; expected a value such as 0/3000060");
        parse_lsn(text).map(Self::Lsn).with_context(invalid)
    }
}

/// The exact point at which recovery stops.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryEnd {
    /// PostgreSQL's `recovery_target_timeline`.
    pub timeline: Timeline,
    /// PostgreSQL's `recovery_target_lsn`.
    pub lsn: Lsn,
    /// PostgreSQL's `recovery_target_inclusive`.
    pub is_inclusive: bool,
    /// The time of the last restored commit. If no commits are replayed, this is the backup's end
    /// time. It is `None` if the target is an LSN.
    pub time: Option<Timestamp>,
    /// The time of the first commit after the recovery target, if known.
    pub next_commit: Option<Timestamp>,
}

impl From<Point> for RecoveryEnd {
    fn from(point: Point) -> Self {
        Self {
            timeline: point.timeline,
            lsn: point.lsn,
            is_inclusive: !point.is_backup_end,
            time: Some(point.time),
            next_commit: None,
        }
    }
}

impl RecoveryEnd {
    /// The `pg_replica restore` options that select this point.
    fn as_options(&self) -> String {
        format!("--target-timeline {} --target-lsn {}", self.timeline.0, self.lsn)
    }
}

pub(super) struct Locator<'a> {
    pub(super) map: &'a ArchiveMap<'a>,
    pub(super) catalog: &'a Catalog,
    pub(super) repository: &'a Repository,
}

impl Locator<'_> {
    pub(super) async fn find(
        &self,
        target: &RestoreTarget,
        timeline: Option<Timeline>,
    ) -> Result<RecoveryEnd> {
        let newest = self.map.newest_timeline();
        let newest = newest
            .context("the stanza contains no WAL\nHINT: Choose another stanza with --stanza.")?;
        match (target, timeline) {
            (RestoreTarget::Latest, None) => self.find_latest(newest).await,
            (RestoreTarget::Latest, Some(timeline)) => self.find_end_of(timeline).await,
            (RestoreTarget::Time(time), None) => self.find_time(*time).await,
            (RestoreTarget::Time(time), Some(timeline)) => self.find_time_on(timeline, *time).await,
            (RestoreTarget::Name(name), _) => self.find_name(name, timeline),
            (RestoreTarget::Lsn(lsn), _) => {
                let timeline = timeline.unwrap_or(newest);
                Ok(RecoveryEnd {
                    timeline,
                    lsn: *lsn,
                    is_inclusive: true,
                    time: None,
                    next_commit: None,
                })
            }
        }
    }

    async fn find_latest(&self, newest: Timeline) -> Result<RecoveryEnd> {
        let end = self.find_end_of(newest).await?;
        if let Some((timeline, commit)) = self.catalog.newest_commit {
            ensure!(
                (timeline, commit.lsn) <= (end.timeline, end.lsn),
                "the newest WAL files, which held commits up to {}, are missing from the \
                 archive\n{}",
                commit.time,
                self.hint()
            );
        }
        Ok(end)
    }

    async fn find_end_of(&self, timeline: Timeline) -> Result<RecoveryEnd> {
        let history = self.history(timeline)?;
        let last = self.map.points_along(timeline).pop();
        let last_segment = self.map.last_segment(timeline).unwrap_or_default();
        let Some(last) =
            last.filter(|it| self.map.has_wal(history, it.lsn, last_segment.max(it.lsn)))
        else {
            bail!(
                "WAL near the end of timeline {} is missing or damaged\n{}",
                timeline.0,
                self.hint()
            );
        };
        self.last_commit_until(last, Timestamp::MAX).await
    }

    async fn find_time(&self, time: Timestamp) -> Result<RecoveryEnd> {
        let intervals = self.map.intervals_at(time);
        let interval = match intervals[..] {
            [interval] => interval,
            [] => match self.map.extent() {
                Some((first, _)) if time >= first => bail!(
                    "the archive ends before {time}\n{} Omit the target to restore to the end of \
                     the archive.",
                    self.hint()
                ),
                _ => bail!("{time} is before the oldest backup\n{}", self.hint()),
            },
            _ => {
                let mut choices = Vec::new();
                for interval in intervals {
                    choices.push(self.last_commit_until(interval.from, time).await?.as_options());
                }
                bail!(
                    "{time} occurred more than once because the primary's clock was set \
                     back\nHINT: Choose one of these targets, listed from earliest to latest:\n \
                     {}",
                    choices.join("\n  ")
                );
            }
        };

        let reason = match interval.uncertainty {
            None => return self.last_commit_until(interval.from, time).await,
            Some(Uncertainty::MissingWal) => "archived WAL is missing or damaged",
            Some(Uncertainty::UnreadWal) => "archived WAL could not be read",
            Some(Uncertainty::LossyFailover) => {
                "a failover may have lost commits that were not archived"
            }
            Some(Uncertainty::ClockJump | Uncertainty::WrongClock) => {
                "the primary's clock was wrong"
            }
        };
        bail!(
            "the archive may not reflect the state of the database at {time}, because \
             {reason}\nDETAIL: This affects all times between {} and {}.\n{} To stop where \
             PostgreSQL would, before the first commit with a later timestamp, add \
             --target-timeline {}.",
            interval.from.time,
            interval.until,
            self.hint(),
            interval.from.timeline.0
        )
    }

    /// Finds the first commit after `time` on this timeline and stops just before it, as PostgreSQL
    /// would.
    async fn find_time_on(&self, timeline: Timeline, time: Timestamp) -> Result<RecoveryEnd> {
        self.history(timeline)?;
        let points = self.map.points_along(timeline);
        let Some(start) = points.iter().take_while(|point| point.time <= time).last() else {
            bail!("there is no backup before {time} on timeline {}\n{}", timeline.0, self.hint());
        };
        let end = self.last_commit_until(*start, time).await?;
        let reached = end.time.unwrap_or(start.time);
        ensure!(
            end.next_commit.is_some() || reached == time,
            "the WAL of timeline {} ends or has a gap before {time}\nHINT: To restore up to the \
             last reachable commit, use --target-time '{reached}'.",
            timeline.0
        );
        Ok(end)
    }

    fn find_name(&self, name: &str, timeline: Option<Timeline>) -> Result<RecoveryEnd> {
        let mut points = self.map.restore_points(name);
        if let Some(timeline) = timeline {
            let history = self.history(timeline)?;
            points.retain(|point| history.contains((point.written_on, point.lsn)));
        }
        let describe =
            |point: &Point| format!("{} ({})", RecoveryEnd::from(*point).as_options(), point.time);
        match points[..] {
            [point] => Ok(point.into()),
            [] => bail!(
                "restore point {name:?} was not found in the archive\nHINT: If it was created \
                 recently, run `SELECT pg_switch_wal()` on the primary to archive it."
            ),
            _ => bail!(
                "the archive contains several restore points named {name:?}\nHINT: Choose one of \
                 these:\n  {}",
                points.iter().map(describe).join("\n  ")
            ),
        }
    }

    /// Scans the WAL from `start` for the last commit up to `time`. The catalog cannot answer this,
    /// because it stores ranges of commits rather than individual commits.
    async fn last_commit_until(&self, start: Point, time: Timestamp) -> Result<RecoveryEnd> {
        let mut end = RecoveryEnd::from(start);
        let mut reader = RecordReader::default();
        for path in self.map.files_from(self.history(start.timeline)?, start.lsn) {
            let is_intact = self.repository.read_wal(path, &mut reader).await;
            ensure!(
                is_intact.with_context(|| format!("could not read {path}"))?,
                "{path} in the repository is damaged\nHINT: Choose a target before that file."
            );
            for record in reader.records.drain(..).filter(|record| record.lsn >= start.lsn) {
                match record.time() {
                    Some(at) if at > time => {
                        return Ok(RecoveryEnd { next_commit: Some(at), ..end });
                    }
                    Some(at) => {
                        end = RecoveryEnd {
                            lsn: record.lsn,
                            is_inclusive: true,
                            time: Some(at),
                            ..end
                        };
                    }
                    None => {}
                }
            }
        }
        Ok(end)
    }

    pub(super) fn history(&self, timeline: Timeline) -> Result<&TimelineHistory> {
        self.map.history(timeline).with_context(|| {
            format!(
                "the WAL or history file of timeline {} is missing from the archive\n{}",
                timeline.0,
                self.hint()
            )
        })
    }

    /// Lists the times that can be restored.
    pub(super) fn hint(&self) -> String {
        let periods = self.map.restorable_periods(Integrity::Changed);
        if periods.is_empty() {
            return "HINT: Nothing in this stanza can be restored. Choose another one with --stanza."
                .into();
        }
        let newest = &periods[periods.len().saturating_sub(HINTED_PERIODS_MAX)..];
        let periods = newest.iter().map(|(from, to)| format!("from '{from}' to '{to}'"));
        format!("HINT: Choose a --target-time {}.", periods.format(", or "))
    }
}
