//! After a recovery, the Raft store begins again: as if its member had just installed a snapshot
//! with the first control state of the new Raft group. All remaining members install the same one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::vote::leader_id_std::CommittedLeaderId;
use pg_replica_protocol::control::{self, ControlState, Recovery};
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use serde::Serialize;

use crate::runtime::raft::types::{LogId, Membership, RaftNode, StoredMembership, Vote};

use super::{
    APPLIED, AppliedProgress, CONTROL, IDENTITY, LOG, META, PRIMARY_POSITION, PURGED, VOTE,
};

/// I7: what the store had before each recovery, by the count of that recovery and the former key.
const MOVED_ASIDE: TableDefinition<(u64, &str), &[u8]> = TableDefinition::new("moved_aside");

/// Moves the content of the store aside, and replaces it.
pub(super) fn begin_again(
    transaction: &WriteTransaction,
    first: &ControlState,
    identity: &[u8],
) -> Result<(), redb::Error> {
    let (mut meta, mut log) = (transaction.open_table(META)?, transaction.open_table(LOG)?);
    let mut aside = transaction.open_table(MOVED_ASIDE)?;
    for row in meta.iter()? {
        let (key, value) = row?;
        aside.insert((first.recoveries(), key.value()), value.value())?;
    }
    while let Some((index, entry)) = log.pop_first()? {
        aside.insert((first.recoveries(), &*index.value().to_string()), entry.value())?;
    }
    let term = first.recovery.as_ref().map(Recovery::first_term).unwrap_or_default().0;
    let last = LogId::new(CommittedLeaderId::new(term), first.version);
    let membership = StoredMembership::new(Some(last), membership(first)?);
    let applied = AppliedProgress { last_applied: Some(last), membership };
    meta.insert(IDENTITY, identity)?;
    meta.insert(VOTE, &*json(&Vote::new(term, 0))?)?;
    meta.insert(PURGED, &*json(&last)?)?;
    meta.insert(APPLIED, &*json(&applied)?)?;
    meta.insert(CONTROL, &*control::encode(first).map_err(io::Error::other)?)?;
    meta.remove(PRIMARY_POSITION)?;
    Ok(())
}

fn membership(first: &ControlState) -> io::Result<Membership> {
    let voters: BTreeSet<u64> = first.voters().into_iter().map(|node| node.0).collect();
    let nodes = first.members.iter().map(|(node, member)| {
        (node.0, RaftNode { address: member.address.clone(), store_id: member.store_id })
    });
    let nodes: BTreeMap<u64, RaftNode> = nodes.collect();
    Membership::new(vec![voters], nodes).map_err(|why| io::Error::other(why.to_string()))
}

fn json(value: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(value)?)
}
