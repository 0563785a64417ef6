//! A member's Raft store: a single redb file holding the Raft log, the vote, the store's identity
//! and the applied control state.
//!
//! The log and the vote are cached in memory. New entries become readable before they are durable,
//! so that openraft can replicate them while the local write is in progress. The local copies count
//! toward the quorum only once the store reports them as flushed. All other changes are made
//! durable before the cache is updated. The commit index is not stored, because the durable applied
//! state serves the same purpose.
//!
//! The `open` module loads the store with the help of `file`. The `reset` module replaces the
//! store's contents after a forced quorum.

mod error;
mod file;
mod open;
mod reset;
mod write_order;
mod write_times;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{LogState, OptionalSend};
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use pg_replica_protocol::control::{ControlState, Release};
use pg_replica_protocol::ids::{NodeId, StoreId, WalPosition};
use pg_replica_protocol::rules::Rules;
use redb::{Database, Durability, ReadableTable, TableDefinition, WriteTransaction};

use crate::env::{Clock, Disk};

use super::formats::{AppliedProgress, Ballot, EntryId, RaftEntry};
use super::types::{Entry, LogId, Membership, Payload, TypeConfig, Vote, raised_level};

pub use error::OpenError;
use file::WriteGate;
use open::open_file;
use write_order::{WriteOrder, WriteTurn};
use write_times::WriteTimes;

/// The name of the store's file.
pub const FILE: &str = "raft.redb";

const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
/// Maps each format level used by this store to a pg_replica version that supports that level. All
/// releases can read this table.
const LEVELS: TableDefinition<u32, &str> = TableDefinition::new("levels");
const IDENTITY: &str = "identity";
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const APPLIED: &str = "applied";
const CONTROL: &str = "control";
const PRIMARY_POSITION: &str = "primary_position";
const BOOT_MARK: &str = "boot_mark";
/// The key that holds the control state created when a quorum was last forced.
const FORCED_QUORUM: &str = "recovery";

/// The member that a store belongs to.
#[derive(Clone, Debug)]
pub struct StoreOwner {
    /// The member ID. If the store already exists, it must contain the same ID.
    pub node: NodeId,
    /// The cluster name. If the store already exists, it must contain the same name.
    pub cluster: String,
    /// The running release, which must support the store's format level.
    pub release: Release,
    /// The ID to assign if a new store is created. An existing store keeps its current ID.
    pub new_store_id: StoreId,
}

/// The persisted state from which the state machine resumes.
#[derive(Debug)]
pub struct StoredState {
    pub(super) progress: AppliedProgress,
    pub(super) control: ControlState,
}

/// A handle to the open Raft store. Clones refer to the same store.
#[derive(Clone, Debug)]
pub struct Store<D: Disk> {
    disk: D,
    store: Arc<OpenStore>,
    write_times: Option<Arc<WriteTimes>>,
}

#[derive(Debug)]
struct OpenStore {
    /// `None` only while the store is being dropped.
    database: Option<Database>,
    gate: WriteGate,
    cache: Mutex<RaftLogCache>,
    write_order: Arc<WriteOrder>,
    store_id: StoreId,
    rules: Rules,
}

#[derive(Debug, Default)]
struct RaftLogCache {
    entries: BTreeMap<u64, Entry>,
    /// The last entry that was synced.
    synced: Option<LogId>,
    vote: Option<Vote>,
    purged: Option<LogId>,
    primary_position: Option<WalPosition>,
    boot_mark: Option<String>,
    first_after_forced_quorum: Option<Arc<ControlState>>,
}

impl RaftLogCache {
    #[cfg(feature = "sim")]
    fn assert_consistent(&self) {
        let ends = self.entries.values().next().zip(self.entries.values().next_back());
        let Some((first, last)) = ends.map(|(first, last)| (first.log_id, last.log_id)) else {
            return;
        };
        assert_eq!(last.index - first.index + 1, self.entries.len() as u64, "the log has a gap");
        assert!(first <= last, "terms in the log must not decrease");
        assert!(
            self.purged.is_none_or(|it| it.index < first.index),
            "a purged entry has reappeared"
        );
    }

    fn contains(&self, id: LogId) -> bool {
        self.entries.get(&id.index).is_some_and(|entry| entry.log_id == id)
    }
}

impl<D: Disk> Store<D> {
    /// Opens the store, creating it if necessary. A file that fails validation is left unmodified.
    pub async fn open(
        disk: &D,
        owner: StoreOwner,
        rules: Rules,
    ) -> Result<(Self, StoredState), OpenError> {
        let file = disk.open(FILE)?;
        let (store, stored) = disk.run(move || open_file(file, &owner, rules)).await?;
        Ok((Self { disk: disk.clone(), store: Arc::new(store), write_times: None }, stored))
    }

    /// From now on, measures how long its durable writes take.
    pub(super) fn timed_by(self, clock: impl Clock) -> Self {
        Self { write_times: Some(Arc::new(WriteTimes::new(clock))), ..self }
    }

    /// How long a durable write takes at present; zero if that is unknown.
    pub(crate) fn write_time(&self) -> Duration {
        match &self.write_times {
            Some(times) if self.store.rules.time_raft_writes() => times.typical(),
            _ => Duration::ZERO,
        }
    }

    /// Returns the random ID that distinguishes this store from any replacement.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.store.store_id
    }

    pub(super) fn rules(&self) -> Rules {
        self.store.rules
    }

    /// Whether any log entry newer than `after` satisfies `is_wanted`. Uncommitted entries are
    /// included.
    pub(super) fn has_after(
        &self,
        after: Option<LogId>,
        is_wanted: impl Fn(&Entry) -> bool,
    ) -> bool {
        let first = after.map_or(0, |id| id.index + 1);
        self.cache().entries.range(first..).any(|(_, entry)| is_wanted(entry))
    }

    /// Whether this entry is in the log or has been purged from it.
    pub(super) fn has(&self, id: LogId) -> bool {
        let cache = self.cache();
        cache.contains(id) || cache.purged.is_some_and(|purged| id.index <= purged.index)
    }

    /// The newest membership in the log, committed or not.
    pub(super) fn newest_membership(&self) -> Option<Membership> {
        let membership = |entry: &Entry| match &entry.payload {
            Payload::Membership(membership) => Some(membership.clone()),
            Payload::Blank | Payload::Normal(_) => None,
        };
        self.cache().entries.values().rev().find_map(membership)
    }

    /// Whether this vote and this log entry are on disk.
    pub(super) fn has_synced(&self, vote: Vote, entry: Option<LogId>) -> bool {
        let cache = self.cache();
        let has_entry = entry.is_none_or(|id| cache.contains(id)) && entry <= cache.synced;
        cache.vote == Some(vote) && has_entry
    }

    /// Returns the most recently saved WAL position of the primary.
    pub(super) fn primary_position(&self) -> Option<WalPosition> {
        self.cache().primary_position
    }

    /// Saves the primary's WAL position.
    pub(super) async fn save_primary_position(&self, position: WalPosition) -> io::Result<()> {
        self.save(PRIMARY_POSITION, serde_json::to_vec(&position)?).await?;
        self.cache().primary_position = Some(position);
        Ok(())
    }

    /// Returns the durable vote and the ID of the last log entry.
    pub(super) fn vote_and_last_entry(&self) -> (Option<Vote>, Option<LogId>) {
        let cache = self.cache();
        (cache.vote, cache.entries.last_key_value().map(|(_, it)| it.log_id).max(cache.purged))
    }

    /// Returns the saved [`Disk::boot_mark`]. The mark is saved after this member has checked for a
    /// rollback at startup (see `rollback_check`). The value is read once, when the store is
    /// opened.
    pub(crate) fn boot_mark(&self) -> Option<String> {
        self.cache().boot_mark.clone()
    }

    pub(crate) async fn save_boot_mark(&self, mark: &str) -> io::Result<()> {
        self.save(BOOT_MARK, serde_json::to_vec(mark)?).await
    }

    /// Saves the control state created by forcing a quorum. The next time the store is opened, it
    /// is reset to that state.
    pub(crate) async fn save_forced_quorum(&self, first: &ControlState) -> io::Result<()> {
        let needs = first.needs.clone();
        let first = serde_json::to_vec(first)?;
        self.transact(Durability::Immediate, move |transaction| {
            transaction.open_table(META)?.insert(FORCED_QUORUM, first.as_slice())?;
            note_level(transaction, &needs)
        })
        .await
    }

    /// Returns the state that the store was last reset to, or `None` if no quorum was ever forced.
    #[must_use]
    pub fn first_after_forced_quorum(&self) -> Option<Arc<ControlState>> {
        self.cache().first_after_forced_quorum.clone()
    }

    /// Returns the sequence number of the oldest unfinished write, if there is one.
    pub(super) fn unfinished_write(&self) -> Option<u64> {
        self.store.write_order.unfinished()
    }

    /// Saves the applied state. `control` is `None` if the control state is unchanged.
    ///
    /// Without `sync`, the change becomes durable only with the next synced write. This is safe
    /// because the entries can be reapplied from the log after a crash. Purging those entries is a
    /// synced write, so it also makes this change durable.
    pub(super) async fn save_applied(
        &self,
        progress: &AppliedProgress,
        control: Option<&ControlState>,
        sync: bool,
    ) -> io::Result<()> {
        let progress = serde_json::to_vec(progress)?;
        let needs = control.map(|control| control.needs.clone());
        let control = control.map(serde_json::to_vec).transpose()?;
        let durability = if sync { Durability::Immediate } else { Durability::None };
        self.transact(durability, move |transaction| {
            let mut meta = transaction.open_table(META)?;
            meta.insert(APPLIED, progress.as_slice())?;
            if let Some(control) = control {
                meta.insert(CONTROL, control.as_slice())?;
            }
            needs.map_or(Ok(()), |needs| note_level(transaction, &needs))
        })
        .await
    }

    async fn save(&self, key: &'static str, value: Vec<u8>) -> io::Result<()> {
        self.transact(Durability::Immediate, move |transaction| {
            transaction.open_table(META)?.insert(key, value.as_slice())?;
            Ok(())
        })
        .await
    }

    async fn transact<F>(&self, durability: Durability, work: F) -> io::Result<()>
    where
        F: FnOnce(&WriteTransaction) -> Result<(), redb::Error> + Send + 'static,
    {
        let turn = self.store.write_order.next_turn();
        self.write(turn, durability, work).await
    }

    async fn write<F>(&self, mut turn: WriteTurn, durability: Durability, work: F) -> io::Result<()>
    where
        F: FnOnce(&WriteTransaction) -> Result<(), redb::Error> + Send + 'static,
    {
        turn.begin().await;
        let store = self.store.clone();
        let write = move || {
            let database = store.database.as_ref().ok_or(redb::Error::DatabaseClosed);
            store.gate.allow_writes(|| commit(database?, durability, work))
        };
        let is_durable = matches!(durability, Durability::Immediate);
        match &self.write_times {
            Some(times) if is_durable => times.measure(self.disk.run(write)).await,
            _ => self.disk.run(write).await,
        }
    }

    fn cache(&self) -> MutexGuard<'_, RaftLogCache> {
        let cache = self.store.cache.lock();
        // All cache access goes through this function, so an inconsistency is caught before the
        // data is used.
        #[cfg(feature = "sim")]
        cache.assert_consistent();
        cache
    }
}

impl Drop for OpenStore {
    fn drop(&mut self) {
        // After one panic, redb may panic again on close, and a double panic would abort the
        // process. The second panic is safe to ignore, because the write gate blocks all writes at
        // this point.
        let _ = file::catch_panic(|| drop(self.database.take()));
    }
}

impl<D: Disk, Rt: AsyncRuntime + Send + Sync> RaftLogReader<TypeConfig<Rt>> for Store<D> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(self.cache().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.cache().vote)
    }
}

impl<D: Disk, Rt: AsyncRuntime + Send + Sync> RaftLogStorage<TypeConfig<Rt>> for Store<D> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig<Rt>>> {
        let cache = self.cache();
        let last = cache.entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: cache.purged, last_log_id: last.or(cache.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        #[cfg(feature = "sim")]
        assert!(
            self.cache().vote.is_none_or(|before| before <= vote),
            "the new vote is older than the saved vote"
        );
        if self.store.rules.persist_vote() {
            self.save(VOTE, serde_json::to_vec(&Ballot::from(vote))?).await?;
        }
        self.cache().vote = Some(vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig<Rt>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut rows = Vec::with_capacity(entries.len());
        for entry in &entries {
            rows.push((entry.log_id.index, serde_json::to_vec(&RaftEntry::from(entry.clone()))?));
        }
        let sync = self.store.rules.sync_raft_log_before_reply();
        let durability = if sync { Durability::Immediate } else { Durability::None };
        let needs = raised_level(&entries).cloned();
        let last = entries.last().map(|entry| entry.log_id);
        self.cache().entries.extend(entries.into_iter().map(|e| (e.log_id.index, e)));
        // Write in the background. openraft is blocked until this function returns, so a slow disk
        // would otherwise delay lease renewals.
        let store = self.clone();
        let turn = self.store.write_order.next_turn();
        drop(Rt::spawn(async move {
            let insert = move |transaction: &WriteTransaction| {
                let mut log = transaction.open_table(LOG)?;
                for (index, row) in &rows {
                    log.insert(index, row.as_slice())?;
                }
                needs.map_or(Ok(()), |needs| note_level(transaction, &needs))
            };
            let written = store.write(turn, durability, insert).await;
            if written.is_ok() {
                store.cache().synced = last;
            }
            callback.io_completed(written);
        }));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let first_gone = last_log_id.map_or(0, |id| id.index + 1);
        self.transact(Durability::Immediate, move |transaction| {
            transaction.open_table(LOG)?.retain_in(first_gone.., |_, _| false)?;
            Ok(())
        })
        .await?;
        self.cache().entries.split_off(&first_gone);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let purged = serde_json::to_vec(&EntryId::from(log_id))?;
        let first_kept = log_id.index + 1;
        self.transact(Durability::Immediate, move |transaction| {
            transaction.open_table(META)?.insert(PURGED, purged.as_slice())?;
            transaction.open_table(LOG)?.retain_in(..first_kept, |_, _| false)?;
            Ok(())
        })
        .await?;
        let mut cache = self.cache();
        cache.entries = cache.entries.split_off(&first_kept);
        cache.purged = Some(log_id);
        Ok(())
    }
}

/// Records the format level. Call this in every transaction that might be the first to use a new
/// level. The record lets an older binary report the store as too new rather than damaged.
fn note_level(transaction: &WriteTransaction, needs: &Release) -> Result<(), redb::Error> {
    let mut levels = transaction.open_table(LEVELS)?;
    if levels.get(needs.level)?.is_none() {
        levels.insert(needs.level, &*needs.version)?;
    }
    Ok(())
}

fn commit(
    database: &Database,
    durability: Durability,
    work: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(durability)?;
    work(&transaction)?;
    Ok(transaction.commit()?)
}
