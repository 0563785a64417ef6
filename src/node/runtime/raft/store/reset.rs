//! Resets the Raft store after a forced quorum. The result looks as if the member had just
//! installed a snapshot of the new Raft group's initial control state. That state is identical on
//! all surviving members.

use std::io;

use pg_replica_protocol::control::{ControlState, ForcedQuorum};
use pg_replica_protocol::ids::NodeId;
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use serde::Serialize;

use crate::runtime::raft::formats::{Ballot, EntryId, RaftGroup, RaftNode};

use super::{
    APPLIED, AppliedProgress, CONTROL, IDENTITY, LOG, META, PRIMARY_POSITION, PURGED, VOTE,
};

/// I7: preserves the store's previous contents whenever a quorum is forced. Each row is keyed by
/// the forced quorum's sequence number and the row's original key.
const RETAINED: TableDefinition<(u64, &str), &[u8]> = TableDefinition::new("retained");

/// Copies the store's contents to [`RETAINED`], then reinitializes the store from `first`.
pub(super) fn reset(
    transaction: &WriteTransaction,
    first: &ControlState,
    identity: &[u8],
) -> Result<(), redb::Error> {
    let mut meta = transaction.open_table(META)?;
    let mut log = transaction.open_table(LOG)?;
    let mut retained = transaction.open_table(RETAINED)?;
    for row in meta.iter()? {
        let (key, value) = row?;
        retained.insert((first.forced_quorums(), key.value()), value.value())?;
    }
    while let Some((index, entry)) = log.pop_first()? {
        retained.insert((first.forced_quorums(), &*index.value().to_string()), entry.value())?;
    }
    let term = first.forced_quorum.as_ref().map(ForcedQuorum::first_term).unwrap_or_default();
    let last = EntryId { term, index: first.version };
    let applied =
        AppliedProgress { last_applied: Some(last), group: group(first), group_since: Some(last) };
    meta.insert(IDENTITY, identity)?;
    meta.insert(VOTE, &*json(&Ballot { term, node: NodeId(0), leads: false })?)?;
    meta.insert(PURGED, &*json(&last)?)?;
    meta.insert(APPLIED, &*json(&applied)?)?;
    meta.insert(CONTROL, &*json(first)?)?;
    meta.remove(PRIMARY_POSITION)?;
    Ok(())
}

fn group(first: &ControlState) -> RaftGroup {
    let voters = first.voters().into_iter().map(|node| node.0).collect();
    let nodes = first.members.iter().map(|(node, member)| {
        (node.0, RaftNode { address: member.address.clone(), store_id: member.store_id })
    });
    RaftGroup { voters: vec![voters], nodes: nodes.collect() }
}

fn json(value: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(value)?)
}
