//! Opens the Raft store: reads and checks an existing one, or creates a new one.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use pg_replica_protocol::control::{ControlState, Release};
use pg_replica_protocol::ids::{NodeId, StoreId};
use pg_replica_protocol::rules::Rules;
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::runtime::raft::formats::{Ballot, EntryId, RaftEntry, convert};
use crate::runtime::raft::types::Entry;

use super::file::{self, FileState, MARKER, WriteGate};
use super::reset::reset;
use super::{
    APPLIED, AppliedProgress, BOOT_MARK, CONTROL, FORCED_QUORUM, IDENTITY, LEVELS, LOG, META,
    OpenError, OpenStore, PRIMARY_POSITION, PURGED, RaftLogCache, StoreOwner, StoredState, VOTE,
    commit,
};

#[derive(Serialize, Deserialize)]
struct StoreIdentity {
    marker: String,
    cluster: String,
    node: NodeId,
    store_id: StoreId,
}

struct Contents {
    identity: StoreIdentity,
    cache: RaftLogCache,
    stored: StoredState,
}

pub(super) fn open_file<F: redb::StorageBackend>(
    file: F,
    owner: &StoreOwner,
    rules: Rules,
) -> Result<(OpenStore, StoredState), OpenError> {
    let (new, known) = match file::inspect(&file).map_err(OpenError::Unusable)? {
        FileState::New => (true, None),
        FileState::Damaged(cause) => return Err(OpenError::Damaged(cause)),
        // On a damaged file, redb may panic instead of returning an error.
        FileState::Sound(copy) => {
            (false, file::catch_panic(|| read(&copy, owner)).map_err(damaged)??)
        }
    };
    if let Some(contents) = &known {
        check_owner(&contents.identity, owner)?;
    }
    let gate = WriteGate::default();
    let database = file::open(file, new, &gate).map_err(OpenError::Unusable)?;
    let contents = gate.allow_writes(|| match known {
        Some(contents) => apply_forced_quorum(&database, contents, owner),
        None => create_store(&database, owner),
    });
    let contents = contents.map_err(OpenError::Unusable)?;
    let store = OpenStore {
        database: Some(database),
        gate,
        cache: Mutex::new(contents.cache),
        write_order: Arc::default(),
        store_id: contents.identity.store_id,
        rules,
    };
    Ok((store, contents.stored))
}

/// Resets the store if a forced quorum has been saved but not yet applied.
fn apply_forced_quorum(
    database: &Database,
    contents: Contents,
    owner: &StoreOwner,
) -> Result<Contents, redb::Error> {
    let is_new = |first: &Arc<ControlState>| {
        first.forced_quorums() > contents.stored.control.forced_quorums()
    };
    let Some(first) = contents.cache.first_after_forced_quorum.clone().filter(is_new) else {
        return Ok(contents);
    };
    let store_id = first.members.get(&owner.node).map_or(owner.new_store_id, |own| own.store_id);
    let identity = StoreIdentity { store_id, ..contents.identity };
    let identity = serde_json::to_vec(&identity).map_err(io::Error::from)?;
    commit(database, Durability::Immediate, |it| reset(it, &first, &identity))?;
    let contents = read(database, owner).ok().flatten();
    contents.ok_or_else(|| {
        io::Error::other("could not read the Raft store after forcing a quorum").into()
    })
}

/// Writes the identity into a new store.
fn create_store(database: &Database, owner: &StoreOwner) -> Result<Contents, redb::Error> {
    let identity = StoreIdentity {
        marker: MARKER.to_owned(),
        cluster: owner.cluster.clone(),
        node: owner.node,
        store_id: owner.new_store_id,
    };
    let bytes = serde_json::to_vec(&identity).map_err(io::Error::from)?;
    commit(database, Durability::Immediate, |transaction| {
        transaction.open_table(LOG)?;
        transaction.open_table(LEVELS)?;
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

fn damaged(cause: impl ToString) -> OpenError {
    OpenError::Damaged(cause.to_string())
}

/// Reads the whole store. Returns `None` if nothing was ever written to it.
fn read(database: &Database, owner: &StoreOwner) -> Result<Option<Contents>, OpenError> {
    let transaction = database.begin_read().map_err(damaged)?;
    let meta = match transaction.open_table(META) {
        Ok(meta) => meta,
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(damaged(error)),
    };
    let levels = transaction.open_table(LEVELS).map_err(damaged)?;
    if let Some((level, version)) = levels.last().map_err(damaged)? {
        let version = version.value().to_owned().into();
        owner.release.satisfies(&Release { version, level: level.value() })?;
    }
    let identity =
        value(&meta, IDENTITY)?.ok_or_else(|| damaged("the identity record is missing"))?;
    let mut entries = BTreeMap::new();
    for row in transaction.open_table(LOG).map_err(damaged)?.iter().map_err(damaged)? {
        let (index, bytes) = row.map_err(damaged)?;
        entries.insert(index.value(), parse::<RaftEntry>("log entry", bytes.value())?.into());
    }
    let control = value(&meta, CONTROL)?.unwrap_or_default();
    let stored = StoredState { progress: value(&meta, APPLIED)?.unwrap_or_default(), control };
    let cache = RaftLogCache {
        synced: entries.last_key_value().map(|(_, entry): (_, &Entry)| entry.log_id),
        entries,
        vote: convert(value::<Ballot>(&meta, VOTE)?),
        purged: convert(value::<EntryId>(&meta, PURGED)?),
        primary_position: value(&meta, PRIMARY_POSITION)?,
        boot_mark: value(&meta, BOOT_MARK)?,
        first_after_forced_quorum: value(&meta, FORCED_QUORUM)?.map(Arc::new),
    };
    Ok(Some(Contents { identity, cache, stored }))
}

fn value<T: DeserializeOwned>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &'static str,
) -> Result<Option<T>, OpenError> {
    meta.get(key).map_err(damaged)?.map(|bytes| parse(key, bytes.value())).transpose()
}

fn parse<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, OpenError> {
    serde_json::from_slice(bytes).map_err(|cause| damaged(format!("{what}: {cause}")))
}
