//! The contents of a data directory: the WAL, the timelines and the control file.
//!
//! The directory is a plain value, independent of time, processes and the network. This module
//! contains all the rules that decide whether one WAL history is a valid continuation of another.
//! Like PostgreSQL, it compares timelines by ID and switch point. The epoch that created a timeline
//! is stored only for the invariant checks, and never influences the model.

use std::collections::BTreeMap;

use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, SystemId, Timeline, WalPosition};
use pg_replica_protocol::postgres::{
    Observation, Process, TimelineOrigin, Upstream, timeline_of_promotion,
};
use pg_replica_protocol::rules::Rules;

use crate::record::facts::Row;

/// The end of the WAL after `initdb`.
pub(super) const FIRST_LSN: Lsn = Lsn(0x0150_0000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub end: Lsn,
    pub timeline: Timeline,
    /// The epoch in which its writer was primary.
    pub epoch: Epoch,
    /// The row that it commits; `None` for a checkpoint or an end-of-recovery record.
    pub row: Option<Row>,
    /// `None` unless a routed session has committed the row.
    pub marker: Option<Marker>,
}

/// A commit marker, as in `extension/commit_marker.c`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    pub(super) key: u32,
    pub(super) request: u32,
    pub(super) is_commit: bool,
}

/// A data directory, or a part of its WAL, that was retained instead of being deleted.
#[derive(Clone, Debug)]
pub struct Retained {
    /// The records that were kept.
    pub records: Vec<Record>,
    /// The timeline history of the directory that they come from.
    pub history: Vec<TimelineOrigin>,
}

/// What an interrupted promotion leaves on the disk. The server is still a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterruptedPromotion {
    /// A WAL segment of the new timeline.
    Segment,
    /// The same, and `standby.signal` is gone, so that the server does not start in recovery.
    Signal,
    /// The same, and the history file of the new timeline, whose number is therefore used up.
    History,
    /// The same, and the end-of-recovery record, which the control file does not know.
    Record,
}

impl InterruptedPromotion {
    /// All cases, in the order of a promotion.
    pub const ALL: [Self; 4] = [Self::Segment, Self::Signal, Self::History, Self::Record];
}

/// Where the histories of two directories diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The index of the last timeline that both have.
    pub last_common: usize,
    /// The end of the WAL that both have.
    pub at: Lsn,
}

/// Where a major upgrade has begun a database.
#[derive(Clone, Copy, Debug)]
pub(super) struct Upgraded {
    /// The old database and its shutdown checkpoint.
    pub(super) from: (SystemId, WalPosition),
    /// The end of the WAL that `pg_upgrade` has written.
    pub(super) first_lsn: Lsn,
    /// Whether this directory has what a standby needs to re-link.
    pub(super) has_bundle: bool,
}

/// Marks a directory that may lack commits, until it has caught up with a primary.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Restored {
    /// The end of the primary's WAL when they first connected.
    catch_up_to: Option<Lsn>,
}

#[derive(Clone, Debug)]
pub struct Directory {
    /// The PostgreSQL system identifier.
    pub system_id: SystemId,
    /// The cluster whose node created the database; `None` if no node did.
    pub created_by: Option<ClusterId>,
    /// Whether `pg_replica adopt` has prepared it. A copy inherits this.
    pub is_adopted: bool,
    /// Whether a server ever ran in the directory, or in the one that it was copied from.
    pub ever_started: bool,
    /// Whether the control file says that the server was shut down cleanly.
    pub clean: bool,
    /// Whether the server starts in recovery.
    pub standby_signal: bool,
    /// Whether a rewind was interrupted. Only a new base backup repairs such a directory.
    pub broken: bool,
    /// Whether a rewind has begun with crash recovery and has not ended. It has to be repeated.
    pub awaits_rewind: bool,
    /// Whether a file is damaged that the node reads, and a running server does not.
    pub has_damaged_file: bool,
    /// The upstream in the configuration.
    pub upstream: Option<Upstream>,
    /// Where the next recovery begins: the replay LSN at the end of the last server process.
    pub replay_lsn: Lsn,
    /// The timeline and LSN that recovery must reach before the directory is consistent: the flush
    /// LSN of the source at the end of a rewind. `None` if the directory is consistent.
    pub min_recovery: Option<(Timeline, Lsn)>,
    /// Whether the first segment of a timeline was received only in part. It begins with a copy of
    /// the previous timeline's WAL, and PostgreSQL reads this copy instead of the complete segment.
    pub has_partial_segment: bool,
    pub(super) restored: Option<Restored>,
    /// Set if a major upgrade has made this database.
    pub(super) upgraded: Option<Upgraded>,
    /// Whether `pg_upgrade` works on it, or was interrupted.
    pub(super) is_converting: bool,
    /// The old version's directory beside this one. They share their table files.
    pub(super) old_version: Option<Box<Self>>,
    wal: Vec<Record>,
    base: Lsn,
    recycled_to: Lsn,
    flush_lsn: Lsn,
    history: Vec<TimelineOrigin>,
    highest_timeline: Timeline,
    /// Timeline histories that an upstream has sent, by the number of their newest timeline.
    /// PostgreSQL keeps them as history files and does not request an existing one again.
    saved_histories: BTreeMap<Timeline, Vec<TimelineOrigin>>,
    rows: u64,
}

impl Directory {
    #[must_use]
    pub fn new(system_id: SystemId, created_by: Option<ClusterId>, epoch: Epoch) -> Self {
        Self {
            system_id,
            created_by,
            is_adopted: false,
            ever_started: false,
            clean: true,
            standby_signal: false,
            broken: false,
            awaits_rewind: false,
            has_damaged_file: false,
            upstream: None,
            replay_lsn: FIRST_LSN,
            min_recovery: None,
            has_partial_segment: false,
            restored: None,
            upgraded: None,
            is_converting: false,
            old_version: None,
            wal: Vec::new(),
            base: FIRST_LSN,
            recycled_to: FIRST_LSN,
            flush_lsn: FIRST_LSN,
            history: vec![TimelineOrigin { timeline: Timeline(1), epoch, start_lsn: Lsn(0) }],
            highest_timeline: Timeline(1),
            saved_histories: BTreeMap::new(),
            rows: 0,
        }
    }

    /// A base backup of this directory: all flushed WAL, to be started in recovery.
    #[must_use]
    pub fn backup(&self) -> Self {
        let mut copy = self.clone();
        copy.lose_unflushed();
        copy.old_version = None;
        copy.restored = None;
        copy.clean = true;
        copy.has_damaged_file = false;
        copy.standby_signal = true;
        copy.ever_started = true;
        copy.upstream = None;
        copy.saved_histories.clear();
        copy.has_partial_segment = false;
        copy.replay_lsn = copy.flush_lsn;
        copy
    }

    /// What `pg_replica restore --standby` makes of a backup of this directory.
    #[must_use]
    pub fn restored_from_backup(&self) -> Self {
        Self { restored: Some(Restored::default()), ..self.backup() }
    }

    /// Adds the mark of a restore to the observation, or ends it if the server has caught up.
    pub(super) fn observe_restored(&mut self, seen: &mut Observation) {
        let Some(Restored { catch_up_to }) = &mut self.restored else { return };
        *catch_up_to = catch_up_to.or(seen.receiver.and_then(|receiver| receiver.upstream_end));
        if catch_up_to.is_some() && seen.flush_lsn >= *catch_up_to {
            self.restored = None;
        } else {
            seen.restored = true;
            seen.complete &= seen.process == Process::Up;
        }
    }

    /// Puts a standby of the next major version in the place of this directory. It has the same
    /// rows, and none of the old WAL.
    pub(super) fn upgrade(
        &mut self,
        system_id: SystemId,
        cluster: Option<ClusterId>,
        how: Upgraded,
    ) {
        let mut new = Self::new(system_id, cluster, how.from.1.epoch);
        let rows = self.wal.iter().filter(|record| record.row.is_some());
        new.wal = rows.map(|it| Record { timeline: Timeline(1), marker: None, ..*it }).collect();
        new.append(how.from.1.epoch, None, how.first_lsn.ahead_of(new.written()));
        new.flush_to(how.first_lsn);
        new.recycle();
        (new.rows, new.upgraded) = (self.rows, Some(how));
        self.old_version = Some(Box::new(std::mem::replace(self, new.backup())));
    }

    /// Whether the flushed WAL reaches the point at which the directory is consistent.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.min_recovery.is_none_or(|(_, lsn)| self.flush_lsn >= lsn)
    }

    /// Whether an upstream with this history has the WAL up to that point. Compares timeline
    /// numbers.
    #[must_use]
    pub fn can_complete_with(&self, upstream: &[TimelineOrigin]) -> bool {
        let Some((timeline, lsn)) = self.min_recovery else { return true };
        let next = upstream.iter().position(|origin| origin.timeline == timeline).map(|at| at + 1);
        next.is_some_and(|next| upstream.get(next).is_none_or(|origin| lsn <= origin.start_lsn))
    }

    /// The end of the last record, flushed or not.
    #[must_use]
    pub fn written(&self) -> Lsn {
        self.wal.last().map_or(self.base, |record| record.end)
    }

    /// The end of the flushed WAL.
    #[must_use]
    pub fn flush_lsn(&self) -> Lsn {
        self.flush_lsn
    }

    /// The timeline history, oldest first.
    #[must_use]
    pub fn history(&self) -> &[TimelineOrigin] {
        &self.history
    }

    /// The newest timeline.
    #[must_use]
    pub fn origin(&self) -> TimelineOrigin {
        *self.history.last().expect("a directory has at least the timeline of its initdb")
    }

    /// The timeline from which the newest one branched, according to its history.
    #[must_use]
    pub fn parent(&self) -> Timeline {
        self.history.iter().nth_back(1).map_or(Timeline(0), |origin| origin.timeline)
    }

    /// The newest timeline and the flush LSN.
    #[must_use]
    pub fn position(&self) -> WalPosition {
        let origin = self.origin();
        WalPosition { epoch: origin.epoch, timeline: origin.timeline, flush_lsn: self.flush_lsn }
    }

    /// The number of rows in the WAL, flushed or not.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.rows
    }

    /// The newest row of a client, flushed or not.
    #[must_use]
    pub fn last_row(&self) -> Option<Row> {
        let rows = self.wal.iter().rev().filter_map(|record| record.row);
        rows.into_iter().find(Row::is_direct)
    }

    /// The newest event of the event log, flushed or not, and the end of its record.
    #[must_use]
    pub fn last_event(&self) -> Option<(u64, Lsn)> {
        let is_event = |record: &&Record| record.row.is_some_and(|row| row.is_event());
        let last = self.wal.iter().rev().find(is_event)?;
        Some((last.row?.number, last.end))
    }

    /// The flushed rows, in order.
    pub fn flushed_rows(&self) -> impl Iterator<Item = Row> + '_ {
        let end = self.index_after(self.flush_lsn);
        self.wal[..end].iter().filter_map(|record| record.row)
    }

    #[must_use]
    pub fn flushed_after(&self, from: Lsn) -> &[Record] {
        let end = self.index_after(self.flush_lsn);
        &self.wal[self.index_after(from).min(end)..end]
    }

    /// How many bytes of WAL a crash recovery reads. The model has no checkpoints, so it is the
    /// whole WAL.
    #[must_use]
    pub fn wal_bytes(&self) -> u64 {
        self.written().ahead_of(self.base)
    }

    /// Appends a record without flushing it, and returns its end.
    pub fn append(&mut self, epoch: Epoch, row: Option<Row>, bytes: u64) -> Lsn {
        let end = Lsn(self.written().0 + bytes.max(1));
        self.wal.push(Record { end, timeline: self.origin().timeline, epoch, row, marker: None });
        self.rows += u64::from(row.is_some());
        end
    }

    /// Gives the last record a commit marker.
    pub(super) fn mark(&mut self, marker: Option<Marker>) {
        self.wal.last_mut().expect("a commit was appended").marker = marker;
    }

    /// The flushed commit markers after this position.
    pub(super) fn markers_after(&self, lsn: Lsn) -> impl Iterator<Item = Marker> + '_ {
        let records = self.wal[self.index_after(lsn)..].iter();
        records.filter(|record| record.end <= self.flush_lsn).filter_map(|record| record.marker)
    }

    /// Appends records from an upstream with the history `upstream`, without flushing them. A
    /// record on a timeline that this directory has not reached yet also adds the timeline to its
    /// history.
    pub fn receive(&mut self, records: &[Record], upstream: &[TimelineOrigin]) {
        let known = self.written();
        for record in records.iter().filter(|record| record.end > known) {
            let newest = self.origin().timeline;
            let origins = upstream
                .iter()
                .filter(|origin| origin.timeline > newest && origin.timeline <= record.timeline);
            self.history.extend(origins);
            self.wal.push(*record);
            self.rows += u64::from(record.row.is_some());
        }
        self.save_histories(upstream);
        self.note_partial_segment(upstream);
    }

    /// Records a partial segment if the next WAL from the upstream begins a new timeline here: the
    /// first segment of that timeline exists from now on.
    pub fn note_partial_segment(&mut self, upstream: &[TimelineOrigin]) {
        let (own, end) = (self.origin().timeline, self.written());
        let begins_here =
            |origin: &TimelineOrigin| origin.timeline > own && origin.start_lsn == end;
        self.has_partial_segment = upstream.iter().any(begins_here);
    }

    /// Saves the histories of timelines for which this directory has no WAL yet.
    pub fn save_histories(&mut self, upstream: &[TimelineOrigin]) {
        let own = self.origin().timeline;
        for (at, origin) in upstream.iter().enumerate().filter(|(_, origin)| origin.timeline > own)
        {
            self.saved_histories.entry(origin.timeline).or_insert_with(|| upstream[..=at].to_vec());
        }
    }

    /// The newest saved history of a timeline that this directory has not reached.
    #[must_use]
    pub fn unreached_history(&self) -> Option<&[TimelineOrigin]> {
        let (timeline, history) = self.saved_histories.last_key_value()?;
        (*timeline > self.origin().timeline).then_some(history)
    }

    /// Deletes the histories of timelines that this directory has not reached.
    pub fn discard_unreached_histories(&mut self) {
        let own = self.origin().timeline;
        self.saved_histories.retain(|timeline, _| *timeline <= own);
    }

    /// The next recovery target of a server that recovers toward `target_history`: the newest
    /// saved history, if it branches off `target_history` at a point that this directory has not
    /// passed. `None` if there is none.
    #[must_use]
    pub fn next_recovery_target(
        &self,
        target_history: &[TimelineOrigin],
    ) -> Option<Vec<TimelineOrigin>> {
        let newest = self.unreached_history()?;
        let parent = target_history.last()?.timeline;
        let at = newest.iter().position(|origin| origin.timeline == parent)?;
        let branches_at = newest.get(at + 1)?.start_lsn;
        (self.written() <= branches_at).then(|| newest.to_vec())
    }

    /// Marks the WAL up to `lsn` as flushed.
    pub fn flush_to(&mut self, lsn: Lsn) {
        self.flush_lsn = self.flush_lsn.max(lsn.min(self.written()));
    }

    /// The number of records that are not flushed.
    #[must_use]
    pub fn unflushed(&self) -> usize {
        self.wal.len() - self.index_after(self.flush_lsn)
    }

    /// The process was killed. The operating system still writes the first `kept` unflushed
    /// records.
    pub fn survive_crash(&mut self, kept: usize) {
        let end = self.index_after(self.flush_lsn) + kept;
        self.truncate(end);
    }

    /// The host lost power: all unflushed records are gone.
    pub fn lose_unflushed(&mut self) {
        self.survive_crash(0);
    }

    /// Ends recovery: creates a new timeline at the end of the WAL, with its end-of-recovery
    /// record. The new timeline branches off the newest one of `target_history`, the recovery
    /// target, even if this directory never reached it.
    pub fn promote(
        &mut self,
        epoch: Epoch,
        timeline: Timeline,
        target_history: &[TimelineOrigin],
    ) -> TimelineOrigin {
        let origin = TimelineOrigin { timeline, epoch, start_lsn: self.written() };
        let own = self.origin().timeline;
        self.history.extend(target_history.iter().filter(|origin| origin.timeline > own));
        self.history.push(origin);
        self.highest_timeline = timeline;
        self.standby_signal = false;
        self.upstream = None;
        self.append(epoch, None, 48);
        self.flush_to(self.written());
        origin
    }

    /// Interrupts a promotion. The server is still a standby and starts in recovery again. Returns
    /// the new timeline if it was created.
    pub fn interrupt_promotion(
        &mut self,
        epoch: Epoch,
        timeline: Timeline,
        target_history: &[TimelineOrigin],
        left: InterruptedPromotion,
    ) -> Option<TimelineOrigin> {
        match left {
            InterruptedPromotion::Segment | InterruptedPromotion::Signal => None,
            InterruptedPromotion::History => {
                self.highest_timeline = timeline;
                None
            }
            InterruptedPromotion::Record => {
                let origin = self.promote(epoch, timeline, target_history);
                self.standby_signal = true;
                Some(origin)
            }
        }
    }

    /// The timeline that a promotion in `epoch` creates; `None` if an interrupted one has created
    /// it already.
    #[must_use]
    pub fn next_timeline(&self, epoch: Epoch, rules: Rules) -> Option<Timeline> {
        let highest_saved = self.saved_histories.keys().next_back().copied().unwrap_or_default();
        let highest = self.highest_timeline.max(self.origin().timeline).max(highest_saved);
        if !rules.number_timelines_by_epoch() {
            return Some(Timeline(highest.0 + 1));
        }
        let timeline = timeline_of_promotion(&self.history, epoch);
        (timeline > highest).then_some(timeline)
    }

    /// Whether a standby with WAL on `timeline` up to `start` can stream from this server. The
    /// error is the message of PostgreSQL.
    pub fn can_stream_from(&self, timeline: Timeline, start: Lsn) -> Result<(), String> {
        let Some(index) = self.history.iter().position(|origin| origin.timeline == timeline) else {
            return Err(if timeline > self.origin().timeline {
                format!(
                    "the highest timeline of the primary is behind recovery timeline {timeline}"
                )
            } else {
                format!("requested timeline {timeline} is not in this server's history")
            });
        };
        if start > self.end_of(index) {
            return Err(format!(
                "requested starting point {start} on timeline {timeline} is not in this server's \
                 history"
            ));
        }
        if start < self.recycled_to {
            return Err("requested WAL has already been removed".to_owned());
        }
        Ok(())
    }

    /// Where the histories of this directory and `source` diverge, as `pg_rewind` finds it: by the
    /// numbers and starts of the timelines. `None` if they have no timeline in common.
    #[must_use]
    pub fn fork_with(&self, source: &Self) -> Option<Fork> {
        let common = self
            .history
            .iter()
            .zip(&source.history)
            .take_while(|(own, other)| {
                own.timeline == other.timeline && own.start_lsn == other.start_lsn
            })
            .count();
        let last_common = common.checked_sub(1)?;
        let at = self.end_of(last_common).min(source.end_of(last_common));
        Some(Fork { last_common, at })
    }

    /// Whether a record of this WAL ends at `lsn`. `pg_rewind` has to read the record before the
    /// fork.
    #[must_use]
    pub fn has_record_ending_at(&self, lsn: Lsn) -> bool {
        lsn == self.base || self.wal.binary_search_by_key(&lsn, |record| record.end).is_ok()
    }

    /// Whether some of the WAL after `from` was recycled.
    #[must_use]
    pub fn is_missing_wal_since(&self, from: Lsn) -> bool {
        from < self.recycled_to
    }

    /// Removes all flushed WAL, as a checkpoint without replication slots could. The rows stay in
    /// the tables.
    pub fn recycle(&mut self) {
        self.recycle_to(self.flush_lsn);
    }

    /// Removes the WAL before `from`. A base backup contains only the WAL since its start.
    pub fn recycle_to(&mut self, from: Lsn) {
        self.recycled_to = self.recycled_to.max(from);
    }

    /// Removes everything after the fork, and returns it.
    pub fn rewind_to(&mut self, fork: Fork) -> Retained {
        let history = self.history.clone();
        let keep = self.index_after(fork.at);
        let records = self.wal[keep..].to_vec();
        self.truncate(keep);
        self.history.truncate(fork.last_common + 1);
        self.saved_histories.clear();
        self.has_partial_segment = false;
        self.flush_lsn = self.written();
        // `pg_rewind` copies the WAL after the fork from the source.
        self.recycled_to = self.recycled_to.min(self.flush_lsn);
        Retained { records, history }
    }

    #[must_use]
    pub fn retain(self) -> Retained {
        Retained { records: self.wal, history: self.history }
    }

    /// The end of the timeline at `index`: the start of the next one, or the flush LSN.
    fn end_of(&self, index: usize) -> Lsn {
        self.history.get(index + 1).map_or(self.flush_lsn, |next| next.start_lsn)
    }

    fn index_after(&self, lsn: Lsn) -> usize {
        self.wal.partition_point(|record| record.end <= lsn)
    }

    fn truncate(&mut self, records: usize) {
        let removed = self.wal[records..].iter().filter(|record| record.row.is_some()).count();
        self.rows -= u64::try_from(removed).expect("a count fits into 64 bits");
        self.wal.truncate(records);
        self.flush_lsn = self.flush_lsn.min(self.written());
        let written = self.written();
        self.replay_lsn = self.replay_lsn.min(written);
        // A timeline without any remaining record does not belong to the history.
        while self.history.len() > 1 && self.origin().start_lsn >= written {
            self.history.pop();
            self.has_partial_segment = true;
        }
    }
}

/// The LSN at which two histories diverge for PostgreSQL, which does not know epochs; `None` if
/// they are equal.
#[must_use]
pub(super) fn divergence_lsn(one: &[TimelineOrigin], other: &[TimelineOrigin]) -> Option<Lsn> {
    let same = |(a, b): &(&TimelineOrigin, &TimelineOrigin)| {
        a.timeline == b.timeline && a.start_lsn == b.start_lsn
    };
    let common = one.iter().zip(other).take_while(same).count();
    let next = [one, other].map(|history| history.get(common).map(|origin| origin.start_lsn));
    next.into_iter().flatten().min()
}

impl Retained {
    pub fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        self.positions().map(|(_, row)| row)
    }

    /// The same rows, each with the end of its record.
    pub fn positions(&self) -> impl Iterator<Item = (Lsn, Row)> + '_ {
        self.records.iter().filter_map(|record| Some((record.end, record.row?)))
    }
}
