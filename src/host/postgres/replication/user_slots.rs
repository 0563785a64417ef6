//! User-created replication slots, such as those of subscribers and WAL streaming tools.
//!
//! PostgreSQL does not replicate slots. To make them available after a failover, the node keeps
//! copies on every standby and advances them along with the originals. Physical slots are created
//! through SQL. For a logical slot, the node copies the slot's state file and restarts the standby,
//! because state files are read only at startup.
//!
//! A copied logical slot remains usable because `hot_standby_feedback` makes the primary keep the
//! catalog rows that the slot needs. Since PostgreSQL 17, `synchronized_standby_slots` keeps a
//! subscriber from getting ahead of the standbys if its slot has the `failover` option. Such a
//! subscriber stays consistent across a failover.
//!
//! We do not use PostgreSQL 17's built-in slot synchronization. It would require a former primary
//! to drop its own slot first, and that member could not be promoted again until the slot had been
//! synchronized.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{make_directory, remove_directory, rename, replace_file, transient};
use crate::postgres::process::session::{
    LOCAL_TIMEOUT, REMOTE_TIMEOUT, Row, Session, SessionError, connect_to_database, literal,
};
use crate::postgres::wal::parse_lsn;

/// The file in the node's home directory that records the upstream's timeline and slot names. When
/// a listed slot disappears from the upstream, the standby drops its copy. However, if the slot was
/// already missing when the upstream was promoted, the standby keeps its copy. That copy may be the
/// last one in the cluster.
const KNOWN: &str = "user_slots";

/// The subdirectory of the data directory in which PostgreSQL stores slot state.
const DIRECTORY: &str = "pg_replslot";
const STATE: &str = "state";

/// This timeout is generous, because advancing a logical slot reads all the WAL between the old and
/// new positions. A retry would have to start from the beginning.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(10);

/// Lists the persistent user slots. This excludes our own slots, table synchronization slots, and
/// logical slots that are still being created.
const SLOTS: &str = "select slot_name::text, slot_type = 'logical', active, restart_lsn::text, \
     confirmed_flush_lsn::text, (to_jsonb(slot) ->> 'failover')::boolean, \
     concat_ws(' ', slot_type, plugin, datoid, to_jsonb(slot) ->> 'two_phase', \
     to_jsonb(slot) ->> 'failover'), \
     wal_status is not distinct from 'lost', slot_type = 'physical' and xmin is not null \
     from pg_get_replication_slots() as slot \
     where not temporary and slot_name !~ '^pg_(replica_|[0-9]+_sync_)' \
     and (slot_type = 'physical' or confirmed_flush_lsn is not null)";

/// A user-created replication slot, or a standby's copy of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserSlot {
    pub(crate) name: String,
    pub(crate) logical: bool,
    active: bool,
    /// The oldest retained WAL, or `None` if the slot has never been used.
    restart_lsn: Option<Lsn>,
    /// The position that the subscriber has confirmed.
    confirmed_lsn: Option<Lsn>,
    /// Whether changes are sent to the subscriber only after the standbys have received them.
    pub(crate) failover: bool,
    /// The slot's type and options, such as its output plugin. Used to check whether a copy still
    /// matches the original.
    definition: String,
    /// Whether the slot's WAL has been removed (`max_slot_wal_keep_size`).
    is_lost: bool,
    /// Whether this is a physical slot that prevents vacuum from removing old row versions.
    holds_back_vacuum: bool,
}

/// A change to the slot copies on a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopyChange {
    Create {
        name: String,
        retain_wal: bool,
    },
    Drop(String),
    Advance(String, Lsn),
    /// Copy a logical slot's state file, and restart the standby.
    Load(String),
}

/// The WAL positions of the local standby.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standby {
    pub(crate) restart_point: Lsn,
    pub(crate) replay_lsn: Lsn,
    /// The oldest WAL still on disk.
    pub(crate) oldest_wal: Lsn,
}

pub(crate) async fn read(client: &Session) -> Result<Vec<UserSlot>, SessionError> {
    let rows = client.rows(SLOTS, REMOTE_TIMEOUT).await?;
    let lsn = |row: &Row, column| row.text(column).and_then(parse_lsn);
    let slot = |row: &Row| UserSlot {
        name: row.text(0).unwrap_or_default().to_owned(),
        logical: row.is_true(1),
        active: row.is_true(2),
        restart_lsn: lsn(row, 3),
        confirmed_lsn: lsn(row, 4),
        failover: row.is_true(5),
        definition: row.text(6).unwrap_or_default().to_owned(),
        is_lost: row.is_true(7),
        holds_back_vacuum: row.is_true(8),
    };
    Ok(rows.iter().map(slot).collect())
}

/// Plans the changes that make the standby's `own` slots match the upstream's. `known` lists the
/// slots previously seen on the upstream.
pub(crate) fn changes(
    own: &[UserSlot],
    upstream: &[UserSlot],
    known: &BTreeSet<String>,
    standby: Standby,
) -> Vec<CopyChange> {
    let is_gone = |slot: &&UserSlot| {
        !slot.active
            && known.contains(&slot.name)
            && upstream.iter().all(|other| other.name != slot.name)
    };
    let mut changes: Vec<CopyChange> =
        own.iter().filter(is_gone).map(|slot| CopyChange::Drop(slot.name.clone())).collect();
    for slot in upstream.iter().filter(|slot| !slot.is_lost) {
        let name = slot.name.clone();
        let mut copy = own.iter().find(|copy| copy.name == name);
        let is_idle = copy.is_some_and(|copy| !copy.active);
        // A copy can be outdated because this member used to be the primary, or because the
        // original slot has been altered.
        let is_outdated = |copy: &&UserSlot| {
            copy.is_lost || copy.holds_back_vacuum || copy.definition != slot.definition
        };
        if is_idle && copy.as_ref().is_some_and(is_outdated) {
            // An outdated copy of a logical slot stays until it can be replaced.
            if !slot.logical {
                changes.push(CopyChange::Drop(name.clone()));
            }
            copy = None;
        }
        let Some(copy) = copy else {
            if !slot.logical {
                changes.push(CopyChange::Create { name, retain_wal: slot.restart_lsn.is_some() });
            } else if slot.restart_lsn.is_some_and(|lsn| lsn >= standby.oldest_wal) {
                changes.push(CopyChange::Load(name));
            }
            continue;
        };
        let (now, target) = if slot.logical {
            (copy.confirmed_lsn, slot.confirmed_lsn.map(|lsn| lsn.min(standby.replay_lsn)))
        } else {
            (copy.restart_lsn, slot.restart_lsn.map(|lsn| lsn.min(standby.restart_point)))
        };
        if let Some(target) = target.filter(|target| is_idle && now < Some(*target)) {
            changes.push(CopyChange::Advance(name, target));
        }
    }
    changes
}

/// Applies the change, except for [`CopyChange::Load`], which is handled by [`load`].
pub(crate) async fn apply(
    instance: &PostgresInstance,
    client: &Session,
    change: &CopyChange,
) -> Result<(), SessionError> {
    let sql = match change {
        CopyChange::Create { name, retain_wal } => {
            format!("select pg_create_physical_replication_slot({}, {retain_wal})", literal(name))
        }
        CopyChange::Drop(name) => {
            tracing::info!(
                "dropping replication slot \"{name}\" on this standby because it was dropped or \
                 altered on the primary"
            );
            format!("select pg_drop_replication_slot({})", literal(name))
        }
        CopyChange::Advance(name, to) => {
            let name = literal(name);
            let advance = format!("select pg_replication_slot_advance({name}, '{to}')");
            // Before PostgreSQL 17, a logical slot can only be advanced from the database that it
            // belongs to.
            let other_database = format!(
                "select datname from pg_get_replication_slots() join pg_database on oid = datoid \
                 where slot_name = {name} and datname <> current_database()"
            );
            if instance.installation.major() < 17
                && let Some(row) = client.rows(&other_database, LOCAL_TIMEOUT).await?.first()
            {
                let there = connect_to_database(instance, row.text(0).unwrap_or_default()).await?;
                return there.execute(&advance, CHANGE_TIMEOUT).await;
            }
            advance
        }
        CopyChange::Load(_) => return Ok(()),
    };
    client.execute(&sql, CHANGE_TIMEOUT).await
}

/// Copies a logical slot's state file from the upstream. PostgreSQL reads the file when it next
/// starts. Any older copy of the slot is dropped first, because the running server would overwrite
/// the new file.
pub(crate) async fn load(
    instance: &PostgresInstance,
    client: &Session,
    upstream: &Session,
    name: &str,
) -> Result<(), PostgresError> {
    let drop = format!(
        "select pg_drop_replication_slot(slot_name) from pg_get_replication_slots() \
         where slot_name = {} and not active",
        literal(name)
    );
    client.execute(&drop, LOCAL_TIMEOUT).await?;
    let query = format!(
        "select encode(pg_read_binary_file('pg_replslot/' || {} || '/state'), 'hex')",
        literal(name)
    );
    let row = upstream.row(&query, REMOTE_TIMEOUT).await?;
    let digits = row.text(0).unwrap_or_default();
    let bytes = (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16));
    let state = bytes.collect::<Result<Vec<u8>, _>>().map_err(io::Error::other);
    state.and_then(|state| write_state(instance, name, &state)).map_err(transient)
}

fn write_state(instance: &PostgresInstance, name: &str, state: &[u8]) -> io::Result<()> {
    let slots = instance.data.join(DIRECTORY);
    // PostgreSQL removes slot directories with this suffix at startup.
    let new = slots.join(format!("{name}.tmp"));
    remove_directory(&new)?;
    make_directory(&new)?;
    replace_file(&new.join(STATE), state)?;
    let directory = slots.join(name);
    remove_directory(&directory)?;
    rename(&new, &directory)
}

/// Removes the copies of logical slots if `wal_level` is too low. The standby would otherwise
/// refuse to start.
pub(crate) fn remove_unusable(instance: &PostgresInstance) -> io::Result<()> {
    for directory in unusable(instance)? {
        tracing::info!(
            "removing the logical replication slot in {} because it requires wal_level = logical \
             and would prevent this standby from starting",
            directory.display()
        );
        remove_directory(&directory)?;
    }
    Ok(())
}

/// The directories of the slots that would prevent PostgreSQL from starting.
pub(crate) fn unusable(instance: &PostgresInstance) -> io::Result<Vec<PathBuf>> {
    if instance.is_logical()? { Ok(Vec::new()) } else { instance.logical_slots() }
}

/// Rejects parameter changes that would prevent a server with these slots from starting.
pub(crate) fn check_parameters(
    own: &[UserSlot],
    changes: &BTreeMap<String, Option<String>>,
) -> anyhow::Result<()> {
    let Some(level) = changes.get("wal_level") else { return Ok(()) };
    let level = level.as_deref().unwrap_or("replica");
    if !level.eq_ignore_ascii_case("logical")
        && let Some(slot) = own.iter().find(|slot| slot.logical)
    {
        anyhow::bail!(
            "PostgreSQL would not start with wal_level = \"{level}\" because logical replication \
             slot \"{}\" exists; drop the slot first, or keep wal_level = logical",
            slot.name
        );
    }
    Ok(())
}

/// Returns the slots last seen on the upstream, plus any local copies that still need to be
/// dropped. The list is empty if the upstream's timeline has changed.
pub(crate) fn known(instance: &PostgresInstance, timeline: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(instance.home.join(KNOWN)).unwrap_or_default();
    let mut lines = text.lines();
    if lines.next() != Some(timeline) {
        return BTreeSet::new();
    }
    lines.map(ToOwned::to_owned).collect()
}

pub(crate) fn remember(
    instance: &PostgresInstance,
    timeline: &str,
    names: &BTreeSet<String>,
) -> io::Result<()> {
    if *names == known(instance, timeline) {
        return Ok(());
    }
    let names: String = names.iter().map(|name| format!("{name}\n")).collect();
    let text = format!("{timeline}\n{names}");
    replace_file(&instance.home.join(KNOWN), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str, logical: bool, lsn: u64) -> UserSlot {
        let lsn = Some(Lsn(lsn));
        let name = name.to_owned();
        UserSlot { name, logical, restart_lsn: lsn, confirmed_lsn: lsn, ..UserSlot::default() }
    }

    const STANDBY: Standby =
        Standby { restart_point: Lsn(50), replay_lsn: Lsn(80), oldest_wal: Lsn(20) };

    #[test]
    fn a_standby_has_copies_of_the_slots_that_its_upstream_has() {
        let upstream = [
            slot("backup", false, 70),
            slot("new", false, 70),
            slot("subscriber", true, 90),
            slot("joined", true, 60),
            slot("too-old", true, 10),
        ];
        let own = [
            slot("backup", false, 30),
            slot("subscriber", true, 40),
            slot("dropped", true, 40),
            slot("of this host", false, 40),
        ];
        let known = BTreeSet::from(["dropped".to_owned(), "backup".to_owned()]);
        let expected = [
            CopyChange::Drop("dropped".into()),
            CopyChange::Advance("backup".into(), Lsn(50)),
            CopyChange::Create { name: "new".into(), retain_wal: true },
            CopyChange::Advance("subscriber".into(), Lsn(80)),
            CopyChange::Load("joined".into()),
        ];
        assert_eq!(changes(&own, &upstream, &known, STANDBY), expected);
    }

    #[test]
    fn outdated_copies_are_replaced() {
        let upstream = [slot("subscriber", true, 90), slot("backup", false, 70)];
        let known = BTreeSet::new();
        let create = CopyChange::Create { name: "backup".into(), retain_wal: true };
        let drop = |name: &str| CopyChange::Drop(name.into());
        let replaced = [CopyChange::Load("subscriber".into()), drop("backup"), create];
        let outdated: [fn(&mut UserSlot); 3] = [
            |copy| copy.is_lost = true,
            |copy| copy.holds_back_vacuum = true,
            |copy| copy.definition = "wal2json".into(),
        ];
        for make_outdated in outdated {
            let mut own = upstream.clone();
            own.iter_mut().for_each(make_outdated);
            assert_eq!(changes(&own, &upstream, &known, STANDBY), replaced);
            own.iter_mut().for_each(|copy| copy.active = true);
            assert_eq!(changes(&own, &upstream, &known, STANDBY), [], "the slots are in use");
        }
    }

    #[test]
    fn a_slot_that_the_upstream_lost_changes_nothing() {
        let lost = UserSlot { is_lost: true, ..slot("subscriber", true, 90) };
        let known = BTreeSet::from(["subscriber".to_owned()]);
        assert_eq!(changes(&[slot("subscriber", true, 40)], &[lost], &known, STANDBY), []);
    }

    #[test]
    fn wal_level_stays_logical_while_there_are_logical_slots() {
        let slots = [slot("backup", false, 40), slot("subscriber", true, 40)];
        let level = |level: Option<&str>| {
            BTreeMap::from([("wal_level".to_owned(), level.map(ToOwned::to_owned))])
        };
        for too_low in [Some("replica"), None] {
            let refused = check_parameters(&slots, &level(too_low)).unwrap_err().to_string();
            assert!(refused.contains("\"subscriber\" exists; drop the slot first"), "{refused}");
            check_parameters(&slots[..1], &level(too_low)).unwrap();
        }
        check_parameters(&slots, &level(Some("LOGICAL"))).unwrap();
        check_parameters(&slots, &BTreeMap::new()).unwrap();
    }
}
