//! The Raft store of a member: the Raft log, the vote, the store's identity and the applied control
//! state, in one redb file.
//!
//! The log and the vote are also kept in memory. New log entries can be read there before they are
//! durable, because the Raft library already sends them to the other members; it counts them only
//! after the store has reported that they are durable. Anything else is changed in the file first,
//! and in memory once that is durable. Raft's commit index is not stored: the applied state is
//! durable before it is used, and replaces it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{LogState, OptionalSend};
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use pg_replica_protocol::control::{self, ControlState};
use pg_replica_protocol::ids::{NodeId, StoreId, WalPosition};
use pg_replica_protocol::rules::Rules;
use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, TableDefinition, TableError,
    WriteTransaction,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::env::Disk;

use super::begin_again::begin_again;
use super::error::OpenError;
use super::file::{self, FileState, MARKER, WriteGate};
use super::types::{Entry, LogId, Membership, Payload, StoredMembership, TypeConfig, Vote};

/// The name of the store's file.
pub const FILE: &str = "raft.redb";
/// The version of the file's format, and the newest one that this program can read. From the first
/// release on, it grows with every change that an older program could not read, including changes
/// of [`Command`](pg_replica_protocol::control::Command).
const FORMAT: u32 = 1;

pub(super) const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
pub(super) const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
pub(super) const IDENTITY: &str = "identity";
pub(super) const VOTE: &str = "vote";
pub(super) const PURGED: &str = "purged";
pub(super) const APPLIED: &str = "applied";
pub(super) const CONTROL: &str = "control";
pub(super) const PRIMARY_POSITION: &str = "primary_position";
const BOOT_MARK: &str = "boot_mark";
/// The first control state after the last recovery.
const RECOVERY: &str = "recovery";

/// The member that a store belongs to.
#[derive(Clone, Debug)]
pub struct StoreOwner {
    /// The member.
    pub node: NodeId,
    /// The cluster's name.
    pub cluster: String,
    /// The store ID for a new store. An existing store keeps its own.
    pub new_store_id: StoreId,
}

/// The last applied log entry, and the membership at that entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AppliedProgress {
    pub(super) last_applied: Option<LogId>,
    pub(super) membership: StoredMembership,
}

/// The applied state in the store, from which the state machine continues.
#[derive(Debug)]
pub struct StoredState {
    pub(super) progress: AppliedProgress,
    pub(super) control: ControlState,
}

/// The store. Clones share everything.
#[derive(Debug)]
pub struct Store<D: Disk> {
    disk: D,
    store: Arc<OpenStore>,
}

#[derive(Debug)]
struct OpenStore {
    /// `None` only while this is being dropped.
    database: Option<Database>,
    gate: WriteGate,
    cache: Mutex<RaftLogCache>,
    order: Arc<WriteOrder>,
    store_id: StoreId,
    rules: Rules,
}

/// Runs the writes in the order in which they were requested, also those that run in the
/// background.
#[derive(Debug, Default)]
pub(super) struct WriteOrder {
    /// Closed when the last requested write has ended.
    last: Mutex<Option<oneshot::Receiver<()>>>,
    requested: AtomicU64,
    ended: AtomicU64,
}

/// The turn of one write. Dropping it lets the next one begin.
struct WriteTurn {
    order: Arc<WriteOrder>,
    previous: Option<oneshot::Receiver<()>>,
    _ends: oneshot::Sender<()>,
}

impl WriteOrder {
    fn next_turn(self: &Arc<Self>) -> WriteTurn {
        let (ends, ended) = oneshot::channel();
        let mut last = self.last.lock();
        self.requested.fetch_add(1, Ordering::Relaxed);
        WriteTurn { order: self.clone(), previous: last.replace(ended), _ends: ends }
    }

    /// The number of the oldest write that has not ended; `None` if all have.
    pub(super) fn unfinished(&self) -> Option<u64> {
        let ended = self.ended.load(Ordering::Relaxed);
        (ended < self.requested.load(Ordering::Relaxed)).then_some(ended)
    }
}

impl Drop for WriteTurn {
    fn drop(&mut self) {
        self.order.ended.fetch_add(1, Ordering::Relaxed);
    }
}

impl WriteTurn {
    async fn begin(&mut self) {
        if let Some(previous) = self.previous.take() {
            // The sender is dropped, never used.
            let _ = previous.await;
        }
    }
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
    first_after_recovery: Option<Arc<ControlState>>,
}

impl RaftLogCache {
    fn contains(&self, id: LogId) -> bool {
        self.entries.get(&id.index).is_some_and(|entry| entry.log_id == id)
    }
}

#[derive(Serialize, Deserialize)]
struct StoreIdentity {
    marker: String,
    format: u32,
    cluster: String,
    node: NodeId,
    store_id: StoreId,
}

#[derive(Deserialize)]
struct StoredFormat {
    format: u32,
}

/// The content of a valid store.
struct Contents {
    identity: StoreIdentity,
    cache: RaftLogCache,
    stored: StoredState,
}

impl<D: Disk> Store<D> {
    /// Opens the store, or creates it if there is none. A file that is refused is not changed.
    pub async fn open(
        disk: &D,
        owner: StoreOwner,
        rules: Rules,
    ) -> Result<(Self, StoredState), OpenError> {
        let file = disk.open(FILE)?;
        let (store, stored) = disk.run(move || open_file(file, &owner, rules)).await?;
        Ok((Self { disk: disk.clone(), store: Arc::new(store) }, stored))
    }

    /// The store ID.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.store.store_id
    }

    /// Whether a log entry newer than `after` matches `is_wanted`, committed or not.
    pub(super) fn has_after(
        &self,
        after: Option<LogId>,
        is_wanted: impl Fn(&Entry) -> bool,
    ) -> bool {
        let first = after.map_or(0, |id| id.index + 1);
        self.cache().entries.range(first..).any(|(_, entry)| is_wanted(entry))
    }

    /// Whether this entry is in the log, or was there before the log was shortened.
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

    /// The primary's WAL position that was saved last.
    pub(super) fn primary_position(&self) -> Option<WalPosition> {
        self.cache().primary_position
    }

    /// Saves how much WAL the primary has written.
    pub(super) async fn save_primary_position(&self, position: WalPosition) -> io::Result<()> {
        self.save(PRIMARY_POSITION, serde_json::to_vec(&position)?).await?;
        self.cache().primary_position = Some(position);
        Ok(())
    }

    /// The vote on disk, and the end of the log.
    pub(super) fn vote_and_last_entry(&self) -> (Option<Vote>, Option<LogId>) {
        let cache = self.cache();
        (cache.vote, cache.entries.last_key_value().map(|(_, it)| it.log_id).max(cache.purged))
    }

    /// The boot mark that the store had when it was opened.
    pub(super) fn boot_mark(&self) -> Option<String> {
        self.cache().boot_mark.clone()
    }

    pub(super) async fn save_boot_mark(&self, mark: &str) -> io::Result<()> {
        self.save(BOOT_MARK, serde_json::to_vec(mark)?).await
    }

    pub(super) async fn save_recovery(&self, first: &ControlState) -> io::Result<()> {
        self.save(RECOVERY, serde_json::to_vec(first)?).await
    }

    /// The control state with which the store began again; `None` if it never did.
    #[must_use]
    pub fn first_after_recovery(&self) -> Option<Arc<ControlState>> {
        self.cache().first_after_recovery.clone()
    }

    /// The writes in progress.
    pub(super) fn write_order(&self) -> Arc<WriteOrder> {
        self.store.order.clone()
    }

    /// Stores the applied state. `control` is `None` if it has not changed. Without `sync`, it is
    /// durable only after the next write that is synced. That is soon enough: the entries since
    /// then are still in the log, because removing them is such a write.
    pub(super) async fn save_applied(
        &self,
        progress: &AppliedProgress,
        control: Option<Vec<u8>>,
        sync: bool,
    ) -> io::Result<()> {
        let progress = serde_json::to_vec(progress)?;
        let durability = if sync { Durability::Immediate } else { Durability::None };
        self.transact(durability, move |transaction| {
            let mut meta = transaction.open_table(META)?;
            meta.insert(APPLIED, progress.as_slice())?;
            if let Some(control) = control {
                meta.insert(CONTROL, control.as_slice())?;
            }
            Ok(())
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
        let turn = self.store.order.next_turn();
        self.write(turn, durability, work).await
    }

    async fn write<F>(&self, mut turn: WriteTurn, durability: Durability, work: F) -> io::Result<()>
    where
        F: FnOnce(&WriteTransaction) -> Result<(), redb::Error> + Send + 'static,
    {
        turn.begin().await;
        let store = self.store.clone();
        self.disk
            .run(move || store.gate.allow_writes(|| commit(&store.database, durability, work)))
            .await
    }

    fn cache(&self) -> MutexGuard<'_, RaftLogCache> {
        self.store.cache.lock()
    }
}

impl<D: Disk> Clone for Store<D> {
    fn clone(&self) -> Self {
        Self { disk: self.disk.clone(), store: self.store.clone() }
    }
}

impl Drop for OpenStore {
    fn drop(&mut self) {
        // After a panic, redb may panic again when it is closed. Two panics at once would abort the
        // process. Nothing is lost: the gate blocks what redb would write here.
        let _ = file::catch_panic(|| drop(self.database.take()));
    }
}

impl<D: Disk, Rt: AsyncRuntime + Send + Sync> RaftLogReader<TypeConfig<Rt>> for Store<D> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        Ok(self.cache().entries.range(bounds).map(|(_, entry)| entry.clone()).collect())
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
        if self.store.rules.persist_vote() {
            self.save(VOTE, serde_json::to_vec(&vote)?).await?;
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
            rows.push((entry.log_id.index, serde_json::to_vec(entry)?));
        }
        let durability = if !self.store.rules.sync_raft_log_before_reply() {
            Durability::None
        } else {
            Durability::Immediate
        };
        let last = entries.last().map(|entry| entry.log_id);
        self.cache().entries.extend(entries.into_iter().map(|e| (e.log_id.index, e)));
        // The Raft library does nothing else while this function runs, so a slow disk would delay
        // the renewal of leases.
        let (store, turn) = (self.clone(), self.store.order.next_turn());
        drop(Rt::spawn(async move {
            let insert = move |transaction: &WriteTransaction| {
                let mut log = transaction.open_table(LOG)?;
                for (index, row) in &rows {
                    log.insert(index, row.as_slice())?;
                }
                Ok(())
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
        let purged = serde_json::to_vec(&log_id)?;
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

fn commit<F>(
    database: &Option<Database>,
    durability: Durability,
    work: F,
) -> Result<(), redb::Error>
where
    F: FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
{
    let database = database.as_ref().ok_or(redb::Error::DatabaseClosed)?;
    let mut transaction = database.begin_write()?;
    transaction.set_durability(durability)?;
    work(&transaction)?;
    transaction.commit()?;
    Ok(())
}

fn open_file<F: redb::StorageBackend>(
    file: F,
    owner: &StoreOwner,
    rules: Rules,
) -> Result<(OpenStore, StoredState), OpenError> {
    let unusable = |cause| OpenError::Unusable { file: FILE, cause };
    let found = file::inspect(&file).map_err(unusable)?;
    let (new, known) = match found {
        FileState::New => (true, None),
        FileState::Damaged(cause) => return Err(OpenError::Damaged { file: FILE, cause }),
        // On a damaged file, redb may panic instead of returning an error.
        FileState::Sound(copy) => {
            let contents = file::catch_panic(|| read(&copy))
                .unwrap_or_else(|cause| Err(ReadError::Damaged(cause.to_string())));
            (false, contents.map_err(OpenError::from)?)
        }
    };
    if let Some(contents) = &known {
        check_owner(&contents.identity, owner)?;
    }
    let gate = WriteGate::default();
    let database = Some(file::open(file, new, &gate).map_err(unusable)?);
    let contents = match known {
        Some(contents) => gate
            .allow_writes(|| carry_out_recovery(&database, contents, owner))
            .map_err(unusable)?,
        None => gate.allow_writes(|| create_store(&database, owner)).map_err(unusable)?,
    };
    let store = OpenStore {
        database,
        gate,
        cache: Mutex::new(contents.cache),
        order: Arc::default(),
        store_id: contents.identity.store_id,
        rules,
    };
    Ok((store, contents.stored))
}

/// Begins again if a recovery was saved that the control state does not have yet.
fn carry_out_recovery(
    database: &Option<Database>,
    contents: Contents,
    owner: &StoreOwner,
) -> Result<Contents, redb::Error> {
    let is_new =
        |first: &Arc<ControlState>| first.recoveries() > contents.stored.control.recoveries();
    let Some(first) = contents.cache.first_after_recovery.clone().filter(is_new) else {
        return Ok(contents);
    };
    let store_id = first.members.get(&owner.node).map_or(owner.new_store_id, |own| own.store_id);
    let identity = StoreIdentity { store_id, ..contents.identity };
    let identity = serde_json::to_vec(&identity).map_err(io::Error::from)?;
    commit(database, Durability::Immediate, |it| begin_again(it, &first, &identity))?;
    let contents = database.as_ref().and_then(|database| read(database).ok()?);
    contents.ok_or_else(|| io::Error::other("the recovered store cannot be read").into())
}

/// Writes the identity into a new store.
fn create_store(database: &Option<Database>, owner: &StoreOwner) -> Result<Contents, redb::Error> {
    let identity = StoreIdentity {
        marker: MARKER.to_owned(),
        format: FORMAT,
        cluster: owner.cluster.clone(),
        node: owner.node,
        store_id: owner.new_store_id,
    };
    let bytes = serde_json::to_vec(&identity)
        .map_err(|cause| redb::Error::Io(std::io::Error::other(cause)))?;
    commit(database, Durability::Immediate, |transaction| {
        transaction.open_table(LOG)?;
        transaction.open_table(META)?.insert(IDENTITY, bytes.as_slice())?;
        Ok(())
    })?;
    let stored =
        StoredState { progress: AppliedProgress::default(), control: ControlState::default() };
    Ok(Contents { identity, cache: RaftLogCache::default(), stored })
}

fn check_owner(identity: &StoreIdentity, owner: &StoreOwner) -> Result<(), OpenError> {
    if identity.cluster != owner.cluster {
        return Err(OpenError::OtherCluster {
            found: identity.cluster.clone(),
            expected: owner.cluster.clone(),
        });
    }
    if identity.node != owner.node {
        return Err(OpenError::OtherNode { found: identity.node, expected: owner.node });
    }
    Ok(())
}

enum ReadError {
    Damaged(String),
    Newer(String),
}

impl From<ReadError> for OpenError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Damaged(cause) => Self::Damaged { file: FILE, cause },
            ReadError::Newer(what) => Self::Newer(what),
        }
    }
}

impl<E: Into<redb::Error>> From<E> for ReadError {
    fn from(error: E) -> Self {
        Self::Damaged(error.into().to_string())
    }
}

/// Reads the whole store. Returns `None` if nothing was ever written to it.
fn read(database: &Database) -> Result<Option<Contents>, ReadError> {
    let transaction = database.begin_read()?;
    let meta = match transaction.open_table(META) {
        Ok(meta) => meta,
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let envelope: Option<StoredFormat> = value(&meta, IDENTITY)?;
    match envelope {
        Some(StoredFormat { format }) if format > FORMAT => {
            return Err(ReadError::Newer(format!(
                "it has format {format}, and this version reads formats up to {FORMAT}"
            )));
        }
        Some(_) => {}
        None => return Err(ReadError::Damaged("it has no identity".into())),
    }
    let Some(identity) = value(&meta, IDENTITY)? else {
        return Err(ReadError::Damaged("it has no identity".into()));
    };
    let mut entries = BTreeMap::new();
    for row in transaction.open_table(LOG)?.iter()? {
        let (index, bytes) = row?;
        entries.insert(index.value(), parse("log entry", bytes.value())?);
    }
    let control = match meta.get(CONTROL)? {
        Some(bytes) => control::decode(bytes.value()).map_err(|error| match error {
            control::SnapshotError::Newer { .. } => ReadError::Newer(error.to_string()),
            control::SnapshotError::Damaged(_) => ReadError::Damaged(error.to_string()),
        })?,
        None => ControlState::default(),
    };
    let stored = StoredState { progress: value(&meta, APPLIED)?.unwrap_or_default(), control };
    let cache = RaftLogCache {
        synced: entries.last_key_value().map(|(_, entry): (_, &Entry)| entry.log_id),
        entries,
        vote: value(&meta, VOTE)?,
        purged: value(&meta, PURGED)?,
        primary_position: value(&meta, PRIMARY_POSITION)?,
        boot_mark: value(&meta, BOOT_MARK)?,
        first_after_recovery: value(&meta, RECOVERY)?.map(Arc::new),
    };
    Ok(Some(Contents { identity, cache, stored }))
}

fn value<T: DeserializeOwned>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &'static str,
) -> Result<Option<T>, ReadError> {
    match meta.get(key)? {
        Some(bytes) => parse(key, bytes.value()).map(Some),
        None => Ok(None),
    }
}

fn parse<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, ReadError> {
    serde_json::from_slice(bytes).map_err(|cause| ReadError::Damaged(format!("{what}: {cause}")))
}
