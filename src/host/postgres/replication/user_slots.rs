//! Replication slots of users: those of subscribers, and of tools that receive WAL.
//!
//! PostgreSQL keeps slots on one server only. So that users find them on the next primary, every
//! standby has copies, which the node advances with the originals. It creates physical slots with
//! the usual function. For a logical slot, it copies the file with the slot's state and restarts
//! the standby, which reads such files only when it starts.
//!
//! A copy is usable because `hot_standby_feedback` makes the primary keep the catalog rows that it
//! needs. From PostgreSQL 17 on, a subscriber whose slot has the property `failover` never gets
//! ahead of the standbys (`synchronized_standby_slots`), so that a failover costs it nothing.
//! PostgreSQL 17 can also copy such slots itself. But a former primary would first have to drop its
//! own slot, and could not become primary again before it has a new copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{remove_directory, replace_file, sync_directory, transient};
use crate::postgres::process::session::{
    LOCAL_TIMEOUT, REMOTE_TIMEOUT, Row, Session, SessionError, connect_to_database, literal,
};
use crate::postgres::wal::parse_lsn;

/// The file in the node's home with the timeline of the upstream and the names of its slots. When a
/// slot is gone there, a standby drops its copy. If the upstream never had the slot since its
/// promotion, this may be the last copy, so it stays.
const KNOWN: &str = "user_slots";

/// The directory of the data directory in which every slot has a directory with its state.
const DIRECTORY: &str = "pg_replslot";
const STATE: &str = "state";

/// To advance a logical slot, PostgreSQL reads all WAL in between. If the node gave up, the next
/// attempt would begin at the same place.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(10);

/// All but those of members, of the initial copy of a table, and of a subscription that is being
/// created.
const SLOTS: &str = "select slot_name::text, slot_type = 'logical', active, restart_lsn::text, \
     confirmed_flush_lsn::text, (to_jsonb(slot) ->> 'failover')::boolean, \
     concat_ws(' ', slot_type, plugin, datoid, to_jsonb(slot) ->> 'two_phase', \
     to_jsonb(slot) ->> 'failover'), \
     wal_status is not distinct from 'lost', slot_type = 'physical' and xmin is not null \
     from pg_get_replication_slots() as slot \
     where not temporary and slot_name !~ '^pg_(replica_|[0-9]+_sync_)' \
     and (slot_type = 'physical' or confirmed_flush_lsn is not null)";

/// The slot of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserSlot {
    pub(crate) name: String,
    pub(crate) logical: bool,
    active: bool,
    /// The oldest WAL that it retains; `None` if it was never used.
    restart_lsn: Option<Lsn>,
    /// What the subscriber has confirmed.
    confirmed_lsn: Option<Lsn>,
    /// Whether its subscriber gets only what the standbys have.
    pub(crate) failover: bool,
    /// What was chosen when it was created or altered, such as its plugin.
    definition: String,
    /// It has no WAL any more (`max_slot_wal_keep_size`).
    is_lost: bool,
    /// Whether it is physical and prevents vacuum from removing old row versions.
    holds_back_vacuum: bool,
}

/// A change of the copies on a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopyChange {
    Create {
        name: String,
        retain_wal: bool,
    },
    Drop(String),
    Advance(String, Lsn),
    /// Copy the file with the state of a logical slot, and restart.
    Load(String),
}

/// Where this standby is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standby {
    pub(crate) restart_point: Lsn,
    pub(crate) replay_lsn: Lsn,
    /// The oldest WAL on its disk.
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

/// The changes that make the standby's `own` slots match the upstream's. `known` has the names that
/// the cluster had before.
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
        // From the time when this member was primary, or from before the slot was changed.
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

/// Makes the change, except for [`CopyChange::Load`].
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
                "dropping the replication slot {name} on this standby: the primary has dropped or \
                 changed it"
            );
            format!("select pg_drop_replication_slot({})", literal(name))
        }
        CopyChange::Advance(name, to) => {
            let name = literal(name);
            let advance = format!("select pg_replication_slot_advance({name}, '{to}')");
            // Before PostgreSQL 17, only a session in its own database can advance a logical slot.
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

/// Copies the state of a logical slot from the upstream. The server reads it at its next start. It
/// would overwrite the file if it still had an older copy.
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
    // PostgreSQL deletes a directory with this ending when it starts.
    let new = slots.join(format!("{name}.tmp"));
    remove_directory(&new)?;
    DirBuilder::new().mode(0o700).create(&new)?;
    replace_file(&new.join(STATE), state)?;
    let directory = slots.join(name);
    remove_directory(&directory)?;
    fs::rename(&new, &directory)?;
    sync_directory(&slots)
}

/// Removes the copies of logical slots from a standby whose `wal_level` is too low for them: it
/// would not start.
pub(crate) fn remove_unusable(instance: &PostgresInstance) -> io::Result<()> {
    for directory in unusable(instance)? {
        tracing::info!(
            "removing the logical replication slot in {} on this standby: PostgreSQL would not \
             start, because wal_level is not logical",
            directory.display()
        );
        remove_directory(&directory)?;
    }
    Ok(())
}

/// The directories of the slots with which PostgreSQL would not start.
pub(crate) fn unusable(instance: &PostgresInstance) -> io::Result<Vec<PathBuf>> {
    if instance.is_logical()? { Ok(Vec::new()) } else { instance.logical_slots() }
}

/// Refuses parameters with which a server that has these slots would not start.
pub(crate) fn check_parameters(
    own: &[UserSlot],
    changes: &BTreeMap<String, Option<String>>,
) -> Result<(), String> {
    let Some(level) = changes.get("wal_level") else { return Ok(()) };
    let level = level.as_deref().unwrap_or("replica");
    let logical = own.iter().find(|slot| slot.logical);
    match logical.filter(|_| !level.eq_ignore_ascii_case("logical")) {
        None => Ok(()),
        Some(slot) => Err(format!(
            "with wal_level = {level}, PostgreSQL would not start, because there is the logical \
             replication slot {}: drop it first, or keep wal_level = logical",
            slot.name
        )),
    }
}

/// The slots that the upstream had on this timeline when this member last looked, and those of
/// copies that could not be dropped since.
pub(crate) fn known(instance: &PostgresInstance, timeline: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(instance.home.join(KNOWN)).unwrap_or_default();
    let mut lines = text.lines();
    let is_current = lines.next() == Some(timeline);
    lines.filter(|_| is_current).map(ToOwned::to_owned).collect()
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
            assert_eq!(changes(&own, &upstream, &known, STANDBY), [], "somebody uses them");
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
            let refused = check_parameters(&slots, &level(too_low)).unwrap_err();
            assert!(refused.contains("subscriber: drop it first"), "{refused}");
            assert_eq!(check_parameters(&slots[..1], &level(too_low)), Ok(()));
        }
        assert_eq!(check_parameters(&slots, &level(Some("LOGICAL"))), Ok(()));
        assert_eq!(check_parameters(&slots, &BTreeMap::new()), Ok(()));
    }
}
