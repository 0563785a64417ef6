//! The record of what has been verified in a stanza, and of the commit times in its WAL.
//!
//! Each result is stored with a *fingerprint* of the file listing, so that only new or changed
//! files have to be read. The fingerprint of WAL leaves out modification times. A segment's name
//! already contains its checksum, and the catalog must remain valid in a copy of the repository.
//!
//! The primary stores the catalog in the repository, where later primaries and restores can use it.
//! If the catalog is lost, everything is verified again. Without the old catalog, however, we
//! cannot tell whether the newest WAL files have disappeared.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use itertools::Itertools;
use pg_replica_protocol::ids::{Lsn, Timeline, UnixTime, millis};
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::postgres::wal::archive::start_of;
use crate::postgres::wal::records::{RecordKind, RecordReader, Timestamp, WalRecord};

use super::error::PgBackRestError;
use super::inventory::{
    Integrity, Inventory, ListedBackup, SegmentFile, directory_of, timeline_of,
};
use super::repository::{Backup, Repository, StanzaInfo, hex};
use super::verify::Verification;

const FILE: &str = "pg_replica.catalog.json";
const DEFAULT_SEGMENT_BYTES: u64 = 16 << 20;
/// How far commit timestamps may go backward before we assume a clock error. Small inversions are
/// normal, because a session reads the clock before it writes its commit record, and because the
/// members' clocks differ slightly.
pub(super) const CLOCK_TOLERANCE: i64 = 10 * Timestamp::SECOND;
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The verification results for one stanza.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Catalog {
    segment_bytes: Option<u64>,
    /// Keyed by directory name. pgBackRest splits the archive into directories that each hold up to
    /// 4 GB of WAL from a single timeline.
    pub(super) directories: BTreeMap<String, VerifiedDirectory>,
    /// The history files of the timelines that have WAL.
    pub(super) histories: BTreeMap<Timeline, VerifiedHistory>,
    backups: BTreeMap<String, VerifiedBackup>,
    /// The primary's most recent confirmation that all commits up to a certain time are archived.
    pub(super) complete_until: Option<CompleteUntil>,
    /// The newest commit ever seen in the archive. If this commit disappears, we know that the
    /// newest segments have been lost.
    pub(super) newest_commit: Option<(Timeline, TimedLsn)>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct VerifiedDirectory {
    /// `fingerprint` covers the first `files` entries in the directory.
    files: usize,
    fingerprint: String,
    /// The paths of the files that are corrupt.
    pub(super) damaged: BTreeSet<String>,
    /// The paths of the files that could not be read, although the repository was available.
    pub(super) unread: BTreeSet<String>,
    pub(super) runs: Vec<CommitRun>,
    /// Whether the next commit may extend the last run.
    is_run_open: bool,
    pub(super) restore_points: Vec<(String, TimedLsn)>,
}

/// The position of a WAL record, and its timestamp according to the primary's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TimedLsn {
    pub(super) lsn: Lsn,
    pub(super) time: Timestamp,
}

/// Consecutive commits in intact WAL. A new run starts at a promotion, at the end of a backup,
/// after a gap, and wherever the clock goes backward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CommitRun {
    pub(super) first: TimedLsn,
    pub(super) last: TimedLsn,
    /// The two consecutive commits that are furthest apart in time. If the clock jumped ahead
    /// during this run, we assume that it did so here.
    pub(super) longest_pause: Option<(TimedLsn, TimedLsn)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct VerifiedHistory {
    size: u64,
    pub(super) text: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct VerifiedBackup {
    fingerprint: String,
    is_intact: bool,
}

/// The primary's confirmation that all commits up to `time` have been archived. The archived WAL
/// ends at `archived_to`. This extends the recovery window of an idle database beyond its last
/// commit.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct CompleteUntil {
    pub(super) timeline: Timeline,
    pub(super) archived_to: Lsn,
    pub(super) time: Timestamp,
}

/// The fingerprint of each backup that still has its manifest, keyed by label.
pub(super) type Fingerprints = BTreeMap<String, String>;

impl Catalog {
    /// Reads the stored catalog. If it is missing or damaged, verification starts over.
    pub(super) async fn load(repository: &Repository) -> Result<Self> {
        let Some(directory) = repository.archive_directory().await? else {
            return Ok(Self::default());
        };
        let text = repository.get_if_usable(&format!("{directory}/{FILE}")).await?;
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }

    pub(super) async fn store(&self, repository: &Repository) -> Result<()> {
        repository.put(FILE, &serde_json::to_vec(self)?, &[]).await
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        self.segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES)
    }

    /// The timelines that have WAL, in order.
    pub(super) fn timelines(&self) -> impl Iterator<Item = Timeline> {
        self.directories.keys().map(|name| timeline_of(name)).dedup()
    }

    /// Lists the backups with their last verification results, without examining their files.
    pub(super) async fn recorded_backups(
        &self,
        repository: &Repository,
        info: &StanzaInfo,
    ) -> Result<Vec<ListedBackup>> {
        let present = repository.names_in(&format!("backup/{}", repository.stanza)).await?;
        let recorded = |label: &String| self.backups.get(label).map(|it| it.fingerprint.clone());
        let unchanged = present.iter().map(|it| (it.clone(), recorded(it).unwrap_or_default()));
        Ok(self.assess(&info.backups, &unchanged.collect()))
    }

    /// Determines the status of each backup, given the current fingerprints.
    pub(super) fn assess(&self, backups: &[Backup], current: &Fingerprints) -> Vec<ListedBackup> {
        let own = |label: &String| match (self.backups.get(label), current.get(label)) {
            // `info` still lists backups whose files were deleted manually.
            (_, None) => Integrity::Damaged,
            (None, Some(_)) => Integrity::Unverified,
            (Some(verified), Some(now)) if verified.fingerprint != *now => Integrity::Changed,
            (Some(verified), Some(_)) if verified.is_intact => Integrity::Verified,
            (Some(_), Some(_)) => Integrity::Damaged,
        };
        let listed = |backup: &Backup| ListedBackup {
            integrity: backup.labels().map(own).fold(Integrity::Verified, Integrity::max),
            backup: backup.clone(),
        };
        backups.iter().map(listed).collect()
    }

    /// Adds the results of `pgbackrest verify`. The `fingerprints` were taken before it started.
    pub(super) fn note(&mut self, verification: &Verification, fingerprints: &Fingerprints) {
        self.backups.retain(|label, _| fingerprints.contains_key(label));
        for (label, fingerprint) in fingerprints.clone() {
            if let Some(is_intact) = verification.is_intact(&label) {
                self.backups.insert(label, VerifiedBackup { fingerprint, is_intact });
            }
        }
        for segment in verification.corrupt_segments() {
            // The next check reads the whole directory again, unless the damage is already known.
            let is_known =
                |it: &VerifiedDirectory| it.damaged.iter().any(|it| it.contains(segment));
            self.directories.retain(|name, it| name != directory_of(segment) || is_known(it));
        }
    }

    /// Gives a second chance to the segments that were damaged or unreadable. If one of them can
    /// now be read, [`Self::read_new_wal`] reads its directory again.
    pub(super) async fn retry_bad_segments(&mut self, repository: &Repository) {
        for directory in self.directories.values_mut() {
            let Some(path) = directory.unread.first().or(directory.damaged.first()) else {
                continue;
            };
            let is_intact = repository.read_wal(path, &mut RecordReader::default()).await;
            if is_intact.is_ok_and(|is_intact| is_intact || !directory.unread.is_empty()) {
                *directory = VerifiedDirectory::default();
            }
        }
    }

    /// Verifies all WAL that is new or has changed, and records its commit times.
    pub(super) async fn read_new_wal(
        &mut self,
        repository: &Repository,
        inventory: &Inventory,
    ) -> Result<()> {
        let by_directory =
            inventory.segments.iter().into_group_map_by(|(name, _)| directory_of(name));
        let by_directory: BTreeMap<_, _> = by_directory.into_iter().collect();
        self.directories.retain(|name, known| {
            let files = by_directory.get(name.as_str());
            files.is_some_and(|files| known.fingerprint == wal_fingerprint(files, known.files))
        });

        let mut remaining =
            inventory.segments.len() - self.directories.values().map(|it| it.files).sum::<usize>();
        let mut next_report = Instant::now() + Duration::from_secs(1);
        for (name, files) in by_directory {
            let mut reader = RecordReader::default();
            while self.directories.get(name).map_or(0, |known| known.files) < files.len() {
                if Instant::now() >= next_report {
                    next_report = Instant::now() + REPORT_INTERVAL;
                    repository.report(&format!(
                        "reading the WAL that the cluster had not verified yet ({remaining} \
                         segments remain)"
                    ));
                }
                self.read_next_segment(repository, name, &files, &mut reader).await?;
                remaining -= 1;
            }
        }
        self.read_histories(repository, inventory).await
    }

    async fn read_next_segment(
        &mut self,
        repository: &Repository,
        name: &str,
        files: &[(&String, &SegmentFile)],
        reader: &mut RecordReader,
    ) -> Result<()> {
        let index = self.directories.get(name).map_or(0, |known| known.files);
        let (segment, file) = files[index];
        let read = repository.read_wal(&file.path, reader).await;
        if !matches!(read, Ok(true)) {
            *reader = RecordReader::default();
            // Do not blame the segment if the whole repository is unavailable.
            let info = repository.info().await?;
            ensure!(info.is_some(), "the stanza is no longer in the repository");
        }
        self.segment_bytes = reader.segment_bytes.or(self.segment_bytes);
        let segment_bytes = self.segment_bytes();
        let follows = |(previous, file): &(&String, &SegmentFile)| {
            let end = start_of(previous, segment_bytes).map(|it| Lsn(it.0 + segment_bytes));
            end == start_of(segment, segment_bytes) && !file.is_tail()
        };

        let directory = self.directories.entry(name.to_owned()).or_default();
        directory.is_run_open &=
            matches!(read, Ok(true)) && files[..index].last().is_some_and(follows);
        match read {
            Ok(true) => reader.records.drain(..).for_each(|record| directory.add(record)),
            Ok(false) => drop(directory.damaged.insert(file.path.clone())),
            Err(why) if why.is::<PgBackRestError>() => {
                let text = format!("could not read {}: {why:#}", file.path);
                tracing::warn!("{text}");
                repository.report(&format!("WARNING: {text}"));
                directory.unread.insert(file.path.clone());
            }
            Err(why) => return Err(why.context(format!("could not read {}", file.path))),
        }
        directory.files = index + 1;
        directory.fingerprint = wal_fingerprint(files, directory.files);
        let newest = directory.runs.last().map(|run| (timeline_of(name), run.last));
        let known = [self.newest_commit, newest].into_iter().flatten();
        self.newest_commit = known.max_by_key(|(timeline, commit)| (*timeline, commit.lsn));
        Ok(())
    }

    async fn read_histories(
        &mut self,
        repository: &Repository,
        inventory: &Inventory,
    ) -> Result<()> {
        let mut histories = BTreeMap::new();
        for timeline in self.timelines() {
            let name = format!("{:08X}.history", timeline.0);
            let Some(size) = inventory.history_files.get(&name).map(|it| it.size) else { continue };
            let text = match self.histories.get(&timeline).filter(|known| known.size == size) {
                Some(known) => Some(known.text.clone()),
                None => repository.get_if_usable(&format!("{}/{name}", inventory.archive)).await?,
            };
            histories.extend(text.map(|text| (timeline, VerifiedHistory { size, text })));
        }
        self.histories = histories;
        Ok(())
    }
}

impl VerifiedDirectory {
    pub(super) fn add(&mut self, record: WalRecord) {
        let Some(time) = record.time() else {
            self.is_run_open = false;
            return;
        };
        let commit = TimedLsn { lsn: record.lsn, time };
        match record.kind {
            RecordKind::Promotion(_) => self.is_run_open = false,
            RecordKind::RestorePoint(_, name) => self.restore_points.push((name, commit)),
            RecordKind::Commit(_) | RecordKind::BackupEnd => {}
        }
        match self.runs.last_mut() {
            Some(run) if self.is_run_open && run.last.time.since(time) <= CLOCK_TOLERANCE => {
                let longest = run.longest_pause.map_or(0, |(from, to)| to.time.since(from.time));
                if time.since(run.last.time) > longest {
                    run.longest_pause = Some((run.last, commit));
                }
                // Recovery stops at the first commit that is later than the target, so the
                // effective time of a commit is the highest timestamp seen so far.
                run.last = TimedLsn { lsn: commit.lsn, time: time.max(run.last.time) };
            }
            _ => self.runs.push(CommitRun { first: commit, last: commit, longest_pause: None }),
        }
        self.is_run_open = true;
    }
}

impl Repository {
    /// Lists the files of each backup. On S3, this takes about ten requests per backup.
    pub(super) async fn fingerprints(&self, backups: &[Backup]) -> Result<Fingerprints> {
        let mut fingerprints = Fingerprints::new();
        for Backup { label, .. } in backups {
            let listing =
                self.list(&format!("backup/{}/{label}", self.stanza), &["--recurse"]).await?;
            if listing.contains_key("backup.manifest") {
                let mut lines =
                    listing.iter().map(|(path, it)| format!("{path} {} {}", it.size, it.time));
                fingerprints.insert(label.clone(), hash(&lines.join("\n")));
            }
        }
        Ok(fingerprints)
    }
}

/// The fingerprint of the first `count` segments in a directory.
fn wal_fingerprint(files: &[(&String, &SegmentFile)], count: usize) -> String {
    hash(
        &files
            .iter()
            .take(count)
            .map(|(_, file)| format!("{} {}", file.path, file.size))
            .join("\n"),
    )
}

pub(super) fn hash(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()))
}

/// Returns the current time. It is read through the C library, so that we see the same clock as
/// PostgreSQL and pgBackRest.
pub(super) fn now() -> UnixTime {
    UnixTime(millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()))
}

#[cfg(test)]
pub(super) mod fixtures {
    use super::*;

    pub(in super::super) fn history(text: &str) -> VerifiedHistory {
        VerifiedHistory { size: 0, text: text.into() }
    }

    pub(in super::super) fn note_gap(directory: &mut VerifiedDirectory) {
        directory.is_run_open = false;
    }
}
