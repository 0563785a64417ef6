//! `pg_replica.timelines` records the epoch in which each timeline was created, and which cluster
//! created the database.
//!
//! A timeline ID alone is ambiguous, because two servers that were promoted independently may both
//! have created timeline 2. The epoch tells them apart. The file is in the data directory, so base
//! backups and rewinds copy it.
//!
//! When a standby receives a new timeline by streaming, the epoch is derived from the timeline ID,
//! so the node does not need to have witnessed the promotion. Before promoting its own server, the
//! node records the epoch in this file. The new timeline is added as soon as it is observed, even
//! if the node has restarted in between. A crash therefore never leaves a timeline without an
//! epoch.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Timeline};
use pg_replica_protocol::postgres::TimelineOrigin;
use serde::{Deserialize, Serialize};

use crate::postgres::files::{damaged, replace_file};

use super::timeline_history::TimelineHistory;

/// The name of the file within the data directory.
pub(crate) const FILE: &str = "pg_replica.timelines";

/// The format version that this build writes. Files with a newer version are rejected.
const FORMAT: u32 = 1;

/// The contents of `pg_replica.timelines`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimelineEpochs {
    format: u32,
    /// The cluster whose node ran `initdb`, or `None` for a pre-existing database.
    pub(crate) created_by: Option<ClusterId>,
    /// Whether `pg_replica adopt` has prepared the directory.
    #[serde(default)]
    pub(crate) is_adopted: bool,
    /// The epoch of each timeline. Timelines that predate the cluster have no entry.
    epochs: BTreeMap<Timeline, Epoch>,
    /// The epoch of a pending promotion, and the timeline that the server was on beforehand. This
    /// is cleared once the new timeline has been observed.
    requested_promotion: Option<(Epoch, Timeline)>,
    /// Whether a server was ever started on the directory.
    pub(crate) started: bool,
}

impl TimelineEpochs {
    /// The initial state for a database that `cluster` created in `epoch`.
    pub(crate) fn of_new_cluster(cluster: ClusterId, epoch: Epoch) -> Self {
        let epochs = BTreeMap::from([(Timeline(1), epoch)]);
        Self { created_by: Some(cluster), epochs, started: false, ..Self::unknown() }
    }

    /// The state that is assumed if the file does not exist.
    fn unknown() -> Self {
        Self {
            format: FORMAT,
            created_by: None,
            is_adopted: false,
            epochs: BTreeMap::new(),
            requested_promotion: None,
            started: true,
        }
    }

    pub(crate) fn read(data: &Path) -> io::Result<Self> {
        match fs::read(data.join(FILE)) {
            Ok(bytes) => Self::parse(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::unknown()),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn parse(bytes: &[u8]) -> io::Result<Self> {
        let epochs: Self = serde_json::from_slice(bytes)
            .map_err(|error| damaged(format!("{FILE} is damaged: {error}")))?;
        if epochs.format > FORMAT {
            return Err(io::Error::other(format!(
                "{FILE} has format version {}, but this release of pg_replica only supports \
                 versions up to {FORMAT}; run the newer release that wrote the file",
                epochs.format
            )));
        }
        Ok(epochs)
    }

    /// Reads the file and adds any new timelines from `history`. The history must be read before
    /// this call, because a promotion removes `standby.signal` before it writes the new history
    /// file.
    ///
    /// `of_standby` means that the server reported this history while in recovery. Such a history
    /// predates the promotion, even if the server has been promoted since.
    pub(crate) fn observe(
        data: &Path,
        history: &TimelineHistory,
        of_standby: bool,
    ) -> io::Result<Self> {
        let before = Self::read(data)?;
        let mut epochs = before.clone();
        if of_standby || data.join("standby.signal").exists() {
            epochs.add_by_number(history);
        } else if !epochs.note_promotion(history.timeline) && epochs.has_any() {
            // The server was promoted manually, so no epoch can be derived from its timeline ID.
            epochs.epochs.entry(history.timeline).or_default();
        }
        if epochs != before {
            epochs.write(data)?;
        }
        Ok(epochs)
    }

    pub(crate) fn write(&self, data: &Path) -> io::Result<()> {
        replace_file(&data.join(FILE), &serde_json::to_vec(self).map_err(io::Error::other)?)
    }

    /// Whether a cluster manages, or has managed, this directory.
    pub(crate) fn has_any(&self) -> bool {
        !self.epochs.is_empty() || self.requested_promotion.is_some()
    }

    /// Records that a promotion from timeline `from` is about to be requested. A retry keeps the
    /// original `from`, because the server may already be on the new timeline.
    pub(crate) fn request_promotion(&mut self, epoch: Epoch, from: Timeline) {
        if self.requested_promotion.is_none_or(|(requested, _)| requested != epoch) {
            self.requested_promotion = Some((epoch, from));
        }
    }

    /// Whether a promotion has been requested but its new timeline has not been seen yet.
    pub(crate) fn has_requested_promotion(&self) -> bool {
        self.requested_promotion.is_some()
    }

    /// Assigns the requested promotion's epoch to the `current` timeline, if that timeline is new.
    /// Returns whether anything changed.
    fn note_promotion(&mut self, current: Timeline) -> bool {
        let Some((epoch, from)) = self.requested_promotion else { return false };
        if current == from {
            return false;
        }
        self.requested_promotion = None;
        self.epochs.insert(current, epoch);
        true
    }

    /// Derives the epochs of timelines that came from an upstream or from the WAL archive.
    ///
    /// Timeline IDs and epochs differ by a constant. For example, a timeline whose ID is three
    /// higher was created three epochs later. See
    /// [`pg_replica_protocol::postgres::timeline_of_promotion`].
    pub(crate) fn add_by_number(&mut self, history: &TimelineHistory) {
        let first = self.epochs.iter().find(|(_, epoch)| **epoch != Epoch::default());
        let Some((&first, &Epoch(epoch))) = first else { return };
        let before_cluster = u64::from(first.0).saturating_sub(epoch);
        let all = history.switches.iter().map(|switch| switch.timeline).chain([history.timeline]);
        for timeline in all.filter(|timeline| *timeline > first) {
            self.epochs.entry(timeline).or_insert(Epoch(u64::from(timeline.0) - before_cluster));
        }
    }

    /// Discards the entries for timelines after `current`. This is called when the upstream
    /// changes, because the new upstream may have a different history from that point on.
    pub(crate) fn forget_after(&mut self, current: Timeline) {
        self.requested_promotion = None;
        self.epochs.retain(|timeline, _| *timeline <= current);
    }

    /// Records that the upstream is about to be promoted in `epoch` and will create `timeline`.
    pub(crate) fn expect_promotion(&mut self, timeline: Timeline, epoch: Epoch) {
        self.epochs.insert(timeline, epoch);
    }

    /// Initializes the epochs on an adopted standby, which does not know the epoch of any timeline
    /// yet. They are derived from the `history` and current `epoch` of the first primary that the
    /// standby follows.
    pub(crate) fn learn_from_primary(&mut self, history: &TimelineHistory, epoch: Epoch) {
        if !self.is_adopted || self.has_any() {
            return;
        }
        let before_cluster = u64::from(history.timeline.0).saturating_sub(epoch.0);
        let all = history.switches.iter().map(|switch| switch.timeline).chain([history.timeline]);
        for timeline in all.filter(|timeline| u64::from(timeline.0) > before_cluster) {
            self.epochs.insert(timeline, Epoch(u64::from(timeline.0) - before_cluster));
        }
    }

    /// Adds the epochs to a timeline history.
    pub(crate) fn origins(&self, history: &TimelineHistory) -> Vec<TimelineOrigin> {
        let mut start_lsn = Lsn(0);
        let mut origins = Vec::new();
        let mut add = |timeline: Timeline, start_lsn: Lsn| {
            let epoch = self.epochs.get(&timeline).copied().unwrap_or_default();
            origins.push(TimelineOrigin { timeline, epoch, start_lsn });
        };
        for switch in &history.switches {
            add(switch.timeline, start_lsn);
            start_lsn = switch.lsn;
        }
        add(history.timeline, start_lsn);
        origins
    }
}

#[cfg(test)]
mod tests {
    use super::super::timeline_history::Switch;
    use super::*;

    /// The server had WAL for timeline 2 from an interrupted promotion, but had not replayed that
    /// WAL yet.
    #[test]
    fn what_a_standby_said_just_before_its_promotion_is_not_taken_for_that_promotion() {
        let data = tempfile::tempdir().unwrap();
        let mut epochs = TimelineEpochs::of_new_cluster(ClusterId(1), Epoch(1));
        epochs.request_promotion(Epoch(3), Timeline(1));
        epochs.write(data.path()).unwrap();
        let observe = |timeline, of_standby| {
            let switches = vec![Switch { timeline: Timeline(1), lsn: Lsn(100) }];
            let history = TimelineHistory { timeline: Timeline(timeline), switches };
            TimelineEpochs::observe(data.path(), &history, of_standby).unwrap()
        };
        observe(2, true);
        assert_eq!(observe(3, false).epochs[&Timeline(3)], Epoch(3));
    }

    #[test]
    fn a_new_timeline_gets_the_epoch_of_the_requested_promotion() {
        let mut epochs = TimelineEpochs::of_new_cluster(ClusterId(1), Epoch(1));
        epochs.request_promotion(Epoch(4), Timeline(1));
        assert!(!epochs.note_promotion(Timeline(1)), "not promoted yet");
        assert!(epochs.note_promotion(Timeline(2)));
        let switches = vec![Switch { timeline: Timeline(1), lsn: Lsn(100) }];
        let origins = epochs.origins(&TimelineHistory { timeline: Timeline(2), switches });
        let expected = [
            TimelineOrigin { timeline: Timeline(1), epoch: Epoch(1), start_lsn: Lsn(0) },
            TimelineOrigin { timeline: Timeline(2), epoch: Epoch(4), start_lsn: Lsn(100) },
        ];
        assert_eq!(origins, expected);
    }

    #[test]
    fn repeating_a_promotion_request_does_not_change_the_timeline_that_it_started_from() {
        let mut epochs = TimelineEpochs::of_new_cluster(ClusterId(1), Epoch(1));
        epochs.request_promotion(Epoch(4), Timeline(1));
        epochs.request_promotion(Epoch(4), Timeline(2));
        assert!(epochs.note_promotion(Timeline(2)));
        assert_eq!(epochs.epochs.get(&Timeline(2)), Some(&Epoch(4)));
    }

    #[test]
    fn the_epochs_of_archived_timelines_follow_from_their_numbers() {
        let switches =
            [7, 9, 10].map(|timeline| Switch { timeline: Timeline(timeline), lsn: Lsn(1) });
        let history = TimelineHistory { timeline: Timeline(12), switches: switches.to_vec() };
        // The cluster was created from an existing database on timeline 7.
        let mut epochs = TimelineEpochs::unknown();
        epochs.epochs.insert(Timeline(9), Epoch(2));
        epochs.add_by_number(&history);
        let expected = [(9, 2), (10, 3), (12, 5)].map(|(it, epoch)| (Timeline(it), Epoch(epoch)));
        assert_eq!(epochs.epochs, BTreeMap::from(expected));
    }

    #[test]
    fn a_directory_with_a_requested_promotion_is_managed_by_a_cluster() {
        let mut epochs = TimelineEpochs::unknown();
        assert!(!epochs.has_any());
        epochs.request_promotion(Epoch(1), Timeline(1));
        assert!(epochs.has_any());
    }
}
