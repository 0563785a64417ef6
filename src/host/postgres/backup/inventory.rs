//! The backups and WAL segments that a stanza currently contains.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use derive_more::Display;
use pg_replica_protocol::ids::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

use crate::postgres::wal::archive::start_of;
use crate::postgres::wal::timeline_history::TimelineHistory;

use super::catalog::Catalog;
use super::repository::{Backup, Listing, Repository, StanzaInfo};

/// The suffix of an incomplete segment; see `remaining_wal`.
pub(super) const TAIL_SUFFIX: &str = ".tail";
const SEGMENT_NAME_LENGTH: usize = 24;
/// pgBackRest names a segment's directory after the first characters of the segment's name.
const DIRECTORY_NAME_LENGTH: usize = 16;

/// The verification status of a backup, from best to worst. A backup's status is never better than
/// that of the earlier backups on which it depends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Integrity {
    /// The files passed `pgbackrest verify`.
    Verified,
    /// The files have not been verified yet.
    Unverified,
    /// The files have changed since they were verified.
    Changed,
    /// A file is missing or corrupt.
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
}

/// The backups in the cluster's stanza, for `pg_replica backup list`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupList {
    /// The name of the stanza that the cluster currently writes to.
    pub stanza: String,
    /// The backups, oldest first.
    pub backups: Vec<ListedBackup>,
}

#[derive(Default)]
pub(super) struct Inventory {
    pub(super) is_encrypted: bool,
    /// Oldest first.
    pub(super) backups: Vec<ListedBackup>,
    /// The stanza's WAL directory. Empty until something has been archived.
    pub(super) archive: String,
    /// One file per WAL segment, keyed by segment name.
    pub(super) segments: BTreeMap<String, SegmentFile>,
    /// The timeline history files, keyed by file name.
    pub(super) history_files: Listing,
}

pub(super) struct SegmentFile {
    pub(super) path: String,
    pub(super) size: u64,
}

impl SegmentFile {
    pub(super) fn is_tail(&self) -> bool {
        self.path.ends_with(TAIL_SUFFIX)
    }
}

impl Inventory {
    /// Lists the whole WAL archive. On S3, this takes one request for each of its directories.
    pub(super) async fn read(
        repository: &Repository,
        info: &StanzaInfo,
        backups: Vec<ListedBackup>,
    ) -> Result<Self> {
        let mut inventory = Self { is_encrypted: info.is_encrypted, backups, ..Self::default() };
        let Some(archive) = repository.archive_directory().await? else { return Ok(inventory) };
        let mut listing = repository.list(&archive, &["--recurse"]).await?;
        inventory.add_segments(&archive, &listing);
        listing.retain(|path, _| path.ends_with(".history"));
        Ok(Self { archive, history_files: listing, ..inventory })
    }

    /// Lists only the directories that hold the WAL of `timeline` between two positions.
    pub(super) async fn update(
        &mut self,
        repository: &Repository,
        timeline: Timeline,
        (from, to): (Lsn, Lsn),
    ) -> Result<()> {
        for number in from.0 >> 32..=to.0 >> 32 {
            let name = format!("{:08X}{number:08X}", timeline.0);
            let directory = format!("{}/{name}", self.archive);
            let listing = repository.list(&directory, &[]).await?;
            self.segments.retain(|segment, _| directory_of(segment) != name);
            self.add_segments(&directory, &listing);
        }
        Ok(())
    }

    /// Picks one file per segment, preferring the complete segment to a `.tail` file.
    fn add_segments(&mut self, directory: &str, listing: &Listing) {
        for (path, listed) in listing {
            let Some(name) = path.rsplit('/').next().and_then(segment_held_by) else { continue };
            // `NAME-CHECKSUM` sorts before `NAME.tail`.
            let file = SegmentFile { path: format!("{directory}/{path}"), size: listed.size };
            self.segments.entry(name.to_owned()).or_insert(file);
        }
    }

    /// Ignores the segments that have overtaken an earlier one, which happens when pgBackRest
    /// archives several segments in parallel. All WAL before `complete_to` should be present, so a
    /// gap before that position is real.
    pub(super) fn ignore_early_segments(
        &mut self,
        history: &TimelineHistory,
        complete_to: Lsn,
        segment_bytes: u64,
    ) {
        let number_of = |name: &str| {
            let start = start_of(name, segment_bytes)?;
            history.contains((timeline_of(name), start)).then_some(start.0 / segment_bytes)
        };
        let present: Vec<_> = self.segments.keys().filter_map(|name| number_of(name)).collect();
        let mut next = complete_to.0.div_ceil(segment_bytes);
        for number in present {
            next += u64::from(number == next);
        }
        self.segments.retain(|name, _| number_of(name).is_none_or(|number| number < next));
    }
}

impl Repository {
    /// Lists the backups with their last verification results, without examining their files.
    pub async fn backup_list(&self) -> Result<BackupList> {
        let missing = || format!("stanza \"{}\" does not exist in the repository", self.stanza);
        let info = self.info().await?.with_context(missing)?;
        let backups = Catalog::load(self).await?.recorded_backups(self, &info).await?;
        Ok(BackupList { stanza: self.stanza.clone(), backups })
    }
}

/// Extracts the segment name from an archive file name. Returns `None` for other kinds of file.
pub(super) fn segment_held_by(file: &str) -> Option<&str> {
    let (name, rest) = file.split_at_checked(SEGMENT_NAME_LENGTH)?;
    let is_complete = rest.starts_with('-') && !rest.ends_with(".tmp");
    let is_name = name.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_name && (is_complete || rest == TAIL_SUFFIX)).then_some(name)
}

pub(super) fn directory_of(segment: &str) -> &str {
    &segment[..DIRECTORY_NAME_LENGTH]
}

/// Extracts the timeline from a segment name or an archive directory name.
pub(super) fn timeline_of(name: &str) -> Timeline {
    let digits = name.get(..8).unwrap_or_default();
    Timeline(u32::from_str_radix(digits, 16).unwrap_or_default())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds an inventory in which all `backups` are verified and all `segments` are complete.
    pub(in super::super) fn inventory(backups: Vec<Backup>, segments: &[String]) -> Inventory {
        let listed = |backup| ListedBackup { backup, integrity: Integrity::Verified };
        let file = |name: &String| SegmentFile { path: format!("{name}-checksum.gz"), size: 1 };
        Inventory {
            backups: backups.into_iter().map(listed).collect(),
            segments: segments.iter().map(|name| (name.clone(), file(name))).collect(),
            ..Inventory::default()
        }
    }

    #[test]
    fn a_gap_counts_only_if_the_primary_has_archived_past_it() {
        let names = |numbers: &[u8]| -> Vec<String> {
            numbers.iter().map(|number| format!("0000000100000000{number:08X}")).collect()
        };
        let mut inventory = inventory(Vec::new(), &names(&[1, 3, 4, 5, 7, 8]));
        let history = TimelineHistory::parse(Timeline(1), "").unwrap();
        inventory.ignore_early_segments(&history, Lsn(4 << 24), 1 << 24);
        assert_eq!(Vec::from_iter(inventory.segments.into_keys()), names(&[1, 3, 4, 5]));
    }
}
