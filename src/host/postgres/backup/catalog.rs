//! The record of what has been verified in a stanza.
//!
//! Rereading a terabyte of backups on every check would be too expensive. Each verification result
//! is therefore stored with a *fingerprint*, which is a hash of the files' names, sizes and
//! modification times. A check lists the repository, and reads only files that are new or have
//! changed.
//!
//! The primary stores the catalog in the repository, where later primaries and restores can use it.
//! If the catalog is lost, everything is verified again. Without the old catalog, however, we
//! cannot tell whether the newest WAL files have disappeared.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use derive_more::Display;
use itertools::Itertools;
use pg_replica_protocol::ids::{Lsn, Timeline, UnixTime, millis};
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::postgres::wal::archive::start_of;
use crate::postgres::wal::records::{RecordKind, RecordReader, Timestamp, WalRecord};

use super::repository::{Backup, ListedFile, Listing, Repository, StanzaInfo, hex};

const FILE: &str = "pg_replica.catalog.json";
/// The suffix of an incomplete segment; see `remaining_wal`.
pub(super) const TAIL_SUFFIX: &str = ".tail";
const SEGMENT_NAME_LENGTH: usize = 24;
/// pgBackRest names a segment's directory after the first characters of the segment's name.
const DIRECTORY_NAME_LENGTH: usize = 16;
const DEFAULT_SEGMENT_BYTES: u64 = 16 << 20;
/// How far commit timestamps may go backwards before we assume a clock error. Small inversions are
/// normal, because a session reads the clock before it writes its commit record, and because the
/// members' clocks differ slightly.
pub(super) const CLOCK_TOLERANCE: i64 = 10 * Timestamp::SECOND;
/// A stanza up to this size is verified in full after every backup.
const SMALL_STANZA_BYTES: u64 = 10 << 30;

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
    /// The paths of the files that are unreadable or fail their checksum.
    pub(super) damaged: BTreeSet<String>,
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
/// after a gap, and wherever the clock goes backwards.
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
    fingerprint: String,
    pub(super) text: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct VerifiedBackup {
    fingerprint: String,
    is_intact: bool,
    has_bundles: bool,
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

/// The verification status of a backup. It also covers any earlier backups that are needed to
/// restore this backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Integrity {
    /// The files passed `pgbackrest verify` and have not changed since.
    Verified,
    /// The files have not been verified yet.
    Unverified,
    /// The files have changed since they were verified.
    Changed,
    /// A file is missing or fails its checksum.
    Damaged,
}

/// A backup and its verification status.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListedBackup {
    /// The metadata reported by `pgbackrest info`.
    #[serde(flatten)]
    pub backup: Backup,
    /// The result of the last verification.
    pub integrity: Integrity,
    #[serde(skip)]
    fingerprint: String,
    /// Whether small files are stored in bundles (`backup.bundle`).
    #[serde(skip)]
    has_bundles: bool,
}

/// The backups in the cluster's stanza, for `pg_replica backup list`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupList {
    /// The name of the stanza that the cluster currently writes to.
    pub stanza: String,
    /// The backups, oldest first.
    pub backups: Vec<ListedBackup>,
}

/// The current contents of the stanza.
pub(super) struct Inventory {
    pub(super) is_encrypted: bool,
    /// Oldest first.
    pub(super) backups: Vec<ListedBackup>,
    /// One file per WAL segment, keyed by segment name.
    pub(super) segments: BTreeMap<String, SegmentFile>,
    /// How many files were listed, and their total size.
    pub(super) files: usize,
    bytes: u64,
}

pub(super) struct SegmentFile {
    pub(super) path: String,
    listed: ListedFile,
}

impl SegmentFile {
    pub(super) fn is_tail(&self) -> bool {
        self.path.ends_with(TAIL_SUFFIX)
    }
}

impl Inventory {
    pub(super) fn is_small(&self) -> bool {
        self.bytes <= SMALL_STANZA_BYTES
    }

    fn count(&mut self, listing: &Listing) {
        self.files += listing.len();
        self.bytes += listing.values().map(|file| file.size).sum::<u64>();
    }
}

impl Catalog {
    /// Reads the stored catalog. If it is missing or damaged, verification starts over.
    pub(super) async fn load(repository: &Repository) -> Result<Self> {
        let Some(directory) = repository.archive_directory().await? else {
            return Ok(Self::default());
        };
        let path = format!("{directory}/{FILE}");
        let mut text = repository.get(&path).await;
        if text.is_err() {
            // Check that the repository is reachable. If we mistook an outage for a damaged
            // catalog, we would have to read all the WAL again.
            repository.info().await?;
            text = repository.get(&path).await;
        }
        let catalog = text.ok().and_then(|text| serde_json::from_str(&text).ok());
        Ok(catalog.unwrap_or_default())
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

    /// Lists the stanza, and verifies all WAL that is new or has changed.
    pub(super) async fn refresh(
        &mut self,
        repository: &Repository,
        info: &StanzaInfo,
    ) -> Result<Inventory> {
        let mut inventory = Inventory {
            is_encrypted: info.is_encrypted,
            backups: Vec::new(),
            segments: BTreeMap::new(),
            files: 0,
            bytes: 0,
        };
        self.list_backups(repository, info, &mut inventory).await?;
        let Some(archive) = repository.archive_directory().await? else { return Ok(inventory) };
        let listing = repository.list(&archive, &["--recurse"]).await?;
        inventory.count(&listing);
        inventory.segments = segments_in(&archive, &listing);

        let by_directory =
            inventory.segments.iter().into_group_map_by(|(name, _)| directory_of(name));
        let by_directory: BTreeMap<_, _> = by_directory.into_iter().collect();
        self.directories.retain(|name, _| by_directory.contains_key(name.as_str()));
        for (name, files) in by_directory {
            self.verify_directory(repository, name, &files).await?;
        }
        self.read_histories(repository, &archive, &listing).await?;
        Ok(inventory)
    }

    async fn list_backups(
        &mut self,
        repository: &Repository,
        info: &StanzaInfo,
        inventory: &mut Inventory,
    ) -> Result<()> {
        // `info` still lists backups whose files were deleted manually. We do not compute a
        // fingerprint for such backups.
        let mut fingerprints = BTreeMap::new();
        let mut unbundled = BTreeSet::new();
        for Backup { label, .. } in &info.backups {
            let directory = format!("backup/{}/{label}", repository.stanza);
            let listing = repository.list(&directory, &["--recurse"]).await?;
            inventory.count(&listing);
            if listing.contains_key("backup.manifest") {
                fingerprints.insert(label, fingerprint(listing.iter()));
            }
            // We cannot detect bundling by looking for the bundles, because they may have been
            // lost. Instead, check whether the small `pg_control` file is stored separately.
            if listing.keys().any(|path| path.starts_with("pg_data/global/pg_control")) {
                unbundled.insert(label);
            }
        }
        for backup in &info.backups {
            let parts: Option<String> =
                backup.labels().map(|label| fingerprints.get(label).map(String::as_str)).collect();
            let fingerprint = parts.as_deref().map(hash).unwrap_or_default();
            let integrity = match self.backups.get(&backup.label) {
                _ if parts.is_none() => Integrity::Damaged,
                Some(verified) if verified.fingerprint != fingerprint => Integrity::Changed,
                _ => self.last_result(backup),
            };
            inventory.backups.push(ListedBackup {
                backup: backup.clone(),
                integrity,
                fingerprint,
                has_bundles: !unbundled.contains(&backup.label),
            });
        }
        self.backups.retain(|label, _| info.backups.iter().any(|it| it.label == *label));
        Ok(())
    }

    /// `pgbackrest verify` reports an incremental backup as valid even if it needs a damaged bundle
    /// from an earlier backup. If a bundled backup is damaged, we therefore assume that all its
    /// dependent backups are damaged too.
    fn last_result(&self, backup: &Backup) -> Integrity {
        let mut references = backup.references.iter().filter_map(|label| self.backups.get(label));
        if references.any(|it| it.has_bundles && !it.is_intact) {
            return Integrity::Damaged;
        }
        match self.backups.get(&backup.label) {
            Some(verified) if verified.is_intact => Integrity::Verified,
            Some(_) => Integrity::Damaged,
            None => Integrity::Unverified,
        }
    }

    async fn verify_directory(
        &mut self,
        repository: &Repository,
        name: &str,
        files: &[(&String, &SegmentFile)],
    ) -> Result<()> {
        let fingerprint_of = |count: usize| {
            fingerprint(files.iter().take(count).map(|(_, file)| (&file.path, &file.listed)))
        };
        let directory = self.directories.entry(name.to_owned()).or_default();
        let mut has_changed = directory.fingerprint != fingerprint_of(directory.files);
        if !has_changed && let Some(damaged) = directory.damaged.first() {
            // Read the damaged file again, because the earlier failure may have had a temporary
            // cause such as incorrect permissions.
            has_changed = repository.read_wal(damaged, &mut RecordReader::default()).await?;
        }
        if has_changed {
            *directory = VerifiedDirectory::default();
        }

        let mut reader = RecordReader::default();
        for (index, (segment, file)) in files.iter().enumerate().skip(directory.files) {
            let is_intact = read_segment(repository, &file.path, &mut reader).await?;
            self.segment_bytes = reader.segment_bytes.or(self.segment_bytes);
            let segment_bytes = self.segment_bytes.unwrap_or(DEFAULT_SEGMENT_BYTES);
            let follows = |(previous, file): &(&String, &SegmentFile)| {
                let end = start_of(previous, segment_bytes).map(|it| Lsn(it.0 + segment_bytes));
                end == start_of(segment, segment_bytes) && !file.is_tail()
            };
            directory.is_run_open &= is_intact && files[..index].last().is_some_and(follows);
            if is_intact {
                reader.records.drain(..).for_each(|record| directory.add(record));
            } else {
                directory.damaged.insert(file.path.clone());
            }
            directory.files = index + 1;
            directory.fingerprint = fingerprint_of(directory.files);
        }
        let newest = directory.runs.last().map(|run| (timeline_of(name), run.last));
        let known = [self.newest_commit, newest].into_iter().flatten();
        self.newest_commit = known.max_by_key(|(timeline, commit)| (*timeline, commit.lsn));
        Ok(())
    }

    async fn read_histories(
        &mut self,
        repository: &Repository,
        archive: &str,
        listing: &Listing,
    ) -> Result<()> {
        let mut histories = BTreeMap::new();
        for timeline in self.timelines() {
            let name = format!("{:08X}.history", timeline.0);
            let Some(file) = listing.get_key_value(&name) else { continue };
            let fingerprint = fingerprint([file].into_iter());
            let known = self.histories.get(&timeline).filter(|it| it.fingerprint == fingerprint);
            if let Some(known) = known {
                histories.insert(timeline, known.clone());
            } else if let Ok(text) = repository.get(&format!("{archive}/{name}")).await {
                histories.insert(timeline, VerifiedHistory { fingerprint, text });
            }
        }
        self.histories = histories;
        Ok(())
    }

    /// Adds the result of a [`VerifyRequest`].
    pub(super) fn note(&mut self, verification: Verification) {
        self.backups.extend(verification.backups);
        for segment in verification.suspect_segments {
            let directory = directory_of(&segment);
            let mut damaged =
                self.directories.get(directory).into_iter().flat_map(|it| &it.damaged);
            if !damaged.any(|path| path.contains(&segment)) {
                // The next check reads the whole directory again.
                self.directories.remove(directory);
            }
        }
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

/// Reads a segment and returns whether it is intact. Returns an error if the whole repository is
/// unavailable, so that an outage is not recorded as damage.
pub(super) async fn read_segment(
    repository: &Repository,
    path: &str,
    reader: &mut RecordReader,
) -> Result<bool> {
    if repository.read_wal(path, reader).await? {
        return Ok(true);
    }
    *reader = RecordReader::default();
    ensure!(repository.info().await?.is_some(), "the stanza is no longer in the repository");
    Ok(false)
}

/// The results of `pgbackrest verify`.
pub(super) struct Verification {
    backups: BTreeMap<String, VerifiedBackup>,
    /// The names of the WAL segments for which pgBackRest reported errors.
    suspect_segments: Vec<String>,
}

/// A pending run of `pgbackrest verify`.
pub(super) struct VerifyRequest {
    backups: Vec<ListedBackup>,
    only: Option<String>,
    first_damaged_segment: Option<String>,
}

impl VerifyRequest {
    /// If `only` names a backup, just that backup is verified. Older pgBackRest versions do not
    /// support this, and always verify the whole stanza.
    pub(super) fn new(catalog: &Catalog, inventory: &Inventory, only: Option<String>) -> Self {
        let mut damaged = catalog.directories.values().flat_map(|directory| &directory.damaged);
        Self {
            backups: inventory.backups.clone(),
            only,
            first_damaged_segment: damaged.next().cloned(),
        }
    }

    pub(super) async fn run(&self, repository: &Repository) -> Result<Verification> {
        let verify = || verify_once(repository, &self.backups, self.only.as_deref());
        let first = verify().await.map_err(|why| self.explain(why))?;
        let is_newly_damaged = |listed: &ListedBackup| {
            let result = first.backups.get(&listed.backup.label);
            result.is_some_and(|it| !it.is_intact) && listed.integrity != Integrity::Damaged
        };
        if self.backups.iter().any(is_newly_damaged) {
            // Verify again, because pgBackRest also reports a file as invalid after a network
            // error.
            return verify().await;
        }
        Ok(first)
    }

    /// pgBackRest aborts if the first segment it reads is damaged. Its error does not name the
    /// file, so we add the name. We do not delete the file automatically, because other hosts may
    /// still be able to read it.
    fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let Some(path) = &self.first_damaged_segment else {
            return error.context("could not verify the backups");
        };
        error.context(format!(
            "could not verify the backups, probably because of a damaged WAL segment (repair it, \
             or delete it with `pg_replica pgbackrest repo-rm {path}`)"
        ))
    }
}

async fn verify_once(
    repository: &Repository,
    backups: &[ListedBackup],
    only: Option<&str>,
) -> Result<Verification> {
    let mut command = repository.command(&["verify", "--output=text", "--verbose"]);
    command.arg("--log-level-stderr=info");
    // Allow only one retry. pgBackRest waits 15 s per unreadable file before a second retry, so a
    // single truncated bundle on S3 could delay verification for hours.
    command.arg("--job-retry=1");
    let help = repository.run(repository.command(&["help", "verify"])).await?.stdout;
    if let Some(label) = only
        && help.contains("--set ")
    {
        command.arg(format!("--set={label}"));
    }
    // The exit code is 0 even if files are damaged.
    let output = repository.run(command).await?;

    let mut verified = BTreeMap::new();
    for ListedBackup { backup, fingerprint, has_bundles, .. } in backups {
        let heading = format!("backup: {}, status: ", backup.label);
        if let Some((_, status)) = output.stdout.split_once(&heading) {
            let is_intact = status.starts_with("valid");
            let result = VerifiedBackup {
                fingerprint: fingerprint.clone(),
                is_intact,
                has_bundles: *has_bundles,
            };
            verified.insert(backup.label.clone(), result);
        }
    }
    let summary = || output.stdout.lines().map(str::trim).join("; ");
    ensure!(!verified.is_empty(), "pgBackRest did not verify any backups: {}", summary());
    let words = output.log.split(['/', '\'']);
    let suspects = words.filter_map(|word| segment_held_by(word).map(str::to_owned));
    Ok(Verification { backups: verified, suspect_segments: suspects.collect() })
}

impl Repository {
    /// Lists the backups with their last verification results, without examining their files.
    pub async fn backup_list(&self) -> Result<BackupList> {
        let missing = || format!("stanza \"{}\" does not exist in the repository", self.stanza);
        let info = self.info().await?.with_context(missing)?;
        let catalog = Catalog::load(self).await?;
        let present = self.names_in(&format!("backup/{}", self.stanza)).await?;
        let backups = info.backups.into_iter().map(|backup| {
            let is_complete = backup.labels().all(|label| present.contains(label));
            let integrity =
                if is_complete { catalog.last_result(&backup) } else { Integrity::Damaged };
            ListedBackup { backup, integrity, fingerprint: String::new(), has_bundles: false }
        });
        Ok(BackupList { stanza: self.stanza.clone(), backups: backups.collect() })
    }
}

/// Picks one file per segment, preferring the complete segment to a `.tail` file.
fn segments_in(archive: &str, listing: &Listing) -> BTreeMap<String, SegmentFile> {
    let mut segments = BTreeMap::new();
    for (path, listed) in listing {
        let Some(name) = path.split_once('/').and_then(|(_, file)| segment_held_by(file)) else {
            continue;
        };
        // `NAME-CHECKSUM` sorts before `NAME.tail`.
        let file = SegmentFile { path: format!("{archive}/{path}"), listed: *listed };
        segments.entry(name.to_owned()).or_insert(file);
    }
    segments
}

/// Extracts the segment name from an archive file name. Returns `None` for other kinds of file.
fn segment_held_by(file: &str) -> Option<&str> {
    let (name, rest) = file.split_at_checked(SEGMENT_NAME_LENGTH)?;
    let is_complete = rest.starts_with('-') && !rest.ends_with(".tmp");
    let is_name = name.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_name && (is_complete || rest == TAIL_SUFFIX)).then_some(name)
}

fn directory_of(segment: &str) -> &str {
    &segment[..DIRECTORY_NAME_LENGTH]
}

/// Extracts the timeline from a segment name or an archive directory name.
pub(super) fn timeline_of(name: &str) -> Timeline {
    let digits = name.get(..8).unwrap_or_default();
    Timeline(u32::from_str_radix(digits, 16).unwrap_or_default())
}

fn fingerprint<'a>(files: impl Iterator<Item = (&'a String, &'a ListedFile)>) -> String {
    hash(&files.map(|(path, file)| format!("{path} {} {}\n", file.size, file.time)).join(""))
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

    /// Builds an inventory in which all `backups` are verified and all `segments` are complete.
    pub(in super::super) fn inventory(backups: Vec<Backup>, segments: &[String]) -> Inventory {
        let listed = |backup| ListedBackup {
            backup,
            integrity: Integrity::Verified,
            fingerprint: String::new(),
            has_bundles: false,
        };
        let file = |name: &String| SegmentFile {
            path: format!("{name}-checksum.gz"),
            listed: ListedFile { size: 1, time: 1 },
        };
        Inventory {
            is_encrypted: false,
            backups: backups.into_iter().map(listed).collect(),
            segments: segments.iter().map(|name| (name.clone(), file(name))).collect(),
            files: 0,
            bytes: 0,
        }
    }

    pub(in super::super) fn history(text: &str) -> VerifiedHistory {
        VerifiedHistory { fingerprint: String::new(), text: text.into() }
    }

    pub(in super::super) fn note_gap(directory: &mut VerifiedDirectory) {
        directory.is_run_open = false;
    }
}
