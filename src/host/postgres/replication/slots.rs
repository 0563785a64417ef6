//! Replication slots: which WAL is retained for which member.
//!
//! Every member has a slot for each of the others, so that whichever member becomes primary still
//! has the WAL that the others need. On a primary, a slot advances as its member confirms WAL. On a
//! standby, the slots are normally idle, so the node advances them to match the upstream's slots.
//! It never advances a slot past the standby's last restartpoint.
//!
//! For example, suppose that a slot is at 0/80 on the primary, but the standby's restartpoint is at
//! 0/50. The standby advances its own slot only as far as the restartpoint. If this standby is
//! promoted, the other members may need a rewind. After a rewind, they replay WAL from the last
//! checkpoint before the divergence, which may be as early as that restartpoint.

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_protocol::ids::{Lsn, NodeId};
use pg_replica_protocol::postgres::SyncStandbys;

use crate::postgres::configuration::names::{parse_slot_name, slot_name};
use crate::postgres::process::session::{
    LOCAL_TIMEOUT, REMOTE_TIMEOUT, Row, Session, SessionError, literal,
};
use crate::postgres::wal::parse_lsn;

/// The slot for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    /// Whether the member is streaming from this slot.
    active: bool,
    /// The oldest retained WAL, or `None` if the slot was invalidated by `max_slot_wal_keep_size`.
    restart_lsn: Option<Lsn>,
    /// Whether the slot prevents vacuum from removing old row versions (`hot_standby_feedback`).
    holds_back_vacuum: bool,
}

pub(crate) type Slots = BTreeMap<NodeId, Slot>;

/// The oldest WAL that each member needs. If the value is `None`, we keep just enough WAL for the
/// member to recover after a rewind.
pub(crate) type NeededWal = BTreeMap<NodeId, Option<Lsn>>;

/// Derives each member's WAL requirement from its slot on the upstream. The upstream has no slot
/// for itself. It is still included in the result, because it may have to be rewound later.
pub(crate) fn needed_wal(upstream_slots: &Slots, upstream: Option<NodeId>) -> NeededWal {
    let needed = upstream_slots.iter().map(|(node, slot)| (*node, slot.restart_lsn));
    needed.chain(upstream.map(|node| (node, None))).collect()
}

/// A change to a member's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotChange {
    Create(NodeId),
    Drop(NodeId),
    Advance(NodeId, Lsn),
}

/// Reads the member slots on a server.
pub(crate) async fn read(client: &Session) -> Result<Slots, SessionError> {
    const SLOTS: &str = "select slot_name::text, active, \
         case when wal_status <> 'lost' then restart_lsn::text end, \
         xmin is not null or catalog_xmin is not null \
         from pg_get_replication_slots() where slot_type = 'physical'";
    let rows = client.rows(SLOTS, REMOTE_TIMEOUT).await?;
    let slot = |row: &Row| {
        let member = parse_slot_name(row.text(0)?)?;
        let restart_lsn = row.text(2).and_then(parse_lsn);
        let active = row.is_true(1);
        let holds_back_vacuum = row.is_true(3);
        Some((member, Slot { active, restart_lsn, holds_back_vacuum }))
    };
    Ok(rows.iter().filter_map(slot).collect())
}

/// The members that are streaming.
pub(crate) fn active(slots: &Slots) -> BTreeSet<NodeId> {
    slots.iter().filter(|(_, slot)| slot.active).map(|(node, _)| *node).collect()
}

/// For each member that is not streaming from this server, returns how many bytes of WAL its slot
/// retains. `end` is the current end of WAL.
pub(crate) fn kept_for_absent(slots: &Slots, end: Lsn) -> Vec<(NodeId, u64)> {
    let absent = slots.iter().filter(|(_, slot)| !slot.active);
    absent.filter_map(|(node, slot)| Some((*node, end.ahead_of(slot.restart_lsn?)))).collect()
}

/// Returns how many bytes of WAL must be kept so that synchronous commits can proceed. `end` is the
/// current end of WAL. If too few synchronous standbys are streaming, we keep enough WAL for every
/// listed standby, because we cannot know which will reconnect first.
pub(crate) fn kept_for_commits(slots: &Slots, sync: &SyncStandbys, end: Lsn) -> u64 {
    let Some(last) = (sync.confirmations as usize).checked_sub(1) else { return 0 };
    let kept = |slot: &Slot| Some(end.ahead_of(slot.restart_lsn?));
    let sync_slots = sync.standbys.iter().filter_map(|node| slots.get(node));
    let mut streaming: Vec<_> =
        sync_slots.clone().filter(|it| it.active).filter_map(kept).collect();
    streaming.sort_unstable();
    streaming.get(last).copied().or_else(|| sync_slots.filter_map(kept).max()).unwrap_or_default()
}

/// The redo position of the local standby's last restartpoint.
pub(crate) async fn restart_point(client: &Session) -> Result<Lsn, SessionError> {
    const REDO: &str = "select redo_lsn::text from pg_control_checkpoint()";
    let row = client.row(REDO, LOCAL_TIMEOUT).await?;
    Ok(row.text(0).and_then(parse_lsn).unwrap_or_default())
}

/// Plans the slot changes on a primary, where streaming members advance their own slots.
pub(crate) fn changes_on_primary(present: &Slots, members: &BTreeSet<NodeId>) -> Vec<SlotChange> {
    let mut changes = drops(present, members);
    for member in members {
        match present.get(member) {
            None => changes.push(SlotChange::Create(*member)),
            Some(Slot { active: false, restart_lsn: None, .. }) => {
                changes.extend([SlotChange::Drop(*member), SlotChange::Create(*member)]);
            }
            Some(_) => {}
        }
    }
    changes
}

/// On a primary, advances the slots of cascaded standbys to the positions that they have reported.
pub(crate) fn advances_of_cascaded(
    present: &Slots,
    cascaded: &BTreeMap<NodeId, Lsn>,
) -> impl Iterator<Item = SlotChange> {
    cascaded.iter().filter_map(|(node, has)| {
        let slot = present.get(node).filter(|slot| !slot.active)?;
        // The member no longer sends feedback to this slot, so the slot's xmin would hold back
        // vacuum forever.
        if slot.holds_back_vacuum {
            return Some(SlotChange::Drop(*node));
        }
        (slot.restart_lsn? < *has).then_some(SlotChange::Advance(*node, *has))
    })
}

/// Plans the slot changes on a standby, given its last restartpoint.
pub(crate) fn changes_on_standby(
    present: &Slots,
    members: &BTreeSet<NodeId>,
    needed_wal: &NeededWal,
    restart_point: Lsn,
) -> Vec<SlotChange> {
    let mut changes = drops(present, members);
    for member in members {
        // If the upstream has no slot for the member, its position is unknown, so do not advance.
        let needed = needed_wal.get(member).map(|lsn| lsn.unwrap_or(restart_point));
        let target = needed.map(|lsn| lsn.min(restart_point));
        match present.get(member) {
            None => changes.push(SlotChange::Create(*member)),
            Some(Slot { active: true, .. }) => {}
            // Recreate the slot if it is invalid or ahead of the restartpoint, since a new slot
            // starts at the restartpoint. A slot is also recreated if it has a leftover xmin from
            // this member's time as primary, because no standby needs those rows any more.
            Some(slot)
                if slot.holds_back_vacuum
                    || slot.restart_lsn.is_none_or(|lsn| lsn > restart_point) =>
            {
                changes.extend([SlotChange::Drop(*member), SlotChange::Create(*member)]);
            }
            Some(slot) => {
                let is_behind = |target: &Lsn| slot.restart_lsn.is_some_and(|lsn| lsn < *target);
                let target = target.filter(is_behind);
                changes.extend(target.map(|lsn| SlotChange::Advance(*member, lsn)));
            }
        }
    }
    changes
}

/// Drops the slots of removed members, which would otherwise retain WAL forever.
fn drops(present: &Slots, members: &BTreeSet<NodeId>) -> Vec<SlotChange> {
    let idle = present.iter().filter(|(_, slot)| !slot.active);
    let former = idle.filter(|(node, _)| !members.contains(node));
    former.map(|(node, _)| SlotChange::Drop(*node)).collect()
}

/// Applies the change to the local server.
pub(crate) async fn apply(client: &Session, change: SlotChange) -> Result<(), SessionError> {
    let (action, node) = match change {
        SlotChange::Create(node) => return create(client, node).await,
        SlotChange::Drop(node) => ("pg_drop_replication_slot(slot_name)".to_owned(), node),
        SlotChange::Advance(node, to) => {
            (format!("pg_replication_slot_advance(slot_name, '{to}')"), node)
        }
    };
    let sql = format!(
        "select {action} from pg_get_replication_slots() where slot_name = {} and not active",
        literal(&slot_name(node))
    );
    client.execute(&sql, LOCAL_TIMEOUT).await
}

/// Creates a member's slot unless it exists. The slot reserves WAL immediately.
pub(crate) async fn create(client: &Session, node: NodeId) -> Result<(), SessionError> {
    let slot = literal(&slot_name(node));
    let exists = format!("select from pg_get_replication_slots() where slot_name = {slot}");
    // Use a single query to save a round trip, because the server may be remote.
    let create = format!(
        "select pg_create_physical_replication_slot({slot}, true) where not exists ({exists})"
    );
    let Err(why) = client.execute(&create, REMOTE_TIMEOUT).await else { return Ok(()) };
    // Another node may have created the same slot concurrently.
    if client.rows(&exists, REMOTE_TIMEOUT).await?.is_empty() { Err(why) } else { Ok(()) }
}

/// The hint for a member whose replication slots are all in use. `all` is the current limit.
pub(crate) fn how_to_make_room(node: NodeId, all: u32) -> String {
    format!(
        "drop unused slots on {node}, or run `pg_replica config set \
         parameters.max_replication_slots={} --restart`",
        all.saturating_mul(2)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn slots(all: &[(u64, bool, Option<u64>)]) -> Slots {
        let slot = |(node, active, lsn): &(u64, bool, Option<u64>)| {
            let restart_lsn = lsn.map(Lsn);
            (NodeId(*node), Slot { active: *active, restart_lsn, holds_back_vacuum: false })
        };
        all.iter().map(slot).collect()
    }

    fn replace(node: u64) -> [SlotChange; 2] {
        [SlotChange::Drop(NodeId(node)), SlotChange::Create(NodeId(node))]
    }

    #[test]
    fn a_primary_has_slots_for_members_only() {
        let present = slots(&[(2, true, Some(90)), (3, false, Some(10)), (4, false, Some(5))]);
        let changes = changes_on_primary(&present, &members(&[2, 3, 5]));
        assert_eq!(changes, [SlotChange::Drop(NodeId(4)), SlotChange::Create(NodeId(5))]);
    }

    #[test]
    fn the_slot_of_a_member_that_follows_a_standby_follows_its_reports() {
        let present = slots(&[(2, true, Some(10)), (3, false, Some(10)), (4, false, Some(70))]);
        let cascaded = [2, 3, 4].map(|node| (NodeId(node), Lsn(50))).into();
        let changes: Vec<_> = advances_of_cascaded(&present, &cascaded).collect();
        assert_eq!(changes, [SlotChange::Advance(NodeId(3), Lsn(50))]);
    }

    #[test]
    fn commits_need_the_wal_of_the_best_standbys_that_stream() {
        let present = slots(&[
            (2, true, Some(60)),
            (3, true, Some(70)),
            (4, false, Some(99)),
            (5, false, Some(5)),
        ]);
        let kept = |confirmations| {
            let standbys = members(&[2, 3, 4, 5]);
            let sync = SyncStandbys { confirmations, standbys, ..SyncStandbys::default() };
            kept_for_commits(&present, &sync, Lsn(100))
        };
        assert_eq!([0, 1, 2, 3].map(kept), [0, 30, 40, 95]);
    }

    #[test]
    fn an_invalid_slot_is_replaced() {
        let present = slots(&[(2, false, None), (3, true, None)]);
        assert_eq!(changes_on_primary(&present, &members(&[2, 3])), replace(2));
        let needed = NeededWal::new();
        let changes = changes_on_standby(&present, &members(&[2, 3]), &needed, Lsn(50));
        assert_eq!(changes, replace(2));
    }

    /// n1 is the primary, which has no slot for itself. n3 is behind this standby and n4 is ahead
    /// of it. The primary has no slot for n5 yet.
    #[test]
    fn a_standby_advances_slots_with_its_upstream_but_not_past_its_restart_point() {
        let upstream = slots(&[(3, false, Some(30)), (4, true, Some(80))]);
        let needed = needed_wal(&upstream, Some(NodeId(1)));
        let present = slots(&[1, 3, 4, 5].map(|node| (node, false, Some(20))));
        let changes = changes_on_standby(&present, &members(&[1, 3, 4, 5]), &needed, Lsn(50));
        let advance = |node, lsn| SlotChange::Advance(NodeId(node), Lsn(lsn));
        assert_eq!(changes, [advance(1, 50), advance(3, 30), advance(4, 50)]);
    }

    #[test]
    fn a_slot_that_holds_back_vacuum_is_replaced_on_a_standby() {
        let mut present = slots(&[(3, false, Some(10))]);
        present.get_mut(&NodeId(3)).unwrap().holds_back_vacuum = true;
        let needed = needed_wal(&slots(&[(3, true, Some(60))]), None);
        let changes = changes_on_standby(&present, &members(&[3]), &needed, Lsn(50));
        assert_eq!(changes, replace(3));
    }

    /// A slot past the restartpoint is left over from when this member was primary.
    #[test]
    fn a_slot_past_the_restart_point_is_replaced_and_others_never_move_back() {
        let present = slots(&[(1, false, Some(50)), (3, false, Some(10)), (4, false, Some(70))]);
        let needed = needed_wal(&slots(&[(3, false, Some(10)), (4, false, Some(20))]), None);
        let changes = changes_on_standby(&present, &members(&[1, 3, 4]), &needed, Lsn(50));
        assert_eq!(changes, replace(4));
    }
}
